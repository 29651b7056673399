//! Recent order events, retained until they are durable in stores of two datacenters.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use trunkline_types::limits::EVENTS_MESSAGE_RUNS_MAX;

use super::event::{EntryEvents, OrderEvent};
use crate::limits::EVENTS_MESSAGE_BYTES_MAX;

/// The recent results of a Raft group's entries ([order events](crate#events), such as new message IDs), in Raft index
/// order. The group retains them so that a store that is behind can still receive them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventHistory {
    entries: VecDeque<EntryEvents>,
    /// The lowest index from which the history is complete.
    first_index: u64,
    /// The total size of the retained events, in runs.
    runs: usize,
}

/// The response to a store that asks for the results of Raft entries ([order events](crate#events)) from a given Raft
/// index on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryRead {
    /// The next batch of events.
    Events {
        /// The events of each entry, in index order. Empty if there are none.
        entries: Vec<EntryEvents>,
        /// The last index that the batch covers. The next read starts one above it.
        last_index: u64,
    },
    /// Some of the requested events are no longer retained. The store must copy the index of another store.
    Trimmed {
        /// The lowest index that can still be read.
        from: u64,
    },
}

impl EventHistory {
    /// Appends the events of the entry at `index`. An entry without events is not stored.
    pub(super) fn push(&mut self, index: u64, commit_time_ms: u64, events: Vec<OrderEvent>) {
        if events.is_empty() {
            return;
        }
        self.runs += run_count(&events);
        self.entries.push_back(EntryEvents { index, commit_time_ms, events: events.into() });
    }

    /// Drops all events at or below `index`.
    pub(super) fn trim(&mut self, index: u64) {
        while let Some(oldest) = self.entries.front().filter(|oldest| oldest.index <= index) {
            self.first_index = oldest.index + 1;
            self.runs -= run_count(&oldest.events);
            self.entries.pop_front();
        }
    }

    /// Returns the lowest Raft index from which a store can still receive all [order events](crate#events), the results
    /// of Raft entries. The group has dropped older events.
    pub fn first_index(&self) -> u64 {
        self.first_index
    }

    /// Returns the size of the retained [order events](crate#events), which the leader compares with its memory limit.
    /// The unit is the *run*, a range of consecutive messages of one topic in one store's log.
    ///
    /// An `Ordered` event counts as the number of runs that it lists. A `ProducersForgotten` event counts as one run
    /// per producer, and every other event as one run.
    pub fn size_in_runs(&self) -> usize {
        self.runs
    }

    /// Returns the index of the oldest retained entry.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.entries.front().map(|oldest| oldest.index)
    }

    /// Returns the retained [order events](crate#events) (new message IDs, new topics and so on), grouped by the Raft
    /// entry that produced them, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &EntryEvents> + '_ {
        self.entries.iter()
    }

    /// Returns the events from index `from` on, as many as fit in one message but at least one entry's.
    /// `applied` is the group's last applied index.
    pub(super) fn since(&self, from: u64, applied: u64) -> HistoryRead {
        if from < self.first_index {
            return HistoryRead::Trimmed { from: self.first_index };
        }
        let first = self.entries.partition_point(|entry| entry.index < from);
        let mut batch = Vec::new();
        let (mut taken, mut bytes) = (0, 0);
        for events in self.entries.range(first..) {
            taken += run_count(&events.events);
            bytes += events.events.iter().map(OrderEvent::bytes).sum::<usize>();
            let full = taken > EVENTS_MESSAGE_RUNS_MAX || bytes > EVENTS_MESSAGE_BYTES_MAX;
            if full && let Some(last_index) = batch.last().map(|last: &EntryEvents| last.index) {
                return HistoryRead::Events { entries: batch, last_index };
            }
            batch.push(events.clone());
        }
        HistoryRead::Events { entries: batch, last_index: applied.max(from.saturating_sub(1)) }
    }

    /// Returns the highest index, at most `bound`, to which the history can be trimmed while retaining at
    /// least `runs_kept` runs. Returns 0 if there is none.
    pub(super) fn trim_index_keeping(&self, runs_kept: usize, bound: u64) -> u64 {
        let mut left = self.runs;
        let mut index = 0;
        for entry in self.entries.iter().take_while(|entry| entry.index <= bound) {
            left -= run_count(&entry.events);
            if left < runs_kept {
                break;
            }
            index = entry.index;
        }
        index
    }

    /// Rebuilds the history from a snapshot's (index, commit time, events) entries.
    pub(super) fn from_parts(from: u64, entries: Vec<(u64, u64, Vec<OrderEvent>)>) -> Self {
        let mut history = Self { first_index: from, ..Self::default() };
        for (index, commit_time_ms, events) in entries {
            history.push(index, commit_time_ms, events);
        }
        history
    }
}

