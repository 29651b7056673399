//! The state that all schedulers of a store share, and the state that the parts of one scheduler share.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use trunkline_api::v1::Compression;
use trunkline_ports::Pacer;
use trunkline_types::releases::{Releases, Round};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{
    ReadRequest, ReadResponse, RecordProperties, SelectedBatch, StoreFindTimeRequest,
};

use crate::error::StoreError;
use crate::hidden_logs::copies::CopyError;
use crate::hidden_logs::delay::voters::Voters;
use crate::limits::RELEASE_BYTES_PER_SECOND_MAX;
use crate::mailbox::input::ReadInput;
use crate::read::times;
use crate::rpc_context::RpcContext;

/// The number of schedulers that may read a delay log at a time, for each purpose. It bounds their memory.
const READERS_MAX: usize = 4;
/// The number of large payloads that are copied at a time.
const LARGE_COPIES_MAX: usize = 2;

/// The resources and limits that all schedulers share. The semaphores are fair, so topics take turns.
pub(super) struct DelayContext {
    pub(super) rpc: RpcContext,
    pub(super) voters: Voters,
    pub(super) metrics: DelayMetrics,
    pub(super) index_turns: Semaphore,
    pub(super) copy_turns: Semaphore,
    pub(super) large_turns: Semaphore,
    pub(super) copy_rate: Pacer,
}

impl DelayContext {
    pub(super) fn new(rpc: RpcContext, registry: &mut Registry) -> Self {
        let copy_rate = Pacer::new(RELEASE_BYTES_PER_SECOND_MAX);
        copy_rate.set_rate_min(RELEASE_BYTES_PER_SECOND_MAX / 8);
        copy_rate.yield_to(&rpc.ctx.load);
        Self {
            voters: Voters::new(rpc.ctx.clone()),
            rpc,
            metrics: DelayMetrics::register(registry),
            index_turns: Semaphore::new(READERS_MAX),
            copy_turns: Semaphore::new(READERS_MAX),
            large_turns: Semaphore::new(LARGE_COPIES_MAX),
            copy_rate,
        }
    }
}

/// A scheduler's view of the releases of its delay log.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Whether `releases` has been read from the ordering group.
    pub(super) is_loaded: bool,
    /// The latest known state. The group may be further.
    pub(super) releases: Releases,
    /// The last release number that this store may copy. An accepted round raises it, and a failed copy resets it.
    pub(super) copy_until: u64,
    /// When a copy of this store failed, unless a later one has succeeded.
    pub(super) failed_at: Option<Instant>,
    /// The commit time since which a message has been due without an ID, or at which the next one is due.
    pub(super) due_ms: Option<u64>,
}

/// One delay log, as its scheduler accesses it.
pub(super) struct DelayLog {
    pub(super) context: Arc<DelayContext>,
    pub(super) id: TopicId,
    /// The number of the scheduler.
    pub(super) scheduler: u64,
    pub(super) progress: watch::Sender<Progress>,
}

impl DelayLog {
    pub(super) fn new(context: Arc<DelayContext>, id: TopicId, scheduler: u64) -> Self {
        Self { context, id, scheduler, progress: watch::Sender::default() }
    }

    /// Returns a copy of the latest known state.
    pub(super) fn releases(&self) -> Releases {
        self.progress.borrow().releases.clone()
    }

    /// Reads the state from the nearest voter. The first read is linearizable, because the index may no longer have
    /// the pending messages that an older state omits.
    pub(super) async fn refresh(&self) -> Result<(), CopyError> {
        let confirmed = !self.progress.borrow().is_loaded;
        self.merge(self.context.voters.releases(self.id, confirmed).await?);
        Ok(())
    }

    /// Proposes a round. If it is accepted, this store may copy all pending messages.
    pub(super) async fn propose(&self, round: &Round) -> Result<(), CopyError> {
        let (accepted, releases) = self.context.voters.propose(self.id, round).await?;
        let released = releases.released();
        self.merge(releases);
        if accepted {
            self.progress.send_modify(|progress| progress.copy_until = released);
        }
        Ok(())
    }

    /// Records that this store's copy with the release number `number` has got an ID, and so have all earlier ones.
    pub(super) fn mark_copied(&self, number: u64) {
        self.progress.send_modify(|progress| {
            progress.releases.mark_copied(number);
            progress.failed_at = None;
        });
    }

