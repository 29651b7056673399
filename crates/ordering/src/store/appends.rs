//! Tracks the pushes to one origin log that are still waiting for a response, and decides when to
//! acknowledge each. `LogState::stored_end` computes how much of the log is durable on two stores.

use std::collections::VecDeque;
use std::time::Duration;

use trunkline_types::{MessageId, Sequence};

use crate::group::OrderedRun;

/// The ack level of a push: the last stage of its message for which the store must send a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppendStage {
    /// Ack level `LOCAL`: the message is fsynced on two stores.
    Stored,
    /// Ack level `ORDERED`: the message has got its ID, or was discarded.
    Ordered,
    /// Ack level `EVERYWHERE`: the message has got its ID or was discarded, and is fsynced in every datacenter.
    Everywhere,
}

/// A response that the store must send for a push. A push gets one response for each stage (stored, ordered,
/// durable everywhere) up to its ack level. `T` is the caller's handle for the push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendUpdate<T> {
    /// The record is durable on two stores.
    Stored {
        /// The push to respond to.
        push: T,
        /// The record's position in the store's [origin log](crate#logs).
        seq: Sequence,
        /// Whether the record is already known to be a duplicate. If `false`, it may still turn out to be
        /// one.
        duplicate: bool,
    },
    /// The record has got a message ID or was discarded.
    Ordered {
        /// The push to respond to.
        push: T,
        /// The message ID, or [`OrderedRun::DISCARDED`] if the record was discarded because its topic is deleted.
        id: MessageId,
    },
    /// The record is durable in every datacenter.
    Everywhere {
        /// The push to respond to.
        push: T,
    },
    /// The record was discarded as a duplicate. This is the final response. The original message's status
    /// must be looked up separately.
    Duplicate {
        /// The push to respond to.
        push: T,
    },
}

#[derive(Clone, Copy, Debug)]
struct PendingAppend<T> {
    seq: Sequence,
    push: T,
    level: AppendStage,
    deadline: Duration,
    duplicate: bool,
    stored: bool,
    ordered: bool,
    done: bool,
}

/// The pushes that a store has appended to one of its logs (an [origin log](crate#logs)), and that wait for their ack
/// level. It decides when each push gets a response. `T` is the caller's handle for a push.
#[derive(Clone, Debug)]
pub struct PendingAppends<T> {
    waiting: VecDeque<PendingAppend<T>>,
    /// The exclusive ends up to which the log is known to be durable on two stores, and in every datacenter.
    stored: Sequence,
    everywhere: Sequence,
}

impl<T> Default for PendingAppends<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), stored: Sequence::FIRST, everywhere: Sequence::FIRST }
    }
}

impl<T: Copy> PendingAppends<T> {
    /// Returns the number of tracked pushes. A push gets one response for each stage up to its ack level (see
    /// [`AppendUpdate`]), and is tracked at least until it has had them all or has expired.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns `true` if no push is waiting for a response.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns `true` if a push whose message lies before position `end` of the log is still waiting for a response.
    pub fn has_pending_below(&self, end: Sequence) -> bool {
        self.waiting.front().is_some_and(|first| first.seq < end)
    }

    /// Starts to track a push whose message the store has appended to the log at position `seq`, which must be higher
    /// than all earlier ones.
    ///
    /// `push` is the caller's handle, and `level` is the requested ack level. [`Self::expire`] drops the push after
    /// `deadline`. `duplicate` is `true` if the message is already known to be a duplicate.
    pub fn push(&mut self, seq: Sequence, push: T, level: AppendStage, deadline: Duration, duplicate: bool) {
        self.waiting.push_back(PendingAppend {
            seq,
            push,
            level,
            deadline,
            duplicate,
            stored: false,
            ordered: false,
            done: false,
        });
    }

    /// Notes that the messages before position `end` of the log are fsynced on two stores. Appends the push responses
    /// that are now due to `responses`.
    pub fn stored(&mut self, end: Sequence, responses: &mut Vec<AppendUpdate<T>>) {
        if end <= self.stored {
            return;
        }
        let range = self.range(self.stored, end);
        self.stored = end;
        for waiting in self.waiting.range_mut(range) {
            waiting.respond_stored(responses);
        }
        self.drop_done();
    }

    /// Notes that some messages have got their IDs, or were discarded. `runs` holds the results for the messages from
    /// position `from` of the log on. Appends the push responses that are now due to `responses`.
    pub fn ordered(&mut self, from: Sequence, runs: &[OrderedRun], responses: &mut Vec<AppendUpdate<T>>) {
        let mut seq = from;
        for run in runs {
            let range = self.range(seq, seq + run.count);
            let everywhere = self.everywhere;
            for waiting in self.waiting.range_mut(range) {
                if run.is_duplicate() {
                    waiting.respond_duplicate(responses);
                    continue;
                }
                let id = if run.is_discarded() {
                    OrderedRun::DISCARDED
                } else {
                    run.first_id + (waiting.seq - seq)
                };
                waiting.respond_ordered(id, everywhere, responses);
            }
            seq += run.count;
        }
        self.drop_done();
    }

    /// Notes that the messages before position `end` of the log are fsynced in every datacenter. Appends the push
    /// responses that are now due to `responses`.
    pub fn everywhere(&mut self, end: Sequence, responses: &mut Vec<AppendUpdate<T>>) {
        if end <= self.everywhere {
            return;
        }
        let range = self.range(self.everywhere, end);
        self.everywhere = end;
        for waiting in self.waiting.range_mut(range) {
            if waiting.ordered && !waiting.done {
                responses.push(AppendUpdate::Everywhere { push: waiting.push });
                waiting.done = true;
            }
        }
        self.drop_done();
    }

