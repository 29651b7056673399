//! The progress of one origin log in this store and, as far as is known, in other stores. All ends are
//! exclusive, so 1 means that there are no records.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use rustc_hash::FxHashMap;
use trunkline_types::{LogId, NodeId, Sequence, TopicId};

use crate::group::run_window::RunWindow;
use crate::group::{Dependency, Predecessor, Run};
use crate::limits::REPORT_RUNS_PER_LOG_MAX;

/// A store's own short number for an [origin log](crate#logs), a log to which one store appends the messages that it
/// accepts. It appears in the keys on disk, and is never reused. Raft entries also number logs, but their numbers are
/// unrelated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogNo(pub u32);

/// The result of adding received messages (records) to a store's copy of an [origin log](crate#logs): either they were
/// accepted, or they would leave a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcceptResult {
    /// The records start beyond the log's end and were rejected.
    Gap {
        /// The position of the record that the log accepts next.
        next: Sequence,
    },
    /// The positions of the records that were appended. The range is empty if all records were already present or are
    /// beyond the log's final length.
    New(Range<Sequence>),
}

/// The durable ends that a peer has acknowledged for a log.
#[derive(Clone, Copy, Debug)]
struct PeerAcks {
    /// The counter of the peer's newest incarnation.
    counter: u32,
    /// The highest end acknowledged by that incarnation.
    end: Sequence,
    /// The highest end acknowledged by any earlier incarnation.
    before: Sequence,
}

impl PeerAcks {
    fn highest(&self) -> Sequence {
        self.end.max(self.before)
    }
}

/// The position of each topic's last unordered record in one log.
#[derive(Clone, Debug, Default)]
struct TopicEnds {
    /// The sequence after each topic's last record. An entry can remain after the record is ordered.
    ends: FxHashMap<TopicId, Sequence>,
    /// The records below this sequence were accepted before the store restarted, so they can belong to any topic.
    unknown_below: Sequence,
    /// The number of entries that the last cleanup has left.
    kept: usize,
}

impl TopicEnds {
    /// A cleanup waits for this many more entries than twice the number that the last one has left.
    const SLACK: usize = 64;

    /// Removes the entries of ordered records, if there are enough to pay for the scan.
    fn clean_up(&mut self, ordered_end: Sequence) {
        if self.ends.len() > 2 * self.kept + Self::SLACK {
            self.ends.retain(|_, end| *end > ordered_end);
            self.kept = self.ends.len();
            self.ends.shrink_to(2 * (self.kept + Self::SLACK));
        }
    }
}

/// A store's progress on one [origin log](crate#logs), a log to which one store appends the messages (records) that it
/// accepts and that the other replicas copy. It also tracks how much of the log other stores have acknowledged.
///
/// The store receives a record and its [order event](crate#events) (the Raft group's notice that gives it an ID or
/// discards it) separately, in either order. It tracks how many records have reached each of these stages:
/// - *Accepted*: the store has received the record.
/// - *Durable*: the store has fsynced the record.
/// - *Staged*: the store has received the order event, but readers cannot see its result yet.
/// - *Ordered*: the store has made the result of the order event visible to readers.
#[derive(Clone, Debug)]
pub struct LogState {
    /// The log's ID.
    pub log_id: LogId,
    /// The preceding log, if there is one and it is known.
    pub predecessor: Option<Predecessor>,
    /// Whether the log's writer has stopped appending, because it has restarted or has started a later log.
    pub ended: bool,
    /// The group's number for the log, from the event that opens it until the one that closes it.
    number: Option<u32>,
    /// The position after the log's last record, once the Raft group has made the log's length final.
    pub closed: Option<Sequence>,
    accepted_end: Sequence,
    durable_end: Sequence,
    staged_end: Sequence,
    ordered_end: Sequence,
    /// The records below this sequence may have been acknowledged, or are known to be on another store.
    exposed_end: Sequence,
    /// See [`Self::withhold`].
    is_withholding: bool,
    runs: RunWindow,
    topic_ends: TopicEnds,
    /// The topics whose watermark is waiting for a record of this log, keyed by that record's sequence.
    waiting: BTreeMap<Sequence, TopicId>,
    stores: BTreeMap<NodeId, PeerAcks>,
    datacenters: BTreeMap<u16, Sequence>,
}

