//! The result of a plan: the load that it assumes, the machines, and the numbers that are fixed at the first start.

use std::fmt::{self, Write as _};

use serde::Serialize;

use crate::inputs::{Inputs, Machine};
use crate::plan::Plan;
use crate::sheet::Line;
use crate::unit::{Unit, format_number};

/// The operations whose latency the summary shows, each with its line in the worksheet.
const LATENCIES: [(&str, &str); 4] = [
    ("push at `local`", "push, measured round trips"),
    ("push at `ordered`", "push ORDERED, measured round trips"),
    ("pop", "pop, measured round trips"),
    ("readable everywhere", "visible everywhere, measured round trips"),
];

/// The main results of a plan. It displays as the text of `trunkline plan`, and serializes as its JSON.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    datacenters: u32,
    machines: u32,
    stores_per_datacenter: u32,
    frontends_per_datacenter: u32,
    store_medium: &'static str,
    /// Absent if the cluster does not archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    archived_bytes_per_datacenter: Option<f64>,
    fits_one_machine_per_datacenter: bool,
    usd_per_month: f64,
    buckets: u32,
    ordering_groups: u32,
    position_groups: u32,
    /// The limits that the cluster exceeds at this load, as sentences.
    pub(crate) problems: Vec<String>,
    #[serde(skip)]
    text: String,
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a whole number above 0")]
fn count(value: f64) -> u32 {
    value as u32
}

impl Summary {
    /// With `is_compact`, one machine is both the store and the frontend of its datacenter.
    pub(crate) fn new(inputs: &Inputs, plan: &Plan, is_compact: bool) -> Self {
        let (fleet, problems) = (&plan.fleet, problems(plan));
        let machines = if is_compact { compact_machines(inputs, plan) } else { machines(inputs, plan) };
        let mut sections = vec![load(inputs, plan), machines];
        sections.extend(problems.iter().map(|problem| format!("{problem}\n")));
        sections.extend([fixed_numbers(inputs, plan), latencies(plan)]);
        let full = Self {
            datacenters: count(inputs.datacenters.count.value),
            machines: count(line(plan, "machines").value),
            stores_per_datacenter: count(fleet.stores),
            frontends_per_datacenter: count(fleet.frontends),
            store_medium: fleet.medium,
            archived_bytes_per_datacenter: fleet.archived.map(f64::round),
            fits_one_machine_per_datacenter: fleet.fits_one_machine,
            usd_per_month: line(plan, "price").value.round_ties_even(),
            buckets: count(inputs.trunkline.buckets.value),
            ordering_groups: count(fleet.groups[0]),
            position_groups: count(fleet.groups[1]),
            problems,
            text: sections.join("\n"),
        };
        if !is_compact {
            return full;
        }
        Self {
            machines: full.datacenters,
            stores_per_datacenter: 1,
            frontends_per_datacenter: 1,
            store_medium: inputs.ssd.name,
            usd_per_month: fleet.compact_price.round_ties_even(),
            ..full
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn line<'a>(plan: &'a Plan, name: &str) -> &'a Line {
    plan.selected().get(name).expect("a line that every plan has")
}

/// Formats a number with its noun, which has a regular plural.
fn counted(number: f64, noun: &str) -> String {
    let shown = format_number(number);
    format!("{shown} {noun}{}", if shown == "1" { "" } else { "s" })
}

fn load(inputs: &Inputs, plan: &Plan) -> String {
    let load = &inputs.load;
    let distance = match inputs.datacenters.is_single() {
        true => String::new(),
        false => format!(", with round trips of up to {}", Unit::Time.show(inputs.measured_wan().slowest())),
    };
    format!(
        "Load:\n  {} of {} per second, and {} times that at the peak\n  {}, with {} each\n  kept for {}, which is {}\n  {}{distance}\n",
        counted(load.rate(), "message"),
        Unit::Bytes.show(load.message_size.value),
        format_number(load.peak.value),
        counted(load.topics.value, "topic"),
        counted(load.subscriptions_per_topic(), "subscription"),
        Unit::Time.show(load.retention.value),
        line(plan, "retained storage").shown,
        counted(inputs.datacenters.count.value, "datacenter"),
    )
}

fn describe(number: f64, noun: &str, machine: &Machine) -> String {
    let [memory, disk] = [&machine.memory, &machine.disk].map(|bytes| Unit::Bytes.show(bytes.value));
    let (cores, medium) = (counted(machine.cores.value, "core"), machine.name.to_uppercase());
    format!("  {} with {cores}, {memory} of memory and {disk} of {medium}\n", counted(number, noun))
}

fn compact_machines(inputs: &Inputs, plan: &Plan) -> String {
    format!(
        "Trunkline needs {}, at {}. Each datacenter has:\n{}{}The loss of that machine is the loss of its datacenter.\n",
        counted(inputs.datacenters.count.value, "machine"),
        Unit::PerMonth.show(plan.fleet.compact_price),
        describe(1.0, "machine", &inputs.ssd),
        location(inputs, plan),
    )
}

fn machines(inputs: &Inputs, plan: &Plan) -> String {
    let fleet = &plan.fleet;
    let store = if fleet.medium == inputs.hdd.name { &inputs.hdd } else { &inputs.ssd };
    let mut text = format!(
        "Trunkline needs {} machines, at {}. Each datacenter has:\n{}{}{}{}\n",
        line(plan, "machines").shown,
        line(plan, "price").shown,
        describe(fleet.stores, "store", store),
        describe(fleet.frontends, "frontend", &inputs.ssd),
        location(inputs, plan),
        tolerance(inputs, plan),
    );
    if fleet.fits_one_machine {
        text += "This load also fits on one machine per datacenter (--compact).\nThe loss of that machine is then the loss of its datacenter.\n";
    }
    text + &cheaper_layout(plan)
}

/// Describes a datacenter's location, if the cluster archives.
fn location(inputs: &Inputs, plan: &Plan) -> String {
    let Some(bytes) = plan.fleet.archived else { return String::new() };
    format!(
        "  a location in an object store, with {}\nThe disks outlast an outage of a location or a datacenter of {}.\n",
        Unit::Bytes.show(bytes),
        Unit::Time.show(inputs.archive.outage.value),
    )
}

/// Suggests an object store, if the load fits with one and that costs less than the selected layout.
fn cheaper_layout(plan: &Plan) -> String {
    let [machines, price, fullest] = ["machines", "price", "fullest store"]
        .map(|name| plan.archive.get(name).expect("a line that every plan has"));
    if fullest.holds != Some(true) || price.value >= line(plan, "price").value {
        return String::new();
    }
    format!("With an object store (--archive), it needs {} machines, at {}.\n", machines.shown, price.shown)
}

fn tolerance(inputs: &Inputs, plan: &Plan) -> &'static str {
    let has_quorum = line(plan, "voters left at N-2").holds == Some(true);
    match inputs.datacenters.names.len() {
        1 if has_quorum && inputs.datacenters.copies.value > 1.0 => {
            "This cluster tolerates the loss of one machine, but not of its datacenter."
        }
        1 => "This cluster does not tolerate the loss of a machine.",
        2 => {
            "While either datacenter is down, no message gets an ID. Tolerating that takes three datacenters."
        }
        _ if has_quorum => "This cluster tolerates the loss of a datacenter and of one more machine.",
        _ => "This cluster tolerates the loss of a datacenter, but not of a further frontend.",
    }
}

