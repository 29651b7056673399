//! The leader's once-per-second tasks: fencing replaced stores, ending incarnations, closing logs, dropping
//! old events and forgetting producers.

use trunkline_types::limits::{PRODUCERS_CHECKED_MAX, PRODUCERS_FORGOTTEN_MAX};
use trunkline_types::{NodeId, TopicId};

use super::super::entry::{Assignment, Entry};
use super::super::logs::OpenLog;
use super::super::producers::Producer;
use super::super::state::GroupState;
use super::{EntryTime, InFlight, Leader, Proposal, Run};

/// Maximum number of logs that one entry closes.
const LOGS_CLOSED_MAX: usize = 1_024;

impl Leader {
    /// Expires idle sessions and returns the maintenance proposals that are due. Call it once per second.
    pub fn periodic_tasks(
        &mut self,
        state: &GroupState,
        map_version: u64,
        time: impl FnOnce() -> Option<EntryTime>,
    ) -> Vec<Proposal> {
        self.sessions.tick();
        self.events_trim = self.events_trim.max(self.trimmable_event_index(state));
        let mut proposals = self.propose_fences(state);
        proposals.extend(self.propose_ended_incarnations(state));
        proposals.extend(self.propose_close_logs(state));
        proposals.extend(self.propose_forget_producers(state));
        if let Some(events_trim) = self.take_events_trim(state) {
            let assignment = Assignment { map_version, time: time(), events_trim, logs: Vec::new() };
            proposals.push(self.proposal(Entry::Assign(assignment), InFlight::Assignment(Vec::new())));
        }
        proposals
    }

    /// Proposes a fence for each replaced store that has none yet.
    fn propose_fences(&mut self, state: &GroupState) -> Vec<Proposal> {
        let due = |(store, version): &(NodeId, u64)| {
            let fenced = state.fences().get(store).is_some_and(|fenced| fenced >= version);
            let mut in_flight = self.in_flight.values();
            !fenced && !in_flight.any(|kind| matches!(kind, InFlight::Fence(other) if other == store))
        };
        let due: Vec<(NodeId, u64)> = self.replicas.retired().filter(due).collect();
        let fence = |(store, map_version)| (Entry::Fence { store, map_version }, InFlight::Fence(store));
        due.into_iter().map(fence).map(|(entry, kind)| self.proposal(entry, kind)).collect()
    }

    /// Proposes to end a store's older incarnations once a newer one has a live session.
    fn propose_ended_incarnations(&mut self, state: &GroupState) -> Vec<Proposal> {
        let newer = |(store, counter): &(NodeId, u32)| {
            let ended_below = state.logs().ended(*store).map_or(1, |(counter, _)| counter);
            let in_flight = self
                .in_flight
                .values()
                .any(|kind| matches!(kind, InFlight::EndIncarnations(node) if node == store));
            *counter > ended_below && !in_flight
        };
        let live = self.sessions.iter().map(|(store, session)| (store, session.incarnation.counter));
        let newer: Vec<(NodeId, u32)> = live.filter(newer).collect();
        let ended = newer.into_iter().map(|(node, counter)| {
            (Entry::EndIncarnations { node, counter }, InFlight::EndIncarnations(node))
        });
        ended.map(|(entry, kind)| self.proposal(entry, kind)).collect()
    }

    /// Proposes to close the ended logs for which every replica has seen the end and has exactly the ordered
    /// records.
    fn propose_close_logs(&mut self, state: &GroupState) -> Option<Proposal> {
        if self.in_flight.values().any(|kind| matches!(kind, InFlight::CloseLogs)) {
            return None;
        }
        let complete = |&(_, log): &(u32, &OpenLog)| {
            let Some(index) = state.logs().closable_from(&log.log_id) else { return false };
            let replicas = self.replicas.for_bucket(log.log_id.bucket);
            let exact = |store| self.sessions.exact_end(store, &log.log_id, index);
            !replicas.is_empty() && replicas.iter().all(|replica| exact(replica.store) == Some(log.ordered))
        };
        let logs = state.logs().iter().filter(complete).take(LOGS_CLOSED_MAX);
        let logs: Vec<(u32, u64)> = logs.map(|(number, log)| (number, log.ordered)).collect();
        (!logs.is_empty()).then(|| self.proposal(Entry::CloseLogs { logs }, InFlight::CloseLogs))
    }