impl LogState {
    /// Creates the state of an empty log.
    pub(super) fn new(log_id: LogId, predecessor: Option<Predecessor>) -> Self {
        Self {
            log_id,
            predecessor,
            ended: false,
            number: None,
            closed: None,
            accepted_end: Sequence::FIRST,
            durable_end: Sequence::FIRST,
            staged_end: Sequence::FIRST,
            ordered_end: Sequence::FIRST,
            exposed_end: Sequence::FIRST,
            is_withholding: false,
            runs: RunWindow::new(Sequence::FIRST, REPORT_RUNS_PER_LOG_MAX * 2),
            topic_ends: TopicEnds::default(),
            waiting: BTreeMap::new(),
            stores: BTreeMap::new(),
            datacenters: BTreeMap::new(),
        }
    }

    /// Restores the log's durable end and ordered end from disk.
    pub(super) fn recover(&mut self, durable_end: Sequence, ordered_end: Sequence) {
        (self.accepted_end, self.durable_end) = (durable_end, durable_end);
        (self.staged_end, self.ordered_end) = (ordered_end, ordered_end);
        self.runs.drop_below(ordered_end);
        self.topic_ends.unknown_below = durable_end;
    }

    /// Returns `true` if this store has received an event about this log from the Raft group that assigns its message
    /// IDs. That first happens when the log has reached two datacenters, a later log waits for it, or its writer's
    /// incarnation has ended.
    pub fn is_known_to_group(&self) -> bool {
        self.number.is_some() || self.closed.is_some()
    }

    /// Returns the short number by which the Raft group that assigns message IDs refers to this log. Returns `None`
    /// before the group has given it one, and after the group has made the log's length final.
    pub fn number(&self) -> Option<u32> {
        self.number
    }

    /// Returns the log position after the last message that this store has received, whether or not it is on disk yet.
    pub fn accepted_end(&self) -> Sequence {
        self.accepted_end
    }

    /// Returns the log position after the last message that this store has fsynced, or 1 if there is none.
    pub fn durable_end(&self) -> Sequence {
        self.durable_end
    }

    /// Returns the log position of the first message whose ID this store has not received yet. Every earlier one has
    /// got an ID or was discarded. Unlike [`Self::ordered_end`], this counts IDs that readers cannot see yet.
    pub fn staged_end(&self) -> Sequence {
        self.staged_end
    }

    /// Returns the log position of the first message that still waits for its ID, as readers see it. Every earlier one
    /// has got an ID or was discarded.
    pub fn ordered_end(&self) -> Sequence {
        self.ordered_end
    }

    /// Returns the log position from which on no record has been acknowledged, ordered, or seen on another store.
    pub fn exposed_end(&self) -> Sequence {
        self.exposed_end.max(self.staged_end)
    }

    /// Notes that the records before position `end` may have been acknowledged, or that another store has them.
    pub fn expose(&mut self, end: Sequence) {
        self.exposed_end = self.exposed_end.max(end);
    }

    /// Stops replicating and reporting the records from [`Self::exposed_end`] on, because their pushes have failed (I13). The
    /// log must not get further records.
    ///
    /// To all other nodes, the records are as if a crash had lost them, so the group closes the log before them. They stay on
    /// disk until then, because another store can turn out to have some, and this copy may already count for their IDs.
    pub fn withhold(&mut self) {
        self.is_withholding = true;
    }

    /// Reverses [`Self::withhold`].
    pub fn release(&mut self) {
        self.is_withholding = false;
    }

    /// Returns `true` from [`Self::withhold`] until the log is released or closed.
    pub fn is_withholding(&self) -> bool {
        self.is_withholding
    }

    /// Returns [`Self::accepted_end`] without the withheld records.
    pub fn shared_end(&self) -> Sequence {
        if self.is_withholding { self.accepted_end.min(self.exposed_end()) } else { self.accepted_end }
    }

    /// Returns [`Self::durable_end`] without the withheld records.
    pub fn shared_durable_end(&self) -> Sequence {
        self.durable_end.min(self.shared_end())
    }

