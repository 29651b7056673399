//! Executes a dispatcher's reads at the stores.
//!
//! A read also shows which messages have expired, and that the topic still exists. While there are no reads, `expiry`
//! and `deletion_check` request these facts. With several partitions, `new_reads` executes the reads of new messages.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use trunkline_api::tombstones::TombstoneWatch;
use trunkline_delivery::dispatcher::{Dispatcher, Event, StoreRead, pack, with_ids};
use trunkline_delivery::position::Filters;
use trunkline_rpc::trace;
use trunkline_types::limits::POP_MESSAGES_MAX;
use trunkline_types::{MessageId, PartitionCount};

use super::context::Dispatched;
use super::deletion_check::DeletionCheck;
use super::expiry::ExpiryCheck;
use super::in_flight::{InFlight, RetryDelay};
use super::new_reads::{Answer, NewReads};
use crate::shared::stores::memory::CachedMessage;
use crate::shared::stores::{PREFETCH_TIMEOUT, ReadBatch, ReadError, ReadRange};

/// How long one long poll waits at a store.
const LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// The size limit of a read while the memory for cached messages is full. A read still returns at least one message.
const READ_BYTES_WHEN_FULL: u64 = 64 << 10;

/// The number of a read, and its result.
type ReadResult = (u64, Result<ReadBatch, ReadError>);

/// The error of a worker whose topic is deleted.
pub(super) struct TopicDeleted;

/// The requests that one dispatcher has in flight about its topic.
pub(super) struct Reads {
    /// The read of existing messages.
    immediate: InFlight<ReadResult>,
    /// The long poll for new messages.
    long_poll: InFlight<ReadResult>,
    retry: RetryDelay,
    /// The subscription's filters, by partition. A change needs a new dispatcher.
    filters: Arc<Vec<Arc<Filters>>>,
    /// `None` with one partition.
    new_reads: Option<Box<NewReads>>,
    expiry: ExpiryCheck,
    tombstones: TombstoneWatch,
    deletion: DeletionCheck,
}

impl Reads {
    /// `filters` has an entry for each partition of `dispatcher`.
    pub(super) fn new(
        of: &Dispatched,
        dispatcher: &Dispatcher<CachedMessage>,
        filters: Vec<Arc<Filters>>,
    ) -> Self {
        let mut reads = Self {
            immediate: InFlight::idle(),
            long_poll: InFlight::idle(),
            retry: RetryDelay::new(),
            filters: Arc::new(Vec::with_capacity(filters.len())),
            new_reads: (filters.len() > 1).then(|| Box::new(NewReads::new(of))),
            expiry: ExpiryCheck::new(),
            tombstones: TombstoneWatch::default(),
            deletion: DeletionCheck::new(),
        };
        for (partition, filters) in PartitionCount::MAX.partitions().zip(filters) {
            reads.add_partition(dispatcher.cursor(partition).unwrap_or_default(), filters);
        }
        reads
    }

    pub(super) fn partition_count(&self) -> usize {
        self.filters.len()
    }

    /// Adds the next partition, whose new messages start at the ID `from`.
    pub(super) fn add_partition(&mut self, from: MessageId, filters: Arc<Filters>) {
        if let Some(new_reads) = &mut self.new_reads {
            new_reads.add_partition(from, filters.clone());
        }
        Arc::make_mut(&mut self.filters).push(filters);
    }

    /// Starts a read of new messages from several partitions, and cancels the previous read of the same kind.
    pub(super) fn start_new(&mut self, request: StoreRead, is_memory_full: bool) {
        *self.slot(request.wait) = InFlight::idle();
        self.new_reads.as_mut().expect("there are several partitions").start(request, is_memory_full);
    }

    /// Starts a read, and cancels the previous one of the same kind. `further` has the ranges to read after `request`.
    pub(super) fn start(
        &mut self,
        of: &Dispatched,
        request: StoreRead,
        further: Vec<Range<MessageId>>,
        is_memory_full: bool,
        may_linger: bool,
    ) {
        if let Some(new_reads) = &mut self.new_reads {
            new_reads.cancel(request.wait);
        }
        let (stores, filters) = (of.context.stores.clone(), self.filters.clone());
        let bytes_max = if is_memory_full { READ_BYTES_WHEN_FULL } else { u64::MAX };
        let wait = if request.wait { LONG_POLL_WAIT } else { Duration::ZERO };
        let range = ReadRange {
            topic: of.key.topic,
            principal: of.principal,
            from: request.from,
            messages_max: request.messages_max,
            // A Pop can receive a batch of this size whole.
            overrun_max: POP_MESSAGES_MAX as u64,
            bytes_max: request.bytes_max.min(bytes_max),
            wait,
            deadline: Instant::now() + wait + PREFETCH_TIMEOUT,
            may_linger: may_linger && further.is_empty(),
            filter: None,
        };
        self.slot(request.wait).start(trace::scope(trace::current(), async move {
            (request.number, stores.read_ranges(range, &further, &filters).await)
        }));
    }

    fn slot(&mut self, wait: bool) -> &mut InFlight<ReadResult> {
        if wait { &mut self.long_poll } else { &mut self.immediate }
    }

