//! Tracks the pushes to one origin log that are still waiting for a response, and decides when to
//! acknowledge each. `LogState::stored_end` computes how much of the log is durable on two stores.
//!
//! A push is one batch. It is tracked as one range of records, which is split only where their outcomes differ.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use trunkline_types::{IntervalSet, MessageId, NodeId, Sequence};

use crate::group::OrderedRun;

/// The ack level of a push: the last stage of its messages for which the store must send a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppendStage {
    /// Ack level `LOCAL`: the message is fsynced on two stores.
    Stored,
    /// Ack level `ORDERED`: the message has got its ID, or was discarded.
    Ordered,
    /// Ack level `EVERYWHERE`: the message has got its ID or was discarded, and is fsynced in every datacenter.
    Everywhere,
}

/// A response that the store must send for consecutive records of a push. A record gets one response for each stage
/// (stored, ordered, durable everywhere) up to its ack level. `T` is the caller's handle for the push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendUpdate<T> {
    /// The push to respond to.
    pub push: T,
    /// The offsets of the records in the push's batch.
    pub offsets: Range<u64>,
    /// The stage that they have reached.
    pub progress: AppendProgress,
}

/// The stage that consecutive records of a push have reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendProgress {
    /// The records are durable on two stores.
    Stored {
        /// The first record's position in the store's [origin log](crate#logs).
        seq: Sequence,
        /// Whether the records are already known to be duplicates. If `false`, they may still turn out to be.
        duplicate: bool,
    },
    /// The records have got consecutive IDs from this one on. It is [`OrderedRun::DISCARDED`] if they were discarded for
    /// another reason than being duplicates, for example because their topic is deleted.
    Ordered(MessageId),
    /// The records are durable in every datacenter.
    Everywhere,
    /// The records were discarded as duplicates. This is the final response. The status of the original messages must be
    /// looked up separately.
    Duplicate,
    /// The records have lost a write conflict, and are discarded (I13). This is the final response.
    Conflict {
        /// The store whose origin log has the topic's latest message, if that is known.
        writer: Option<NodeId>,
    },
}

/// Consecutive records of one push that are in the same state.
#[derive(Clone, Copy, Debug)]
struct PendingRange<T> {
    /// The sequence of the batch's first record.
    base: Sequence,
    start: Sequence,
    end: Sequence,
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
    /// Sorted by their starts, and also by their ends.
    waiting: VecDeque<PendingRange<T>>,
    /// The exclusive ends up to which the log is known to be durable on two stores, and in every datacenter.
    stored: Sequence,
    everywhere: Sequence,
}

impl<T> Default for PendingAppends<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), stored: Sequence::FIRST, everywhere: Sequence::FIRST }
    }
}

impl<T: Copy + Ord> PendingAppends<T> {
    /// Returns the number of tracked ranges of records. A push is one range, unless only some of its records are
    /// discarded. A range is tracked at least until it has had all its responses or has expired.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns `true` if no push is waiting for a response.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the pushes that are waiting for a response. One can occur more than once.
    pub fn pushes(&self) -> impl Iterator<Item = T> {
        self.waiting.iter().filter(|waiting| !waiting.done).map(|waiting| waiting.push)
    }

    /// Returns `true` if a record before position `end` of the log is still waiting for a response.
    pub fn has_pending_below(&self, end: Sequence) -> bool {
        self.waiting.front().is_some_and(|first| first.start < end)
    }

    /// Starts to track a push that waits for the log's records `seqs`. They must follow those of all earlier pushes, or
    /// be only the last record of the previous one.
    ///
    /// `push` is the caller's handle, and `level` is the requested ack level. [`Self::expire`] drops the push after
    /// `deadline`. `duplicates` has the offsets of the records that are already known to be duplicates.
    pub fn push(
        &mut self,
        seqs: Range<Sequence>,
        push: T,
        level: AppendStage,
        deadline: Duration,
        duplicates: &IntervalSet,
    ) {
        let (base, mut start) = (seqs.start, seqs.start);
        let mut add = |end: Sequence, duplicate: bool| {
            if start < end {
                self.waiting.push_back(PendingRange {
                    base,
                    start,
                    end,
                    push,
                    level,
                    deadline,
                    duplicate,
                    stored: false,
                    ordered: false,
                    done: false,
                });
                start = end;
            }
        };
        for offsets in duplicates.iter() {
            add(base + offsets.start, false);
            add(base + offsets.end, true);
        }
        add(seqs.end, false);
    }

