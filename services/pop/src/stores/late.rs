//! Tracks stores that lack messages which already have an ID.
//!
//! A record may reach a store shortly after its ID does. A store is *lagging* only if it still lacks the
//! record after [`READ_THROUGH_AFTER`]. Reads then go to other stores.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_types::limits::READ_THROUGH_AFTER;
use trunkline_types::{NodeId, TopicId};

/// How long a store counts as lagging. After that it may have caught up, so reads wait for it again.
const LATE_FOR: Duration = Duration::from_secs(5);
/// Maximum number of tracked (store, topic) pairs. When it is reached, all entries are cleared.
const LACKING_MAX: usize = 1 << 16;

/// The missing message of each (store, topic). Topics are tracked separately, because a missing message
/// blocks only the later messages of its own topic.
#[derive(Default)]
pub(super) struct Late {
    lacking: Mutex<FxHashMap<(NodeId, TopicId), Lacking>>,
}

/// An ordered message that a store does not have.
struct Lacking {
    id: u64,
    /// The time from which the store counts as lagging.
    late_at: Instant,
}

impl Lacking {
    fn is_late(&self) -> bool {
        self.late_at <= Instant::now()
    }

    fn is_over(&self) -> bool {
        self.late_at + LATE_FOR <= Instant::now()
    }
}

impl Late {
    fn lock(&self) -> MutexGuard<'_, FxHashMap<(NodeId, TopicId), Lacking>> {
        self.lacking.lock().expect("the lock is not poisoned")
    }

    /// Returns whether `store` was recently lagging on `topic`.
    pub(super) fn is_late(&self, store: NodeId, topic: TopicId) -> bool {
        let lacking = self.lock();
        lacking.get(&(store, topic)).is_some_and(|lacking| lacking.is_late() && !lacking.is_over())
    }

    /// Records a store's watermark. Clears its entry if the missing message has arrived or the entry has
    /// expired.
    pub(super) fn can_read(&self, store: NodeId, topic: TopicId, watermark: u64) {
        let mut lacking = self.lock();
        if lacking.get(&(store, topic)).is_some_and(|lacking| lacking.id <= watermark || lacking.is_over()) {
            lacking.remove(&(store, topic));
        }
    }

    /// Records that `store` lacks message `id`, and returns whether it is lagging. `waited` means that the
    /// store has already waited out the grace period.
    pub(super) fn lacks(&self, store: NodeId, topic: TopicId, id: u64, waited: bool) -> bool {
        let now = Instant::now();
        let mut lacking = self.lock();
        if lacking.len() >= LACKING_MAX && !lacking.contains_key(&(store, topic)) {
            lacking.clear();
        }
        let first = Lacking { id, late_at: now + READ_THROUGH_AFTER };
        let known = lacking.entry((store, topic)).or_insert(first);
        if waited {
            known.late_at = known.late_at.min(now);
        }
        known.is_late()
    }
}
