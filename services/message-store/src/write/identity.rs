//! Stops a store whose data directory was rolled back, copied or replaced.
//!
//! Such a store lacks data that it has acknowledged and that other stores rely on. The evidence comes from a
//! source that rejects it, from a log of a later incarnation, or from an order event.

use trunkline_ports::NodeContext;
use trunkline_types::{Incarnation, LogId, NodeId};
use trunkline_wire::internal::{DiskBehind, replicate_rejected};

/// Stops the process because a source has evidence that this data directory is stale.
pub(crate) fn stop_rejected(ctx: &NodeContext, source: NodeId, reason: replicate_rejected::Reason) {
    let incarnation = ctx.identity.incarnation;
    match reason {
        replicate_rejected::Reason::OtherIncarnation(other) => {
            let other = Incarnation::from(other);
            stop_superseded(
                ctx,
                other.counter,
                &format!("store {source} has seen incarnation {other}, but this is {incarnation}"),
            );
        }
        replicate_rejected::Reason::DiskBehind(DiskBehind { log, acknowledged_end, current_end }) => {
            let log = log.and_then(|log| LogId::try_from(log).ok());
            let log = log.map_or_else(String::new, |log| log.to_string());
            stop_rolled_back(
                ctx,
                &format!(
                    "an earlier incarnation reported to store {source} that it had log {log} on disk up to {acknowledged_end}, now it ends at {current_end}"
                ),
            );
        }
    }
}

/// Stops the process because the incarnations below `ended` have ended. `u32::MAX` means that the node
/// was replaced.
pub(crate) fn stop_superseded(ctx: &NodeContext, ended: u32, evidence: &str) {
    if ended < u32::MAX {
        return stop_rolled_back(ctx, evidence);
    }
    let me = ctx.identity.node;
    ctx.process.retire(&format!("node {me} was replaced by another: empty its data directory, or remove it"));
}

/// Stops the process, because it must not continue under this node's identity.
pub(crate) fn stop_rolled_back(ctx: &NodeContext, evidence: &str) {
    ctx.process.refuse(&format!(
            "the data directory was rolled back or copied: {evidence}. Replace this node: restart it with an empty directory"
        ));
}
