//! Tracks the pending reads to one store: their callers, and the requests that still have to be sent.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;
use trunkline_ports::{Budget, Reservation};
use trunkline_types::TopicId;
use trunkline_types::limits::{READ_WAITERS_MAX, READS_UNDER_WAY_BYTES_MAX};
use trunkline_wire::Status;
use trunkline_wire::internal::{ReadAnswered, ReadAsked, ReadRequest, ReadsRequest, read_answered};
use trunkline_wire::status;

use super::{Answer, Ask};
use crate::error;

/// Maximum number of reads, and of cancellations, in one stream message.
const READS_PER_MESSAGE_MAX: usize = 1_000;

/// One caller's read. The caller cancels it by dropping the receiver.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) ask: Ask,
    pub(super) caller: oneshot::Sender<Answer>,
}

/// A read without a response yet, and the callers that share it.
#[derive(Debug)]
struct Reading {
    ask: Ask,
    callers: Vec<oneshot::Sender<Answer>>,
    /// Whether the read has been sent on the current stream.
    said: bool,
    _slot: Reservation,
}

/// Limits the reads of each topic. Reads that wait for a message are counted separately, so that they cannot block the
/// reads of existing messages.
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
pub(super) struct Asked {
    readings: BTreeMap<u64, Reading>,
    /// The tag of the long poll for each (topic, message ID).
    waits: BTreeMap<(TopicId, u64), u64>,
    slots: Slots,
    last_tag: u64,
    /// The tags of the reads that have not been sent on the current stream.
    unsaid: Vec<u64>,
    /// The tags of sent reads whose cancellation has not been sent yet.
    abandoned: Vec<u64>,
    /// Whether an unsent read is not a long poll, and so must be sent immediately.
    urgent: bool,
    /// The response bytes received on the current stream, for flow control.
    taken_bytes: u64,
    /// The value of `received_bytes` that was last reported to the store.
    told_bytes: u64,
}

impl Asked {
    pub(super) fn is_empty(&self) -> bool {
        self.readings.is_empty()
    }

    /// Returns whether there is something to send, and whether it must be sent immediately.
    pub(super) fn due(&self) -> (bool, bool) {
        // The store may be waiting for this flow control update.
        let window = self.taken_bytes - self.told_bytes >= READS_UNDER_WAY_BYTES_MAX / 4;
        (window || !self.unsaid.is_empty() || !self.abandoned.is_empty(), window || self.urgent)
    }

    /// Adds a read. A long poll joins an existing one for the same message. Rejects the read if its topic has
    /// too many in flight.
    pub(super) fn ask(&mut self, Read { ask, caller }: Read) {
        if caller.is_closed() {
            return;
        }
        let key = (ask.topic, ask.from);
        if ask.waits
            && let Some(shared) = self.waits.get(&key).and_then(|tag| self.readings.get_mut(tag))
        {
            return shared.callers.push(caller);
        }
        let slots = if ask.waits { &self.slots.waiting } else { &self.slots.immediate };
        let Some(_slot) = slots.try_reserve(ask.topic.0, 1) else {
            let _ = caller.send(Err(error::overloaded("too many reads of this topic are in flight")));
            return;
        };
        self.last_tag += 1;
        self.urgent |= !ask.waits;
        if ask.waits {
            self.waits.insert(key, self.last_tag);
        }
        self.readings.insert(self.last_tag, Reading { ask, callers: vec![caller], said: false, _slot });
        self.unsaid.push(self.last_tag);
    }

    /// Removes the reads whose callers have all cancelled, and queues cancellations for those that were sent.
    pub(super) fn sweep(&mut self) {
        let abandoned = self.readings.extract_if(.., |_, reading| {
            reading.callers.retain(|caller| !caller.is_closed());
            reading.callers.is_empty()
        });
        for (tag, reading) in abandoned.collect::<Vec<_>>() {
            self.abandoned.extend(reading.said.then_some(tag));
            self.no_wait(tag, &reading);
        }
    }

    /// Removes `read` from `long_polls`, if it is there.
    fn no_wait(&mut self, tag: u64, reading: &Reading) {
        let key = (reading.ask.topic, reading.ask.from);
        if self.waits.get(&key) == Some(&tag) {
            self.waits.remove(&key);
        }
    }

    /// Resets the state for a new stream, so that all pending reads are sent again.
    pub(super) fn begin(&mut self) {
        self.unsaid = self.readings.keys().copied().collect();
        self.urgent = !self.unsaid.is_empty();
        self.readings.values_mut().for_each(|reading| reading.said = false);
        self.abandoned.clear();
        (self.taken_bytes, self.told_bytes) = (0, 0);
    }

    /// Returns the next message for the store. Anything that does not fit remains due.
    pub(super) fn message(&mut self) -> ReadsRequest {
        let count = self.unsaid.len().min(READS_PER_MESSAGE_MAX);
        let mut asked = Vec::with_capacity(count);
        for tag in self.unsaid.drain(..count) {
            let Some(reading) = self.readings.get_mut(&tag) else { continue };
            reading.said = true;
            asked.push(said(tag, &reading.ask));
        }
        self.urgent &= !self.unsaid.is_empty();
        let count = self.abandoned.len().min(READS_PER_MESSAGE_MAX);
        let abandoned = self.abandoned.drain(..count).collect();
        self.told_bytes = self.taken_bytes;
        ReadsRequest { hello: None, asked, abandoned, taken_bytes: self.taken_bytes }
    }

