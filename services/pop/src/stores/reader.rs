//! Reads the next messages of whichever partitions of a topic have any.
//!
//! Each partition has a cursor, and at most one read in flight or one result in a shared queue. It is read again when the
//! caller has taken that result, so busy partitions take turns.
//!
//! - Partitions with a backlog are read in turn, while the queue has room for their estimated sizes.
//! - A partition without one has no read. An [`EndWatch`] reports its next message.
//! - It has a long poll instead if the watch cannot vouch for it, or if the reader has only a few partitions.
//! - A partition whose reads fail backs off alone.
//! - A *check* compares all cursors with the stores. It starts the reader, and it confirms that there is no new message. A
//!   single partition is read instead, which saves a round trip.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::{Payload as _, PerPartition};
use trunkline_delivery::token::PrincipalTag;
use trunkline_position::Filters;
use trunkline_rpc::Backoff;
use trunkline_types::limits::{
    POP_MESSAGES_MAX, READ_AHEAD_BYTES_MAX, READ_AHEAD_MESSAGES_MAX, READ_RESPONSE_BYTES_MAX,
};
use trunkline_types::{MessageId, Partition, PartitionLayout, TopicId};

use super::ends::{End, EndWatch, EndsReport, LONG_POLL_WAIT, POLLED_PARTITIONS_MAX};
use super::memory::CachedMessage;
use super::{Isolation, PREFETCH_TIMEOUT, ReadBatch, ReadError, ReadRange, StoreClient};

/// The size limit of a read that does not wait for room in the queue, and the lowest limit of the queue.
const SMALL_READ_BYTES: u64 = 64 << 10;
/// The least room that a read reserves in the queue, which limits the number of reads in flight.
const RESERVED_BYTES_MIN: u64 = 16 << 10;
/// An estimate of the memory that a queued message needs besides its content.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
/// The highest message limit of a read. A dispatcher prefetches only if it has room for this many.
const MESSAGES_PER_READ_MAX: u64 = READ_AHEAD_MESSAGES_MAX / 2;
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Resolves with the index of a partition and the result of its read, or with `None` if it was a long poll that has been aborted.
type ReadFuture = BoxFuture<'static, Option<(usize, Result<ReadBatch, ReadError>)>>;

/// The step that one partition is at.
enum State {
    /// It has no read. Either the reader is stopped, its first check is in flight, or the partition is watched.
    Idle,
    /// It has messages, and waits for room in the queue.
    Backlog,
    /// A read is in flight, for which the queue has reserved this many bytes.
    Reading(u64),
    /// A small read is in flight, because it is unknown whether there are messages, or because the store is loading archived ones.
    Probing,
    /// It had no further message, and a long poll is in flight.
    Polling(AbortHandle),
    /// The last read has failed, and a retry is scheduled or in flight.
    Failing(Box<ReadError>),
    /// A result is in the queue.
    Queued,
}

/// The state of a partition that is being read.
struct Progress {
    /// The watermark that the watch has reported, or 0 if a read has finished since.
    checked: MessageId,
    /// The highest ID that is known to be ordered.
    indexed: MessageId,
    /// Whether the watch knows the partition's end.
    is_known: bool,
    state: State,
}

impl Progress {
    /// Returns whether the watch has found no ID from the cursor `next` on.
    fn is_at_end(&self, next: MessageId) -> bool {
        self.is_known && self.indexed < next
    }

    /// Returns the room to reserve for a read from `next`, if messages have about `message_bytes`. More may arrive before it.
    fn reserved_bytes(&self, next: MessageId, message_bytes: u64) -> u64 {
        match (self.indexed + 1).saturating_since(next) {
            0 => READ_RESPONSE_BYTES_MAX,
            count => {
                count.saturating_mul(2 * message_bytes).clamp(RESERVED_BYTES_MIN, READ_RESPONSE_BYTES_MAX)
            }
        }
    }
}