    /// Notes that the messages before position `end` of the log are fsynced on two stores. Appends the push responses
    /// that are now due to `responses`.
    pub fn stored(&mut self, end: Sequence, responses: &mut Vec<AppendUpdate<T>>) {
        if end <= self.stored {
            return;
        }
        let range = self.ending_in(self.stored, end);
        self.stored = end;
        for waiting in self.waiting.range_mut(range) {
            waiting.respond_stored(responses);
        }
        self.drop_done();
    }

    /// Notes that some messages have got their IDs, or were discarded. `runs` holds the results for the messages from
    /// position `from` of the log on. `conflicts` is as in [`ConflictResults`](super::ConflictResults). Appends the push
    /// responses that are now due to `responses`.
    pub fn ordered(
        &mut self,
        from: Sequence,
        runs: &[OrderedRun],
        conflicts: &BTreeMap<T, Option<NodeId>>,
        responses: &mut Vec<AppendUpdate<T>>,
    ) {
        let mut start = from;
        self.split_at(from);
        for runs in runs.chunk_by(have_one_outcome) {
            let (run, end) = (runs[0], start + runs.iter().map(|run| run.count).sum::<u64>());
            self.split_at(end);
            let (range, everywhere) = (self.ending_in(start, end), self.everywhere);
            for waiting in self.waiting.range_mut(range).filter(|waiting| !waiting.done) {
                if let Some(&writer) = conflicts.get(&waiting.push) {
                    responses.push(waiting.update(AppendProgress::Conflict { writer }));
                    waiting.done = true;
                } else if run.is_duplicate() {
                    waiting.respond_duplicate(responses);
                } else if run.is_discarded() {
                    waiting.respond_ordered(OrderedRun::DISCARDED, everywhere, responses);
                } else {
                    let id = run.first_id + (waiting.start - start);
                    waiting.respond_ordered(id, everywhere, responses);
                }
            }
            start = end;
        }
        self.drop_done();
    }

    /// Notes that the messages before position `end` of the log are fsynced in every datacenter. Appends the push
    /// responses that are now due to `responses`.
    pub fn everywhere(&mut self, end: Sequence, responses: &mut Vec<AppendUpdate<T>>) {
        if end <= self.everywhere {
            return;
        }
        let range = self.ending_in(self.everywhere, end);
        self.everywhere = end;
        for waiting in self.waiting.range_mut(range) {
            if waiting.ordered && !waiting.done {
                responses.push(waiting.update(AppendProgress::Everywhere));
                waiting.done = true;
            }
        }
        self.drop_done();
    }

    /// Returns the pushes that are ordered and wait to be fsynced in every datacenter, each with its deadline and the
    /// position after its records.
    pub fn awaiting_everywhere(&self) -> impl Iterator<Item = (T, Duration, Sequence)> + '_ {
        let ordered = self.waiting.iter().filter(|waiting| waiting.ordered && !waiting.done);
        ordered.map(|waiting| (waiting.push, waiting.deadline, waiting.end))
    }

    /// Forgets which messages are fsynced in every datacenter. Call it when the list of datacenters has changed, so
    /// that pushes at ack level `EVERYWHERE` wait for the new list.
    pub fn reset_everywhere(&mut self) {
        self.everywhere = Sequence::FIRST;
    }

    /// Drops, without a response, the pushes whose deadline has passed or for which `is_cancelled` returns
    /// `true`. Returns the position after their last record, or `None` if it has dropped none.
    pub fn expire(&mut self, now: Duration, is_cancelled: impl Fn(&T) -> bool) -> Option<Sequence> {
        let mut failed_end = None;
        self.waiting.retain(|waiting| {
            let has_failed = !waiting.done && (waiting.deadline <= now || is_cancelled(&waiting.push));
            if has_failed {
                failed_end = Some(waiting.end);
            }
            !waiting.done && !has_failed
        });
        failed_end
    }

    /// Returns the indexes of the ranges whose last record is in `from..to`.
    fn ending_in(&self, from: Sequence, to: Sequence) -> Range<usize> {
        self.count_below(from)..self.count_below(to)
    }

    /// Returns the number of ranges that lie entirely below `seq`.
    fn count_below(&self, seq: Sequence) -> usize {
        self.waiting.partition_point(|waiting| waiting.end <= seq)
    }

    /// Splits the unfinished range that has records on both sides of `seq`, if there is one.
    fn split_at(&mut self, seq: Sequence) {
        let at = self.count_below(seq);
        if let Some(range) = self.waiting.get_mut(at).filter(|range| range.start < seq && !range.done) {
            let rest = PendingRange { start: seq, ..*range };
            range.end = seq;
            self.waiting.insert(at + 1, rest);
        }
    }

    fn drop_done(&mut self) {
        while self.waiting.front().is_some_and(|waiting| waiting.done) {
            self.waiting.pop_front();
        }
    }
}

