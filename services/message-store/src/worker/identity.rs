//! Detects stores whose data directory was rolled back or copied.
//!
//! Such a store lacks data that it has acknowledged and that other stores rely on. A follower sends its
//! incarnation and its durable ends, and the source compares them with what it has seen before. A rejection
//! stops the follower's process.

use trunkline_ordering::store::LogNo;
use trunkline_types::{Incarnation, LogId, NodeId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::{DiskBehind, ReplicateRejected, ReplicateResponse, replicate_rejected};

use super::Worker;
use crate::stream_queue::StreamTx;

/// The reason for closing a follower's stream.
#[derive(Debug)]
pub(super) enum FollowerError {
    Malformed(Malformed),
    RolledBack(DiskBehind),
}

impl From<Malformed> for FollowerError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl Worker {
    /// Checks that `incarnation` is the newest one of `node`. The error is a conflicting incarnation that
    /// this store has seen or that the order events imply.
    pub(super) fn check_incarnation(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
    ) -> Result<(), Incarnation> {
        let before = self.incarnations.newest(node);
        self.incarnations.admit(node, incarnation)?;
        if before != Some(incarnation) {
            self.batcher.save_incarnation(node, incarnation);
        }
        let ended = self.catalog.incarnations_ended_below(node);
        if incarnation.counter < ended { Err(Incarnation { counter: ended, random: 0 }) } else { Ok(()) }
    }
}

/// The source's side.
impl Worker {
    /// Returns whether this incarnation may replicate from this store. If not, sends it a rejection.
    pub(super) fn admit_follower(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        tx: &StreamTx<ReplicateResponse>,
    ) -> bool {
        if let Some(behind) = self.rolled_back.get(&node) {
            reject(tx, replicate_rejected::Reason::DiskBehind(*behind));
            return false;
        }
        let Err(other) = self.check_incarnation(node, incarnation) else { return true };
        if other.counter == incarnation.counter {
            tracing::warn!(%node, %incarnation, %other, "rejecting a follower: two processes have this incarnation counter");
        }
        reject(tx, replicate_rejected::Reason::OtherIncarnation(other.into()));
        false
    }

    /// Checks a follower's durable end `now` against what its earlier incarnations acknowledged, and returns
    /// the evidence if it is lower.
    ///
    /// All later incarnations of that store are rejected too, because it may have lost other data. A restart
    /// of this store keeps only the latest progress of each peer ([`crate::keys::PeerProgress`]).
    pub(super) fn detect_rollback(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        log: LogNo,
        now: u64,
    ) -> Option<DiskBehind> {
        let state = self.catalog.log(log);
        let told = state.acknowledged_before(node, incarnation.counter);
        if now >= told {
            return None;
        }
        tracing::warn!(%node, %incarnation, log = %state.log_id, told, now, "rejecting a follower: its disk was rolled back");
        let behind = DiskBehind { log: Some(state.log_id.into()), acknowledged_end: told, current_end: now };
        self.rolled_back.insert(node, behind);
        Some(behind)
    }
}

/// Sends a rejection to a follower. If the queue is full, the follower gets it on its next stream.
pub(super) fn reject(tx: &StreamTx<ReplicateResponse>, reason: replicate_rejected::Reason) {
    if tx.has_capacity() {
        let rejection = Some(ReplicateRejected { reason: Some(reason) });
        tx.send(ReplicateResponse { rejected: rejection, ..ReplicateResponse::default() });
    }
}

/// The follower's side.
impl Worker {
    /// Stops the process because a source has evidence that this data directory is stale.
    pub(super) fn on_rejected(&self, source: NodeId, reason: replicate_rejected::Reason) {
        let incarnation = self.ctx.identity.incarnation;
        match reason {
            replicate_rejected::Reason::OtherIncarnation(other) => {
                let other = Incarnation::from(other);
                self.stop_superseded(
                    other.counter,
                    &format!("store {source} has seen incarnation {other}, but this is {incarnation}"),
                );
            }
            replicate_rejected::Reason::DiskBehind(DiskBehind {
                log,
                acknowledged_end: told,
                current_end: now,
            }) => {
                let log = log.and_then(|log| LogId::try_from(log).ok());
                let log = log.map_or_else(String::new, |log| log.to_string());
                self.stop_rolled_back(&format!(
                    "an earlier incarnation reported to store {source} that it had log {log} on disk up to {told}, now it ends at {now}"
                ));
            }
        }
    }

    /// Stops the process because the incarnations below `ended` have ended. `u32::MAX` means that the node
    /// was replaced.
    pub(super) fn stop_superseded(&self, ended: u32, evidence: &str) {
        if ended < u32::MAX {
            return self.stop_rolled_back(evidence);
        }
        let me = self.me();
        self.ctx
            .process
            .refuse(&format!("node {me} was replaced by another: empty its data directory, or remove it"));
    }

    /// Stops the process, because it must not continue under this node's identity.
    pub(super) fn stop_rolled_back(&self, evidence: &str) {
        self.ctx.process.refuse(&format!(
            "the data directory was rolled back or copied: {evidence}. Replace this node: restart it with an empty directory"
        ));
    }
}