/// The state of all partitions of a reader, by index. One that has no read takes nine bytes.
#[derive(Default)]
struct Cursors {
    /// The first ID that the caller has not taken.
    next: Vec<MessageId>,
    /// Whether the partition had no further message, and the watch reports the next one. It is then not in `active`.
    is_watched: Vec<bool>,
    active: BTreeMap<usize, Progress>,
}

impl Cursors {
    fn len(&self) -> usize {
        self.next.len()
    }

    fn push(&mut self, next: MessageId) {
        self.next.push(next);
        self.is_watched.push(false);
    }

    fn state(&self, index: usize) -> Option<&State> {
        self.active.get(&index).map(|progress| &progress.state)
    }

    /// Makes a partition active. The IDs that the watch has reported for a watched one were below its cursor, and so act like 0.
    fn activate(&mut self, index: usize) -> &mut Progress {
        let is_known = std::mem::take(&mut self.is_watched[index]);
        let idle = Progress { checked: MessageId(0), indexed: MessageId(0), is_known, state: State::Idle };
        self.active.entry(index).or_insert(idle)
    }

    /// Leaves a partition to the watch.
    fn watch(&mut self, index: usize) {
        self.active.remove(&index);
        self.is_watched[index] = true;
    }

    /// Forgets everything except `next`.
    fn stop(&mut self) {
        self.active.clear();
        self.is_watched.fill(false);
    }
}

/// The topic IDs of consecutive partitions.
#[derive(Clone, Copy)]
struct PartitionIds {
    layout: PartitionLayout,
    first: TopicId,
}

impl PartitionIds {
    fn get(self, index: usize) -> TopicId {
        let number = u32::try_from(self.first.partition().index() + index).ok();
        self.layout.partition_id(self.first, number.and_then(Partition::new).expect("within the limit"))
    }

    /// Returns the first `count`, each with its index.
    fn indexed(self, count: usize) -> impl ExactSizeIterator<Item = (usize, TopicId)> {
        (0..count).map(move |index| (index, self.get(index)))
    }
}

/// The result of a read that has found messages, or expired, aborted, removed or lost IDs.
pub(crate) struct Queued {
    /// The index of the partition among those of the reader.
    pub(crate) index: usize,
    /// The ID at which the read has started.
    pub(crate) from: MessageId,
    pub(crate) batch: ReadBatch,
    /// The memory that the messages use.
    pub(crate) bytes: u64,
}

impl Queued {
    /// Returns the ID at which the next read starts.
    pub(crate) fn end(&self) -> MessageId {
        self.batch.next(self.from)
    }
}

/// Reads consecutive partitions of one topic. See the [module documentation](self).
///
/// It makes progress only in [`Self::advance`]. Dropping it cancels its reads.
pub(crate) struct PartitionReader {
    stores: Arc<StoreClient>,
    ids: PartitionIds,
    principal: Option<PrincipalTag>,
    /// See [`ReadRange::includes_redriven`].
    includes_redriven: bool,
    cursors: Cursors,
    filters: PerPartition<Option<Arc<Filters>>>,
    is_running: bool,
    watch: EndWatch,
    /// Whether the watch must be asked to wait, because it has reported or has not started.
    is_watch_due: bool,
    /// The backoff of each partition whose reads have failed recently, by index.
    backoffs: BTreeMap<usize, Backoff>,
    reads: FuturesUnordered<ReadFuture>,
    /// The indexes of the partitions in [`State::Backlog`], in the order of their turns.
    backlog: VecDeque<usize>,
    /// The sum of the bytes in all [`State::Reading`].
    reserved_bytes: u64,
    /// The mean size of the messages in the last result.
    message_bytes: u64,
    queue: VecDeque<Queued>,
    queued_bytes: u64,
    /// The size at which the queue accepts no further result.
    bytes_max: u64,
    /// The message limit of a read.
    messages_max: u64,
}

