//! Chooses the numbers of Raft groups, and computes their traffic.
//!
//! The plan has the fewest groups that suffice, because each group batches separately, and each of its batches costs
//! an fsync on every voter.

use crate::demand::Demand;
use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

/// The results for the ordering groups and for the position groups, in that order.
pub(super) struct Groups {
    pub(super) counts: [f64; 2],
    /// The bytes per second of Raft entries.
    pub(super) entries: [f64; 2],
}

/// Writes the lines of both kinds of groups.
pub(super) fn compute(
    inputs: &Inputs,
    measured: &Measured,
    demand: &Demand,
    frontends: &Term,
    sheet: &mut Worksheet,
) -> Groups {
    let design = &inputs.trunkline;
    let commits = &demand.popped_peak / &design.messages_per_commit;
    let commits = sheet.step("position commits", Unit::PerSecond, commits);
    let [ordering, position] = counts(inputs, demand, &commits, sheet);

    let topic_peak = inputs.load.largest_topic_rate() * &inputs.load.peak;
    sheet.at_most(
        "ordering the largest topic",
        Unit::PerSecond,
        topic_peak,
        &design.ordering_group_throughput,
    );
    sheet.note("one group orders all partitions of a topic");

    let ticks = Term::number(1.0) / &design.tick;
    let assignments = (&demand.pushed_peak / &ordering).min(ticks.clone());
    let assignments = sheet.line("ordering entries per group", Unit::PerSecond, assignments);
    sheet.note("one per message, or one per batch interval on a busy machine");
    sheet.line("position entries per group", Unit::PerSecond, &commits / &position);
    let unbatched = &demand.popped_peak / &position;
    let throughput = &design.position_group_throughput;
    sheet.at_most("position entries per group, worst case", Unit::PerSecond, unbatched, throughput);
    sheet.note("if each popped message is committed separately");

    let bytes = [
        ("ordering log bytes", &demand.pushed_peak * &measured.raft_per_message),
        ("position log bytes", &demand.popped_peak * &measured.positions_per_pop),
    ]
    .map(|(name, bytes)| {
        let bytes = sheet.line(name, Unit::BytesPerSecond, bytes);
        sheet.note("all groups together, on each voter");
        bytes.value
    });
    // A busy leader sends the entries of all its groups once per tick, and two databases write them.
    let together = Term::number(2.0) * frontends * &inputs.datacenters.count * ticks;
    let fsyncs = (assignments * &ordering + commits).min(together);
    sheet.at_most("fsyncs per voter", Unit::PerSecond, fsyncs, &(Term::number(1.0) / &measured.fsync));
    sheet.note("all groups of a node share their fsyncs");
    sheet.line("store outage without an index copy", Unit::Time, &design.event_history / &demand.pushed);
    sheet.note("at the average push rate");
    Groups { counts: [ordering.value, position.value], entries: bytes }
}

/// Returns the number of ordering groups.
pub(super) fn ordering_groups(inputs: &Inputs, demand: &Demand) -> Term {
    let (design, load) = (&inputs.trunkline, &inputs.load);
    groups_for(inputs, &demand.pushed_peak, &design.ordering_group_throughput * &design.busy)
        .max(groups_for(inputs, &(&load.topics * &design.snapshot_per_topic), design.snapshot_max.clone()))
        .max(groups_for(inputs, &load.topics, design.topics_per_group_max.clone()))
}

/// Returns the number of groups that `load` needs after it has grown.
fn groups_for(inputs: &Inputs, load: &Term, per_group: Term) -> Term {
    (load * &inputs.trunkline.growth_allowance / per_group).ceil()
}

/// Returns the numbers of ordering groups and of position groups.
fn counts(inputs: &Inputs, demand: &Demand, commits: &Term, sheet: &mut Worksheet) -> [Term; 2] {
    let (design, load) = (&inputs.trunkline, &inputs.load);
    let subscriptions = &load.consumers * &load.topics_per_consumer;
    let needed = |load: &Term, per_group: Term| groups_for(inputs, load, per_group);
    let ordering = ordering_groups(inputs, demand);
    let position = needed(commits, &design.position_group_throughput * &design.busy)
        .max(needed(&(&subscriptions * &design.snapshot_per_subscription), design.snapshot_max.clone()))
        .max(needed(&subscriptions, design.subscriptions_per_group_max.clone()));
    [("ordering groups", ordering), ("position groups", position)].map(|(name, count)| {
        let count = sheet.line(name, Unit::Count, count);
        sheet.note("for the map file; it cannot be changed after `cluster init`");
        count
    })
}