    /// Returns the index up to which events may be dropped. That is allowed if they are durable on every
    /// replica, or if they are durable in two datacenters and enough newer ones remain for lagging stores.
    fn trimmable_event_index(&self, state: &GroupState) -> u64 {
        let index = |store| self.sessions.event_index(store);
        let all = self.replicas.buckets().map(|bucket| self.replicas.reached_by_all(bucket, index));
        let two = self.replicas.buckets().map(|bucket| self.replicas.reached_by_two(bucket, index));
        let (all, two) = (all.min().unwrap_or(0), two.min().unwrap_or(0));
        all.min(two).max(state.history().trim_index_keeping(self.event_runs_kept, two))
    }

    /// Returns the index of an event trim that is due and has not been proposed yet.
    pub(super) fn take_events_trim(&mut self, state: &GroupState) -> Option<u64> {
        let is_due = self.events_trim > self.events_trim_proposed
            && state.history().oldest().is_some_and(|oldest| oldest <= self.events_trim);
        is_due.then(|| {
            self.events_trim_proposed = self.events_trim;
            self.events_trim
        })
    }

    /// Proposes to forget expired producers of one topic, if no replica can have unsequenced records from
    /// them.
    fn propose_forget_producers(&mut self, state: &GroupState) -> Option<Proposal> {
        if self.in_flight.values().any(|kind| matches!(kind, InFlight::ForgetProducers)) {
            return None;
        }
        let now = state.time().retention_ms;
        let (mut checked, mut forgotten) = (0, Vec::new());
        let mut topic = None;
        for (key, producer) in state.producers().after(self.producer_cursor).take(PRODUCERS_CHECKED_MAX) {
            // An entry covers one topic. The next call continues with the following topic.
            if topic.is_some_and(|topic| topic != key.0) || forgotten.len() == PRODUCERS_FORGOTTEN_MAX {
                break;
            }
            (self.producer_cursor, checked) = (key, checked + 1);
            if producer.is_expired(now, state.max_age_ms(key.0))
                && self.is_fully_sequenced(state, key.0, producer)
            {
                topic = Some(key.0);
                forgotten.push((key.1, producer.last.index));
            }
        }
        if checked == 0 {
            self.producer_cursor = (TopicId(0), 0);
        }
        let entry = Entry::ForgetProducers { topic: topic?, producers: forgotten };
        Some(self.proposal(entry, InFlight::ForgetProducers))
    }

    /// Returns `true` if every replica has seen the producer's last push and has reported no unsequenced
    /// records from it. All replicas must confirm this, because an offline store may have records that no
    /// other store has.
    fn is_fully_sequenced(&self, state: &GroupState, topic: TopicId, producer: &Producer) -> bool {
        let stores = || self.replicas.for_bucket(topic.bucket()).iter().map(|replica| replica.store);
        let has_seen_last_push =
            |store| self.sessions.event_index(store).is_some_and(|index| index >= producer.last.index);
        stores().next().is_some()
            && stores().all(|store| has_seen_last_push(store) && self.sessions.is_synced(store))
            && stores().all(|store| self.has_no_pending_records(state, store, topic, producer))
    }

    /// Returns `true` if all unordered records that `store` has in the topic's bucket are known, and none is
    /// from `producer`.
    fn has_no_pending_records(
        &self,
        state: &GroupState,
        store: NodeId,
        topic: TopicId,
        producer: &Producer,
    ) -> bool {
        let is_from_producer = |run: &Run| {
            run.topic == topic
                && run.producer_seq.is_some_and(|producer_seq| producer_seq.producer == producer.id)
        };
        let logs = self.sessions.logs(store).filter(|(log, _)| log.bucket == topic.bucket());
        let mut waiting = logs.filter_map(|(log_id, durable_end)| {
            let ordered = state.logs().ordered(&log_id).filter(|ordered| *ordered < durable_end)?;
            Some((log_id, ordered, durable_end))
        });
        waiting.all(|(log_id, ordered, durable_end)| {
            let runs = self.logs.get(&log_id).map(|log| log.runs.between(ordered, durable_end, usize::MAX));
            let runs = runs.unwrap_or_default();
            let reported: u64 = runs.iter().map(|run| run.count).sum();
            reported == durable_end - ordered && !runs.iter().any(is_from_producer)
        })
    }
}