    /// Returns the number of the log's messages that are known to have got an ID or been discarded, but are not on this
    /// store's disk. The store must still replicate them.
    pub fn missing_records(&self) -> u64 {
        self.closed.unwrap_or(self.staged_end).saturating_since(self.durable_end)
    }

    /// Returns the topics and producers of the next unordered records.
    pub(super) fn runs(&self) -> &RunWindow {
        &self.runs
    }

    /// Accepts `count` records starting at sequence `from`, if they continue the log. Records that are
    /// already present are skipped.
    pub(super) fn accept(&mut self, from: Sequence, count: u64) -> AcceptResult {
        if from > self.accepted_end {
            return AcceptResult::Gap { next: self.accepted_end };
        }
        let end = (from + count).min(self.closed.unwrap_or(Sequence::MAX)).max(self.accepted_end);
        let new = self.accepted_end..end;
        self.accepted_end = end;
        AcceptResult::New(new)
    }

    /// Sets the group's number for the log, and returns the previous one.
    pub(super) fn replace_number(&mut self, number: Option<u32>) -> Option<u32> {
        std::mem::replace(&mut self.number, number)
    }

    /// Notes that staged events have given IDs to, or discarded, the records below `end`.
    pub(super) fn stage_ordered(&mut self, end: Sequence) {
        self.staged_end = self.staged_end.max(end);
    }

    /// Notes that published events have given IDs to, or discarded, the records below `end`.
    pub(super) fn publish_ordered(&mut self, end: Sequence) {
        self.ordered_end = self.ordered_end.max(end);
        self.runs.drop_below(self.ordered_end);
        self.topic_ends.clean_up(self.ordered_end);
    }

    /// Registers `topic`, whose watermark waits for the record at `seq`. [`LogState::written`] returns it.
    pub(super) fn wait_for(&mut self, seq: Sequence, topic: TopicId) {
        self.waiting.insert(seq, topic);
    }

    /// Records the topic and producer of accepted records that start at sequence `from`, and those of `dependencies` that
    /// belong to a batch at `from`.
    pub(super) fn describe(&mut self, from: Sequence, run: Run, dependencies: &[Dependency]) {
        self.runs.push_with_dependencies(from, run, dependencies);
    }

    /// Notes that the last accepted record of `topic` is the one before `end`.
    pub(super) fn set_topic_end(&mut self, topic: TopicId, end: Sequence) {
        self.topic_ends.ends.insert(topic, end);
    }

    /// Returns a sequence from which on none of the accepted, unordered records belongs to `topic`.
    pub(super) fn topic_end(&self, topic: TopicId) -> Sequence {
        let known = self.topic_ends.ends.get(&topic).copied().unwrap_or_default();
        known.max(self.topic_ends.unknown_below)
    }

    /// Records that the log is durable below `end`. Returns the topics whose watermark was waiting for one of
    /// those records.
    pub(super) fn written(&mut self, end: Sequence) -> Vec<TopicId> {
        let end = end.min(self.closed.unwrap_or(Sequence::MAX));
        self.durable_end = self.durable_end.max(end);
        self.take_waiting()
    }

    /// Returns the topics whose watermark was waiting for a record that is durable now, or that will never arrive.
    pub(super) fn take_waiting(&mut self) -> Vec<TopicId> {
        let awaited_from = if self.is_complete() { Sequence::MAX } else { self.durable_end };
        let still_waiting = self.waiting.split_off(&awaited_from);
        std::mem::replace(&mut self.waiting, still_waiting).into_values().collect()
    }

    /// Returns the log's end if it precedes ordered records, which a recovery has lost.
    pub fn cut_at(&self) -> Option<Sequence> {
        self.closed.filter(|end| *end < self.staged_end)
    }

    /// Closes the log at the exclusive `end`. Returns `true` if this store has records beyond it, which must
    /// be deleted.
    pub(super) fn close(&mut self, end: Sequence) -> bool {
        self.closed = Some(end);
        (self.ended, self.is_withholding) = (true, false);
        let beyond = self.accepted_end > end;
        self.accepted_end = self.accepted_end.min(end);
        self.durable_end = self.durable_end.min(end);
        self.runs.drop_from(end);
        beyond
    }

