//! Adapts the ordering state machine to the consensus port.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_api::{Message as _, v1};
use trunkline_cluster::metadata::Feed;
use trunkline_ordering::group::{ApplyResult, Entry, EntryTime, GroupLayout, GroupState};
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{NodeContext, StateMachine};
use trunkline_types::GroupId;
use trunkline_types::clock::certainly_elapsed;
use trunkline_wire::internal::MetadataChange;

use crate::groups::clocks::Clocks;
use crate::metrics::Metrics;

/// A group's applied state, which its state machine writes and other tasks read. Clones share it. The lock is
/// held only briefly, and never across an `await`.
#[derive(Clone, Debug)]
struct SharedState(Arc<RwLock<GroupState>>);

impl SharedState {
    fn read<R>(&self, f: impl FnOnce(&GroupState) -> R) -> R {
        f(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write<R>(&self, f: impl FnOnce(&mut GroupState) -> R) -> R {
        f(&mut self.0.write().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Read access to an [`OrderingMachine`], which the consensus layer owns.
#[derive(Clone, Debug)]
pub(crate) struct MachineView {
    number: u16,
    state: SharedState,
    applied: watch::Receiver<u64>,
    applied_at_ms: Arc<AtomicU64>,
    /// The committed times, and when this voter applied them.
    time: watch::Receiver<(EntryTime, Instant)>,
}

impl MachineView {
    /// Returns the number of the ordering group.
    pub(crate) fn number(&self) -> u16 {
        self.number
    }

    /// Calls `f` with the applied state, under a read lock.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&GroupState) -> R) -> R {
        self.state.read(f)
    }

    /// Watches the last applied index. When an index is published, the state already includes that entry.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Returns this node's wall clock when an entry was last applied, in milliseconds since the Unix epoch.
    pub(crate) fn applied_at_ms(&self) -> u64 {
        self.applied_at_ms.load(Ordering::Relaxed)
    }

    /// Estimates the leader's retention time in milliseconds. It must not be used to decide a deletion.
    pub(crate) fn retention_ms(&self) -> u64 {
        let (time, at) = *self.time.borrow();
        advanced(time.retention_ms, at.elapsed())
    }

    /// Returns a commit time that has certainly been reached, in milliseconds since the Unix epoch.
    pub(crate) fn reached_ms(&self, clocks: &Clocks) -> u64 {
        let by_clocks_ms = clocks.range(GroupId::ordering(self.number)).map_or(0, |range| range.earliest_ms);
        by_clocks_ms.max(self.commit_ms_min())
    }

    /// Estimates the current commit time in milliseconds since the Unix epoch. Returns `None` until the voters' clocks agree.
    pub(crate) fn estimated_ms(&self, clocks: &Clocks) -> Option<u64> {
        let range = clocks.range(GroupId::ordering(self.number))?;
        Some(range.at_least(self.commit_ms_min()).estimate_ms(clocks.own_ms()))
    }

    /// Returns a lower bound of the group's current commit time, in milliseconds since the Unix epoch. Omits a
    /// forward jump of the clocks that the leader has not accepted, because it can still be undone.
    pub(crate) fn commit_ms_min(&self) -> u64 {
        let (time, at) = *self.time.borrow();
        advanced(time.commit_ms.saturating_sub(time.ahead_ms), certainly_elapsed(at.elapsed()))
    }
}

fn advanced(ms: u64, by: Duration) -> u64 {
    ms.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX))
}

/// The Raft state machine of one ordering group.
pub(crate) struct OrderingMachine {
    layout: GroupLayout,
    state: SharedState,
    applied: watch::Sender<u64>,
    applied_at_ms: Arc<AtomicU64>,
    time: watch::Sender<(EntryTime, Instant)>,
    feed: Feed,
    ctx: NodeContext,
    metrics: Metrics,
}

impl OrderingMachine {
    pub(crate) fn new(
        layout: GroupLayout,
        ctx: NodeContext,
        metrics: Metrics,
        feed: Feed,
    ) -> (Self, MachineView) {
        let state = SharedState(Arc::new(RwLock::new(GroupState::new(layout))));
        let (applied, applied_receiver) = watch::channel(0);
        let applied_at_ms = Arc::new(AtomicU64::new(0));
        let time = watch::Sender::new((EntryTime::default(), Instant::now()));
        let view = MachineView {
            number: layout.group,
            state: state.clone(),
            applied: applied_receiver,
            applied_at_ms: applied_at_ms.clone(),
            time: time.subscribe(),
        };
        (Self { layout, state, applied, applied_at_ms, time, feed, ctx, metrics }, view)
    }

    /// Publishes that the entries up to `index` are applied.
    fn publish(&self, index: u64) {
        self.applied_at_ms.store(self.ctx.process.wall_clock_ms(), Ordering::Relaxed);
        let time = self.state.read(GroupState::time);
        if self.time.borrow().0 != time {
            self.time.send_replace((time, Instant::now()));
        }
        self.applied.send_replace(index);
    }
}

impl StateMachine for OrderingMachine {
    fn validator(&self) -> EntryValidator {
        Box::new(|entry| Entry::decode(entry).map(drop).map_err(|error| error.to_string()))
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let entry = match Entry::decode(entry) {
            Ok(entry) => entry,
            Err(error) => {
                // Skipping the entry would make this voter diverge from the others.
                self.ctx.process.refuse(&format!(
                    "entry {index} of ordering-{} cannot be applied: {error}",
                    self.layout.group
                ));
                return Bytes::new();
            }
        };
        let result = self.state.write(|state| state.apply(index, &entry));
        if let Some(change) = topic_change(index, &entry, &result) {
            self.feed.record(GroupId::ordering(self.layout.group), change);
        }
        if let ApplyResult::Assigned { records } = result {
            self.metrics.records_ordered.inc_by(records);
            self.ctx.batching.record_traffic(usize::try_from(records).unwrap_or(usize::MAX));
        }
        Bytes::from(result.encode())
    }

    fn applied(&mut self, index: u64) {
        self.state.write(|state| state.skip(index));
        self.publish(index);
    }

    fn snapshot(&self) -> Bytes {
        Bytes::from(self.state.read(GroupState::snapshot))
    }

    fn restore(&mut self, index: u64, snapshot: &[u8]) -> Result<(), String> {
        let state = GroupState::restore(self.layout, snapshot).map_err(|error| error.to_string())?;
        self.state.write(|old| {
            *old = state;
            old.skip(index);
        });
        self.feed.restored(GroupId::ordering(self.layout.group), index);
        self.publish(index);
        Ok(())
    }
}

/// Returns the change that makes cached copies of a topic stale, if the applied entry caused one.
fn topic_change(index: u64, entry: &Entry, result: &ApplyResult) -> Option<MetadataChange> {
    match (entry, result) {
        (Entry::DeleteTopic { topic }, ApplyResult::Deleted(true)) => Some(MetadataChange {
            index,
            topic_id: topic.0,
            topic_deleted: true,
            ..MetadataChange::default()
        }),
        (_, ApplyResult::Configured { id, options, accepted: true }) => {
            let options = v1::TopicOptions::decode(&options[..]).unwrap_or_default();
            Some(MetadataChange::of_options(index, *id, &options))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;

    use super::*;
    use crate::groups::topology::layout;

    #[tokio::test]
    async fn validator_rejects_undecodable_entries() {
        let (map, network) =
            (MapBuilder::three_datacenters().build(), SimulatedNetwork::new(&Random::new(1)));
        let ctx = SimulatedNode::start(&network, &map, map.nodes_of(Role::MessageId).next().unwrap(), 1).ctx;
        let (machine, _) = OrderingMachine::new(layout(&map, 0), ctx, Metrics::default(), Feed::default());
        assert!(machine.validator()(&[0xff]).is_err());
    }
}
