//! The reference solution of Google's SRE Classroom exercise "Distributed PubSub", line by line.
//!
//! The totals are Google's. Where the solution gives no derivation, this module uses a plausible one that
//! yields the same total, and a note marks it as a reconstruction.

use crate::demand::{Demand, demand};
use crate::inputs::Inputs;
use crate::sheet::{BETTER, FEASIBLE, Worksheet};
use crate::term::Term;
use crate::unit::Unit;

/// One step of a call: its number of sequential WAN round trips, disk seeks and calls within a datacenter.
struct Step {
    description: &'static str,
    wan: f64,
    seeks: f64,
    calls: f64,
}

const fn step(description: &'static str, wan: f64, seeks: f64, calls: f64) -> Step {
    Step { description, wan, seeks, calls }
}

const PUSH: [Step; 5] = [
    step("push: client call and topic lookup", 0.0, 0.0, 2.0),
    step("push: the message ID leader logs the request", 1.0, 1.0, 1.0),
    step("push: a majority logs it", 1.0, 1.0, 0.0),
    step("push: a store writes the index and the message", 0.0, 2.0, 1.0),
    step("push: a store writes the second copy", 0.0, 1.0, 1.0),
];
const POP: [Step; 5] = [
    step("pop: client call and topic lookup", 0.0, 0.0, 2.0),
    step("pop: the position is read at its leader", 1.0, 0.0, 1.0),
    step("pop: a store reads the index and the message", 0.0, 2.0, 1.0),
    step("pop: the leader logs the new position", 1.0, 1.0, 1.0),
    step("pop: a majority logs it", 1.0, 1.0, 0.0),
];

impl Step {
    /// Returns the step's duration. `each` has the duration of one round trip, one seek and one local call.
    fn time(&self, each: [&Term; 3]) -> Term {
        let parts = [self.wan, self.seeks, self.calls].into_iter().zip(each);
        let parts = parts.filter(|(times, _)| *times > 0.0).map(|(times, each)| Term::number(times) * each);
        parts.reduce(|sum, next| sum + next).unwrap_or_else(|| Term::number(0.0))
    }
}

/// Computes the worksheet of the reference solution.
pub(crate) fn compute(inputs: &Inputs) -> Worksheet {
    let mut sheet = Worksheet::new();
    let demand = demand(inputs, &mut sheet);
    // Round up to one significant digit of bits per second.
    let traffic = |rate: &Term| (rate * &inputs.load.message_size).ceil_to_one_digit(0.125);
    let push = sheet.line("push traffic, in and out", Unit::BitsPerSecond, traffic(&demand.pushed_peak));
    sheet.note("the rounding is reconstructed");
    let pop = sheet.line("pop traffic", Unit::BitsPerSecond, traffic(&demand.popped_peak));
    latency(inputs, &mut sheet);
    sheet.select_section(FEASIBLE);
    media(inputs, &demand, &mut sheet);
    machines(inputs, &demand, [push, pop], &mut sheet);
    sheet
}

/// Writes the number of machines needed to store all messages on each medium.
fn media(inputs: &Inputs, demand: &Demand, sheet: &mut Worksheet) {
    for (name, capacity) in
        [("in RAM", &inputs.hdd.memory), ("on SSD", &inputs.ssd.disk), ("on HDD", &inputs.hdd.disk)]
    {
        let machines =
            (&demand.retained / capacity).ceil() * &inputs.datacenters.copies * &inputs.datacenters.count;
        sheet.line(&format!("machines to store it {name}"), Unit::Count, machines);
    }
}

fn machines(inputs: &Inputs, demand: &Demand, traffic: [Term; 2], sheet: &mut Worksheet) {
    let datacenters = &inputs.datacenters;
    let mut all = Vec::new();
    for (name, traffic) in ["push", "pop"].into_iter().zip(traffic) {
        let servers = (traffic / &inputs.hdd.network).ceil() + Term::number(1.0);
        all.push(sheet.line(name, Unit::Count, servers));
        sheet.note("enough for the traffic, plus one spare");
    }
    for name in ["message ID", "subscription position"] {
        all.push(sheet.line(name, Unit::Count, inputs.reference.voters.clone()));
    }
    let stores = (&demand.retained / &inputs.hdd.disk).ceil() * &datacenters.copies;
    let stores = sheet.line("message store", Unit::Count, stores);
    let reads = &demand.popped / (&stores * &datacenters.count);
    sheet.at_most("random reads per disk", Unit::PerSecond, reads, &inputs.hdd.random_reads);
    sheet.note("not part of the solution: the daily average, with one seek per pop");
    let sum = all.into_iter().reduce(|sum, next| sum + next).unwrap_or_else(|| Term::number(0.0));
    let sum = sheet.line("machines per datacenter", Unit::Count, sum + &stores);
    let machines = (sum * &datacenters.count * &inputs.reference.spare).ceil();
    let machines = sheet.line("machines", Unit::Count, machines);
    let others = &datacenters.count - Term::number(1.0);
    let wan = wan_price(inputs, &demand.pushed * &inputs.load.message_size * others, sheet);
    sheet.line("price", Unit::PerMonth, machines * &inputs.hdd.price + wan);
    sheet.note("not part of the solution");
}

/// Returns the period of all prices.
pub(crate) fn month() -> Term {
    Term::new("month", 30.0 * 86_400.0, Unit::Time)
}

/// Writes and returns the monthly price of `bytes_per_second` of WAN traffic.
pub(crate) fn wan_price(inputs: &Inputs, bytes_per_second: Term, sheet: &mut Worksheet) -> Term {
    let price = bytes_per_second * month() * &inputs.datacenters.link_price;
    sheet.step("price of WAN traffic", Unit::PerMonth, price)
}

fn latency(inputs: &Inputs, sheet: &mut Worksheet) {
    sheet.select_section(BETTER);
    let seek = Term::new("seek", 1.0 / inputs.hdd.random_reads.value, Unit::Time);
    for (table, wan) in &inputs.wans {
        let trip = Term::new("round trip", wan.slowest(), Unit::Time);
        let each = [&trip, &seek, &inputs.reference.local_call];
        for (name, steps) in [("push", &PUSH), ("pop", &POP)] {
            let is_exercise = *table == "exercise";
            for step in steps.iter().filter(|_| is_exercise) {
                sheet.step(step.description, Unit::Time, step.time(each));
            }
            let sum = |of: fn(&Step) -> f64| steps.iter().map(of).sum();
            let all = step(name, sum(|step| step.wan), sum(|step| step.seeks), sum(|step| step.calls));
            let name = format!("{name}, {table} round trips");
            sheet.at_most(&name, Unit::Time, all.time(each), &inputs.objectives.latency);
            sheet.note(if is_exercise {
                "the total is Google's, and the steps are reconstructed"
            } else {
                "the same steps"
            });
        }
    }
}
