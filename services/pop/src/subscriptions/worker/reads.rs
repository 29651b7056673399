//! Executes a dispatcher's reads at the stores, and watches its topic.
//!
//! A read either names IDs, or asks for the next messages of any partition. A dispatcher of one partition always knows the next ID,
//! so only one of several needs [`NewReads`].
//!
//! A read also shows which messages have expired, and that the topic still exists. While there are no reads, [`ExpiryCheck`] and
//! [`DeletionCheck`] request these facts. [`GrowthCheck`] detects added partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;
use trunkline_api::Status;
use trunkline_api::tombstones::TombstoneWatch;
use trunkline_delivery::dispatcher::{
    Dispatcher, Event, NewMessages, PerPartition, StoreRead, pack, with_ids,
};
use trunkline_frontend::topics::{Reach, TopicResolver};
use trunkline_position::Filters;
use trunkline_rpc::trace;
use trunkline_types::limits::{EXPIRY_CHECK_INTERVAL, POP_MESSAGES_MAX};
use trunkline_types::{MessageId, Partition, PartitionCount, TopicId, TopicName};
use trunkline_wire::internal::TopicQuery;

use super::context::{Dispatched, InFlight, RetryDelay};
use crate::stores::memory::CachedMessage;
use crate::stores::reader::{PartitionReader, Queued};
use crate::stores::{PREFETCH_TIMEOUT, ReadBatch, ReadError, ReadRange};

