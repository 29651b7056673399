//! Computes the number of stores and chooses their disk type.

use super::archive::{Archive, TimeOnDisk};
use super::space::{FullestStore, Space};
use crate::demand::Demand;
use crate::inputs::{Inputs, Machine};
use crate::measured::Measured;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

pub(super) struct Stores<'a> {
    pub(super) machine: &'a Machine,
    /// The number of stores per datacenter.
    pub(super) count: Term,
    /// The monthly price of the stores of all datacenters.
    pub(super) price: Term,
    /// The bytes on the disks of one datacenter.
    pub(super) stored: Term,
    /// The bytes on the disk of the fullest store.
    pub(super) fullest: Term,
    /// Whether the data of the fullest store fits on its disk.
    pub(super) fits: bool,
    /// Whether that store can write its part of the largest topic at peak load.
    pub(super) keeps_up: bool,
    /// The memory of one store in bytes.
    pub(super) memory: Term,
    /// The part of `memory` that is block cache, mostly for filters.
    pub(super) cache: Term,
    /// The reads of old messages per second and disk while a datacenter and a store are down.
    pub(super) reads: Term,
    /// The interval between group commits under continuous load.
    pub(super) commit_interval: Term,
    /// The payload bytes per second that an otherwise idle store can write.
    pub(super) write_rate: Term,
    /// The bytes per second at which an otherwise idle store reads one old origin log.
    pub(super) replay_rate: Term,
}

/// The number, price and commit time of the stores on one disk type.
struct DiskOption<'a> {
    machine: &'a Machine,
    count: Term,
    price: Term,
    commit: Term,
}

pub(super) fn compute<'a>(
    inputs: &'a Inputs,
    measured: &Measured,
    demand: &Demand,
    archive: Option<&Archive>,
    sheet: &mut Worksheet,
) -> Stores<'a> {
    let (load, datacenters) = (&inputs.load, &inputs.datacenters);
    let (one, others) = (Term::number(1.0), datacenters.surviving());
    let whole_retention = TimeOnDisk::whole_retention(inputs);
    let time_on_disk = archive.map_or(&whole_retention, |archive| &archive.time_on_disk);
    let space = Space::compute(inputs, measured, demand, time_on_disk, sheet);
    let old = &one - &load.recent_reads;
    let reads = sheet.step("disk reads per datacenter", Unit::PerSecond, &demand.popped_peak * old / &others);
    sheet.note("while one datacenter is down");
    let hdd = size_for(&inputs.hdd, inputs, measured, &space, &reads, sheet);
    let ssd = size_for(&inputs.ssd, inputs, measured, &space, &reads, sheet);
    let DiskOption { machine, count, price, commit } =
        if ssd.price.value < hdd.price.value { ssd } else { hdd };
    let count = sheet.line("message store", Unit::Count, count);
    sheet.note(&format!("on {}, which costs less", machine.name));
    let FullestStore { bytes: fullest, topic_share } = space.fullest_store(&count, machine, sheet);
    let fits = fullest.value <= machine.disk.value * inputs.trunkline.full.value;
    let remaining = (&count - &one).max(one.clone());
    let reads =
        sheet.at_most("random reads per disk", Unit::PerSecond, reads / &remaining, &machine.random_reads);
    sheet.note("while a datacenter and a store are down; each read may need a seek");
    let all = &demand.popped_peak / others / &remaining;
    sheet.line("random reads per disk without the cache", Unit::PerSecond, all);
    let [records, commit_interval] =
        commits(demand, &datacenters.copies, [&remaining, &reads, &commit], machine, sheet);
    let [memory, cache] =
        memory(inputs, measured, demand, archive, [&count, &(&fullest / &space.per_message)], sheet);
    let write_rate = (&machine.throughput / &measured.written_per_payload).min(machine.network.clone());
    let write_rate = sheet.step("write throughput per store", Unit::BytesPerSecond, write_rate);
    sheet.note("sorting pauses at this rate");
    let topic_peak = load.largest_topic_rate() * &load.peak * &load.message_size * topic_share;
    let topic_peak =
        sheet.at_most("peak of the largest topic", Unit::BytesPerSecond, topic_peak, &write_rate);
    sheet.note("on the store that has the most of its partitions");
    let keeps_up = topic_peak.value <= write_rate.value;
    background_work(inputs, measured, [&records, &fullest], machine, sheet);
    let replay_rate = replay_rate(inputs, &count, machine, sheet);
    let stored = space.stored();
    Stores {
        machine,
        count,
        price,
        stored,
        fullest,
        fits,
        keeps_up,
        memory,
        cache,
        reads,
        commit_interval,
        write_rate,
        replay_rate,
    }
}

