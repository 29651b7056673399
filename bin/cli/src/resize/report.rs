//! Formats the plan, the progress and the result of a change, as text and as JSON.

use std::io::{self, Write};

use serde::{Serialize, Serializer};
use trunkline_types::ByteSize;
use trunkline_wire::internal::{ChangePlan, GetChangeResponse, StorePlan};

use crate::failure::Failure;
use crate::output::{self, escape};

/// The state of a request when its command ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    /// A dry run has found the request valid.
    Planned,
    /// The change is running, and the command did not wait.
    Started,
    /// The change is still running after the timeout.
    Running,
    Finished,
    /// The cluster already satisfied the request.
    Unchanged,
    Cancelled,
}

impl Outcome {
    /// Returns the result of a command that has waited for the change `id`, which is 0 for an immediate edit.
    pub(crate) fn to_result(self, id: u64) -> Result<(), Failure> {
        match self {
            Self::Running => Err(Failure::StillRunning(
                "the change continues in the background; `trunkline cluster change status` shows its progress".to_owned(),
            )),
            Self::Cancelled => Err(Failure::Cancelled(format!("change {id} was cancelled"))),
            Self::Planned | Self::Started | Self::Finished | Self::Unchanged => Ok(()),
        }
    }
}

/// The result of waiting for a change.
pub(crate) struct Watched {
    /// [`Outcome::Running`] after a timeout.
    pub(crate) outcome: Outcome,
    /// The last status that the cluster has returned.
    pub(crate) last: Option<GetChangeResponse>,
    /// The most copied bytes that the cluster has reported.
    pub(crate) copied_bytes: u64,
}

/// The result of a command that starts or cancels a change.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    #[serde(rename = "result")]
    pub(crate) outcome: Outcome,
    /// 0 if the request needs no change, or is an immediate edit.
    #[serde(serialize_with = "null_if_zero")]
    pub(crate) change_id: u64,
    pub(crate) map_version: u64,
    pub(crate) copied_bytes: u64,
    /// `None` if the request was already satisfied or running.
    pub(crate) plan: Option<Plan>,
    /// The result in words. Empty if an error follows that describes it.
    pub(crate) message: String,
}

impl Report {
    /// Adds the result of waiting.
    pub(crate) fn update(&mut self, watched: &Watched) {
        if (self.outcome, watched.outcome) != (Outcome::Unchanged, Outcome::Finished) {
            self.outcome = watched.outcome;
        }
        self.copied_bytes = self.copied_bytes.max(watched.copied_bytes);
        self.map_version = watched.last.as_ref().map_or(self.map_version, |last| last.map_version);
    }

    /// Writes the message, and for a dry run also the plan.
    pub(crate) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(plan) = self.plan.as_ref().filter(|_| self.outcome == Outcome::Planned) {
            writeln!(out, "{}", describe_plan(plan))?;
        }
        self.message.lines().try_for_each(|line| writeln!(out, "{}", escape(line)))
    }
}

fn null_if_zero<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    Some(number).filter(|number| **number != 0).serialize(serializer)
}

/// The JSON form of a [`ChangePlan`].
#[derive(Debug, Serialize)]
pub(crate) struct Plan {
    immediate: bool,
    bytes: u64,
    minimum_bytes: u64,
    rate_limit: u64,
    duration_seconds: u64,
    pub(crate) lowers_redundancy: bool,
    warnings: Vec<String>,
    added_nodes: Vec<String>,
    pub(crate) removed_nodes: Vec<String>,
    stores: Vec<Store>,
}

#[derive(Debug, Serialize)]
struct Store {
    name: String,
    datacenter: String,
    capacity_bytes: u64,
    bytes_before: u64,
    bytes_gained: u64,
    bytes_lost: u64,
    bytes_after: u64,
}

impl From<ChangePlan> for Plan {
    fn from(plan: ChangePlan) -> Self {
        Self {
            immediate: plan.immediate,
            bytes: plan.bytes,
            minimum_bytes: plan.minimum_bytes,
            rate_limit: plan.rate_limit,
            duration_seconds: plan.duration_seconds,
            lowers_redundancy: plan.lowers_redundancy,
            warnings: plan.warnings,
            added_nodes: plan.added_nodes,
            removed_nodes: plan.removed_nodes,
            stores: plan.stores.into_iter().map(Store::from).collect(),
        }
    }
}

impl From<StorePlan> for Store {
    fn from(store: StorePlan) -> Self {
        let StorePlan { name, datacenter, capacity_bytes, bytes_before, bytes_gained, bytes_lost } = store;
        let bytes_after = bytes_before.saturating_add(bytes_gained).saturating_sub(bytes_lost);
        Self { name, datacenter, capacity_bytes, bytes_before, bytes_gained, bytes_lost, bytes_after }
    }
}

