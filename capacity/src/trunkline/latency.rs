//! Computes 99th-percentile latencies as the sum of the latency measured under load, the delay of slower
//! disks, and the WAN delay.

use super::stores::Stores;
use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::{BETTER, Worksheet};
use crate::term::Term;
use crate::unit::Unit;
use crate::wan::{OrderingDelay, WAN_IN_ORDERED_TIME, WAN_IN_VISIBLE_TIME, Wan};

pub(super) fn compute(inputs: &Inputs, measured: &Measured, stores: &Stores<'_>, sheet: &mut Worksheet) {
    sheet.select_section(BETTER);
    let (latency, freshness) = (&inputs.objectives.latency, &inputs.objectives.freshness);
    // A write waits for the group commit in flight and then for its own. Stores write in parallel, and index
    // writes are off the critical path (docs/internals/adr/0003).
    let slower = Term::number(2.0) * (&stores.commit_interval - &measured.fsync);
    let slower = sheet.step("added by the disks of stores", Unit::Time, slower);
    sheet.note("the measured times have commits of a fast disk in them");
    let cold =
        &measured.pop_time + &stores.commit_interval + Term::number(1.0) / &stores.machine.random_reads;
    sheet.at_most("pop from disk", Unit::Time, cold, latency);
    sheet.note("of what is not recent, where the subscription is dispatched");
    let upload = upload(inputs, stores, sheet);
    // Subtract the WAN delay that the measurements include.
    let ordering = &measured.ordered_time - time("its WAN", WAN_IN_ORDERED_TIME);
    let visibility = &measured.visible_time - time("its WAN", WAN_IN_VISIBLE_TIME);
    for (table, wan) in &inputs.wans {
        let mut at_most = |operation: &str, term: Term, bound: &Term, note: &str| {
            let term = sheet.at_most(&format!("{operation}, {table} round trips"), Unit::Time, term, bound);
            sheet.note(note);
            term
        };
        let order = wan_delay(wan.ordered());
        let everywhere = order.clone().max(time("slowest round trip", wan.slowest()));
        let (to_leader, commit) = wan.acquire();
        let moved = &measured.pop_time + time("leader and back", to_leader) + time("Raft commit", commit);
        let push = &measured.push_time + &slower;
        at_most("push", push, latency, "LOCAL, the default, and NONE: nothing crosses the WAN");
        let ordered = &ordering + order + &slower;
        at_most("push ORDERED", ordered, latency, "it has its ID, and two datacenters have it");
        at_most("push EVERYWHERE", &ordering + everywhere + &slower, latency, "all datacenters have it");
        at_most("pop", measured.pop_time.clone(), latency, "where the subscription is dispatched");
        at_most("pop after a move", moved, latency, "the first one in another datacenter");
        let visible = &visibility + wan_delay(wan.visible()) + &slower;
        let note = "from push until the last datacenter can pop it";
        let visible = at_most("visible everywhere", visible, freshness, note);
        let largest = visible + &upload + fetch(inputs, stores, wan);
        let note = "few chunks are on their way at a time, first to one store, then to the others: no more than 1 % may be so large";
        at_most("the largest message visible", largest, freshness, note);
    }
}

fn time(name: &str, seconds: f64) -> Term {
    Term::new(name, seconds, Unit::Time)
}

fn wan_delay(order: OrderingDelay) -> Term {
    time("two datacenters have it", order.replication)
        + time("Raft commit", order.commit)
        + time("tell", order.notify)
}

/// Returns the time to upload the largest payload to its first store. Replication starts only afterwards.
fn upload(inputs: &Inputs, stores: &Stores<'_>, sheet: &mut Worksheet) -> Term {
    let commits = Term::number(2.0) * &stores.commit_interval;
    let upload = in_chunks(inputs, stores, &inputs.trunkline.chunks_uploaded, &commits);
    sheet.step("upload of the largest message", Unit::Time, upload)
}

/// Returns the time for the farthest store to fetch the largest payload.
fn fetch(inputs: &Inputs, stores: &Stores<'_>, wan: &Wan) -> Term {
    let each = time("slowest round trip", wan.slowest()) + Term::number(2.0) * &stores.commit_interval;
    in_chunks(inputs, stores, &inputs.trunkline.chunks_fetched, &each)
}

/// Returns the transfer time of the largest payload with `ahead` chunks in flight, where each round takes
/// `each`.
fn in_chunks(inputs: &Inputs, stores: &Stores<'_>, ahead: &Term, each: &Term) -> Term {
    let size = &inputs.load.message_size_max;
    (size / (&inputs.trunkline.chunk * ahead)).ceil() * each + size / &stores.write_rate
}