impl PartitionReader {
    /// Creates a stopped reader without partitions. The first one that is added has the topic ID `first`. The reads count
    /// toward the share of `principal`.
    pub(crate) fn new(stores: Arc<StoreClient>, first: TopicId, principal: Option<PrincipalTag>) -> Self {
        Self {
            watch: EndWatch::new(stores.clone(), principal, Isolation::Committed),
            ids: PartitionIds { layout: stores.peers.ctx().map().partition_layout(), first },
            stores,
            principal,
            includes_redriven: false,
            cursors: Cursors::default(),
            filters: PerPartition::new(None),
            is_running: false,
            is_watch_due: true,
            backoffs: BTreeMap::new(),
            reads: FuturesUnordered::new(),
            backlog: VecDeque::new(),
            reserved_bytes: 0,
            message_bytes: READ_RESPONSE_BYTES_MAX,
            queue: VecDeque::new(),
            queued_bytes: 0,
            bytes_max: READ_AHEAD_BYTES_MAX,
            messages_max: MESSAGES_PER_READ_MAX,
        }
    }

    /// Makes the reader return redriven copies too, as a dispatcher needs them.
    pub(crate) fn with_redriven(mut self) -> Self {
        self.includes_redriven = true;
        self
    }

    /// Returns the topic's own ID.
    pub(crate) fn topic(&self) -> TopicId {
        self.ids.layout.topic_of(self.ids.first)
    }

    /// Adds the topic's next partition, which is read from the ID `from` on. Messages that `filters` exclude are only counted.
    pub(crate) fn add_partition(&mut self, from: MessageId, filters: Option<Arc<Filters>>) {
        let index = self.cursors.len();
        self.cursors.push(from.max(MessageId::FIRST));
        self.filters.set_from(self.ids.get(index).partition(), filters.filter(|filters| !filters.is_empty()));
        if self.is_running {
            self.is_watch_due = true;
            self.enter(index, State::Probing);
        }
    }

    pub(crate) fn partition_count(&self) -> usize {
        self.cursors.len()
    }

    /// Starts reading, unless the reader is running.
    pub(crate) fn start(&mut self) {
        if !self.is_running {
            self.check(None);
        }
    }

    /// Starts a check, and with it the reader. Once [`Self::is_settled`], every message that was readable before this call
    /// has been taken, or its partition has a result in the queue or a [failure](Self::failure).
    ///
    /// With `since`, that holds only for the messages that were readable at that time. The readers of a topic can then share a check.
    pub(crate) fn check(&mut self, since: Option<Instant>) {
        self.is_running = true;
        if self.cursors.len() == 1 && matches!(self.cursors.state(0), None | Some(State::Polling(_))) {
            self.enter(0, State::Backlog);
            return self.read_backlog();
        }
        let partitions = self.ids.indexed(self.cursors.len());
        if self.uses_watch() {
            self.watch.check_again(partitions, since);
        } else {
            self.watch.check(partitions);
        }
    }

    /// Cancels all reads and drops the queue. The cursors stay.
    pub(crate) fn stop(&mut self) {
        self.cursors.stop();
        (self.reads, self.backlog, self.queue) = (FuturesUnordered::new(), VecDeque::new(), VecDeque::new());
        (self.is_running, self.is_watch_due, self.reserved_bytes, self.queued_bytes) = (false, true, 0, 0);
        self.watch.stop();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns whether the stores have yet to respond to a check.
    pub(crate) fn is_checking(&self) -> bool {
        self.watch.is_checking()
    }

    /// Returns whether the last check and the reads that it has caused are complete.
    pub(crate) fn is_settled(&self) -> bool {
        let is_reading = |progress: &Progress| {
            matches!(progress.state, State::Backlog | State::Reading(_) | State::Probing)
        };
        !self.is_checking() && !self.cursors.active.values().any(is_reading)
    }

    /// Returns whether the reader is running and any partition may have messages that have not been taken.
    pub(crate) fn has_more(&self) -> bool {
        self.is_running && self.caught_up().any(|is_caught_up| !is_caught_up)
    }

    /// Returns, for each partition, whether the caller has taken all its messages and the reader waits for more.
    pub(crate) fn caught_up(&self) -> impl Iterator<Item = bool> + '_ {
        let is_polling = move |index| matches!(self.cursors.state(index), Some(State::Polling(_)));
        self.cursors
            .is_watched
            .iter()
            .enumerate()
            .map(move |(index, &is_watched)| is_watched || is_polling(index))
    }