    /// Combines the known state with that of a voter, which may be behind in its rounds, its copies or its
    /// cancellations.
    fn merge(&self, mut other: Releases) {
        self.progress.send_modify(|progress| {
            let known = &mut progress.releases;
            let is_own = other.owner == self.context.rpc.ctx.identity.node;
            if progress.is_loaded && other.copied > known.copied && !is_own {
                self.context.voters.record_release(other.owner);
            }
            if other.round > known.round {
                std::mem::swap(known, &mut other);
            }
            known.mark_copied(other.copied);
            known.cancelled_count = known.cancelled_count.max(other.cancelled_count);
            progress.is_loaded = true;
        });
    }

    /// Reads the batches of `count` messages, up to about `max_bytes`, from this store, starting at `from` or at the
    /// first message that is not trimmed. Returns at least one message, unless the response is `lost` or no message is
    /// readable. No returned record has `relative_times`.
    pub(super) async fn read(
        &self,
        from: MessageId,
        count: usize,
        max_bytes: usize,
    ) -> Result<ReadResponse, StoreError> {
        let request = ReadRequest {
            topic_id: self.id.0,
            from: from.0,
            max_messages: u32::try_from(count).unwrap_or(u32::MAX),
            max_bytes: max_bytes as u64,
            ..ReadRequest::default()
        };
        let rpc = &self.context.rpc;
        let lookup = rpc.handle.request(|reply| ReadInput::Read { request, reply }).await??;
        let mut response = rpc.complete_read(&request, lookup).await?;
        if response
            .batches
            .iter()
            .flat_map(properties_of)
            .any(|(_, properties)| properties.relative_times.is_some())
        {
            let (topic_id, id, rows_until) = (self.id.0, response.first_id, response.last_id());
            let query = StoreFindTimeRequest { topic_id, id, rows_until, ..StoreFindTimeRequest::default() };
            let found = times::find(rpc, &query).await?;
            if !response.resolve_times(&found.rows, &[]) {
                return Err(StoreError::MessageNotFound(from));
            }
        }
        Ok(response)
    }

    /// Returns the compression of the topic to which the messages are released.
    pub(super) async fn compression(&self) -> Result<Compression, StoreError> {
        let view = self.context.rpc.partition(self.id.base()).await?;
        Ok(view.map_or(Compression::Unspecified, |view| view.options.compression()))
    }
}

/// Returns the offsets and properties of a batch's runs of records, without opening it. The result is empty if the
/// properties cannot be decoded.
pub(super) fn properties_of(selected: &SelectedBatch) -> Vec<(Range<u32>, RecordProperties)> {
    selected.batch.as_ref().and_then(|batch| batch.property_runs().ok()).unwrap_or_default().into_vec()
}

/// The upper bounds of the lateness histogram, in seconds.
const LATENESS_BUCKETS: [f64; 9] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0, 600.0];

/// The Prometheus metrics of delayed delivery.
pub(super) struct DelayMetrics {
    waiting: Gauge,
    overdue_seconds: Gauge,
    released: Counter,
    lateness: Histogram,
}

impl DelayMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let (waiting, overdue_seconds, released) = Default::default();
        let metrics = Self { waiting, overdue_seconds, released, lateness: Histogram::new(LATENESS_BUCKETS) };
        let registry = registry.sub_registry_with_prefix("message_store");
        let help = "Delayed messages on this store that are waiting for their IDs";
        registry.register("delayed_waiting_messages", help, metrics.waiting.clone());
        let help =
            "Longest time for which a delayed message on this store has been due without getting its ID";
        registry.register("delayed_overdue_seconds", help, metrics.overdue_seconds.clone());
        let help = "Delayed messages that got their IDs through this store";
        registry.register("delayed_released", help, metrics.released.clone());
        let help = "Time from the due time of a delayed message until it got its ID through this store";
        registry.register("delayed_lateness_seconds", help, metrics.lateness.clone());
        metrics
    }

    pub(super) fn set_backlog(&self, waiting: u64, overdue_ms: u64) {
        self.waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
        self.overdue_seconds.set(i64::try_from(overdue_ms / 1_000).unwrap_or(i64::MAX));
    }

    pub(super) fn record_released(&self, late_ms: u64) {
        self.released.inc();
        self.lateness.observe(Duration::from_millis(late_ms).as_secs_f64());
    }
}
