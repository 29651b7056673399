//! Derives a cluster's problems from the status of its nodes. The admin listener calls [`assess`], and
//! `trunkline status` and the web console display the result.
//!
//! This crate is pure: it has no I/O and no clock. `summary` aggregates the reports of the nodes, and `problems`
//! has the rules that find problems in them. `subscriptions` derives problems from a listing of subscriptions.

mod archive;
mod backup;
mod compaction;
mod message_counts;
mod problems;
mod resize;
mod stores;
mod subscriptions;
mod summary;
#[cfg(test)]
mod tests;
mod upgrade;

use trunkline_api::admin_v1::{DiskStatus, ProblemSeverity, StatusResponse};
use trunkline_types::ClusterMap;
use trunkline_wire::internal::PollStoreResponse;

pub use crate::backup::LastBackup;
pub use crate::compaction::{COMPACTION_WARNING, MOVED_KEYS_WARNING, unconditional_warning};
pub use crate::message_counts::{at_most, messages_below, retained_messages};
pub use crate::problems::{
    ABORT_WARNING, DISK_TIME_LEFT_MIN, LAG_MS, LONG_TRANSACTION_ADVICE, RESPONDS_LATE, disk_severity,
};
pub use crate::resize::{copied_percent, stores_to_poll};
pub use crate::stores::{SegmentSpace, is_damaged, scrub_state, segment_space};
pub use crate::subscriptions::{RankedProblem, Subject, growth_warning, rank_problems};
pub use crate::upgrade::upgrade_obstacles;

/// Diagnoses a cluster from the reports of its nodes, and adds the result to `response`: the problems and summaries
/// that `trunkline status` and the console show.
///
/// It reads the fields `nodes`, `waiting_nodes`, `datacenter`, `cut_off` and `change`, and sets `problems`, `groups`,
/// `replication`, `upgrade`, `archive`, and each node's `state` and `disk`. `map` has version 0 if the cluster is not initialized. `polls` has
/// the bucket sizes of the [`stores_to_poll`] that have responded.
pub fn assess(response: &mut StatusResponse, map: &ClusterMap, polls: &[PollStoreResponse]) {
    for node in &mut response.nodes {
        node.state = summary::node_state(node, map).into();
        node.disk = summary::disk(node);
    }
    response.groups = summary::groups(&response.nodes, map);
    response.replication = summary::replication(&response.nodes);
    response.upgrade = (map.version > 0).then(|| upgrade::status(&response.nodes, map.features));
    response.archive = archive::summary(&response.nodes, map);
    response.problems = problems::find(response, map, polls);
}

/// Returns whether the cluster has no problem that is more severe than a notice.
pub fn is_healthy(response: &StatusResponse) -> bool {
    response.problems.iter().all(|problem| problem.severity() == ProblemSeverity::Notice)
}

/// Returns whether the node that made the report reaches a quorum of every Raft group. A node in a datacenter that is
/// cut off does not, and reports the rest of the cluster as unreachable.
pub fn reaches_quorum(response: &StatusResponse) -> bool {
    response.map_version > 0 && response.groups.iter().all(summary::has_quorum)
}

/// Returns the used share of a disk, from 0 to 100, rounded down.
pub fn used_percent(disk: &DiskStatus) -> u64 {
    let size = disk.used_bytes.saturating_add(disk.free_bytes);
    disk.used_bytes.saturating_mul(100).checked_div(size).unwrap_or(0)
}

/// Formats the time until a disk is full, such as "34 days" or "5 hours". Returns "full", "steady" if the disk lasts
/// more than a year, or "-" if there is no estimate yet.
pub fn disk_left(disk: &DiskStatus) -> String {
    match disk.days_left {
        _ if disk.full => "full".to_owned(),
        Some(days) if days >= 2.0 => format!("{days:.0} days"),
        Some(days) if days * 24.0 >= 2.0 => format!("{:.0} hours", days * 24.0),
        Some(days) if days * 24.0 * 60.0 >= 1.5 => format!("{:.0} minutes", days * 24.0 * 60.0),
        Some(_) => "1 minute".to_owned(),
        None if disk.steady => "steady".to_owned(),
        None => "-".to_owned(),
    }
}