fn run_count(events: &[OrderEvent]) -> usize {
    events.iter().map(OrderEvent::run_count).sum()
}

/// Tracks whether stores may delete discarded records and deleted topics. They may once the corresponding
/// events are durable in every datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct DiscardTracker {
    /// The last Raft index that discarded records or deleted a topic.
    #[n(0)]
    last_discard_index: u64,
    /// The events up to this index are durable in every datacenter.
    #[n(1)]
    durable_everywhere: u64,
}

impl DiscardTracker {
    /// Records that the entry at `index` discarded records or deleted a topic, if `discarded` is set.
    pub(super) fn record_discard(&mut self, index: u64, discarded: bool) {
        if discarded {
            self.last_discard_index = index;
        }
    }

    /// Records that the events up to `index` are durable in every datacenter. Returns `true` if that is new.
    pub(super) fn advance_durable_everywhere(&mut self, index: u64) -> bool {
        let is_new = index > self.durable_everywhere;
        self.durable_everywhere = self.durable_everywhere.max(index);
        is_new
    }

    /// Returns the committed index up to which events are durable in every datacenter.
    pub(super) fn durable_everywhere(&self) -> u64 {
        self.durable_everywhere
    }

    /// Returns the index of the last discard if it is not yet durable in every datacenter.
    pub(super) fn pending_index(&self) -> Option<u64> {
        (self.last_discard_index > self.durable_everywhere).then_some(self.last_discard_index)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{NodeId, TopicId};

    use super::*;

    fn history() -> EventHistory {
        let mut history = EventHistory::default();
        for index in [3, 5, 8] {
            history.push(index, 0, vec![OrderEvent::TopicDeleted { topic: TopicId(index) }]);
        }
        history.push(9, 0, Vec::new());
        history
    }

    fn indexes(since: &HistoryRead) -> Vec<u64> {
        match since {
            HistoryRead::Events { entries: at, .. } => at.iter().map(|events| events.index).collect(),
            HistoryRead::Trimmed { .. } => panic!("the events were trimmed"),
        }
    }

    #[test]
    fn reads_events_in_index_order() {
        let history = history();
        assert_eq!(indexes(&history.since(0, 9)), [3, 5, 8]);
        assert_eq!(indexes(&history.since(4, 9)), [5, 8]);
        assert_eq!(history.since(10, 9), HistoryRead::Events { entries: vec![], last_index: 9 });
    }

    #[test]
    fn reading_trimmed_events_is_reported() {
        let mut history = history();
        history.trim(4);
        assert_eq!(history.since(3, 9), HistoryRead::Trimmed { from: 4 });
        assert_eq!(indexes(&history.since(4, 9)), [5, 8]);
        history.trim(2);
        assert_eq!((history.first_index(), history.size_in_runs(), history.oldest()), (4, 2, Some(5)));
    }

    #[test]
    fn batches_are_limited_by_runs() {
        let mut history = EventHistory::default();
        let many = |count| vec![OrderEvent::IncarnationsEnded { node: NodeId(1), counter: 2 }; count];
        history.push(1, 0, many(EVENTS_MESSAGE_RUNS_MAX + 1));
        history.push(2, 0, many(1));
        let HistoryRead::Events { entries: at, last_index } = history.since(0, 7) else {
            panic!("the events were trimmed")
        };
        assert_eq!((at.len(), last_index), (1, 1));
        assert_eq!(indexes(&history.since(2, 7)), [2]);
    }

    #[test]
    fn batches_are_limited_by_bytes() {
        let mut history = EventHistory::default();
        let created = |counter| OrderEvent::TopicCreated {
            topic: TopicId(counter << 16),
            name: "t".repeat(200),
            options: vec![0; 16 << 10],
            retention: Some(crate::group::retention::Retention::default()),
        };
        (1..=600).for_each(|index| history.push(index, 0, vec![created(index)]));
        let (mut next, mut received) = (0, 0);
        while next <= 600 {
            let HistoryRead::Events { entries: at, last_index } = history.since(next, 600) else {
                panic!("the events were trimmed")
            };
            let bytes: usize = at.iter().flat_map(|at| at.events.iter()).map(OrderEvent::bytes).sum();
            assert!(bytes <= EVENTS_MESSAGE_BYTES_MAX, "{bytes} bytes in one message");
            received += at.len();
            next = last_index + 1;
        }
        assert_eq!(received, 600);
    }

    #[test]
    fn trim_index_retains_requested_runs() {
        let history = history();
        assert_eq!(history.trim_index_keeping(2, 9), 3);
        assert_eq!(history.trim_index_keeping(1, 9), 5);
        assert_eq!(history.trim_index_keeping(0, 5), 5);
        assert_eq!(history.trim_index_keeping(9, 9), 0);
    }
}
