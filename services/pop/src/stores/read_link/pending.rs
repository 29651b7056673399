//! Tracks the pending reads to one store: their callers, and the requests that still have to be sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_api::{Status, status};
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::{Budget, Reservation};
use trunkline_types::TopicId;
use trunkline_types::limits::{READ_WAITERS_MAX, READS_IN_FLIGHT_BYTES_MAX};
use trunkline_wire::internal::{
    EndsQuery, ReadRequest, ReadResponse, ReadResult, ReadsRequest, TaggedRead, read_result,
};

use crate::error;
use crate::stores::batches::SharedResponse;

/// Maximum number of reads, and of cancellations, in one stream message.
const READS_PER_MESSAGE_MAX: usize = 1_000;
/// A stream message takes no further read once its queries for ends name this many partitions.
const PARTITIONS_PER_MESSAGE_MAX: usize = 20_000;
/// Maximum number of entries in `PendingReads::backlogs`.
const BACKLOGS_MAX: usize = 1_024;

/// The result of a read. Long polls for the same message share the response.
pub(crate) type SharedReadResult = Result<Arc<SharedResponse>, Status>;

type Caller = oneshot::Sender<SharedReadResult>;

/// The topic ID, the first message ID, whether the read is uncommitted, and its query for ends.
type SharingKey = (TopicId, u64, bool, Option<EndsParams>);

/// See [`EndsQuery`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndsParams {
    pub(crate) digest: u64,
    pub(crate) partitions: Arc<[u64]>,
}

/// The parameters of one read from a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadParams {
    pub(crate) topic: TopicId,
    pub(crate) principal: Option<PrincipalTag>,
    /// The first message ID to read.
    pub(crate) from: u64,
    /// A shared response may have more messages than this.
    pub(crate) messages_max: u32,
    pub(crate) bytes_max: u64,
    /// Whether this is a long poll, which waits for a first message until the caller cancels it.
    pub(crate) long_poll: bool,
    pub(crate) uncommitted: bool,
    /// See [`TaggedRead::no_archive_wait`].
    pub(crate) no_archive_wait: bool,
    /// Whether the read may wait for several batching ticks.
    pub(crate) may_linger: bool,
    /// When the caller cancels the read.
    pub(crate) deadline: Instant,
    pub(crate) traceparent: Option<String>,
    /// If set, the read returns the ends of these partitions, and a long poll waits for a change in them.
    pub(crate) ends: Option<EndsParams>,
    /// If set, a check may take the result of an equal one that was added after this time.
    pub(crate) shares_after: Option<Instant>,
}

impl ReadParams {
    /// Returns whether this is a *check*: a query for ends that does not wait.
    fn is_check(&self) -> bool {
        self.ends.is_some() && !self.long_poll
    }

    /// Returns the key under which long polls share a response.
    fn sharing_key(&self) -> SharingKey {
        (self.topic, self.from, self.uncommitted, self.ends.clone())
    }
}

/// One caller's read. The caller cancels it by dropping the receiver.
#[derive(Debug)]
pub(super) struct QueuedRead {
    pub(super) params: ReadParams,
    pub(super) caller: Caller,
}

impl QueuedRead {
    pub(super) fn fail(self, error: &Status) {
        // The caller may have cancelled.
        let _ = self.caller.send(Err(error.clone()));
    }
}

/// A read without a response yet, and the callers that share it.
#[derive(Debug)]
struct PendingRead {
    params: ReadParams,
    callers: SmallVec<[Caller; 1]>,
    /// Whether the read has been sent on the current stream.
    sent: bool,
    added_at: Instant,
    /// In a long poll for ends, the latest check with the same [`ReadParams::sharing_key`].
    last_check: Option<Box<LastCheck>>,
    _slot: Reservation,
}

/// A check that others can share. It is kept only while a long poll would report a change in its ends.
#[derive(Debug)]
struct LastCheck {
    tag: u64,
    added_at: Instant,
    /// The response, once it has shown that the ends are unchanged.
    unchanged: Option<Arc<SharedResponse>>,
}

