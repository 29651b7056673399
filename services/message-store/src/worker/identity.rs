//! Detects stores whose data directory was rolled back or copied.
//!
//! Such a store lacks data that it has acknowledged and that other stores rely on. A follower sends its
//! incarnation and its durable ends, and the source compares them with what it has seen before. A rejection
//! stops the follower's process.

use trunkline_ordering::store::LogNo;
use trunkline_types::{Boot, LogName, NodeId};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::{DiskBehind, FollowRefused, FollowResponse, follow_refused};

use super::Worker;
use crate::outlet::Outlet;

/// The reason for closing a follower's stream.
#[derive(Debug)]
pub(super) enum Unfollowed {
    Malformed(Malformed),
    Behind(DiskBehind),
}

impl From<Malformed> for Unfollowed {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl Worker {
    /// Checks that `incarnation` is the newest one of `node`. The error is a conflicting incarnation that
    /// this store has seen or that the order events imply.
    pub(super) fn is_newest(&mut self, node: NodeId, boot: Boot) -> Result<(), Boot> {
        let before = self.boots.newest(node);
        self.boots.admit(node, boot)?;
        if before != Some(boot) {
            self.commit.seen(node, boot);
        }
        let ended = self.catalog.boots_ended_below(node);
        if boot.counter < ended { Err(Boot { counter: ended, random: 0 }) } else { Ok(()) }
    }
}

/// The source's side.
impl Worker {
    /// Returns whether this incarnation may replicate from this store. If not, sends it a rejection.
    pub(super) fn admits(&mut self, node: NodeId, boot: Boot, outlet: &Outlet<FollowResponse>) -> bool {
        if let Some(behind) = self.behind.get(&node) {
            refuse(outlet, follow_refused::Why::DiskBehind(*behind));
            return false;
        }
        let Err(other) = self.is_newest(node, boot) else { return true };
        if other.counter == boot.counter {
            tracing::warn!(%node, %boot, %other, "rejecting a follower: two processes have this incarnation counter");
        }
        refuse(outlet, follow_refused::Why::OtherBoot(other.into()));
        false
    }

    /// Checks a follower's durable end `now` against what its earlier incarnations acknowledged, and returns
    /// the evidence if it is lower.
    ///
    /// All later incarnations of that store are rejected too, because it may have lost other data. A restart
    /// of this store keeps only the latest progress of each peer ([`crate::keys::PeerProgress`]).
    pub(super) fn has_lost(&mut self, node: NodeId, boot: Boot, log: LogNo, now: u64) -> Option<DiskBehind> {
        let known = self.catalog.log(log);
        let told = known.told_before(node, boot.counter);
        if now >= told {
            return None;
        }
        tracing::warn!(%node, %boot, log = %known.name, told, now, "rejecting a follower: its disk was rolled back");
        let behind = DiskBehind { log: Some(known.name.into()), told, now };
        self.behind.insert(node, behind);
        Some(behind)
    }
}

/// Sends a rejection to a follower. If the queue is full, the follower gets it on its next stream.
pub(super) fn refuse(outlet: &Outlet<FollowResponse>, why: follow_refused::Why) {
    if outlet.has_room() {
        let refused = Some(FollowRefused { why: Some(why) });
        outlet.send(FollowResponse { refused, ..FollowResponse::default() });
    }
}

/// The follower's side.
impl Worker {
    /// Stops the process because a source has evidence that this data directory is stale.
    pub(super) fn refused(&self, holder: NodeId, why: follow_refused::Why) {
        let boot = self.host.identity.boot;
        match why {
            follow_refused::Why::OtherBoot(other) => {
                let other = Boot::from(other);
                self.superseded(
                    other.counter,
                    &format!("store {holder} has seen incarnation {other}, but this is {boot}"),
                );
            }
            follow_refused::Why::DiskBehind(DiskBehind { log, told, now }) => {
                let log = log.and_then(|log| LogName::try_from(log).ok());
                let log = log.map_or_else(String::new, |log| log.to_string());
                self.give_up(&format!(
                    "an earlier incarnation reported to store {holder} that it had log {log} on disk up to {told}, now it ends at {now}"
                ));
            }
        }
    }

    /// Stops the process because the incarnations below `ended` have ended. `u32::MAX` means that the node
    /// was replaced.
    pub(super) fn superseded(&self, ended: u32, proof: &str) {
        if ended < u32::MAX {
            return self.give_up(proof);
        }
        let me = self.me();
        self.host
            .process
            .refuse(&format!("node {me} was replaced by another: empty its data directory, or remove it"));
    }

    /// Stops the process, because it must not continue under this node's identity.
    pub(super) fn give_up(&self, proof: &str) {
        self.host.process.refuse(&format!(
            "the data directory was rolled back or copied: {proof}. Replace this node: restart it with an empty directory"
        ));
    }
}