    /// Returns the error of a partition that cannot be read.
    pub(crate) fn failure(&self) -> Option<ReadError> {
        self.cursors.active.values().find_map(|progress| match &progress.state {
            State::Failing(error) => Some(ReadError::clone(error)),
            _ => None,
        })
    }

    /// Returns the results that wait for the caller, oldest first.
    pub(crate) fn queue(&self) -> &VecDeque<Queued> {
        &self.queue
    }

    /// Returns the memory in bytes that the queue uses.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Sets the size at which the queue accepts no further result, within 64 KiB and [`READ_AHEAD_BYTES_MAX`]. Results
    /// beyond it are dropped, and read again later.
    pub(crate) fn limit_bytes(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max.clamp(SMALL_READ_BYTES, READ_AHEAD_BYTES_MAX);
        while let Some(last) = self.queue.pop_back_if(|last| self.queued_bytes - last.bytes >= self.bytes_max)
        {
            self.queued_bytes -= last.bytes;
            self.enter(last.index, State::Backlog);
        }
        self.read_backlog();
    }

    /// Limits later reads to `messages_max` messages, and as many more if they complete a batch.
    pub(crate) fn limit_messages(&mut self, messages_max: u64) {
        self.messages_max = messages_max.clamp(1, MESSAGES_PER_READ_MAX);
    }

    /// Takes the oldest result if it meets `condition`, and moves its partition's cursor past it.
    pub(crate) fn take_if(&mut self, condition: impl FnOnce(&Queued) -> bool) -> Option<Queued> {
        let taken = self.queue.pop_front_if(|first| condition(first))?;
        let (index, end) = (taken.index, taken.end());
        self.queued_bytes -= taken.bytes;
        self.cursors.next[index] = end;
        self.resume(index, taken.batch.watermark);
        self.read_backlog();
        Some(taken)
    }

    /// Takes the first `count` messages of the oldest result, and the expired IDs before them. The reader must have no
    /// filters.
    pub(crate) fn take_messages(&mut self, count: usize) {
        let Some(first) = self.queue.front_mut().filter(|first| count < first.batch.messages.len()) else {
            self.take_if(|_| true);
            return;
        };
        let bytes = memory_bytes(&first.batch.messages[..count]);
        first.batch.drop_first(count);
        (first.from, first.bytes) = (first.batch.first_id, first.bytes - bytes);
        self.cursors.next[first.index] = first.from;
        self.queued_bytes -= bytes;
    }

    /// Waits until a check or a read has completed. Stays pending while the reader is stopped. Cancel safe.
    ///
    /// # Errors
    /// Only [`ReadError::Deleted`].
    pub(crate) async fn advance(&mut self) -> Result<(), ReadError> {
        poll_fn(|context| self.poll_advance(context)).await
    }

