//! Formats the plan, the progress and the result of a change, as text and as JSON.

use std::io;

use serde::Serialize;
use serde_json::{Value, json};
use trunkline_types::ByteSize;
use trunkline_wire::internal::{ChangePlan, GetChangeResponse, StorePlan};

use crate::context::Context;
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
pub(crate) struct Report {
    pub(crate) outcome: Outcome,
    /// 0 if the request needs no change, or is an immediate edit.
    pub(crate) change_id: u64,
    pub(crate) map_version: u64,
    pub(crate) copied_bytes: u64,
    /// `None` if the request was already satisfied or running.
    pub(crate) plan: Option<ChangePlan>,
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

    pub(crate) fn print_json(&self, context: &mut Context) -> io::Result<()> {
        let line = json!({
            "result": self.outcome, "change_id": non_zero(self.change_id), "map_version": self.map_version,
            "copied_bytes": self.copied_bytes, "plan": self.plan.as_ref().map(plan_json),
        });
        output::json(context, &line)
    }
}

fn non_zero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != 0)
}

fn bytes_after(store: &StorePlan) -> u64 {
    store.bytes_before.saturating_add(store.bytes_gained).saturating_sub(store.bytes_lost)
}

fn plan_json(plan: &ChangePlan) -> Value {
    let stores = plan.stores.iter().map(|store| {
        json!({
            "name": store.name, "datacenter": store.datacenter, "capacity_bytes": store.capacity_bytes,
            "bytes_before": store.bytes_before, "bytes_gained": store.bytes_gained, "bytes_lost": store.bytes_lost,
            "bytes_after": bytes_after(store),
        })
    });
    json!({
        "immediate": plan.immediate, "bytes": plan.bytes, "minimum_bytes": plan.minimum_bytes,
        "rate_limit": plan.rate_limit, "duration_seconds": plan.duration_seconds,
        "lowers_redundancy": plan.lowers_redundancy, "warnings": plan.warnings,
        "added_nodes": plan.added_nodes, "removed_nodes": plan.removed_nodes, "stores": stores.collect::<Vec<_>>(),
    })
}

/// Describes the effects of a change in several lines.
pub(crate) fn describe_plan(plan: &ChangePlan) -> String {
    let mut lines = Vec::new();
    for (label, nodes) in [("Adds", &plan.added_nodes), ("Retires", &plan.removed_nodes)] {
        if !nodes.is_empty() {
            lines.push(format!("{label} {}.", escape(&nodes.join(", "))));
        }
    }
    let headings = ["store", "datacenter", "now", "gains", "loses", "afterwards", "of its disk"];
    let mut table = output::table(&headings, &[2, 3, 4, 5, 6]);
    for store in plan.stores.iter().filter(|store| store.bytes_gained > 0 || store.bytes_lost > 0) {
        let sizes = [store.bytes_before, store.bytes_gained, store.bytes_lost, bytes_after(store)];
        let percent = bytes_after(store).saturating_mul(100).checked_div(store.capacity_bytes);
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

/// Describes the phase and the copied bytes.
pub(crate) fn describe_progress(status: &GetChangeResponse) -> String {
    let GetChangeResponse { change_id, phase, total_bytes, copied_bytes, .. } = status;
    if *change_id == 0 {
        return "catching up".to_owned();
    }
    // New messages count as copied too, so the total may be exceeded.
    let (copied, total) = (ByteSize(*copied_bytes), ByteSize(*total_bytes.max(copied_bytes)));
    format!("change {change_id}, phase {}: copied {copied} of {total}", escape(phase))
}

/// Describes the first condition that the change waits for, as a suffix of [`describe_progress`].
pub(crate) fn describe_waits(status: &GetChangeResponse) -> String {
    let Some((first, others)) = status.waiting_for.split_first() else { return String::new() };
    let more = if others.is_empty() { String::new() } else { format!(" (and {} more)", others.len()) };
    format!("; {} {}{more}", escape(&first.name), escape(&first.reason))
}

/// Prints the result of `trunkline cluster change status`.
pub(crate) fn print_status(
    status: &GetChangeResponse,
    as_json: bool,
    context: &mut Context,
) -> io::Result<()> {
    if as_json {
        let waits = status.waiting_for.iter().map(|wait| json!({ "name": wait.name, "reason": wait.reason }));
        let line = json!({
            "map_version": status.map_version, "change_id": non_zero(status.change_id),
            "phase": Some(&status.phase).filter(|phase| !phase.is_empty()),
            "total_bytes": status.total_bytes, "copied_bytes": status.copied_bytes, "rate_limit": status.rate_limit,
            "waiting_for": waits.collect::<Vec<_>>(), "last_cancelled_id": non_zero(status.last_cancelled_id),
        });
        return output::json(context, &line);
    }
    if status.change_id == 0 {
        writeln!(context.stdout, "no change is running (map version {})", status.map_version)?;
    } else {
        let rate = ByteSize(status.rate_limit);
        writeln!(context.stdout, "{}, at up to {rate}/s from each store", describe_progress(status))?;
    }
    for wait in &status.waiting_for {
        writeln!(context.stdout, "  {} {}", escape(&wait.name), escape(&wait.reason))?;
    }
    Ok(())
}