    /// Returns the memory in bytes of the messages that have been read, and that the dispatcher has not taken yet.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.new_reads.as_ref().map_or(0, |new_reads| new_reads.queued_bytes())
    }

    /// Returns when [`Self::evict`] must be called next.
    pub(super) fn eviction_due(&self) -> Option<Instant> {
        self.new_reads.as_ref()?.stop_at()
    }

    /// See [`NewReads::evict`].
    pub(super) fn evict(&mut self, is_pop_waiting: bool, is_memory_full: impl FnOnce() -> bool) {
        if let Some(new_reads) = &mut self.new_reads {
            new_reads.evict(is_pop_waiting, is_memory_full());
        }
    }

    /// Returns when the next request for the earliest IDs may start, or `None` while one is in flight.
    pub(super) fn expiry_due(&self) -> Option<Instant> {
        self.expiry.due()
    }

    /// Requests the earliest IDs of the partitions that have messages in memory, if that is due. Returns whether it was.
    pub(super) fn check_expiry(&mut self, of: &Dispatched, dispatcher: &Dispatcher<CachedMessage>) -> bool {
        if self.expiry.due().is_none_or(|due| due > Instant::now()) {
            return false;
        }
        if let Some(new_reads) = &self.new_reads {
            let mut partitions = dispatcher.unfinished_partitions();
            partitions.extend(new_reads.queued_partitions());
            self.expiry.start_for(of, partitions);
        } else {
            self.expiry.start(of);
        }
        true
    }

    /// Waits briefly for the request of [`Self::check_expiry`], and returns the events that report its result.
    pub(super) async fn await_expiry(&mut self) -> Vec<Event<CachedMessage>> {
        self.expiry.events_soon().await
    }

    /// Checks whether the topic is deleted, if that is due and no read is in flight.
    pub(super) fn check_deletion(&mut self, of: &Dispatched, last_call: Instant) {
        if self.immediate.is_idle() && self.long_poll.is_idle() {
            self.deletion.start_if_due(&of.context.topics, of.key.topic, last_call);
        }
    }

    /// Waits until a request completes, and returns the events that report its result. Cancel safe.
    pub(super) async fn next(&mut self, of: &Dispatched) -> Result<Vec<Event<CachedMessage>>, TopicDeleted> {
        let (number, result) = tokio::select! {
            biased;
            (number, result) = self.immediate.finished() => (number, result.map(|batch| self.on_read(number, batch))),
            (number, result) = self.long_poll.finished() => (number, result.map(|batch| self.on_read(number, batch))),
            answer = next_answer(self.new_reads.as_deref_mut(), &mut self.tombstones) => match answer {
                Some((number, result)) => (number, result.map(|event| vec![event])),
                None => return Ok(Vec::new()),
            },
            events = self.expiry.events() => return Ok(events),
            is_deleted = self.deletion.is_deleted() => return if is_deleted { Err(TopicDeleted) } else { Ok(Vec::new()) },
        };
        match result {
            Ok(events) => {
                self.retry.reset();
                if let Some(new_reads) = &mut self.new_reads {
                    new_reads
                        .drain_taken()
                        .for_each(|(partition, below)| self.expiry.record_read(partition, below));
                }
                self.deletion.postpone();
                Ok(events)
            }
            Err(ReadError::Deleted) => Err(TopicDeleted),
            Err(error) => {
                debug!(topic = %of.key.topic, %error, "read failed, retrying");
                let corrupt_id = if let ReadError::Corrupt(id) = error { Some(id) } else { None };
                let retry_ms = self.retry.next_ms(&of.context.ctx.process);
                Ok(vec![Event::ReadFailed { number, retry_ms, corrupt_id }])
            }
        }
    }

    fn on_read(&mut self, number: u64, batch: ReadBatch) -> Vec<Event<CachedMessage>> {
        // A read shows nothing about the other partitions, or about the cached messages that compaction has removed.
        if self.new_reads.is_none() && batch.compacted_below == MessageId(0) {
            self.expiry.postpone();
        }
        for read in std::iter::once(&batch).chain(&batch.further).filter(|read| !read.messages.is_empty()) {
            self.expiry.record_read(read.partition, read.compacted_below);
        }
        to_events(number, batch, &mut self.tombstones)
    }
}

/// Like [`NewReads::next`]. Stays pending with one partition.
async fn next_answer(new_reads: Option<&mut NewReads>, watch: &mut TombstoneWatch) -> Option<Answer> {
    match new_reads {
        Some(new_reads) => new_reads.next(watch).await,
        None => std::future::pending().await,
    }
}

fn to_events(number: u64, mut batch: ReadBatch, watch: &mut TombstoneWatch) -> Vec<Event<CachedMessage>> {
    let further = std::mem::take(&mut batch.further);
    let (first_id, earliest) = (pack(batch.partition, batch.first_id), pack(batch.partition, batch.earliest));
    if !further.is_empty() {
        let entries =
            |read: ReadBatch| with_ids(pack(read.partition, read.first_id), read.into_entries(watch));
        let messages = std::iter::once(batch).chain(further).flat_map(entries).collect();
        return vec![Event::ReadRanges { number, messages, earliest }];
    }
    if batch.lost {
        // The lost message may follow an expired range.
        let count = batch.next_id() - batch.first_id;
        return vec![Event::Trimmed { earliest }, Event::Lost { number, id: first_id, count }];
    }
    let has_more = batch.next_id() <= batch.watermark;
    let messages = batch.into_entries(watch);
    vec![Event::Read { number, first_id, messages, has_more, earliest }]
}
