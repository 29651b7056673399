//! Remembers which store has won the last write conflict in each partition with conditional pushes, so that concurrent
//! producers in all datacenters converge on one primary (ADR 41). Safety does not depend on this choice.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lru::LruCache;
use tokio::time::{Instant, timeout_at};
use trunkline_ports::NodeContext;
use trunkline_types::{Bucket, MutexExt as _, NodeId, Role, TopicId};

use crate::error::{PushError, Rejection};
use crate::metrics::Metrics;
use crate::stores::link::{Handover, Link, LinkState};
use crate::stores::primary::{Primaries, Primary};

/// Maximum age of a conditional push that is sent again. A lost connection can look open, and its client may have written a
/// newer value elsewhere.
const RESEND_AGE_MAX: Duration = Duration::from_secs(3);
/// A partition returns to its local primary after this time without a push.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// It also returns this long after its last conflict, because the other producers may have stopped.
const STAY_MAX: Duration = Duration::from_secs(60);
/// Maximum time that a push waits for a new link to a writer.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
const PARTITIONS_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// Returns the time from which a conditional push that `arrived` then is not sent again.
pub(crate) fn resend_deadline(arrived: Instant, deadline: Instant) -> Instant {
    deadline.min(arrived + RESEND_AGE_MAX)
}

/// The store that has won a partition's last conflict.
#[derive(Clone, Copy, Debug)]
struct Writer {
    store: NodeId,
    won_at: Instant,
    used_at: Instant,
}

/// The writer of each partition that has had a recent conflict, and the links to those in other datacenters.
#[derive(Debug)]
pub(crate) struct Writers {
    ctx: NodeContext,
    primaries: Primaries,
    metrics: Metrics,
    by_partition: Mutex<LruCache<TopicId, Writer>>,
    /// By store and worker.
    remote_links: Mutex<BTreeMap<(NodeId, u8), Arc<Link>>>,
}

impl Writers {
    pub(crate) fn new(ctx: NodeContext, primaries: Primaries, metrics: Metrics) -> Self {
        let by_partition = Mutex::new(LruCache::sparse(PARTITIONS_MAX));
        Self { ctx, primaries, metrics, by_partition, remote_links: Mutex::default() }
    }

    /// Returns the store for a push to `partition`, and whether the push is redirected to the winner of a conflict. Any other
    /// push goes to `fallback`, or else to the bucket's local primary.
    pub(crate) async fn route(
        &self,
        partition: TopicId,
        is_conditional: bool,
        fallback: Option<Primary>,
        deadline: Instant,
    ) -> Result<(Primary, bool), PushError> {
        if is_conditional && let Some(writer) = self.find(partition, deadline).await {
            return Ok((writer, true));
        }
        match fallback {
            Some(primary) => Ok((primary, false)),
            None => Ok((self.primaries.for_bucket(partition.bucket(), deadline).await?, false)),
        }
    }

    /// Returns the writer of `partition`, or `None` if the bucket's local primary should take the push.
    async fn find(&self, partition: TopicId, deadline: Instant) -> Option<Primary> {
        let Writer { store, won_at, used_at } = *self.by_partition.locked().get(&partition)?;
        let is_recent = used_at.elapsed() < IDLE_MAX && won_at.elapsed() < STAY_MAX;
        let found = if is_recent { self.connect(store, partition.bucket(), deadline).await } else { None };
        if found.is_none() {
            self.forget(partition, store);
        }
        found
    }

    /// Records that a batch is redirected to `store`.
    pub(crate) fn record_append(&self, partition: TopicId, store: NodeId) {
        if let Some(writer) = self.by_partition.locked().get_mut(&partition) {
            writer.used_at = Instant::now();
        }
        if self.primaries.link(store, partition.bucket()).is_none() {
            self.metrics.record_remote_append();
        }
    }

    /// Records that a conditional batch has failed at `store`.
    pub(crate) fn record_failure(&self, partition: TopicId, store: NodeId, error: &PushError) {
        if let PushError::Rejected(Rejection::Conflict(writer), _) = error {
            self.metrics.record_write_conflict();
            if let Some(writer) = writer.filter(|writer| *writer != store) {
                let now = Instant::now();
                self.by_partition
                    .locked()
                    .put(partition, Writer { store: writer, won_at: now, used_at: now });
            }
        } else if error.depends_on_store() {
            self.forget(partition, store);
        }
    }

    /// Returns `partition` to its local primary, if `store` is its writer.
    pub(crate) fn forget(&self, partition: TopicId, store: NodeId) {
        let mut writers = self.by_partition.locked();
        if writers.peek(&partition).is_some_and(|writer| writer.store == store) {
            writers.pop(&partition);
        }
    }

    async fn connect(&self, store: NodeId, bucket: Bucket, deadline: Instant) -> Option<Primary> {
        let link = self.primaries.link(store, bucket).or_else(|| self.remote_link(store, bucket))?;
        let (mut state, now) = (link.watch(), Instant::now());
        // Leave time for the local primary.
        let until = now + CONNECT_WAIT_MAX.min(deadline.saturating_duration_since(now) / 2);
        let _ = timeout_at(until, state.wait_for(|state| *state != LinkState::Connecting)).await;
        Some(Primary { stream: link.stream()?, link })
    }

    /// Returns the link to a store of another datacenter, and closes those to stores that have left the cluster map.
    fn remote_link(&self, store: NodeId, bucket: Bucket) -> Option<Arc<Link>> {
        let map = self.ctx.map();
        let find = |id: NodeId| map.members_of(Role::MessageStore).find(|node| node.id == id);
        let mut links = self.remote_links.locked();
        links.retain(|(id, _), link| find(*id).is_some_and(|node| node.address == link.address()));
        let (node, worker) = (find(store)?, map.store_worker(bucket));
        Some(
            links
                .entry((store, worker))
                .or_insert_with(|| Arc::new(Link::start(&self.ctx, node, worker, Handover::default())))
                .clone(),
        )
    }
}