    /// Returns `true` if the log's final length is committed in Raft, and all its messages are on this store's disk.
    pub fn is_complete(&self) -> bool {
        self.closed.is_some_and(|end| self.durable_end >= end)
    }

    /// Drops the received messages from log position `end` on, so that they can be received again. They must not have
    /// been passed to a disk write.
    ///
    /// # Panics
    /// Panics if a message at or after `end` is already on disk.
    pub fn drop_unwritten(&mut self, end: Sequence) {
        assert!(end >= self.durable_end, "a durable record is never dropped from an open log");
        self.accepted_end = self.accepted_end.min(end);
        self.runs.drop_from(end);
    }

    /// Records the acknowledgement of another store that it has fsynced the log's messages before position `end`.
    /// `counter` identifies the start ([incarnation](crate#logs)) of that store that sent it. `datacenter` is the
    /// datacenter for which its copy counts, or `None` if it is not a replica.
    ///
    /// Returns `true` if more of the log is now known to be on disk in that datacenter.
    pub fn record_store_ack(
        &mut self,
        store: NodeId,
        counter: u32,
        datacenter: Option<u16>,
        end: Sequence,
    ) -> bool {
        self.expose(end);
        let acks = self.stores.entry(store).or_insert(PeerAcks {
            counter,
            end: Sequence::FIRST,
            before: Sequence::FIRST,
        });
        if counter > acks.counter {
            *acks = PeerAcks { counter, end: Sequence::FIRST, before: acks.end.max(acks.before) };
        }
        let current = if counter < acks.counter { &mut acks.before } else { &mut acks.end };
        *current = (*current).max(end);
        datacenter.is_some_and(|datacenter| self.record_datacenter_ack(datacenter, end))
    }

    /// Returns how much of this log `store` had acknowledged before it restarted, as the sequence after the last
    /// acknowledged record. `counter` is the store's start counter after that restart. If the store now has fewer
    /// records, it has lost acknowledged data.
    ///
    /// The result never exceeds the log's final length, if that is committed.
    pub fn acknowledged_before(&self, store: NodeId, counter: u32) -> Sequence {
        let acks = self.stores.get(&store).map_or(Sequence::FIRST, |acks| match counter.cmp(&acks.counter) {
            Ordering::Greater => acks.highest(),
            Ordering::Equal => acks.before,
            Ordering::Less => Sequence::FIRST,
        });
        acks.min(self.closed.unwrap_or(Sequence::MAX))
    }

    /// Forgets how much of this log other stores have acknowledged, except for the stores for which `is_holder` returns
    /// `true`. Call it when a resize has moved the log's topics away from some stores.
    pub fn retain_stores(&mut self, is_holder: impl Fn(NodeId) -> bool) {
        self.stores.retain(|store, _| is_holder(*store));
    }

    /// Recomputes how much of the log is on disk in each datacenter, after a resize has changed the stores that
    /// replicate it. `replicas` lists each of those stores with the index of its datacenter.
    pub fn recount_datacenters(&mut self, replicas: impl Iterator<Item = (NodeId, u16)>) {
        self.datacenters.clear();
        for (store, datacenter) in replicas {
            self.record_datacenter_ack(datacenter, self.acknowledged_by(store));
        }
    }

    /// Notes that the log's messages before position `end` are on disk in the datacenter with the index `datacenter`.
    /// Returns `true` if that is more than was known before.
    pub fn record_datacenter_ack(&mut self, datacenter: u16, end: Sequence) -> bool {
        self.expose(end);
        let current = self.datacenters.entry(datacenter).or_insert(Sequence::FIRST);
        let moved = end > *current;
        *current = (*current).max(end);
        moved
    }

    /// Returns the log position after the last message that `store` has acknowledged as fsynced, or 1 if it has
    /// acknowledged none.
    pub fn acknowledged_by(&self, store: NodeId) -> Sequence {
        self.stores.get(&store).map_or(Sequence::FIRST, PeerAcks::highest)
    }

