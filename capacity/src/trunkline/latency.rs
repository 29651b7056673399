//! Computes 99th-percentile latencies as the sum of the latency measured under load, the delay of slower
//! disks, and the WAN delay.

use trunkline_types::limits::BACKGROUND_LINGER;

use super::stores::Stores;
use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::{BETTER, Worksheet};
use crate::term::Term;
use crate::unit::Unit;
use crate::wan::{OrderingDelay, WAN_IN_ORDERED_TIME, WAN_IN_VISIBLE_TIME, Wan};

/// The seconds that `ordered-time` and `visible-time` include for batching. They are measured on a busy
/// machine, where the store and the ordering leader each wait up to 16 ms.
const BATCHING_IN_MEASUREMENTS: f64 = 0.032;

pub(super) fn compute(inputs: &Inputs, measured: &Measured, stores: &Stores<'_>, sheet: &mut Worksheet) {
    sheet.select_section(BETTER);
    let (latency, freshness) = (&inputs.objectives.latency, &inputs.objectives.freshness);
    // A write waits for the group commit in flight and then for its own. Stores write in parallel, and index
    // writes are off the critical path (docs/internals/ordering.md).
    let slower = Term::number(2.0) * (&stores.commit_interval - &measured.fsync);
    let slower = sheet.step("extra disk latency", Unit::Time, slower);
    sheet.note("the measured latencies include only the commits of a fast disk");
    // The measured subscribers never pause, so their reads do not linger.
    let pop = &measured.pop_time + longest_linger();
    let cold = &pop + &stores.commit_interval + Term::number(1.0) / &stores.machine.random_reads;
    sheet.at_most("pop from disk", Unit::Time, cold, latency);
    sheet.note("for an old message, in the dispatcher's datacenter");
    let upload = upload(inputs, stores, sheet);
    let batching = sheet.step("batching delay", Unit::Time, Term::number(2.0) * &inputs.trunkline.tick);
    sheet.note("in a store and at the ordering leader, if their machines are busy");
    // Subtract the delays that the measurements include.
    let batching_measured = time("batching delay of the measurement", BATCHING_IN_MEASUREMENTS);
    let ordering = &measured.ordered_time
        - time("WAN delay of the measurement", WAN_IN_ORDERED_TIME)
        - &batching_measured
        + &batching;
    let visibility = &measured.visible_time
        - time("WAN delay of the measurement", WAN_IN_VISIBLE_TIME)
        - &batching_measured
        + &batching;
    for (table, wan) in &inputs.wans {
        let mut at_most = |operation: &str, term: Term, bound: &Term, note: &str| {
            let term = sheet.at_most(&format!("{operation}, {table} round trips"), Unit::Time, term, bound);
            sheet.note(note);
            term
        };
        let order = wan_delay(wan.ordered());
        let everywhere = order.clone().max(time("slowest round trip", wan.slowest()));
        let (to_leader, commit) = wan.acquire();
        let moved = &pop + time("round trip to the leader", to_leader) + time("Raft commit", commit);
        let push = &measured.push_time + &batching + &slower;
        at_most("push", push, latency, "at LOCAL (the default) or NONE, which do not wait for the WAN");
        let ordered = &ordering + order + &slower;
        let ordered = at_most(
            "push ORDERED",
            ordered,
            latency,
            "until the message has its ID and is stored in two datacenters",
        );
        at_most(
            "push EVERYWHERE",
            &ordering + everywhere + &slower,
            latency,
            "until all datacenters store the message",
        );
        at_most("pop", pop.clone(), latency, "in the dispatcher's datacenter");
        at_most("pop after a failover", moved, latency, "the first pop in another datacenter");
        let visible = &visibility + wan_delay(wan.visible()) + &slower;
        let note = "from the push until the last datacenter can pop the message";
        let visible = at_most("visible everywhere", visible, freshness, note);
        let largest = visible + &upload + fetch(inputs, stores, wan);
        let note =
            "few chunks are in flight at a time; the SLO holds if at most 1 % of messages are this large";
        at_most("largest message visible", largest, freshness, note);
        let name = format!("Kafka batches in sequence, {table} round trips");
        sheet.step(&name, Unit::PerSecond, Term::number(1.0) / &ordered);
        sheet.note("per partition, from a producer that waits for each batch");
    }
}

fn time(name: &str, seconds: f64) -> Term {
    Term::new(name, seconds, Unit::Time)
}

/// Returns the longest time for which a busy node holds back work that is not urgent.
pub(super) fn longest_linger() -> Term {
    time("longest linger", BACKGROUND_LINGER.as_secs_f64())
}

fn wan_delay(order: OrderingDelay) -> Term {
    time("replication", order.replication)
        + time("Raft commit", order.commit)
        + time("notification", order.notify)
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
