//! Reads that wait until a topic's watermark reaches them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ordering::store::TopicIndex;
use trunkline_ports::Span;
use trunkline_rpc::{Budget, Reservation};
use trunkline_types::limits::{READ_RESPONSE_BYTES_MAX, READ_THROUGH_AFTER, READ_WAITERS_MAX};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{EndsQuery, ReadRequest};

use crate::error::StoreError;
use crate::mailbox::input::FoundMessages;

/// The topic, the awaited message ID, the stream and the tag of a read.
type Key = (TopicId, MessageId, u64, u64);

#[derive(Debug)]
struct Waiter {
    read: PendingRead,
    /// Set if the awaited message is ordered but not readable here. At this time the read returns empty, so
    /// that the pop server tries another store.
    late_at: Option<Instant>,
    _slot: Reservation,
}

/// All waiting reads, ordered by topic and awaited ID.
#[derive(Debug)]
pub(super) struct WaitingReads {
    waiters: BTreeMap<Key, Waiter>,
    slots: Budget,
    /// The deadlines of late reads with their topics, earliest first. Only reads that arrived, or whose
    /// message was ordered, within the last `READ_THROUGH_AFTER` have an entry.
    late: VecDeque<(Instant, TopicId)>,
}

impl Default for WaitingReads {
    fn default() -> Self {
        Self { waiters: BTreeMap::new(), slots: Budget::new(READ_WAITERS_MAX), late: VecDeque::new() }
    }
}

/// The keys of all reads that wait for one of `ids`.
fn keys(topic: TopicId, ids: RangeInclusive<MessageId>) -> RangeInclusive<Key> {
    (topic, *ids.start(), 0, 0)..=(topic, *ids.end(), u64::MAX, u64::MAX)
}

impl WaitingReads {
    /// Reserves `count` slots for one more waiting read, or returns `None` if the principal has used up its share. With a
    /// `principal_tag` of 0, the read counts toward the share of `topic`.
    pub(super) fn reserve(&self, topic: TopicId, principal_tag: u64, count: usize) -> Option<Reservation> {
        self.slots.try_reserve(if principal_tag == 0 { topic.0 } else { principal_tag }, count)
    }

    /// Adds a waiting read. `indexed` is true if its message is already ordered.
    pub(super) fn add(
        &mut self,
        topic: TopicId,
        stream: u64,
        read: PendingRead,
        indexed: bool,
        _slot: Reservation,
    ) {
        let late_at = indexed.then(|| Instant::now() + READ_THROUGH_AFTER);
        self.late.extend(late_at.map(|at| (at, topic)));
        self.waiters
            .insert((topic, MessageId(read.request.from), stream, read.tag), Waiter { read, late_at, _slot });
    }

    /// Removes the waiters in `keys` for which `which` is true, and returns them with their streams.
    fn take(
        &mut self,
        keys: RangeInclusive<Key>,
        which: impl Fn(&Waiter) -> bool,
    ) -> Vec<(u64, PendingRead)> {
        let taken = self.waiters.extract_if(keys, |_, waiter| which(waiter));
        taken.map(|((_, _, stream, _), waiter)| (stream, waiter.read)).collect()
    }

    /// Removes and returns the reads whose first message is now readable for them.
    pub(super) fn take_readable(&mut self, topic: TopicId, state: &TopicIndex) -> Vec<(u64, PendingRead)> {
        self.take(keys(topic, MessageId(0)..=state.watermark()), |waiter| {
            MessageId(waiter.read.request.from) < state.ends(waiter.read.request.uncommitted).0
        })
    }

    /// Removes and returns all reads of the topics that match `predicate`.
    pub(super) fn take_topics(&mut self, predicate: impl Fn(TopicId) -> bool) -> Vec<(u64, PendingRead)> {
        let taken = self.waiters.extract_if(.., |&(topic, ..), _| predicate(topic));
        taken.map(|((_, _, stream, _), waiter)| (stream, waiter.read)).collect()
    }

    pub(super) fn cancel(&mut self, topic: TopicId, from: MessageId, stream: u64, tag: u64) {
        self.waiters.remove(&(topic, from, stream, tag));
    }

    /// Drops the reads of closed streams.
    pub(super) fn retain_streams(&mut self, is_open: impl Fn(u64) -> bool) {
        self.waiters.retain(|&(_, _, stream, _), _| is_open(stream));
    }