    /// Returns pairs of a datacenter's index and the log position after the last message that is known to be on disk
    /// there. That knowledge comes from acknowledgements, received directly or passed on by another store.
    pub fn datacenter_ends(&self) -> impl Iterator<Item = (u16, Sequence)> + '_ {
        self.datacenters.iter().map(|(&datacenter, &end)| (datacenter, end))
    }

    /// Returns the log position below which all messages are fsynced in this store and in another replica, as a `LOCAL`
    /// push requires. `is_replica` returns whether a store's copy counts. If `alone` is `true`, there is no other
    /// replica, and this store is enough.
    pub fn stored_end(&self, alone: bool, is_replica: impl Fn(NodeId) -> bool) -> Sequence {
        let other = if alone {
            Sequence::MAX
        } else {
            let replicas = self.stores.iter().filter(|(store, _)| is_replica(**store));
            replicas.map(|(_, acks)| acks.highest()).max().unwrap_or(Sequence::FIRST)
        };
        self.durable_end.min(other)
    }

    /// Returns the log position below which all messages are fsynced in every datacenter, as an `EVERYWHERE` push
    /// requires. `here` is the index of this store's datacenter, and `datacenters` is the number of datacenters.
    pub fn everywhere_end(&self, here: u16, datacenters: u16) -> Sequence {
        (0..datacenters)
            .map(|datacenter| self.datacenter_end(datacenter, here))
            .min()
            .unwrap_or(Sequence::FIRST)
    }

    /// Returns the log position below which all messages are fsynced in `datacenter`. `here` is the index of this store's
    /// datacenter.
    pub fn datacenter_end(&self, datacenter: u16, here: u16) -> Sequence {
        let acks = self.datacenters.get(&datacenter).copied().unwrap_or(Sequence::FIRST);
        if datacenter == here { acks.max(self.durable_end) } else { acks }
    }

    /// Returns the log position below which all messages are fsynced in at least one other datacenter. `here` is the
    /// index of this store's datacenter.
    pub fn remote_end(&self, here: u16) -> Sequence {
        let ends = self.datacenters.iter().filter(|&(&datacenter, _)| datacenter != here);
        ends.map(|(_, &end)| end).max().unwrap_or(Sequence::FIRST)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Bucket, Incarnation, Lane, Ordinal};

    use super::*;

    fn log() -> LogState {
        let incarnation = Incarnation { counter: 1, random: 1 };
        LogState::new(
            LogId { bucket: Bucket(1), node: NodeId(1), incarnation, lane: Lane(0), ordinal: Ordinal(1) },
            None,
        )
    }

    #[test]
    fn accepts_only_contiguous_records() {
        let mut log = log();
        for (from, count, expected) in [
            (2, 1, AcceptResult::Gap { next: Sequence(1) }),
            (1, 3, AcceptResult::New(Sequence(1)..Sequence(4))),
            (1, 2, AcceptResult::New(Sequence(4)..Sequence(4))),
            (2, 4, AcceptResult::New(Sequence(4)..Sequence(6))),
            (7, 1, AcceptResult::Gap { next: Sequence(6) }),
            (6, 0, AcceptResult::New(Sequence(6)..Sequence(6))),
        ] {
            assert_eq!(log.accept(Sequence(from), count), expected, "{from}+{count}");
        }
    }

    #[test]
    fn withholds_only_records_that_nobody_else_knows_of() {
        let mut log = log();
        log.accept(Sequence(1), 9);
        log.written(Sequence(9));
        log.expose(Sequence(2));
        log.withhold();
        assert_eq!(log.shared_end(), Sequence(2));
        log.stage_ordered(Sequence(4));
        assert_eq!(log.shared_end(), Sequence(4));
        log.record_store_ack(NodeId(2), 1, None, Sequence(6));
        log.retain_stores(|_| false);
        assert_eq!(log.shared_end(), Sequence(6));
        log.record_datacenter_ack(1, Sequence(12));
        assert_eq!((log.shared_end(), log.shared_durable_end()), (Sequence(10), Sequence(9)));
    }

    #[test]
    fn ack_levels_require_enough_copies() {
        let mut log = log();
        log.accept(Sequence(1), 9);
        log.written(Sequence(8));
        assert_eq!(
            (log.stored_end(false, |_| true), log.stored_end(true, |_| true), log.everywhere_end(0, 1)),
            (Sequence(1), Sequence(8), Sequence(8))
        );
        log.record_store_ack(NodeId(2), 1, Some(0), Sequence(5));
        assert_eq!((log.stored_end(false, |_| true), log.remote_end(0)), (Sequence(5), Sequence(1)));
        assert!(log.record_store_ack(NodeId(3), 1, Some(1), Sequence(9)), "datacenter 1 has advanced");
        assert_eq!(
            (log.stored_end(false, |_| true), log.everywhere_end(0, 3), log.remote_end(0)),
            (Sequence(8), Sequence(1), Sequence(9))
        );
        assert!(log.record_datacenter_ack(2, Sequence(4)));
        assert!(!log.record_datacenter_ack(2, Sequence(3)), "an end never goes back");
        assert_eq!(log.everywhere_end(0, 3), Sequence(4));
    }

    #[test]
    fn acks_bind_only_later_incarnations() {
        let (mut log, store) = (log(), NodeId(2));
        // (incarnation, acknowledged end, expected end of earlier incarnations)
        for (counter, end, before) in
            [(3, 5, 1), (3, 4, 1), (3, 9, 1), (2, 7, 1), (4, 9, 9), (3, 12, 1), (4, 12, 12)]
        {
            log.record_store_ack(store, counter, Some(0), Sequence(end));
            assert_eq!(
                log.acknowledged_before(store, counter),
                Sequence(before),
                "incarnation {counter} acknowledged {end}"
            );
        }
        assert_eq!(
            (log.acknowledged_before(store, 5), log.acknowledged_before(NodeId(3), 5)),
            (Sequence(12), Sequence(1))
        );
        assert_eq!(log.acknowledged_by(store), Sequence(12));
        log.close(Sequence(6));
        assert_eq!(log.acknowledged_before(store, 5), Sequence(6), "records beyond the end were dropped");
    }

    #[test]
    fn forget_store_keeps_sibling_acks() {
        let mut log = log();
        log.accept(Sequence(1), 9);
        log.written(Sequence(9));
        log.record_store_ack(NodeId(2), 1, Some(1), Sequence(8));
        log.record_store_ack(NodeId(3), 1, Some(1), Sequence(5));
        assert_eq!(
            (log.stored_end(false, |_| true), log.remote_end(0), log.everywhere_end(0, 2)),
            (Sequence(8), Sequence(8), Sequence(8))
        );
        log.retain_stores(|store| store != NodeId(2));
        log.recount_datacenters([(NodeId(3), 1)].into_iter());
        assert_eq!(
            (log.stored_end(false, |_| true), log.remote_end(0), log.everywhere_end(0, 2)),
            (Sequence(5), Sequence(5), Sequence(5))
        );
        assert_eq!(
            (log.acknowledged_by(NodeId(2)), log.acknowledged_before(NodeId(2), 9)),
            (Sequence(1), Sequence(1))
        );
        log.retain_stores(|_| false);
        log.recount_datacenters(std::iter::empty());
        assert_eq!((log.stored_end(false, |_| true), log.everywhere_end(0, 2)), (Sequence(1), Sequence(1)));
    }

    #[test]
    fn learner_counts_only_once_it_is_a_replica() {
        let (mut log, learner) = (log(), NodeId(2));
        log.accept(Sequence(1), 9);
        log.written(Sequence(9));
        assert!(!log.record_store_ack(learner, 1, None, Sequence(7)));
        assert_eq!((log.stored_end(false, |_| false), log.everywhere_end(0, 2)), (Sequence(1), Sequence(1)));
        log.recount_datacenters([(learner, 1)].into_iter());
        assert_eq!((log.stored_end(false, |_| true), log.everywhere_end(0, 2)), (Sequence(7), Sequence(7)));
    }

    #[test]
    fn close_drops_records_beyond_end() {
        let mut log = log();
        log.accept(Sequence(1), 9);
        log.written(Sequence(9));
        assert!(log.close(Sequence(5)));
        assert_eq!(
            (log.accepted_end(), log.durable_end(), log.is_complete()),
            (Sequence(5), Sequence(5), true)
        );
        assert_eq!(log.accept(Sequence(5), 4), AcceptResult::New(Sequence(5)..Sequence(5)));
        assert!(log.written(Sequence(9)).is_empty());
        assert_eq!(log.durable_end(), Sequence(5), "a write in flight does not extend a closed log");
    }
}