/// Returns whether one response can cover the records of two adjacent runs.
fn have_one_outcome(run: &OrderedRun, next: &OrderedRun) -> bool {
    if run.is_discarded() {
        next.is_discarded() && run.is_duplicate() == next.is_duplicate()
    } else {
        run.first_id + run.count == next.first_id
    }
}

impl<T: Copy> PendingRange<T> {
    fn update(&self, progress: AppendProgress) -> AppendUpdate<T> {
        AppendUpdate { push: self.push, offsets: self.start - self.base..self.end - self.base, progress }
    }

    fn respond_stored(&mut self, responses: &mut Vec<AppendUpdate<T>>) {
        if self.stored || self.done {
            return;
        }
        responses.push(self.update(AppendProgress::Stored { seq: self.start, duplicate: self.duplicate }));
        self.stored = true;
        self.done = self.level == AppendStage::Stored;
    }

    fn respond_duplicate(&mut self, responses: &mut Vec<AppendUpdate<T>>) {
        self.duplicate = true;
        self.respond_stored(responses);
        if !self.done {
            responses.push(self.update(AppendProgress::Duplicate));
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
        responses.push(self.update(AppendProgress::Ordered(id)));
        self.ordered = true;
        self.done = self.level == AppendStage::Ordered;
        if !self.done && self.end <= everywhere {
            responses.push(self.update(AppendProgress::Everywhere));
            self.done = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{ProducerId, ProducerSeq, TopicId};

    use super::AppendProgress::{Duplicate, Everywhere};
    use super::*;

    const LATE: Duration = Duration::from_secs(60);

    fn run(first_id: u64, count: u64) -> OrderedRun {
        OrderedRun { topic: TopicId(1), first_id: MessageId(first_id), count, producer_seq: None }
    }

    fn duplicates(count: u64) -> OrderedRun {
        let producer_seq = Some(ProducerSeq { producer: ProducerId([1; 16]), sequence: 4 });
        OrderedRun { producer_seq, ..run(0, count) }
    }

    fn stored(seq: u64, duplicate: bool) -> AppendProgress {
        AppendProgress::Stored { seq: Sequence(seq), duplicate }
    }

    fn ordered(id: u64) -> AppendProgress {
        AppendProgress::Ordered(MessageId(id))
    }

    fn update(push: char, offsets: Range<u64>, progress: AppendProgress) -> AppendUpdate<char> {
        AppendUpdate { push, offsets, progress }
    }

    fn one(push: char, progress: AppendProgress) -> AppendUpdate<char> {
        update(push, 0..1, progress)
    }

    fn three_pushes() -> PendingAppends<char> {
        let (mut appends, none) = (PendingAppends::default(), IntervalSet::new());
        appends.push(Sequence::range(1..2), 'a', AppendStage::Stored, LATE, &none);
        appends.push(Sequence::range(3..4), 'b', AppendStage::Ordered, LATE, &none);
        appends.push(Sequence::range(4..5), 'c', AppendStage::Everywhere, LATE, &none);
        appends
    }

    #[test]
    fn responds_once_per_requested_stage() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.stored(Sequence(4), &mut out);
        appends.stored(Sequence(4), &mut out);
        assert_eq!(out, [one('a', stored(1, false)), one('b', stored(3, false))]);
        out.clear();
        appends.everywhere(Sequence(9), &mut out);
        assert_eq!(out, [], "Everywhere is not sent before Ordered");
        appends.ordered(Sequence(1), &[run(7, 2), run(0, 1), run(20, 2)], &BTreeMap::new(), &mut out);
        assert_eq!(
            out,
            [one('b', ordered(0)), one('c', stored(4, false)), one('c', ordered(20)), one('c', Everywhere)]
        );
        assert!(appends.is_empty());
    }

    #[test]
    fn everywhere_waits_for_last_datacenter() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.ordered(Sequence(3), &[run(1, 2)], &BTreeMap::new(), &mut out);
        out.clear();
        appends.everywhere(Sequence(4), &mut out);
        assert_eq!(out, []);
        appends.everywhere(Sequence(5), &mut out);
        assert_eq!(out, [one('c', Everywhere)]);
    }

    #[test]
    fn duplicate_response_is_final() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        appends.push(Sequence::range(5..6), 'd', AppendStage::Stored, LATE, &std::iter::once(0..1).collect());
        appends.stored(Sequence(2), &mut out);
        appends.ordered(Sequence(1), &[duplicates(3), run(8, 1)], &BTreeMap::new(), &mut out);
        appends.stored(Sequence(9), &mut out);
        appends.everywhere(Sequence(9), &mut out);
        assert_eq!(
            out,
            [
                one('a', stored(1, false)),
                one('b', stored(3, true)),
                one('b', Duplicate),
                one('c', stored(4, false)),
                one('c', ordered(8)),
                one('d', stored(5, true)),
                one('c', Everywhere),
            ]
        );
        assert!(appends.is_empty());
    }