/// Limits the reads of each principal or, without one, of each topic. Reads that wait for a message are counted
/// separately, so that they cannot block the reads of existing messages.
#[derive(Debug)]
struct Slots {
    waiting: Budget,
    immediate: Budget,
}

impl Default for Slots {
    fn default() -> Self {
        Self { waiting: Budget::new(READ_WAITERS_MAX), immediate: Budget::new(READ_WAITERS_MAX) }
    }
}

/// The pending reads to one store, by tag. Tags keep increasing across reconnects.
#[derive(Debug, Default)]
pub(super) struct PendingReads {
    reads: BTreeMap<u64, PendingRead>,
    /// The tag of the long poll for each [`ReadParams::sharing_key`].
    long_polls: BTreeMap<SharingKey, u64>,
    /// The watermarks of topics for which a response has left messages at the store. A long poll up to the watermark
    /// finds messages at once, so delaying it would only slow down a reader that is behind.
    backlogs: BTreeMap<TopicId, u64>,
    slots: Slots,
    last_tag: u64,
    /// The tags of the reads that have not been sent on the current stream.
    unsent: Vec<u64>,
    /// The tags of sent reads whose cancellation has not been sent yet.
    abandoned: Vec<u64>,
    /// Whether an unsent read is for existing messages, and so must be sent immediately.
    urgent: bool,
    /// See [`Self::may_linger`].
    needs_next_tick: bool,
    /// The response bytes received on the current stream, for flow control.
    received_bytes: u64,
    /// The value of `received_bytes` that was last reported to the store.
    reported_bytes: u64,
}

impl PendingReads {
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns whether there is something to send, and whether it must be sent immediately.
    pub(super) fn due(&self) -> (bool, bool) {
        // The store may be waiting for this flow control update.
        let window = self.received_bytes - self.reported_bytes >= READS_IN_FLIGHT_BYTES_MAX / 4;
        (window || !self.unsent.is_empty() || !self.abandoned.is_empty(), window || self.urgent)
    }

    /// Returns whether all unsent reads [may linger](ReadParams::may_linger).
    pub(super) fn may_linger(&self) -> bool {
        !self.needs_next_tick
    }

    /// Adds a read. A long poll joins an existing one for the same message, and a check one that is recent enough. Rejects
    /// the read if its owner has too many in flight.
    pub(super) fn add(&mut self, QueuedRead { params, caller }: QueuedRead) {
        if caller.is_closed() {
            return;
        }
        let key = params.sharing_key();
        if params.long_poll
            && let Some(shared) = self.long_polls.get(&key).and_then(|tag| self.reads.get_mut(tag))
        {
            return shared.callers.push(caller);
        }
        let Some(caller) = self.share_check(&params, caller) else { return };
        let slots = if params.long_poll { &self.slots.waiting } else { &self.slots.immediate };
        let Some(_slot) = slots.try_reserve(params.principal.map_or(params.topic.0, u64::from), 1) else {
            let _ = caller.send(Err(error::PopError::Overloaded(
                "too many reads of this principal or topic are in flight",
            )
            .into()));
            return;
        };
        self.last_tag += 1;
        self.needs_next_tick |= !params.may_linger;
        self.urgent |= !(params.long_poll || params.may_linger)
            || self.backlogs.get(&params.topic).is_some_and(|&watermark| params.from <= watermark);
        if params.long_poll {
            self.long_polls.insert(key, self.last_tag);
        }
        let (tag, added_at) = (self.last_tag, Instant::now());
        if let Some(last_check) = self.last_check(&params) {
            *last_check = Some(Box::new(LastCheck { tag, added_at, unchanged: None }));
        }
        let read = PendingRead {
            params,
            callers: SmallVec::from_buf([caller]),
            sent: false,
            added_at,
            last_check: None,
            _slot,
        };
        self.reads.insert(tag, read);
        self.unsent.push(tag);
    }