    /// Forgets which messages are fsynced in every datacenter. Call it when the list of datacenters has changed, so
    /// that pushes at ack level `EVERYWHERE` wait for the new list.
    pub fn reset_everywhere(&mut self) {
        self.everywhere = Sequence::FIRST;
    }

    /// Drops, without a response, the pushes whose deadline has passed or for which `is_cancelled` returns
    /// `true`.
    pub fn expire(&mut self, now: Duration, is_cancelled: impl Fn(&T) -> bool) {
        self.waiting
            .retain(|waiting| !waiting.done && waiting.deadline > now && !is_cancelled(&waiting.push));
    }

    fn range(&self, from: Sequence, to: Sequence) -> std::ops::Range<usize> {
        let at = |seq| self.waiting.partition_point(|waiting| waiting.seq < seq);
        at(from)..at(to)
    }

    fn drop_done(&mut self) {
        while self.waiting.front().is_some_and(|waiting| waiting.done) {
            self.waiting.pop_front();
        }
    }
}

impl<T: Copy> PendingAppend<T> {
    fn respond_stored(&mut self, responses: &mut Vec<AppendUpdate<T>>) {
        if self.stored || self.done {
            return;
        }
        responses.push(AppendUpdate::Stored { push: self.push, seq: self.seq, duplicate: self.duplicate });
        self.stored = true;
        self.done = self.level == AppendStage::Stored;
    }

    fn respond_duplicate(&mut self, responses: &mut Vec<AppendUpdate<T>>) {
        self.duplicate = true;
        self.respond_stored(responses);
        if !self.done {
            responses.push(AppendUpdate::Duplicate { push: self.push });
            self.done = true;
        }
    }

    /// Also sends `Stored` if that is still pending. A record that the group has ordered is durable on two stores,
    /// even if the follower's acknowledgement has not arrived.
    fn respond_ordered(&mut self, id: MessageId, everywhere: Sequence, responses: &mut Vec<AppendUpdate<T>>) {
        self.respond_stored(responses);
        if self.done || self.ordered {
            return;
        }
        responses.push(AppendUpdate::Ordered { push: self.push, id });
        self.ordered = true;
        self.done = self.level == AppendStage::Ordered;
        if !self.done && self.seq < everywhere {
            responses.push(AppendUpdate::Everywhere { push: self.push });
            self.done = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{ProducerId, ProducerSeq, TopicId};

    use super::*;

    const LATE: Duration = Duration::from_secs(60);

    fn run(first_id: u64, count: u64) -> OrderedRun {
        OrderedRun { topic: TopicId(1), first_id: MessageId(first_id), count, producer_seq: None }
    }

    fn stored(push: char, seq: u64) -> AppendUpdate<char> {
        AppendUpdate::Stored { push, seq: Sequence(seq), duplicate: false }
    }

    fn three_pushes() -> PendingAppends<char> {
        let mut appends = PendingAppends::default();
        appends.push(Sequence(1), 'a', AppendStage::Stored, LATE, false);
        appends.push(Sequence(3), 'b', AppendStage::Ordered, LATE, false);
        appends.push(Sequence(4), 'c', AppendStage::Everywhere, LATE, false);
        appends
    }

    #[test]
    fn responds_once_per_requested_stage() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.stored(Sequence(4), &mut out);
        appends.stored(Sequence(4), &mut out);
        assert_eq!(out, [stored('a', 1), stored('b', 3)]);
        out.clear();
        appends.everywhere(Sequence(9), &mut out);
        assert_eq!(out, [], "Everywhere is not sent before Ordered");
        appends.ordered(Sequence(1), &[run(7, 2), run(0, 1), run(20, 2)], &mut out);
        assert_eq!(
            out,
            [
                AppendUpdate::Ordered { push: 'b', id: MessageId(0) },
                stored('c', 4),
                AppendUpdate::Ordered { push: 'c', id: MessageId(20) },
                AppendUpdate::Everywhere { push: 'c' },
            ]
        );
        assert!(appends.is_empty());
    }

    #[test]
    fn everywhere_waits_for_last_datacenter() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.ordered(Sequence(3), &[run(1, 2)], &mut out);
        out.clear();
        appends.everywhere(Sequence(4), &mut out);
        assert_eq!(out, []);
        appends.everywhere(Sequence(5), &mut out);
        assert_eq!(out, [AppendUpdate::Everywhere { push: 'c' }]);
    }

    #[test]
    fn duplicate_response_is_final() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.push(Sequence(5), 'd', AppendStage::Stored, LATE, true);
        appends.stored(Sequence(2), &mut out);
        let producer_seq = Some(ProducerSeq { producer: ProducerId([1; 16]), sequence: 4 });
        appends.ordered(Sequence(1), &[OrderedRun { producer_seq, ..run(0, 3) }, run(8, 1)], &mut out);
        appends.stored(Sequence(9), &mut out);
        appends.everywhere(Sequence(9), &mut out);
        assert_eq!(
            out,
            [
                stored('a', 1),
                AppendUpdate::Stored { push: 'b', seq: Sequence(3), duplicate: true },
                AppendUpdate::Duplicate { push: 'b' },
                stored('c', 4),
                AppendUpdate::Ordered { push: 'c', id: MessageId(8) },
                AppendUpdate::Stored { push: 'd', seq: Sequence(5), duplicate: true },
                AppendUpdate::Everywhere { push: 'c' },
            ]
        );
        assert!(appends.is_empty());
    }

    #[test]
    fn expired_pushes_get_no_response() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.expire(Duration::from_secs(1), |&push| push == 'b');
        assert_eq!(appends.len(), 2);
        appends.expire(LATE, |_| false);
        appends.stored(Sequence(9), &mut out);
        assert_eq!(out, []);
    }
}
