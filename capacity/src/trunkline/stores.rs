//! Computes the number of stores and chooses their disk type.

use crate::demand::Demand;
use crate::inputs::{Inputs, Machine};
use crate::measured::Measured;
use crate::sheet::Sheet;
use crate::term::Term;
use crate::unit::Unit;

pub(super) struct Stores<'a> {
    pub(super) machine: &'a Machine,
    /// The number of stores per datacenter.
    pub(super) count: Term,
    /// The monthly price of the stores of all datacenters.
    pub(super) price: Term,
    /// The bytes on the disks of one datacenter.
    pub(super) kept: Term,
    /// The memory of one store in bytes.
    pub(super) memory: Term,
    /// The part of `memory` that is block cache, mostly for filters.
    pub(super) cache: Term,
    /// The reads of old messages per second and disk while a datacenter and a store are down.
    pub(super) reads: Term,
    /// The interval between group commits under continuous load.
    pub(super) cycle: Term,
    /// The payload bytes per second that an otherwise idle store can write.
    pub(super) intake: Term,
}

/// The number, price and commit time of the stores on one disk type.
struct Choice<'a> {
    machine: &'a Machine,
    count: Term,
    price: Term,
    commit: Term,
}

pub(super) fn answer<'a>(
    inputs: &'a Inputs,
    measured: &Measured,
    demand: &Demand,
    sheet: &mut Sheet,
) -> Stores<'a> {
    let (load, datacenters) = (&inputs.load, &inputs.datacenters);
    let (one, others) = (Term::number(1.0), &datacenters.count - Term::number(1.0));
    let kept = &demand.kept * &datacenters.copies * &measured.disk_per_payload;
    let kept = sheet.line("storage of a datacenter", Unit::Bytes, kept);
    let old = &one - &load.recent_reads;
    let reads = sheet.step("pops from disk", Unit::PerSecond, &demand.popped_peak * old / &others);
    sheet.note("of a datacenter, when another is gone");
    let hdd = choice(&inputs.hdd, inputs, measured, [&kept, &reads], sheet);
    let ssd = choice(&inputs.ssd, inputs, measured, [&kept, &reads], sheet);
    let Choice { machine, count, price, commit } = if ssd.price.value < hdd.price.value { ssd } else { hdd };
    let count = sheet.line("message store", Unit::Count, count);
    sheet.note(&format!("on {}, which costs less", machine.name));
    let left = (&count - &one).most(one.clone());
    let reads =
        sheet.at_most("random reads of a disk", Unit::PerSecond, reads / &left, &machine.random_reads);
    sheet.note("when a datacenter and a store are gone; each may be a seek");
    let all = &demand.popped_peak / others / &left;
    sheet.line("the same if none were in memory", Unit::PerSecond, all);
    let cycle = commits(demand, &datacenters.copies, [&left, &reads, &commit], machine, sheet);
    let [memory, cache] = memory(inputs, measured, demand, &count, sheet);
    let intake = (&machine.throughput / &inputs.trunkline.writes_per_payload).least(machine.network.clone());
    let intake = sheet.step("payload that a store can write", Unit::BytesPerSecond, intake);
    sheet.note("each byte goes to the write-ahead log and to a blob file");
    Stores { machine, count, price, kept, memory, cache, reads, cycle, intake }
}

/// Sizes the stores for one disk type: enough for the space and for the reads, plus one spare.
fn choice<'a>(
    machine: &'a Machine,
    inputs: &Inputs,
    measured: &Measured,
    [kept, reads]: [&Term; 2],
    sheet: &mut Sheet,
) -> Choice<'a> {
    let Machine { name, disk, random_reads, price, .. } = machine;
    let design = &inputs.trunkline;
    let commit = (&design.seeks_per_commit / random_reads).most(measured.fsync.clone());
    let commit = sheet.step(&format!("a commit on {name}"), Unit::Time, commit);
    let for_space = (kept / (disk * &design.full)).up();
    let for_reads = (reads / (random_reads * &design.reads)).up();
    let count = for_space.most(for_reads) + Term::number(1.0);
    let count = sheet.line(&format!("stores on {name}"), Unit::Count, count);
    let price = &count * &inputs.datacenters.count * price;
    let price = sheet.step(&format!("price of stores on {name}"), Unit::PerMonth, price);
    Choice { machine, count, price, commit }
}

/// Returns the interval between group commits. Each commit starts when the previous one ends and includes all
/// waiting records, so commits never overload the disk. Reads run between them.
fn commits(
    demand: &Demand,
    copies: &Term,
    [left, reads, commit]: [&Term; 3],
    machine: &Machine,
    sheet: &mut Sheet,
) -> Term {
    let one = Term::number(1.0);
    let records = &demand.pushed_peak * copies / left;
    let records = sheet.step("records that a store writes", Unit::PerSecond, records);
    sheet.note("each datacenter has all messages");
    let cycle = commit / (&one - reads / &machine.random_reads);
    let cycle = sheet.line("from commit to commit", Unit::Time, cycle);
    sheet.note("at most: commits follow each other, with reads between them");
    sheet.line("records of a commit", Unit::Factor, (&records * &cycle).most(one));
    sheet.line("disk time if each had its own", Unit::Share, records * commit);
    sheet.note("why commits are shared");
    cycle
}

/// Returns the total memory and the cache size of one store.
fn memory(
    inputs: &Inputs,
    measured: &Measured,
    demand: &Demand,
    count: &Term,
    sheet: &mut Sheet,
) -> [Term; 2] {
    let (load, copies) = (&inputs.load, &inputs.datacenters.copies);
    // Each message has a record and an index row.
    let rows = Term::number(2.0) * &demand.kept * copies / &load.message_size / count;
    let filters =
        sheet.step("filters of a store", Unit::Bytes, rows * &inputs.trunkline.filter / Term::number(8.0));
    let cache = sheet.step("cache of a store", Unit::Bytes, &filters + &inputs.trunkline.cache);
    sheet.note("filters, and what is read often: the setting storage.block-cache, which --emit writes");
    let recent = &demand.pushed_peak * &load.message_size * &load.recent * copies / count;
    let memory = &measured.cluster_memory + &cache + recent;
    let memory = sheet.at_most("memory of a store", Unit::Bytes, memory, &inputs.hdd.memory);
    sheet.note("the process, its cache, and recent messages");
    [memory, cache]
}
