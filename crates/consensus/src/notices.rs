//! The durability notices on which early commits rest. ADR 42 has the numbered conditions.

use std::sync::Mutex;

use tokio::sync::watch;
use trunkline_types::{MutexExt as _, NodeId};

use crate::raft::LogId;

/// The durability notices that this voter has sent and received in one group.
#[derive(Debug, Default)]
pub(crate) struct DurabilityNotices {
    sent: Mutex<SentNotice>,
    /// The notice that arrived last. Keeping the highest one would let a single wrong notice hide all later ones.
    received: watch::Sender<Option<LogId>>,
}

/// The latest notice that this voter has sent. Its entry is also the highest, because terms and indexes only grow.
#[derive(Debug, Default)]
struct SentNotice {
    last: Option<LogId>,
    recipients: Vec<NodeId>,
}

impl DurabilityNotices {
    /// Records a notice that the leader of `last` has fsynced its log up to that entry.
    pub(crate) fn record_received(&self, last: LogId) {
        self.received.send_replace(Some(last));
    }

    /// Records the notice that this voter is about to send.
    pub(crate) fn record_sent(&self, last: LogId, recipients: Vec<NodeId>) {
        *self.sent.locked() = SentNotice { last: Some(last), recipients };
    }

    /// Watches the notice that arrived last.
    pub(crate) fn received(&self) -> watch::Receiver<Option<LogId>> {
        self.received.subscribe()
    }

    /// Returns the highest entry that this voter has announced as leader. A follower may have applied it.
    pub(crate) fn announced(&self) -> Option<LogId> {
        self.sent.locked().last
    }

    /// Returns whether the latest notice went to `follower`, and covers `entry` in the term of that entry.
    pub(crate) fn has_announced(&self, follower: NodeId, entry: LogId) -> bool {
        let sent = self.sent.locked();
        sent.recipients.contains(&follower)
            && sent.last.and_then(|last| durable_on_both(last, entry)) == Some(entry)
    }
}

/// Returns the last entry that two logs share, given the last durable entry of each. Returns `None` unless one leader
/// appended both (condition 3).
pub(crate) fn durable_on_both(a: LogId, b: LogId) -> Option<LogId> {
    (a.committed_leader_id() == b.committed_leader_id()).then(|| a.min(b))
}