    fn poll_advance(&mut self, context: &mut Context<'_>) -> Poll<Result<(), ReadError>> {
        let mut has_advanced = false;
        loop {
            self.continue_watch();
            let Poll::Ready(report) = self.watch.poll_next(context) else { break };
            has_advanced = true;
            self.on_report(&report);
        }
        while let Poll::Ready(Some(finished)) = self.reads.poll_next_unpin(context) {
            if let Some((index, result)) = finished {
                has_advanced = true;
                self.on_read(index, result)?;
            }
        }
        if has_advanced { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Returns whether idle partitions rely on the watch.
    fn uses_watch(&self) -> bool {
        self.cursors.len() > POLLED_PARTITIONS_MAX
    }

    /// Makes the watch wait for its next report. That is of no use while every partition has a backlog.
    fn continue_watch(&mut self) {
        if self.is_watch_due && self.uses_watch() && self.caught_up().any(|is_idle| is_idle) {
            self.is_watch_due = false;
            self.watch.wait(self.ids.indexed(self.cursors.len()));
        }
    }

    fn on_report(&mut self, report: &EndsReport) {
        // All partitions stay watched, and the watch is still waiting. This is the result of each empty Pop.
        if report.is_check && report.is_unchanged() && self.cursors.active.is_empty() {
            return;
        }
        self.is_watch_due = true;
        let uses_watch = self.uses_watch();
        for (index, end) in report.partitions() {
            let next = self.cursors.next[index];
            let has_news = match end {
                End::Unchanged => false,
                End::Unknown => true,
                End::Known(ends) => next.0 <= ends.watermark.max(ends.indexed),
            };
            if self.cursors.is_watched[index] && !has_news {
                continue;
            }
            let progress = self.cursors.activate(index);
            match end {
                End::Unchanged => {}
                End::Unknown => progress.is_known = false,
                End::Known(ends) => {
                    (progress.is_known, progress.checked) = (true, MessageId(ends.watermark));
                    progress.indexed = progress.indexed.max(MessageId(ends.indexed));
                }
            }
            let (has_backlog, is_at_end) = (next <= progress.checked, progress.is_at_end(next));
            match progress.state {
                State::Backlog | State::Reading(_) | State::Probing | State::Failing(_) | State::Queued => {}
                _ if has_backlog => self.enter(index, State::Backlog),
                // A read also tries the other stores.
                _ if report.is_check && !is_at_end => self.enter(index, State::Probing),
                State::Polling(_) if !(uses_watch && is_at_end) => {}
                State::Idle | State::Polling(_) => self.await_message(index),
            }
        }
        self.read_backlog();
    }

    fn on_read(&mut self, index: usize, result: Result<ReadBatch, ReadError>) -> Result<(), ReadError> {
        let (from, state) = (self.cursors.next[index], self.cursors.state(index));
        if let Some(State::Reading(reserved)) = state {
            self.reserved_bytes -= reserved;
        }
        if let Some(mean) =
            result.as_ref().ok().and_then(|batch| batch.read_bytes().checked_div(batch.read_count()))
        {
            self.message_bytes = mean + MESSAGE_OVERHEAD_BYTES;
        }
        // A successful retry does not show that a long poll is possible.
        if result.is_ok() && !matches!(state, Some(State::Failing(_))) {
            self.backoffs.remove(&index);
        }
        match result {
            Err(ReadError::Deleted) => return Err(ReadError::Deleted),
            // A wait for an object store must not hold room that the other partitions need.
            Err(error) if error.is_loading() => self.enter(index, State::Probing),
            Err(error) => {
                debug!(topic = %self.ids.get(index), %error, "read failed, retrying");
                self.enter(index, State::Failing(Box::new(error)));
            }
            Ok(batch) if batch.is_empty(from) => self.resume(index, MessageId(0)),
            Ok(_) if self.queued_bytes >= self.bytes_max => self.enter(index, State::Backlog),
            Ok(batch) => {
                let bytes = memory_bytes(&batch.messages);
                self.queued_bytes += bytes;
                self.queue.push_back(Queued { index, from, batch, bytes });
                self.enter(index, State::Queued);
            }
        }
        self.read_backlog();
        Ok(())
    }

    /// Starts as many reads of partitions with a backlog as the queue has room for.
    fn read_backlog(&mut self) {
        while self.queued_bytes + self.reserved_bytes < self.bytes_max
            && let Some(index) = self.backlog.pop_front()
        {
            let next = self.cursors.next[index];
            let reserved = self.cursors.activate(index).reserved_bytes(next, self.message_bytes);
            self.reserved_bytes += reserved;
            self.enter(index, State::Reading(reserved));
        }
    }

    /// Continues after a read. The partition has a backlog if its cursor has not passed `watermark`, or that of a later check.
    fn resume(&mut self, index: usize, watermark: MessageId) {
        let progress = self.cursors.activate(index);
        let checked = std::mem::take(&mut progress.checked);
        progress.indexed = progress.indexed.max(watermark);
        if self.cursors.next[index] <= watermark.max(checked) {
            self.enter(index, State::Backlog);
        } else {
            self.await_message(index);
        }
    }

    /// Waits for the next message of a partition. Only a long poll finds one that is ordered, but missing at the first store.
    fn await_message(&mut self, index: usize) {
        let next = self.cursors.next[index];
        if self.uses_watch() && self.cursors.activate(index).is_at_end(next) {
            self.enter(index, State::Idle);
            self.cursors.watch(index);
            if self.cursors.active.is_empty() {
                // A burst in all partitions can have made these large.
                self.backlog.shrink_to(1);
                self.queue.shrink_to(1);
            }
            return;
        }
        let (poll, handle) =
            abortable(self.read(index, Duration::ZERO, LONG_POLL_WAIT, self.bytes_max, false));
        self.reads.push(poll.map(Result::ok).boxed());
        self.enter(index, State::Polling(handle));
    }

    /// Changes the state of a partition, starts the read that the new state needs, and cancels its previous long poll.
    fn enter(&mut self, index: usize, state: State) {
        match state {
            State::Backlog => self.backlog.push_back(index),
            State::Reading(_) => {
                let read =
                    self.read(index, Duration::ZERO, Duration::ZERO, self.bytes_max, self.cursors.len() > 1);
                self.reads.push(read.map(Some).boxed());
            }
            State::Probing => self.start_small_read(index, Duration::ZERO),
            State::Failing(_) => {
                let delay =
                    self.backoffs.entry(index).or_insert(RETRY).next(&self.stores.peers.ctx().process);
                self.start_small_read(index, delay);
            }
            State::Idle | State::Polling(_) | State::Queued => {}
        }
        if let State::Polling(previous) = std::mem::replace(&mut self.cursors.activate(index).state, state) {
            previous.abort();
        }
    }

    /// Starts a read that waits neither for a message nor for room in the queue.
    fn start_small_read(&self, index: usize, delay: Duration) {
        self.reads.push(self.read(index, delay, Duration::ZERO, SMALL_READ_BYTES, false).map(Some).boxed());
    }

    /// Reads from the partition's cursor after `delay`, and waits up to `wait` for a first message.
    fn read(
        &self,
        index: usize,
        delay: Duration,
        wait: Duration,
        bytes_max: u64,
        no_archive_wait: bool,
    ) -> impl Future<Output = (usize, Result<ReadBatch, ReadError>)> + Send + use<> {
        let (topic, from) = (self.ids.get(index), self.cursors.next[index]);
        let filters = self.filters.get(topic.partition()).clone();
        let (stores, principal, messages_max) = (self.stores.clone(), self.principal, self.messages_max);
        let includes_redriven = self.includes_redriven;
        async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let range = ReadRange {
                messages_max,
                // A client can receive a batch of this size whole.
                overrun_max: messages_max.min(POP_MESSAGES_MAX as u64),
                bytes_max,
                filter: filters.as_deref(),
                includes_redriven,
                no_archive_wait,
                ..ReadRange::one(topic, principal, from, wait, Instant::now() + wait + PREFETCH_TIMEOUT)
            };
            (index, stores.read(range).await)
        }
    }
}

/// Returns the approximate memory in bytes that `messages` use.
fn memory_bytes(messages: &[CachedMessage]) -> u64 {
    messages
        .iter()
        .map(|message| message.bytes() + message.overhead() + size_of::<CachedMessage>() as u64)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watched_partition_keeps_only_its_cursor() {
        let mut cursors = Cursors::default();
        for index in 0..1_000 {
            cursors.push(MessageId(5));
            assert!(!cursors.activate(index).is_at_end(MessageId(5)), "the watch has not reported it");
            cursors.watch(index);
        }
        let bytes = size_of_val(&cursors.next[..]) + size_of_val(&cursors.is_watched[..]);
        assert_eq!((bytes, cursors.active.len()), (9_000, 0));
        assert!(cursors.activate(7).is_at_end(MessageId(5)));
        cursors.stop();
        assert!(!cursors.activate(8).is_at_end(MessageId(5)));
    }
}