/// Checks the share of a disk's time that sequential transfers take: writing, sorting, cleaning, erasure and scrubbing.
fn background_work(
    inputs: &Inputs,
    measured: &Measured,
    [records, fullest]: [&Term; 2],
    machine: &Machine,
    sheet: &mut Worksheet,
) {
    let design = &inputs.trunkline;
    let copied = (Term::number(1.0) + &design.cleaning_copies) * &measured.disk_per_payload;
    let written = sheet.line("write amplification", Unit::Factor, &measured.written_per_payload + &copied);
    sheet.note("a payload is written to a log segment, and copied by sorting and by cleaning");
    let scrubbed =
        sheet.step("scrub reads per store", Unit::BytesPerSecond, fullest / &design.scrub_interval);
    let erased = fullest * Term::number(6.0) / &design.erasure_deadline;
    let erased = sheet.step("erasure transfers per store", Unit::BytesPerSecond, erased);
    sheet.note("at most: all data is read and written in a third of the deadline");
    let transferred = records * &inputs.load.message_size * (written + copied) + scrubbed + erased;
    let left = Term::number(1.0) - &design.reads;
    sheet.at_most(
        "disk time for writes and scrubbing",
        Unit::Share,
        transferred / &machine.throughput,
        &left,
    );
    sheet.note("without seeks; each copy also reads the payload");
}

/// Returns the bytes per second at which a disk reads one origin log, which has one extent in each sorted segment.
fn replay_rate(inputs: &Inputs, count: &Term, machine: &Machine, sheet: &mut Worksheet) -> Term {
    let (load, datacenters, design) = (&inputs.load, &inputs.datacenters, &inputs.trunkline);
    let buckets = design.buckets.clone().min(load.topics.clone());
    let logs = (buckets * &datacenters.copies / count).ceil() * &datacenters.count;
    let logs = sheet.step("open logs per store", Unit::Count, logs);
    let extent = (&design.segment_file / logs).max(load.message_size.clone());
    let extent = sheet.step("bytes per seek of a replay", Unit::Bytes, extent);
    sheet.note("in sorted segments; in a log segment, each message may need a seek");
    let time = Term::number(1.0) / &machine.random_reads + &extent / &machine.throughput;
    sheet.line("replay throughput per store", Unit::BytesPerSecond, extent / time)
}

/// Sizes the stores for one disk type: enough for the space, and for the reads while one store is down. Each
/// copy needs a store of its own.
fn size_for<'a>(
    machine: &'a Machine,
    inputs: &Inputs,
    measured: &Measured,
    space: &Space<'_>,
    reads: &Term,
    sheet: &mut Worksheet,
) -> DiskOption<'a> {
    let Machine { name, random_reads, price, .. } = machine;
    let design = &inputs.trunkline;
    let commit = (&design.seeks_per_commit / random_reads).max(measured.fsync.clone());
    let commit = sheet.step(&format!("commit time on {name}"), Unit::Time, commit);
    let for_space = space.stores_needed(machine);
    let for_reads = (reads / (random_reads * &design.reads)).ceil();
    let count = for_space.max(for_reads + Term::number(1.0)).max(inputs.datacenters.copies.clone());
    let count = sheet.line(&format!("stores on {name}"), Unit::Count, count);
    let price = &count * &inputs.datacenters.count * price;
    let price = sheet.step(&format!("price of stores on {name}"), Unit::PerMonth, price);
    DiskOption { machine, count, price, commit }
}

/// Returns the records per second of one store, and the interval between its group commits. Each commit starts
/// when the previous one ends and includes all waiting records, so commits never overload the disk. Reads run
/// between them.
fn commits(
    demand: &Demand,
    copies: &Term,
    [remaining, reads, commit]: [&Term; 3],
    machine: &Machine,
    sheet: &mut Worksheet,
) -> [Term; 2] {
    let one = Term::number(1.0);
    let records = &demand.pushed_peak * copies / remaining;
    let records = sheet.step("records written per store", Unit::PerSecond, records);
    sheet.note("each datacenter stores all messages");
    let commit_interval = commit / (&one - reads / &machine.random_reads);
    let commit_interval = sheet.line("group commit interval", Unit::Time, commit_interval);
    sheet.note("an upper bound: commits run back to back, with reads between them");
    sheet.line("records per commit", Unit::Factor, (&records * &commit_interval).max(one));
    sheet.line("disk time without group commit", Unit::Share, &records * commit);
    sheet.note("above 100 %, the disk could not fsync each record separately");
    [records, commit_interval]
}

/// Returns the total memory and the cache size of the fullest store, which has `messages` messages.
fn memory(
    inputs: &Inputs,
    measured: &Measured,
    demand: &Demand,
    archive: Option<&Archive>,
    [count, messages]: [&Term; 2],
    sheet: &mut Worksheet,
) -> [Term; 2] {
    let (load, copies) = (&inputs.load, &inputs.datacenters.copies);
    let filters =
        sheet.step("Bloom filters per store", Unit::Bytes, messages * &measured.filters_per_message);
    let cache = sheet.step("block cache per store", Unit::Bytes, &filters + &inputs.trunkline.cache);
    sheet.note("the setting storage.block-cache, which --emit writes");
    let recent = &demand.pushed_peak * &load.message_size * &load.recent * copies / count;
    let mut memory = &measured.cluster_memory + &cache + recent;
    if let Some(archive) = archive {
        memory = memory + &inputs.archive.cache_bytes + &archive.rows * copies / count;
    }
    let memory = sheet.at_most("memory per store", Unit::Bytes, memory, &inputs.hdd.memory);
    sheet.note("the process, its block cache, and recent messages");
    [memory, cache]
}
