//! Tracks stores that lack messages which already have an ID.
//!
//! A record may reach a store shortly after its ID does. A store is *lagging* only if it still lacks the
//! record after [`READ_THROUGH_AFTER`]. Reads then go to other stores.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_types::limits::READ_THROUGH_AFTER;
use trunkline_types::{MessageId, NodeId, TopicId};

/// How long a store counts as lagging. After that it may have caught up, so reads wait for it again.
const LAGGING_FOR: Duration = Duration::from_secs(5);
/// Maximum number of tracked (store, topic) pairs. When it is reached, all entries are cleared.
const TRACKED_MAX: usize = 1 << 16;

/// The missing message of each (store, topic). Topics are tracked separately, because a missing message
/// blocks only the later messages of its own topic.
#[derive(Default)]
pub(super) struct LagTracker {
    missing: Mutex<FxHashMap<(NodeId, TopicId), MissingMessage>>,
}

/// An ordered message that a store does not have.
struct MissingMessage {
    id: MessageId,
    /// The time from which the store counts as lagging.
    lagging_from: Instant,
}

impl MissingMessage {
    fn is_lagging(&self) -> bool {
        self.lagging_from <= Instant::now()
    }

    fn is_expired(&self) -> bool {
        self.lagging_from + LAGGING_FOR <= Instant::now()
    }
}

impl LagTracker {
    fn lock(&self) -> MutexGuard<'_, FxHashMap<(NodeId, TopicId), MissingMessage>> {
        self.missing.lock().expect("the lock is not poisoned")
    }

    /// Returns whether `store` was recently lagging on `topic`.
    pub(super) fn is_lagging(&self, store: NodeId, topic: TopicId) -> bool {
        let missing = self.lock();
        missing.get(&(store, topic)).is_some_and(|missing| missing.is_lagging() && !missing.is_expired())
    }

    /// Records a store's watermark. Clears its entry if the missing message has arrived or the entry has
    /// expired.
    pub(super) fn record_watermark(&self, store: NodeId, topic: TopicId, watermark: MessageId) {
        let mut missing = self.lock();
        if missing.get(&(store, topic)).is_some_and(|missing| missing.id <= watermark || missing.is_expired())
        {
            missing.remove(&(store, topic));
        }
    }

    /// Records that `store` lacks message `id`, and returns whether it is lagging. `waited` means that the
    /// store has already waited out the grace period.
    pub(super) fn record_missing(&self, store: NodeId, topic: TopicId, id: MessageId, waited: bool) -> bool {
        let now = Instant::now();
        let mut missing = self.lock();
        if missing.len() >= TRACKED_MAX && !missing.contains_key(&(store, topic)) {
            missing.clear();
        }
        let first = MissingMessage { id, lagging_from: now + READ_THROUGH_AFTER };
        let entry = missing.entry((store, topic)).or_insert(first);
        if waited {
            entry.lagging_from = entry.lagging_from.min(now);
        }
        entry.is_lagging()
    }
}