    /// Starts the timeout of the reads whose first message is ordered and not held back, but not readable here.
    pub(super) fn on_indexed(&mut self, topic: TopicId, state: &TopicIndex) {
        let late_at = Instant::now() + READ_THROUGH_AFTER;
        let mut any = false;
        for (_, waiter) in self.waiters.range_mut(keys(topic, state.watermark() + 1..=state.next_id())) {
            let (_, indexed_end) = state.ends(waiter.read.request.uncommitted);
            if waiter.late_at.is_none() && MessageId(waiter.read.request.from) < indexed_end {
                waiter.late_at = Some(late_at);
                any = true;
            }
        }
        if any {
            self.late.push_back((late_at, topic));
        }
    }

    /// Returns the earliest timeout.
    pub(super) fn due(&self) -> Option<Instant> {
        self.late.front().map(|&(at, _)| at)
    }

    /// Removes and returns the reads whose timeout has passed.
    pub(super) fn take_late(&mut self, now: Instant) -> Vec<(u64, PendingRead)> {
        let mut late = Vec::new();
        while let Some((_, topic)) = self.late.pop_front_if(|(at, _)| *at <= now) {
            late.extend(self.take(keys(topic, MessageId(0)..=MessageId::MAX), |waiter| {
                waiter.late_at.is_some_and(|at| at <= now)
            }));
        }
        late
    }
}

/// The size limit of a disk read is halved each time that it has been queued for this long.
const HALVED_AFTER: Duration = Duration::from_millis(1_500);
const HALVINGS_MAX: u128 = 4;
/// The maximum number of entries in [`ReadQueue::spare`].
const SPARE_QUEUES_MAX: usize = 256;

/// A read that has no result yet.
#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) tag: u64,
    pub(super) request: ReadRequest,
    /// Set if the read returns the ends of partitions, and no messages.
    pub(super) ends: Option<Box<EndsQuery>>,
    /// See `TaggedRead.no_archive_wait`.
    pub(super) no_archive_wait: bool,
    /// The archived messages, once they have been fetched.
    pub(super) fetched: Option<Box<FoundMessages>>,
    /// The error to return instead of a result.
    pub(super) rejection: Option<Box<StoreError>>,
    /// The read's tracing span, if its call is traced.
    pub(super) span: Option<Span>,
    /// When the read became ready to be looked up.
    pub(super) ready_at: Instant,
    /// The read fails if it has not started by then.
    pub(super) deadline: Option<Instant>,
}

impl PendingRead {
    /// Returns the topic IDs in [`Self::ends`].
    pub(super) fn partitions(&self) -> &[u64] {
        self.ends.as_ref().map(|query| query.partitions.as_slice()).unwrap_or_default()
    }

    /// Returns the size limit for reading from disk at `now`. Smaller reads shorten a long queue, so that every reader
    /// gets some messages before its deadline.
    pub(super) fn disk_bytes_max(&self, now: Instant) -> u64 {
        let halvings = (now - self.ready_at).as_millis() / HALVED_AFTER.as_millis();
        self.request.max_bytes.min(READ_RESPONSE_BYTES_MAX >> halvings.min(HALVINGS_MAX))
    }
}

/// Reads in round-robin order by topic, so that one topic's backlog does not delay the others. The reads of one topic
/// keep their order.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    /// No queue in here is empty.
    topics: BTreeMap<TopicId, VecDeque<PendingRead>>,
    /// The keys of `topics`, in the order of their next turns.
    rotation: VecDeque<TopicId>,
    /// Empty queues for reuse, because most topics have one read at a time.
    spare: Vec<VecDeque<PendingRead>>,
    len: usize,
}

impl ReadQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn push_back(&mut self, read: PendingRead) {
        let topic = TopicId(read.request.topic_id);
        let reads = self
            .topics
            .entry(topic)
            .or_insert_with(|| self.spare.pop().unwrap_or_else(|| VecDeque::with_capacity(1)));
        if reads.is_empty() {
            self.rotation.push_back(topic);
        }
        reads.push_back(read);
        self.len += 1;
    }

    pub(super) fn pop_front(&mut self) -> Option<PendingRead> {
        let topic = self.rotation.pop_front()?;
        let reads = self.topics.get_mut(&topic).expect("a topic with a turn has reads");
        let read = reads.pop_front();
        if reads.is_empty() {
            let emptied = self.topics.remove(&topic).filter(|reads| reads.capacity() == 1);
            self.spare.extend(emptied.filter(|_| self.spare.len() < SPARE_QUEUES_MAX));
        } else {
            self.rotation.push_back(topic);
        }
        self.len -= 1;
        read
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&PendingRead) -> bool) {
        self.topics.retain(|_, reads| {
            reads.retain(&keep);
            !reads.is_empty()
        });
        self.rotation.retain(|topic| self.topics.contains_key(topic));
        self.len = self.topics.values().map(VecDeque::len).sum();
    }
}