/// Describes the effects of a change in several lines.
pub(crate) fn describe_plan(plan: &Plan) -> String {
    let mut lines = Vec::new();
    for (label, nodes) in [("Adds", &plan.added_nodes), ("Retires", &plan.removed_nodes)] {
        if !nodes.is_empty() {
            lines.push(format!("{label} {}.", escape(&nodes.join(", "))));
        }
    }
    let headings = ["store", "datacenter", "now", "gains", "loses", "afterwards", "of its disk"];
    let mut table = output::table(&headings, &[2, 3, 4, 5, 6]);
    for store in plan.stores.iter().filter(|store| store.bytes_gained > 0 || store.bytes_lost > 0) {
        let sizes = [store.bytes_before, store.bytes_gained, store.bytes_lost, store.bytes_after];
        let percent = store.bytes_after.saturating_mul(100).checked_div(store.capacity_bytes);
        let names = [&store.name, &store.datacenter].map(|name| escape(name).into_owned());
        let cells = names.into_iter().chain(sizes.map(|bytes| ByteSize(bytes).to_string()));
        table.add_row(cells.chain([percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"))]));
    }
    if !table.is_empty() {
        lines.extend(table.lines().map(|line| line.trim_end().to_owned()));
    }
    lines.push(match (plan.bytes, plan.immediate) {
        (0, _) => "No stored messages move.".to_owned(),
        (bytes, true) => format!("Copies {}, limited by storage.replay-rate-limit.", ByteSize(bytes)),
        (bytes, false) => format!(
            "Copies {} (the minimum is {}) in about {}, at up to {}/s from each store.",
            ByteSize(bytes),
            ByteSize(plan.minimum_bytes),
            output::age(plan.duration_seconds.max(1)),
            ByteSize(plan.rate_limit),
        ),
    });
    if plan.immediate {
        lines.push("This takes effect at once, and cannot be cancelled.".to_owned());
    }
    lines.extend(plan.warnings.iter().map(|warning| format!("Warning: {}", escape(warning))));
    lines.join("\n")
}

/// The JSON form of the state of the running change.
#[derive(Debug, Serialize)]
pub(crate) struct Progress<'a> {
    map_version: u64,
    /// 0 if no change is running.
    #[serde(serialize_with = "null_if_zero")]
    change_id: u64,
    phase: Option<&'a str>,
    total_bytes: u64,
    copied_bytes: u64,
    rate_limit: u64,
    waiting_for: Vec<Wait<'a>>,
    #[serde(serialize_with = "null_if_zero")]
    last_cancelled_id: u64,
}

#[derive(Debug, Serialize)]
struct Wait<'a> {
    name: &'a str,
    reason: &'a str,
}

impl<'a> Progress<'a> {
    pub(crate) fn new(status: &'a GetChangeResponse) -> Self {
        Self {
            map_version: status.map_version,
            change_id: status.change_id,
            phase: Some(status.phase.as_str()).filter(|phase| !phase.is_empty()),
            total_bytes: status.total_bytes,
            copied_bytes: status.copied_bytes,
            rate_limit: status.rate_limit,
            waiting_for: status
                .waiting_for
                .iter()
                .map(|wait| Wait { name: &wait.name, reason: &wait.reason })
                .collect(),
            last_cancelled_id: status.last_cancelled_id,
        }
    }

    /// Describes the phase, the copied bytes, and the first condition that the change waits for.
    pub(crate) fn summary(&self) -> String {
        let Some((first, others)) = self.waiting_for.split_first() else { return self.describe_phase() };
        let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
        format!("{}; {} {}{more}", self.describe_phase(), escape(first.name), escape(first.reason))
    }

    fn describe_phase(&self) -> String {
        let Self { change_id, phase, total_bytes, copied_bytes, .. } = *self;
        if change_id == 0 {
            return "catching up".to_owned();
        }
        // New messages count as copied too, so the total may be exceeded.
        let (copied, total) = (ByteSize(copied_bytes), ByteSize(total_bytes.max(copied_bytes)));
        format!("change {change_id}, phase {}: copied {copied} of {total}", escape(phase.unwrap_or_default()))
    }

    /// Writes the result of `trunkline cluster change status`.
    pub(crate) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.change_id == 0 {
            writeln!(out, "no change is running (map version {})", self.map_version)?;
        } else {
            let rate = ByteSize(self.rate_limit);
            writeln!(out, "{}, at up to {rate}/s from each store", self.describe_phase())?;
        }
        self.waiting_for
            .iter()
            .try_for_each(|wait| writeln!(out, "  {} {}", escape(wait.name), escape(wait.reason)))
    }
}