    /// Gives `caller` the result of a check that `params` may share, now or when it arrives. Returns `caller` if there is none.
    fn share_check(&mut self, params: &ReadParams, caller: Caller) -> Option<Caller> {
        let Some(after) = params.shares_after else { return Some(caller) };
        let last_check = self.last_check(params).and_then(|last| last.as_deref());
        let Some(last) = last_check.filter(|last| last.added_at > after) else { return Some(caller) };
        if let Some(response) = &last.unchanged {
            // The caller may have cancelled.
            let _ = caller.send(Ok(response.clone()));
            return None;
        }
        let tag = last.tag;
        let Some(in_flight) = self.reads.get_mut(&tag) else { return Some(caller) };
        in_flight.callers.push(caller);
        None
    }

    /// Returns [`PendingRead::last_check`], if `params` is a check and has a long poll.
    fn last_check(&mut self, params: &ReadParams) -> Option<&mut Option<Box<LastCheck>>> {
        if !params.is_check() {
            return None;
        }
        let tag = self.long_polls.get(&params.sharing_key())?;
        Some(&mut self.reads.get_mut(tag)?.last_check)
    }

    /// Removes the reads whose callers have all cancelled, and queues cancellations for those that were sent.
    pub(super) fn remove_cancelled(&mut self) {
        let abandoned = self.reads.extract_if(.., |_, read| {
            read.callers.retain(|caller| !caller.is_closed());
            read.callers.is_empty()
        });
        for (tag, read) in abandoned.collect::<Vec<_>>() {
            self.abandoned.extend(read.sent.then_some(tag));
            self.remove_long_poll(tag, &read);
        }
    }

    /// Returns when the oldest read that is not a long poll was added.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.reads.values().find(|read| !read.params.long_poll).map(|read| read.added_at)
    }

    /// Fails and cancels the reads that have been pending for `age`, except long polls.
    pub(super) fn fail_older_than(&mut self, age: Duration) {
        let failed = Err(error::PopError::NoReplicaReachable.into());
        for (tag, read) in
            self.reads.extract_if(.., |_, read| !read.params.long_poll && read.added_at.elapsed() >= age)
        {
            self.abandoned.extend(read.sent.then_some(tag));
            read.respond(&failed);
        }
    }

    /// Removes `read` from `long_polls`, if it is there.
    fn remove_long_poll(&mut self, tag: u64, read: &PendingRead) {
        let key = read.params.sharing_key();
        if self.long_polls.get(&key) == Some(&tag) {
            self.long_polls.remove(&key);
        }
    }

    /// Resets the state for a new stream, so that all pending reads are sent again.
    pub(super) fn reset(&mut self) {
        self.unsent = self.reads.keys().copied().collect();
        self.urgent = !self.unsent.is_empty();
        self.reads.values_mut().for_each(|read| (read.sent, read.last_check) = (false, None));
        self.abandoned.clear();
        (self.received_bytes, self.reported_bytes) = (0, 0);
    }

    /// Returns the next message for the store. Anything that does not fit remains due.
    pub(super) fn next_message(&mut self) -> ReadsRequest {
        let mut requests = Vec::with_capacity(self.unsent.len().min(READS_PER_MESSAGE_MAX));
        let (mut count, mut partitions) = (0, 0);
        while count < self.unsent.len().min(READS_PER_MESSAGE_MAX) && partitions < PARTITIONS_PER_MESSAGE_MAX
        {
            let tag = self.unsent[count];
            count += 1;
            let Some(read) = self.reads.get_mut(&tag) else { continue };
            read.sent = true;
            partitions += read.params.ends.as_ref().map_or(0, |ends| ends.partitions.len());
            requests.push(encode_read(tag, &read.params));
        }
        self.unsent.drain(..count);
        self.needs_next_tick &= !self.unsent.is_empty();
        self.urgent &= !self.unsent.is_empty();
        let count = self.abandoned.len().min(READS_PER_MESSAGE_MAX);
        let abandoned = self.abandoned.drain(..count).collect();
        self.reported_bytes = self.received_bytes;
        ReadsRequest {
            hello: None,
            reads: requests,
            cancelled: abandoned,
            received_bytes: self.received_bytes,
        }
    }

    /// Passes a store's response to the callers of that read.
    pub(super) fn complete(&mut self, response: ReadResult) {
        self.received_bytes = self.received_bytes.saturating_add(response.counted_bytes);
        let Some(read) = self.reads.remove(&response.tag) else { return };
        self.remove_long_poll(response.tag, &read);
        let result = match response.kind {
            Some(read_result::Kind::Read(found)) => {
                self.record_backlog(read.params.topic, &found);
                Ok(Arc::new(SharedResponse::new(found, read.callers.len())))
            }
            Some(read_result::Kind::Failed(failed)) => Err(status::from_message(&failed)),
            None => Err(Status::internal(
                "the store sent an unknown kind of response; it may run a newer version",
            )),
        };
        if let Ok(found) = &result
            && found.response().ends_digest != 0
            && found.response().ends.is_empty()
            && let Some(Some(last)) = self.last_check(&read.params)
            && last.tag == response.tag
        {
            last.unchanged = Some(found.clone());
        }
        read.respond(&result);
    }

    fn record_backlog(&mut self, topic: TopicId, response: &ReadResponse) {
        let count = response.count();
        if count > 0 && response.first_id.saturating_add(count) <= response.watermark {
            if self.backlogs.len() >= BACKLOGS_MAX {
                self.backlogs.clear();
            }
            self.backlogs.insert(topic, response.watermark);
        }
    }

    /// Fails all pending reads with `error`.
    pub(super) fn fail(&mut self, error: &Status) {
        self.long_polls.clear();
        let failed = Err(error.clone());
        std::mem::take(&mut self.reads).into_values().for_each(|read| read.respond(&failed));
        self.reset();
    }
}