/// Timeout for a check for expired messages, a deleted topic or added partitions.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one long poll waits at a store.
const LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// The size limit of a read while the memory for cached messages is full. A read still returns at least one message.
const READ_BYTES_WHEN_FULL: u64 = 64 << 10;
/// The reader stops after this long without a read or a waiting Pop.
const STOP_AFTER: Duration = Duration::from_secs(15);
/// Maximum time for which a Pop waits for an expiry check, so that delivery from memory continues while stores are down.
const EXPIRY_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long cached messages are delivered without evidence that the topic still exists.
const DELETION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which calls wait for the number of partitions. It is normally answered from the cache.
const GROWTH_WAIT_MAX: Duration = Duration::from_millis(100);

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
    /// A store's error about the last corrupt message.
    corruption: Option<String>,
    partition_count: usize,
    /// The subscription's filters. A change needs a new dispatcher.
    filters: PerPartition<Arc<Filters>>,
    /// `None` with one partition.
    new_reads: Option<Box<NewReads>>,
    expiry: ExpiryCheck,
    tombstones: Tombstones,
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
            corruption: None,
            partition_count: 0,
            filters: PerPartition::new(filters[0].clone()),
            new_reads: (filters.len() > 1).then(|| Box::new(NewReads::new(of))),
            expiry: ExpiryCheck::new(),
            tombstones: Tombstones::default(),
            deletion: DeletionCheck::new(),
        };
        for (partition, filters) in PartitionCount::MAX.partitions().zip(filters) {
            reads.add_partition(dispatcher.cursor(partition).unwrap_or_default(), filters);
        }
        reads
    }

    /// Reports removed tombstones even to a read from the start, because clients may have received any value before.
    pub(super) fn require_all_tombstones(&mut self) {
        self.tombstones.inherited_partitions = self.partition_count;
    }

    pub(super) fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Returns a store's error about the last corrupt message.
    pub(super) fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    /// Adds the next partition, whose new messages start at the ID `from`.
    pub(super) fn add_partition(&mut self, from: MessageId, filters: Arc<Filters>) {
        if let Some(new_reads) = &mut self.new_reads {
            new_reads.add_partition(from, filters.clone());
        }
        let partition = PartitionCount::MAX.partitions().nth(self.partition_count).expect("within the limit");
        self.filters.set_from(partition, filters);
        self.partition_count += 1;
    }

    /// Starts a read of new messages from several partitions, and cancels the previous read of the same kind. No waiting Pop
    /// has arrived after `last_call`.
    pub(super) fn start_new(&mut self, request: StoreRead, last_call: Instant, is_memory_full: bool) {
        *self.slot(request.wait) = InFlight::idle();
        self.new_reads.as_mut().expect("there are several partitions").start(
            request,
            last_call,
            is_memory_full,
        );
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
        let deadline = Instant::now() + wait + PREFETCH_TIMEOUT;
        let range = ReadRange {
            messages_max: request.messages_max,
            // A Pop can receive a batch of this size whole.
            overrun_max: POP_MESSAGES_MAX as u64,
            bytes_max: request.bytes_max.min(bytes_max),
            may_linger: may_linger && further.is_empty(),
            includes_redriven: true,
            ..ReadRange::one(of.key.topic, of.principal, request.from, wait, deadline)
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
                let corrupt_id = if let ReadError::Corrupt(id, corruption) = error {
                    self.corruption = corruption;
                    Some(id)
                } else {
                    None
                };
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

/// Detects the gaps in which a subscription may have missed tombstones.
#[derive(Default)]
struct Tombstones {
    watch: TombstoneWatch,
    /// The number of partitions from which an earlier dispatcher may have delivered.
    inherited_partitions: usize,
}

impl Tombstones {
    /// See [`ReadBatch::into_entries`].
    fn entries(&mut self, batch: ReadBatch) -> Vec<CachedMessage> {
        if batch.partition.index() < self.inherited_partitions {
            self.watch.on_read(batch.partition.get(), false, 0, 0);
        }
        batch.into_entries(&mut self.watch)
    }
}

/// Like [`NewReads::next`]. Stays pending with one partition.
async fn next_answer(new_reads: Option<&mut NewReads>, watch: &mut Tombstones) -> Option<Answer> {
    match new_reads {
        Some(new_reads) => new_reads.next(watch).await,
        None => std::future::pending().await,
    }
}

fn to_events(number: u64, mut batch: ReadBatch, watch: &mut Tombstones) -> Vec<Event<CachedMessage>> {
    let further = std::mem::take(&mut batch.further);
    let (first_id, earliest) = (pack(batch.partition, batch.first_id), pack(batch.partition, batch.earliest));
    if !further.is_empty() {
        let entries = |read: ReadBatch| with_ids(pack(read.partition, read.first_id), watch.entries(read));
        let messages = std::iter::once(batch).chain(further).flat_map(entries).collect();
        return vec![Event::ReadRanges { number, messages, earliest }];
    }
    if batch.lost {
        // The lost message may follow an expired range.
        let count = batch.next_id() - batch.first_id;
        return vec![Event::Trimmed { earliest }, Event::Lost { number, id: first_id, count }];
    }
    let has_more = batch.next_id() <= batch.watermark;
    let messages = watch.entries(batch);
    vec![Event::Read { number, first_id, messages, has_more, earliest }]
}

/// The number of a read, and the event that reports its success.
type Answer = (u64, Result<Event<CachedMessage>, ReadError>);

/// The reads of new messages that the dispatcher of several partitions has in flight.
///
/// The [`PartitionReader`] outlasts each read, so that its long polls stay open. It stops when no client has used it for a
/// while.
struct NewReads {
    reader: PartitionReader,
    long_poll: Option<StoreRead>,
    immediate: Option<StoreRead>,
    /// Whether `immediate` has started a check. Only then can it confirm that there is no further message.
    is_checked: bool,
    /// When the last check was started.
    checked_at: Instant,
    /// When the reader stops, unless it is used before.
    stop_at: Option<Instant>,
    /// See [`Self::drain_taken`].
    taken: Vec<(Partition, MessageId)>,
}

impl NewReads {
    fn new(Dispatched { context, key, principal, .. }: &Dispatched) -> Self {
        let reader = PartitionReader::new(context.stores.clone(), key.topic, *principal).with_redriven();
        Self {
            reader,
            long_poll: None,
            immediate: None,
            is_checked: false,
            checked_at: Instant::now(),
            stop_at: None,
            taken: Vec::new(),
        }
    }

    /// See [`PartitionReader::add_partition`].
    fn add_partition(&mut self, from: MessageId, filters: Arc<Filters>) {
        self.reader.add_partition(from, Some(filters));
    }

    /// Starts a read, and cancels the previous one of the same kind.
    fn start(&mut self, read: StoreRead, last_call: Instant, is_memory_full: bool) {
        self.stop_at = None;
        self.reader.limit_bytes(if is_memory_full { 0 } else { u64::MAX });
        if read.wait {
            self.long_poll = Some(read);
            return self.reader.start();
        }
        (self.immediate, self.is_checked) = (Some(read), self.reader.queue().is_empty());
        if self.is_checked {
            // An empty response covers the messages from before its Pop arrived. The long poll reports later ones.
            let previous = std::mem::replace(&mut self.checked_at, Instant::now());
            self.reader.check(Some(last_call.max(previous)));
        }
    }

    /// Cancels the long poll or the immediate read.
    fn cancel(&mut self, wait: bool) {
        *(if wait { &mut self.long_poll } else { &mut self.immediate }) = None;
    }

    /// Returns the memory in bytes of the messages that the dispatcher has not taken yet.
    fn queued_bytes(&self) -> u64 {
        self.reader.queued_bytes()
    }

    /// Returns the partitions of those messages.
    fn queued_partitions(&self) -> impl Iterator<Item = Partition> + '_ {
        self.reader.queue().iter().map(|queued| queued.batch.partition)
    }

    /// Returns the partition and the `compacted_below` of each result in the answers since the last call.
    fn drain_taken(&mut self) -> impl Iterator<Item = (Partition, MessageId)> + use<> {
        std::mem::take(&mut self.taken).into_iter()
    }

    /// Returns when [`Self::evict`] stops the reader.
    fn stop_at(&self) -> Option<Instant> {
        self.stop_at
    }

    /// Stops a reader that is not used, and shrinks its queue if the memory is full.
    fn evict(&mut self, is_pop_waiting: bool, is_memory_full: bool) {
        if is_memory_full {
            // Only the next read raises the limit again. The queue would otherwise be filled and dropped in a loop.
            self.reader.limit_bytes(0);
        }
        if is_pop_waiting || !self.reader.is_running() {
            self.stop_at = None;
        } else if *self.stop_at.get_or_insert_with(|| Instant::now() + STOP_AFTER) <= Instant::now() {
            self.stop_at = None;
            self.reader.stop();
        }
    }

    /// Waits until the reader has advanced, and returns the answer to a read if there is one. Cancel safe.
    async fn next(&mut self, watch: &mut Tombstones) -> Option<Answer> {
        if let Some(answer) = self.answer(watch) {
            return Some(answer);
        }
        match self.reader.advance().await {
            Ok(()) => self.answer(watch),
            // The deletion of the topic ends the worker, whatever the number is.
            Err(deleted) => Some((0, Err(deleted))),
        }
    }

    fn answer(&mut self, watch: &mut Tombstones) -> Option<Answer> {
        if let Some(read) = self.immediate.filter(|_| self.can_answer_immediate()) {
            self.immediate = None;
            return Some(match self.reader.failure().filter(|_| self.reader.queue().is_empty()) {
                Some(error) => (read.number, Err(error)),
                None => self.take(read, !self.is_checked || self.reader.is_checking(), watch),
            });
        }
        // A stopped reader ends the long poll, so that the next Pop starts another one.
        let read =
            self.long_poll.take_if(|_| !self.reader.queue().is_empty() || !self.reader.is_running())?;
        Some(self.take(read, false, watch))
    }

    fn can_answer_immediate(&self) -> bool {
        // Filtered messages wait for the check, because a steady flow of them would otherwise prevent every empty response.
        let is_useful = |queued: &Queued| !self.reader.is_checking() || !queued.batch.messages.is_empty();
        !self.is_checked || self.reader.queue().iter().any(is_useful) || self.reader.is_settled()
    }

    /// Answers `read` with the oldest results. `is_unconfirmed` makes the event report that there may be more.
    fn take(&mut self, read: StoreRead, is_unconfirmed: bool, watch: &mut Tombstones) -> Answer {
        let (mut batches, mut count, mut bytes) = (Vec::new(), 0_u64, 0_u64);
        while let Some(queued) = self.reader.take_if(|next| {
            batches.is_empty()
                || (count + next.batch.read_count() <= read.messages_max
                    && bytes + next.bytes <= read.bytes_max)
        }) {
            count += queued.batch.read_count();
            bytes += queued.bytes;
            self.taken.push((queued.batch.partition, queued.batch.compacted_below));
            batches.push(to_new_messages(queued, watch));
        }
        if !batches.is_empty() {
            self.long_poll = None;
        }
        let has_more = is_unconfirmed || self.reader.has_more();
        (read.number, Ok(Event::ReadNew { number: read.number, batches, has_more }))
    }
}

fn to_new_messages(queued: Queued, watch: &mut Tombstones) -> NewMessages<CachedMessage> {
    // Report only the last ID of a lost range. The dispatcher reads the earlier ones again.
    let first_id = if queued.batch.lost { queued.end() - 1 } else { queued.batch.first_id };
    let batch = queued.batch;
    NewMessages {
        first_id: pack(batch.partition, first_id),
        is_lost: batch.lost,
        earliest: pack(batch.partition, batch.earliest),
        messages: watch.entries(batch),
    }
}

/// A rate-limited request for the earliest IDs of partitions.
///
/// Detects that messages have expired while the dispatcher is not reading, or were compacted after it has read them.
///
/// Every read reports its partition's earliest ID. A dispatcher does not read while its delivery window is full or while
/// it delivers from memory, so it would go on delivering expired messages or waiting for them.
struct ExpiryCheck {
    due: Instant,
    /// Returns each partition with its earliest ID and its `compacted_below`.
    request: InFlight<Vec<(Partition, MessageId, MessageId)>>,
    /// For each compacted partition, a `compacted_below` that no cached message predates.
    compacted_below: BTreeMap<Partition, MessageId>,
}

impl ExpiryCheck {
    fn new() -> Self {
        Self {
            due: Instant::now() + EXPIRY_CHECK_INTERVAL,
            request: InFlight::idle(),
            compacted_below: BTreeMap::new(),
        }
    }

    /// Returns when the next request may start, or `None` while one is in flight.
    fn due(&self) -> Option<Instant> {
        self.request.is_idle().then_some(self.due)
    }

    /// Postpones the next request, because the stores have just reported the earliest IDs.
    fn postpone(&mut self) {
        self.due = Instant::now() + EXPIRY_CHECK_INTERVAL;
    }

    /// Records the `compacted_below` of a read whose messages the dispatcher receives. If the read predates a known
    /// compaction, the next request reports that compaction again.
    fn record_read(&mut self, partition: Partition, compacted_below: MessageId) {
        if let Some(known) = self.compacted_below.get_mut(&partition) {
            *known = compacted_below.min(*known);
        }
    }

    /// Starts the request for a topic with one partition.
    fn start(&mut self, Dispatched { context, key, .. }: &Dispatched) {
        let (stores, topic, until) = (context.stores.clone(), key.topic, Instant::now() + CHECK_TIMEOUT);
        self.request.start(async move {
            let bounds = stores.bounds(topic, until).await.ok();
            Vec::from_iter(bounds.map(|found| (Partition::FIRST, found.earliest, found.compacted_below)))
        });
    }

    /// Starts the request for some partitions of a topic that has several.
    fn start_for(&mut self, Dispatched { context, key, .. }: &Dispatched, partitions: BTreeSet<Partition>) {
        let (topics, until) = (context.topics.clone(), Instant::now() + CHECK_TIMEOUT);
        let layout = topics.client().layout();
        let query = |partition: &Partition| TopicQuery {
            topic_id: layout.partition_id(key.topic, *partition).0,
            message_id: 0,
            recipient: 0,
        };
        let queries = Vec::from_iter(partitions.iter().map(query));
        self.request.start(async move {
            let described = topics.client().describe(&queries, until).await;
            let bounds = partitions.into_iter().zip(described).filter_map(|(partition, found)| {
                found.map(|found| (partition, MessageId(found.earliest), MessageId(found.compacted_below)))
            });
            Vec::from_iter(bounds)
        });
    }

    /// Like [`Self::events`], but waits only briefly. A slower request continues in the background.
    async fn events_soon(&mut self) -> Vec<Event<CachedMessage>> {
        tokio::time::timeout(EXPIRY_WAIT_MAX, self.events()).await.unwrap_or_default()
    }

    /// Resolves with the events for each partition for which a store has responded. Pending while no request is
    /// in flight. Cancel safe.
    async fn events(&mut self) -> Vec<Event<CachedMessage>> {
        let mut events = Vec::new();
        for (partition, earliest, below) in self.request.finished().await {
            events.push(Event::Trimmed { earliest: pack(partition, earliest) });
            if below > self.compacted_below.get(&partition).copied().unwrap_or_default() {
                self.compacted_below.insert(partition, below);
                events.push(Event::Compacted { below: pack(partition, below) });
            }
        }
        self.postpone();
        events
    }
}

/// A rate-limited request that checks whether a topic is deleted.
///
/// Detects that the topic was deleted while the dispatcher delivers only from memory. Otherwise its reads do.
struct DeletionCheck {
    request: InFlight<bool>,
    /// When a read last succeeded or a check last completed.
    checked_at: Instant,
}

impl DeletionCheck {
    fn new() -> Self {
        Self { request: InFlight::idle(), checked_at: Instant::now() }
    }

    /// Postpones the next check, because the topic has just been seen.
    fn postpone(&mut self) {
        self.checked_at = Instant::now();
    }

    /// Starts a check if the last one is [`DELETION_CHECK_INTERVAL`] old, and the worker has served a call since.
    fn start_if_due(&mut self, topics: &Arc<TopicResolver>, topic: TopicId, last_call: Instant) {
        if last_call > self.checked_at
            && self.request.is_idle()
            && self.checked_at.elapsed() >= DELETION_CHECK_INTERVAL
        {
            let (topics, until) = (topics.clone(), Instant::now() + CHECK_TIMEOUT);
            self.request.start(async move { topics.client().is_deleted(topic, Reach::Cluster, until).await });
        }
    }

    /// Resolves with whether the topic is deleted. Pending while no check is in flight. Cancel safe.
    async fn is_deleted(&mut self) -> bool {
        let is_deleted = self.request.finished().await;
        self.postpone();
        is_deleted
    }
}

/// The number of a topic's partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownPartitions {
    pub(super) count: PartitionCount,
    /// The count reflects the topic's changes up to this Raft index.
    index: u64,
}