fn fixed_numbers(inputs: &Inputs, plan: &Plan) -> String {
    let [ordering, position] = plan.fleet.groups;
    format!(
        "These cannot be changed after the first start:\n  buckets = {}\n  ordering-groups = {ordering}\n  position-groups = {position}\n",
        inputs.trunkline.buckets.value
    )
}

fn latencies(plan: &Plan) -> String {
    let mut text = "Latency at the 99th percentile, and its objective:\n".to_owned();
    for (operation, name) in LATENCIES {
        let _ = writeln!(text, "  {operation:21}{}", line(plan, name).shown);
    }
    text
}

/// Describes the limits that no number of machines can meet.
fn problems(plan: &Plan) -> Vec<String> {
    let remedy = |other: &str| match plan.partitions_needed {
        Some(count) => {
            format!(
                "The largest topic needs {count} partitions (--what-if partitions-of-largest-topic={count})."
            )
        }
        None => format!("More partitions of the largest topic do not suffice. {other}"),
    };
    let mut problems = Vec::new();
    if !plan.fleet.fits {
        problems.push(format!(
            "The data DOES NOT FIT: the fullest store needs {}, because a partition or a bucket is never split.\n{}",
            line(plan, "fullest store").shown,
            remedy("Shorten the retention, use more buckets or larger disks,\nor partition all topics and count each partition in --topics."),
        ));
    } else if !plan.fleet.keeps_up {
        problems.push(format!(
            "A store CANNOT KEEP UP with the largest topic: it must write {}.\n{}",
            line(plan, "peak of the largest topic").shown,
            remedy("Use faster disks, or more stores than this plan has."),
        ));
    }
    for (name, remedy) in [
        ("ordering the largest topic", "Use several topics."),
        ("traffic between datacenters", "Use faster links."),
        ("disk time for writes and scrubbing", "Use faster disks, or more stores than this plan has."),
        ("memory per store", "Use more memory, or more stores than this plan has."),
    ] {
        let line = line(plan, name);
        if line.holds == Some(false) {
            problems.push(format!("A LIMIT IS EXCEEDED: {name} is {}. {remedy}", line.shown));
        }
    }
    problems
}
