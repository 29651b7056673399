//! Computes how messages divide between the stores' disks and an object store, and the price of the object store.

use crate::demand::Demand;
use crate::inputs::Inputs;
use crate::reference::month;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

/// The time for which the stores' disks must be able to hold a message.
pub(super) struct TimeOnDisk {
    pub(super) average_topic: Term,
    pub(super) largest_topic: Term,
}

impl TimeOnDisk {
    /// Returns the times of a cluster that does not archive.
    pub(super) fn whole_retention(inputs: &Inputs) -> Self {
        let retention = &inputs.load.retention;
        Self { average_topic: retention.clone(), largest_topic: retention.clone() }
    }
}

/// The results for a cluster with one location per datacenter.
pub(super) struct Archive {
    pub(super) time_on_disk: TimeOnDisk,
    /// The bytes in each location.
    pub(super) stored: Term,
    /// The bytes of memory for one copy of the rows of all objects.
    pub(super) rows: Term,
    /// The monthly price of the storage, the requests and the uploads' traffic of all locations.
    pub(super) price: Term,
}

/// The uploads of one topic.
struct Uploads {
    /// The time between two objects of a partition, which is the longest that an eligible message waits.
    wait: Term,
    /// The time for which a message is in an object, on average. It is 0 if messages expire first.
    archived_for: Term,
    /// 1 if messages are uploaded, and otherwise 0.
    share: Term,
}

impl Uploads {
    /// Applies the stores' policy to a partition that receives `bytes_per_second`.
    fn new(inputs: &Inputs, bytes_per_second: &Term, of: &str, sheet: &mut Worksheet) -> Self {
        let (archive, retention) = (&inputs.archive, &inputs.load.retention);
        let patience = archive.local_retention.clone().min(Term::new("day", 86_400.0, Unit::Time));
        let small_object = (&archive.object_bytes_min / bytes_per_second).max(patience);
        let wait = (&archive.object_bytes / bytes_per_second).min(small_object);
        let wait = sheet.step(&format!("wait for an upload of {of}"), Unit::Time, wait);
        let left = retention - &archive.local_retention - &wait / Term::number(2.0);
        let archived_for =
            sheet.step(&format!("time in objects of {of}"), Unit::Time, left.max(Term::number(0.0)));
        let share = (&archived_for / retention).ceil();
        Self { wait, archived_for, share }
    }

    fn time_on_disk(&self, inputs: &Inputs) -> Term {
        let archive = &inputs.archive;
        (&archive.local_retention + &self.wait + &archive.outage).min(inputs.load.retention.clone())
    }
}

pub(super) fn compute(inputs: &Inputs, demand: &Demand, sheet: &mut Worksheet) -> Archive {
    let (load, design, archive) = (&inputs.load, &inputs.trunkline, &inputs.archive);
    let per_message = &load.message_size + &design.batch_overhead / &design.messages_per_batch;
    let per_message = sheet.step("archived bytes per message", Unit::Bytes, per_message);
    let average = Uploads::new(inputs, &(&load.messages_per_topic * &per_message), "an average topic", sheet);
    let partitions = Term::new("partitions of largest topic", load.partitions, Unit::Count);
    let largest_partition = load.largest_topic_rate() * &per_message / partitions;
    let largest = Uploads::new(inputs, &largest_partition, "the largest topic", sheet);

    let average_topic = sheet.line("time on disk", Unit::Time, average.time_on_disk(inputs));
    sheet.note("at most: while a location or a datacenter is down, nothing is archived");
    let largest_topic =
        sheet.step("time on disk of the largest topic", Unit::Time, largest.time_on_disk(inputs));

    let excess = (load.largest_topic_rate() - &load.messages_per_topic) * &per_message;
    let excess = sheet.step("excess rate of the largest topic", Unit::BytesPerDay, excess);
    let even = &demand.pushed * &per_message;
    let uploaded = &even * &average.share + &excess * &largest.share;
    let uploaded = sheet.step("uploads per location", Unit::BytesPerDay, uploaded);
    let live = even * &average.archived_for + &excess * &largest.archived_for;
    let stored = live * (Term::number(1.0) + &design.late_expiry);
    let stored = sheet.line("objects per datacenter", Unit::Bytes, stored);

    let even_objects = &load.topics / &average.wait;
    let excess_objects = excess / &archive.object_bytes;
    let created = &even_objects * &average.share + &excess_objects * &largest.share;
    let created = sheet.step("new objects", Unit::PerDay, created);
    let objects = even_objects * &average.archived_for + excess_objects * &largest.archived_for;
    let rows = sheet.step("rows of all objects", Unit::Bytes, objects * &archive.row_bytes);

    let price = storage_price(inputs, &stored, sheet)
        + request_price(inputs, demand, &created, &average.share, sheet)
        + traffic_price(inputs, &uploaded, sheet);
    Archive { time_on_disk: TimeOnDisk { average_topic, largest_topic }, stored, rows, price }
}

fn storage_price(inputs: &Inputs, stored: &Term, sheet: &mut Worksheet) -> Term {
    let price = stored * &inputs.datacenters.count * &inputs.archive.storage_price;
    sheet.line("price of objects", Unit::PerMonth, price)
}

/// `archived_share` is the share of the topics whose old messages are read from objects.
fn request_price(
    inputs: &Inputs,
    demand: &Demand,
    created: &Term,
    archived_share: &Term,
    sheet: &mut Worksheet,
) -> Term {
    let (archive, locations) = (&inputs.archive, &inputs.datacenters.count);
    let lists = &inputs.trunkline.buckets / &archive.sweep_interval;
    let puts = sheet.step("PUT and LIST requests", Unit::PerDay, (created + lists) * locations);
    let old_reads = &demand.popped * (Term::number(1.0) - &inputs.load.recent_reads) * archived_share;
    let gets = old_reads * &archive.gets_per_old_read + Term::number(2.0) * created * locations;
    let gets = sheet.step("GET requests", Unit::PerDay, gets);
    sheet.note("an uploader reads each object's footer and index back");
    let price = (puts * &archive.put_price + gets * &archive.get_price) * month();
    sheet.line("price of requests", Unit::PerMonth, price)
}

fn traffic_price(inputs: &Inputs, uploaded: &Term, sheet: &mut Worksheet) -> Term {
    let remote = &inputs.datacenters.count - Term::number(1.0);
    let price = uploaded * remote * month() * &inputs.archive.upload_price;
    let price = sheet.line("price of upload traffic", Unit::PerMonth, price);
    sheet.note("one store writes each object to the locations of all datacenters");
    price
}
