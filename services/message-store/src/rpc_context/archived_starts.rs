//! Caches the facts about each archived ID at which a backlog starts, because every lag scan asks for them again.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lru::LruCache;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};
use trunkline_types::{MessageId, MutexExt as _, TopicId};

/// The maximum number of entries. They take about 14 MiB.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 17).expect("not zero");
/// The maximum number of lookups that run or wait. The next scan requests the others again.
const PENDING_MAX: usize = 1 << 14;
/// The maximum number of lookups that run, so that they leave room for reads.
const RUNNING_MAX: usize = 32;
/// Calls wait for lookups only until those have been running for this long without a pause. A slow object store thus delays
/// one call, and not each.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// A partition, and one of its IDs.
type Key = (TopicId, MessageId);

/// The facts about the archived messages from one ID on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArchivedStart {
    /// The end of the archived IDs at the time of the lookup. The other fields describe only the IDs below it.
    pub(crate) below: MessageId,
    /// The number of aborted IDs up to the end of the first object.
    pub(crate) aborted_in_object: u64,
    /// Whether all IDs are aborted.
    pub(crate) is_all_aborted: bool,
    /// The commit time of the first ID that is not aborted, or else of the first ID.
    pub(crate) commit_time_ms: u64,
    /// As `TopicDescription.only_aborted`.
    pub(crate) only_aborted: bool,
    /// As `TopicDescription.redriven_to`.
    pub(crate) redriven_to: u64,
}

impl ArchivedStart {
    /// Returns whether the facts also hold for an archive that ends at `below`.
    fn holds_for(&self, below: MessageId) -> bool {
        self.below == below || !(self.is_all_aborted || self.only_aborted || self.redriven_to != 0)
    }
}

struct State {
    entries: LruCache<Key, ArchivedStart>,
    pending: BTreeSet<Key>,
    /// When `pending` was last empty.
    busy_since: Instant,
}

/// Clones share the cache.
#[derive(Clone)]
pub(crate) struct ArchivedStarts(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    turns: Semaphore,
    /// Notified when no lookup is left.
    idle: Notify,
}

impl ArchivedStarts {
    pub(crate) fn new() -> Self {
        let state = State {
            entries: LruCache::sparse(ENTRIES_MAX),
            pending: BTreeSet::new(),
            busy_since: Instant::now(),
        };
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            turns: Semaphore::new(RUNNING_MAX),
            idle: Notify::new(),
        }))
    }

    /// Returns the facts about `key`, in an archive that ends at `below`.
    pub(crate) fn get(&self, key: Key, below: MessageId) -> Option<ArchivedStart> {
        self.0.state.locked().entries.get(&key).copied().filter(|start| start.holds_for(below))
    }

    /// Returns `true` if the caller must [run](Self::run) the lookup of `key`.
    pub(crate) fn begin(&self, key: Key) -> bool {
        let mut state = self.0.state.locked();
        if state.pending.is_empty() {
            state.busy_since = Instant::now();
        }
        state.pending.len() < PENDING_MAX && state.pending.insert(key)
    }

    /// Calls `look_up` when it is its turn, and keeps its result.
    pub(crate) async fn run<F: Future<Output = Option<ArchivedStart>>>(
        &self,
        key: Key,
        look_up: impl FnOnce() -> F,
    ) {
        let _turn = self.0.turns.acquire().await;
        let found = Box::pin(look_up()).await;
        let mut state = self.0.state.locked();
        if let Some(found) = found {
            state.entries.put(key, found);
        }
        state.pending.remove(&key);
        if state.pending.is_empty() {
            self.0.idle.notify_waiters();
        }
    }

    /// Waits briefly for all lookups to end.
    pub(crate) async fn wait(&self) {
        let idle = self.0.idle.notified();
        let deadline = {
            let state = self.0.state.locked();
            (!state.pending.is_empty()).then(|| state.busy_since + WAIT_MAX)
        };
        if let Some(deadline) = deadline.filter(|deadline| Instant::now() < *deadline) {
            let _ = timeout_at(deadline, idle).await;
        }
    }
}
