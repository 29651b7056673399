//! A queue of reads that is fair across topics.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::Span;
use trunkline_types::TopicId;
use trunkline_types::limits::READ_RESPONSE_BYTES_MAX;
use trunkline_wire::internal::ReadRequest;

use crate::error::StoreError;

/// The size limit of a disk read is halved each time that it has been queued for this long.
const HALVED_AFTER: Duration = Duration::from_millis(1_500);
const HALVINGS_MAX: u128 = 4;

/// A read that has no result yet.
#[derive(Debug)]
pub(super) struct PendingRead {
    pub(super) tag: u64,
    pub(super) request: ReadRequest,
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
        let reads = self.topics.entry(topic).or_default();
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
            self.topics.remove(&topic);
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