impl KnownPartitions {
    /// Looks the number up. Returns `None` if the topic is deleted.
    pub(crate) async fn find(
        topics: &TopicResolver,
        name: &TopicName,
        topic: TopicId,
        deadline: Instant,
    ) -> Result<Option<Self>, Status> {
        let index = last_change(topics, topic);
        Ok(topics.partition_count(name, topic, deadline).await?.map(|count| Self { count, index }))
    }
}

/// Looks up the number of partitions whenever the topic may have changed.
///
/// The change feed notifies the worker. Each Pop also compares the feed's state of the topic with that of the last lookup,
/// which needs no call, so a missed notification or a failed lookup only delays the new partitions.
pub(super) struct GrowthCheck {
    /// The index of the last successful lookup.
    index: u64,
    lookup: InFlight<Option<KnownPartitions>>,
}

impl GrowthCheck {
    pub(super) fn new(known: KnownPartitions) -> Self {
        Self { index: known.index, lookup: InFlight::idle() }
    }

    /// Starts a lookup if the topic may have changed, and waits briefly for it. A slower lookup continues in the background.
    pub(super) async fn refresh(&mut self, of: &Dispatched) -> Option<PartitionCount> {
        if !self.start_if_changed(of) {
            return None;
        }
        tokio::time::timeout(GROWTH_WAIT_MAX, self.count(of)).await.ok()?
    }

    /// Resolves with the number of partitions, or `None` if the lookup has failed. Pending while no lookup is in flight.
    /// Cancel safe.
    pub(super) async fn count(&mut self, of: &Dispatched) -> Option<PartitionCount> {
        let known = self.lookup.finished().await?;
        self.index = known.index;
        self.start_if_changed(of);
        Some(known.count)
    }

    /// Returns whether it has started a lookup.
    fn start_if_changed(&mut self, Dispatched { context, key, topic, .. }: &Dispatched) -> bool {
        let is_due = self.lookup.is_idle() && last_change(&context.topics, key.topic) != self.index;
        if is_due {
            let (topics, name, id) = (context.topics.clone(), topic.clone(), key.topic);
            let until = Instant::now() + CHECK_TIMEOUT;
            self.lookup
                .start(async move { KnownPartitions::find(&topics, &name, id, until).await.ok().flatten() });
        }
        is_due
    }
}

/// Returns the highest Raft index at which the topic may have changed, as far as the change feed has reported.
fn last_change(topics: &TopicResolver, topic: TopicId) -> u64 {
    topics.client().recent_changes(topic, |log| log.required_index(topic, ""))
}