impl PendingRead {
    fn respond(self, result: &SharedReadResult) {
        for caller in self.callers {
            // The caller may have cancelled.
            let _ = caller.send(result.clone());
        }
    }
}

fn encode_read(tag: u64, params: &ReadParams) -> TaggedRead {
    let read = ReadRequest {
        envelope: None,
        topic_id: params.topic.0,
        from: params.from,
        max_messages: params.messages_max,
        max_bytes: params.bytes_max,
        uncommitted: params.uncommitted,
    };
    // A read that starts just before its deadline would finish too late. A long poll may get further callers.
    let timeout = params.deadline.saturating_duration_since(Instant::now()) * 3 / 4;
    let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
    let ends = params.ends.as_ref().map(|ends| EndsQuery {
        partitions: ends.partitions.to_vec(),
        digest: ends.digest,
        wait: params.long_poll,
    });
    TaggedRead {
        tag,
        timeout_ms: if params.long_poll { 0 } else { timeout_ms },
        read: Some(read),
        wait: params.long_poll && ends.is_none(),
        ends,
        no_archive_wait: params.no_archive_wait,
        principal_tag: params.principal.map_or(0, u64::from),
        traceparent: params.traceparent.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::Bucket;
    use trunkline_wire::internal::{SelectedBatch, StoredBatch};

    use super::*;

    fn read(from: u64, long_poll: bool) -> (QueuedRead, oneshot::Receiver<SharedReadResult>) {
        let (caller, result) = oneshot::channel();
        let topic = TopicId::new(1, Bucket(1));
        let params = ReadParams {
            no_archive_wait: false,
            topic,
            principal: None,
            from,
            messages_max: 10,
            bytes_max: 100,
            long_poll,
            uncommitted: false,
            may_linger: false,
            deadline: Instant::now() + Duration::from_secs(8),
            traceparent: None,
            ends: None,
            shares_after: None,
        };
        (QueuedRead { params, caller }, result)
    }

    fn tags(message: &ReadsRequest) -> Vec<u64> {
        message.reads.iter().map(|request| request.tag).collect()
    }

    fn found(tag: u64, first_id: u64, counted_bytes: u64) -> ReadResult {
        let found = ReadResponse { first_id, ..ReadResponse::default() };
        ReadResult { tag, counted_bytes, kind: Some(read_result::Kind::Read(found)) }
    }

    /// Adds a query for ends with the digest 7.
    fn add_ends(
        pending: &mut PendingReads,
        long_poll: bool,
        shares_after: Option<Instant>,
    ) -> oneshot::Receiver<SharedReadResult> {
        let (mut queued, result) = read(1, long_poll);
        queued.params.ends = Some(EndsParams { digest: 7, partitions: [1, 2].into() });
        queued.params.shares_after = shares_after;
        pending.add(queued);
        result
    }

    fn ends_found(tag: u64, ends_digest: u64, count: usize) -> ReadResult {
        let found =
            ReadResponse { ends_digest, ends: vec![Default::default(); count], ..ReadResponse::default() };
        ReadResult { tag, counted_bytes: 0, kind: Some(read_result::Kind::Read(found)) }
    }

    #[test]
    fn checks_share_a_later_one_until_the_ends_change() {
        let (mut pending, earlier) =
            (PendingReads::default(), Some(Instant::now() - Duration::from_millis(1)));
        let _wait = add_ends(&mut pending, true, None);
        let mut checks = [(); 2].map(|()| add_ends(&mut pending, false, earlier));
        assert_eq!(tags(&pending.next_message()), [1, 2]);
        pending.complete(ends_found(2, 7, 0));
        assert!(checks.iter_mut().all(|check| check.try_recv().is_ok()));
        assert!(add_ends(&mut pending, false, earlier).try_recv().is_ok(), "the response is reused");

        let _newer = add_ends(&mut pending, false, Some(Instant::now()));
        assert_eq!(tags(&pending.next_message()), [3], "the shared check is too old");
        pending.complete(ends_found(3, 8, 2));
        let _after_change = add_ends(&mut pending, false, earlier);
        assert_eq!(tags(&pending.next_message()), [4], "only unchanged ends are reused");

        pending.complete(ends_found(4, 7, 0));
        pending.complete(ends_found(1, 8, 2));
        let _after_wait = add_ends(&mut pending, false, earlier);
        assert_eq!(tags(&pending.next_message()), [5], "the long poll has reported a change");
    }

    #[test]
    fn identical_long_polls_share_one_request() {
        let mut pending = PendingReads::default();
        let ((one, first), (two, second), (three, third)) = (read(7, true), read(7, true), read(8, true));
        pending.add(one);
        pending.add(two);
        pending.add(three);
        assert_eq!(pending.due(), (true, false), "at the next tick");
        assert_eq!(tags(&pending.next_message()), [1, 2]);
        let (at_once, fourth) = read(7, false);
        pending.add(at_once);
        assert_eq!(pending.due(), (true, true), "a read that is not a long poll is urgent");
        assert_eq!(tags(&pending.next_message()), [3]);
        pending.complete(found(1, 7, 0));
        for mut result in [first, second] {
            assert_eq!(result.try_recv().unwrap().unwrap().response().first_id, 7);
        }
        assert_eq!(pending.reads.len(), 2, "the long poll for ID 8 and the immediate read remain");
        let (again, _answer) = read(7, true);
        pending.add(again);
        assert_eq!(tags(&pending.next_message()), [4], "the previous long poll has completed");
        drop((third, fourth));
    }

    #[test]
    fn committed_long_poll_does_not_join_an_uncommitted_one() {
        let mut pending = PendingReads::default();
        let ((mut one, _first), (two, _second)) = (read(7, true), read(7, true));
        one.params.uncommitted = true;
        pending.add(one);
        pending.add(two);
        let sent = pending.next_message().reads.into_iter().map(|tagged| tagged.read.unwrap().uncommitted);
        assert_eq!(Vec::from_iter(sent), [true, false]);
    }

    #[test]
    fn lingering_read_waits_for_the_tick_and_carries_its_timeout() {
        let mut pending = PendingReads::default();
        let ((mut lingering, _first), (long_poll, _second)) = (read(1, false), read(1, true));
        lingering.params.may_linger = true;
        pending.add(lingering);
        pending.add(long_poll);
        assert_eq!(pending.due(), (true, false));
        let sent = pending.next_message().reads;
        assert!((1..=6_000).contains(&sent[0].timeout_ms) && sent[1].timeout_ms == 0, "{sent:?}");
    }

    #[test]
    fn long_poll_within_backlog_is_urgent() {
        let mut pending = PendingReads::default();
        let (first, _result) = read(1, true);
        pending.add(first);
        pending.next_message();
        let batches = vec![SelectedBatch::whole(StoredBatch { count: 1, ..StoredBatch::default() })];
        let found = ReadResponse { first_id: 1, batches, watermark: 5, ..ReadResponse::default() };
        pending.complete(ReadResult { tag: 1, counted_bytes: 0, kind: Some(read_result::Kind::Read(found)) });
        for (from, is_urgent) in [(5, true), (6, false)] {
            let (next, _result) = read(from, true);
            pending.add(next);
            assert_eq!(pending.due(), (true, is_urgent), "from {from}");
            pending.next_message();
        }
    }

    #[test]
    fn long_poll_limit_spares_other_reads() {
        let mut pending = PendingReads::default();
        let mut is_rejected = |(read, mut result): (QueuedRead, oneshot::Receiver<SharedReadResult>)| {
            pending.add(read);
            result.try_recv().is_ok()
        };
        assert_eq!((1..=100_000).filter(|from| is_rejected(read(*from, true))).count(), 25_000);
        assert!(!is_rejected(read(1, false)));
        let (mut other, result) = read(1, true);
        other.params.topic = TopicId::new(2, Bucket(1));
        assert!(!is_rejected((other, result)));
    }

    #[test]
    fn principal_has_one_share_for_all_its_topics() {
        let mut pending = PendingReads::default();
        let mut is_accepted = |principal, topic| {
            let (mut read, mut result) = read(1, true);
            (read.params.principal, read.params.topic) = (PrincipalTag::new(principal), TopicId(topic));
            pending.add(read);
            result.try_recv().is_err()
        };
        assert_eq!((1..=80_000).filter(|topic| is_accepted(1, *topic)).count(), 75_000);
        assert!(is_accepted(2, 90_000));
        assert_eq!(pending.next_message().reads[0].principal_tag, 1);
    }

    #[test]
    fn read_is_cancelled_with_last_caller() {
        let mut pending = PendingReads::default();
        let ((one, first), (two, second), (three, third)) = (read(7, true), read(7, true), read(8, true));
        [one, two, three].into_iter().for_each(|read| pending.add(read));
        pending.next_message();
        drop(first);
        pending.remove_cancelled();
        assert_eq!(pending.due(), (false, false), "another caller still waits");
        drop((second, third));
        let (unsent, gone) = read(9, true);
        pending.add(unsent);
        drop(gone);
        pending.remove_cancelled();
        let message = pending.next_message();
        assert_eq!(
            (tags(&message), message.cancelled),
            (vec![], vec![1, 2]),
            "an unsent read needs no cancellation"
        );
        assert!(pending.is_empty() && pending.long_polls.is_empty());
    }

    #[test]
    fn new_stream_resends_pending_reads() {
        let mut pending = PendingReads::default();
        let ((one, _first), (two, mut second)) = (read(7, true), read(8, false));
        pending.add(one);
        pending.add(two);
        pending.next_message();
        pending.complete(found(99, 1, READS_IN_FLIGHT_BYTES_MAX / 4));
        assert_eq!(pending.due(), (true, true), "a flow control update is due");
        assert_eq!(pending.next_message().received_bytes, READS_IN_FLIGHT_BYTES_MAX / 4);
        pending.reset();
        let message = pending.next_message();
        assert_eq!((tags(&message), message.received_bytes), (vec![1, 2], 0));
        pending.fail(&Status::unavailable("gone"));
        assert!(second.try_recv().unwrap().is_err());
        assert_eq!((pending.is_empty(), pending.due()), (true, (false, false)));
    }
}