    /// Passes a store's response to the callers of that read.
    pub(super) fn answered(&mut self, answered: ReadAnswered) {
        self.taken_bytes = self.taken_bytes.saturating_add(answered.counted_bytes);
        let Some(reading) = self.readings.remove(&answered.tag) else { return };
        self.no_wait(answered.tag, &reading);
        let answer = match answered.what {
            Some(read_answered::What::Read(found)) => Ok(Arc::new(found)),
            Some(read_answered::What::Failed(failed)) => Err(status::from_message(&failed)),
            None => Err(Status::internal("the store sent an unknown kind of response; it may run a newer version")),
        };
        reading.tell(&answer);
    }

    /// Fails all pending reads with `error`.
    pub(super) fn fail(&mut self, why: &Status) {
        self.waits.clear();
        let failed = Err(why.clone());
        std::mem::take(&mut self.readings).into_values().for_each(|reading| reading.tell(&failed));
        self.begin();
    }
}

impl Reading {
    fn tell(self, answer: &Answer) {
        for caller in self.callers {
            // The caller may have cancelled.
            let _ = caller.send(answer.clone());
        }
    }
}

fn said(tag: u64, ask: &Ask) -> ReadAsked {
    let read = ReadRequest {
        envelope: None,
        topic_id: ask.topic.0,
        from: ask.from,
        max_messages: ask.messages_max,
        max_bytes: ask.bytes_max,
    };
    ReadAsked {
        tag,
        read: Some(read),
        wait: ask.waits,
        traceparent: ask.traceparent.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::Bucket;
    use trunkline_wire::internal::ReadResponse;

    use super::*;

    fn read(from: u64, waits: bool) -> (Read, oneshot::Receiver<Answer>) {
        let (caller, answer) = oneshot::channel();
        let topic = TopicId::new(1, Bucket(1));
        let ask = Ask { topic, from, messages_max: 10, bytes_max: 100, waits, traceparent: None };
        (Read { ask, caller }, answer)
    }

    fn tags(message: &ReadsRequest) -> Vec<u64> {
        message.asked.iter().map(|asked| asked.tag).collect()
    }

    fn found(tag: u64, first_id: u64, counted_bytes: u64) -> ReadAnswered {
        let found = ReadResponse { first_id, ..ReadResponse::default() };
        ReadAnswered { tag, counted_bytes, what: Some(read_answered::What::Read(found)) }
    }

    #[test]
    fn who_waits_for_the_same_message_shares_one_wait_and_one_answer() {
        let mut asked = Asked::default();
        let ((one, first), (two, second), (three, third)) = (read(7, true), read(7, true), read(8, true));
        asked.ask(one);
        asked.ask(two);
        asked.ask(three);
        assert_eq!(asked.due(), (true, false), "at the next tick");
        assert_eq!(tags(&asked.message()), [1, 2]);
        let (at_once, fourth) = read(7, false);
        asked.ask(at_once);
        assert_eq!(asked.due(), (true, true), "a read that is not a long poll is urgent");
        assert_eq!(tags(&asked.message()), [3]);
        asked.answered(found(1, 7, 0));
        for mut answer in [first, second] {
            assert_eq!(answer.try_recv().unwrap().unwrap().first_id, 7);
        }
        assert_eq!(asked.readings.len(), 2, "the long poll for ID 8 and the immediate read remain");
        let (again, _answer) = read(7, true);
        asked.ask(again);
        assert_eq!(tags(&asked.message()), [4], "the previous long poll has completed");
        drop((third, fourth));
    }

    #[test]
    fn waits_of_one_topic_do_not_block_other_reads() {
        let mut asked = Asked::default();
        let mut is_rejected = |(read, mut answer): (Read, oneshot::Receiver<Answer>)| {
            asked.ask(read);
            answer.try_recv().is_ok()
        };
        assert_eq!((1..=100_000).filter(|from| is_rejected(read(*from, true))).count(), 25_000);
        assert!(!is_rejected(read(1, false)));
        let (mut other, answer) = read(1, true);
        other.ask.topic = TopicId::new(2, Bucket(1));
        assert!(!is_rejected((other, answer)));
    }

    #[test]
    fn what_nobody_waits_for_is_abandoned_and_not_before() {
        let mut asked = Asked::default();
        let ((one, first), (two, second), (three, third)) = (read(7, true), read(7, true), read(8, true));
        [one, two, three].into_iter().for_each(|read| asked.ask(read));
        asked.message();
        drop(first);
        asked.sweep();
        assert_eq!(asked.due(), (false, false), "another caller still waits");
        drop((second, third));
        let (unsaid, gone) = read(9, true);
        asked.ask(unsaid);
        drop(gone);
        asked.sweep();
        let message = asked.message();
        assert_eq!(
            (tags(&message), message.abandoned),
            (vec![], vec![1, 2]),
            "an unsent read needs no cancellation"
        );
        assert!(asked.is_empty() && asked.waits.is_empty());
    }

    #[test]
    fn a_new_stream_is_asked_everything_again_and_begins_its_count_anew() {
        let mut asked = Asked::default();
        let ((one, _first), (two, mut second)) = (read(7, true), read(8, false));
        asked.ask(one);
        asked.ask(two);
        asked.message();
        asked.answered(found(99, 1, READS_UNDER_WAY_BYTES_MAX / 4));
        assert_eq!(asked.due(), (true, true), "a flow control update is due");
        assert_eq!(asked.message().taken_bytes, READS_UNDER_WAY_BYTES_MAX / 4);
        asked.begin();
        let message = asked.message();
        assert_eq!((tags(&message), message.taken_bytes), (vec![1, 2], 0));
        asked.fail(&Status::unavailable("gone"));
        assert!(second.try_recv().unwrap().is_err());
        assert_eq!((asked.is_empty(), asked.due()), (true, (false, false)));
    }
}