    #[test]
    fn batch_is_split_only_at_duplicates() {
        let (mut appends, mut out) = (PendingAppends::default(), Vec::new());
        let known = std::iter::once(0..2).collect();
        appends.push(Sequence::range(11..21), 'a', AppendStage::Everywhere, LATE, &known);
        // A barrier waits for the batch's last record.
        appends.push(Sequence::range(20..21), 'b', AppendStage::Ordered, LATE, &IntervalSet::new());
        appends.stored(Sequence(21), &mut out);
        let runs = [duplicates(2), run(5, 1), run(6, 2), duplicates(1), duplicates(1), run(8, 3)];
        appends.ordered(Sequence(11), &runs, &BTreeMap::new(), &mut out);
        appends.everywhere(Sequence(21), &mut out);
        assert_eq!(
            out,
            [
                update('a', 0..2, stored(11, true)),
                update('a', 2..10, stored(13, false)),
                one('b', stored(20, false)),
                update('a', 0..2, Duplicate),
                update('a', 2..5, ordered(5)),
                update('a', 5..7, Duplicate),
                update('a', 7..10, ordered(8)),
                one('b', ordered(10)),
                update('a', 2..5, Everywhere),
                update('a', 7..10, Everywhere),
            ]
        );
        assert!(appends.is_empty());
    }

    #[test]
    fn conflict_is_final_and_spares_a_barrier() {
        let (mut appends, mut out) = (PendingAppends::default(), Vec::new());
        appends.push(Sequence::range(1..2), 'a', AppendStage::Everywhere, LATE, &IntervalSet::new());
        appends.push(Sequence::range(1..2), 'b', AppendStage::Ordered, LATE, &IntervalSet::new());
        let writer = Some(NodeId(7));
        appends.ordered(Sequence(1), &[run(0, 1)], &[('a', writer)].into(), &mut out);
        appends.everywhere(Sequence(2), &mut out);
        let conflict = one('a', AppendProgress::Conflict { writer });
        assert_eq!(out, [conflict, one('b', stored(1, false)), one('b', ordered(0))]);
    }

    #[test]
    fn expired_pushes_get_no_response() {
        let (mut appends, mut out) = (three_pushes(), Vec::new());
        assert_eq!(appends.expire(Duration::from_secs(1), |_| false), None);
        assert_eq!(appends.expire(Duration::from_secs(1), |&push| push == 'b'), Some(Sequence(4)));
        assert_eq!(appends.len(), 2);
        appends.expire(LATE, |_| false);
        appends.stored(Sequence(9), &mut out);
        assert_eq!(out, []);
    }
}
