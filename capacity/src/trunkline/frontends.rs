//! Sizes the frontends: the machines that each run push, pop, message-id and subscription-position.

use crate::demand::Demand;
use crate::inputs::Inputs;
use crate::measured::Measured;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

pub(super) struct Frontends {
    /// The number of frontends per datacenter.
    pub(super) count: Term,
    /// The cores that a datacenter uses at peak load while another one is down.
    pub(super) cores: Term,
    /// The bytes per second of ordering entries and of position entries.
    pub(super) entries: [f64; 2],
}

pub(super) fn compute(
    inputs: &Inputs,
    measured: &Measured,
    demand: &Demand,
    sheet: &mut Worksheet,
) -> Frontends {
    let (design, machine) = (&inputs.trunkline, &inputs.ssd);
    let (one, others) = (Term::number(1.0), &inputs.datacenters.count - Term::number(1.0));
    let all = &demand.pushed_peak * &measured.cpu_per_push + &demand.popped_peak * &measured.cpu_per_pop;
    let all = sheet.step("cores used in total", Unit::Factor, all);
    sheet.note("including the stores");
    let cores = sheet.step("cores used per datacenter", Unit::Factor, all / &others);
    sheet.note("while one datacenter is down");
    let for_time = (&cores / (&machine.cores * &design.busy)).ceil() + &one;
    let pops = &measured.pops_per_core * &machine.cores * &design.busy;
    let for_pops = (&demand.popped_peak / &others / pops).ceil() + &one;
    let traffic = (&demand.pushed_peak + &demand.popped_peak) * &inputs.load.message_size / &others;
    let for_traffic = (traffic / (&machine.network * &design.busy)).ceil() + &one;
    let count = design.voters.clone().max(for_time).max(for_pops).max(for_traffic);
    let count = sheet.line("frontends", Unit::Count, count);
    sheet.note("each runs push, pop, message-id and subscription-position, on an SSD for fast fsyncs");
    let entries = consensus(inputs, measured, demand, &count, sheet);
    Frontends { count, cores, entries }
}

fn consensus(
    inputs: &Inputs,
    measured: &Measured,
    demand: &Demand,
    frontends: &Term,
    sheet: &mut Worksheet,
) -> [f64; 2] {
    let design = &inputs.trunkline;
    let ticks = Term::number(1.0) / &design.tick;
    let mut all = Vec::new();
    let mut bytes = Vec::new();
    for (kind, rate, groups, size) in [
        ("ordering", &demand.pushed_peak, &design.ordering_groups, &measured.raft_per_message),
        ("position", &demand.popped_peak, &design.position_groups, &measured.positions_per_pop),
    ] {
        let entries = (rate / groups).min(ticks.clone());
        let entries = sheet.line(&format!("{kind} entries per group"), Unit::PerSecond, entries);
        sheet.note("at most one per message, and one per batch interval");
        all.push(entries * groups);
        let size = sheet.line(&format!("{kind} log bytes"), Unit::BytesPerSecond, rate * size);
        sheet.note("all groups together, on each voter");
        bytes.push(size.value);
    }
    let entries = all.into_iter().reduce(|sum, next| sum + next).unwrap_or_else(|| Term::number(0.0));
    // A leader sends the entries of all its groups once per tick, and two databases write them.
    let together = Term::number(2.0) * frontends * &inputs.datacenters.count * ticks;
    let fsyncs = entries.min(together);
    sheet.at_most("fsyncs per voter", Unit::PerSecond, fsyncs, &(Term::number(1.0) / &measured.fsync));
    sheet.note("all groups of a node share their fsyncs");
    [bytes[0], bytes[1]]
}
