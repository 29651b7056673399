//! The recent failures of the stores to read archived messages.
//!
//! A read tries every store, and a dispatcher repeats it, so a call often times out before its read has returned the cause.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use lru::LruCache;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_types::{MutexExt as _, TopicId};

const TOPICS_MAX: NonZeroUsize = NonZeroUsize::new(1_024).expect("not zero");
/// How long a failure counts as the cause of timeouts. A store needs about this long to give up on three locations that hang.
const RELEVANT_FOR: Duration = Duration::from_secs(30);

/// The latest failure of each topic, and its time.
pub(super) struct ArchiveFailures(Mutex<LruCache<u64, (Status, Instant)>>);

impl ArchiveFailures {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(TOPICS_MAX)))
    }

    pub(super) fn record(&self, topic: TopicId, error: &Status) {
        self.0.locked().put(topic.0, (error.clone(), Instant::now()));
    }

    pub(super) fn recent(&self, topic: TopicId) -> Option<Status> {
        let failures = self.0.locked();
        let (error, at) = failures.peek(&topic.0)?;
        (at.elapsed() < RELEVANT_FOR).then(|| error.clone())
    }
}
