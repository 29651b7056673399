//! The leader's once-per-second tasks: fencing replaced stores, ending incarnations, closing logs, dropping
//! old events and forgetting producers.

use trunkline_types::limits::{PRODUCERS_FORGOTTEN_MAX, PRODUCERS_LOOKED_AT_MAX};
use trunkline_types::{NodeId, TopicId};

use super::super::entry::{Assignment, Entry};
use super::super::logs::OpenLog;
use super::super::producers::Producer;
use super::super::state::State;
use super::{EntryTime, InFlight, Leader, Proposal, Run};

/// Maximum number of logs that one entry closes.
const CLOSINGS_MAX: usize = 1_024;

impl Leader {
    /// Expires idle sessions and returns the maintenance proposals that are due. Call it once per second.
    pub fn duties(
        &mut self,
        state: &State,
        map_version: u64,
        time: impl FnOnce() -> Option<EntryTime>,
    ) -> Vec<Proposal> {
        self.sessions.tick();
        self.trim = self.trim.max(self.trimmable(state));
        let mut proposals = self.fences(state);
        proposals.extend(self.ended_boots(state));
        proposals.extend(self.closings(state));
        proposals.extend(self.forgettings(state));
        if let Some(facts_trim) = self.take_trim(state) {
            let assignment = Assignment { map_version, time: time(), facts_trim, logs: Vec::new() };
            proposals.push(self.proposal(Entry::Assign(assignment), InFlight::Assignment(Vec::new())));
        }
        proposals
    }

    /// Proposes a fence for each replaced store that has none yet.
    fn fences(&mut self, state: &State) -> Vec<Proposal> {
        let due = |(store, version): &(NodeId, u64)| {
            let known = state.fences().get(store).is_some_and(|known| known >= version);
            let mut in_flight = self.in_flight.values();
            !known && !in_flight.any(|what| matches!(what, InFlight::Fence(other) if other == store))
        };
        let due: Vec<(NodeId, u64)> = self.replicas.gone().filter(due).collect();
        let fence = |(store, map_version)| (Entry::Fence { store, map_version }, InFlight::Fence(store));
        due.into_iter().map(fence).map(|(entry, what)| self.proposal(entry, what)).collect()
    }

    /// Proposes to end a store's older incarnations once a newer one has a live session.
    fn ended_boots(&mut self, state: &State) -> Vec<Proposal> {
        let newer = |(store, counter): &(NodeId, u32)| {
            let known = state.logs().ended(*store).map_or(1, |(counter, _)| counter);
            let in_flight =
                self.in_flight.values().any(|what| matches!(what, InFlight::Boots(node) if node == store));
            *counter > known && !in_flight
        };
        let live = self.sessions.iter().map(|(store, session)| (store, session.boot.counter));
        let newer: Vec<(NodeId, u32)> = live.filter(newer).collect();
        let ended = newer
            .into_iter()
            .map(|(node, counter)| (Entry::EndBoots { node, counter }, InFlight::Boots(node)));
        ended.map(|(entry, what)| self.proposal(entry, what)).collect()
    }

    /// Proposes to close the ended logs for which every replica has seen the end and has exactly the ordered
    /// records.
    fn closings(&mut self, state: &State) -> Option<Proposal> {
        if self.in_flight.values().any(|what| matches!(what, InFlight::Closing)) {
            return None;
        }
        let complete = |&(_, log): &(u32, &OpenLog)| {
            let Some(index) = state.logs().closable_from(&log.name) else { return false };
            let replicas = self.replicas.of(log.name.bucket);
            let exact = |store| self.sessions.exact(store, &log.name, index);
            !replicas.is_empty() && replicas.iter().all(|replica| exact(replica.store) == Some(log.ordered))
        };
        let logs = state.logs().iter().filter(complete).take(CLOSINGS_MAX);
        let logs: Vec<(u32, u64)> = logs.map(|(number, log)| (number, log.ordered)).collect();
        (!logs.is_empty()).then(|| self.proposal(Entry::CloseLogs { logs }, InFlight::Closing))
    }

    /// Returns the index up to which events may be dropped. That is allowed if they are durable on every
    /// replica, or if they are durable in two datacenters and enough newer ones remain for lagging stores.
    fn trimmable(&self, state: &State) -> u64 {
        let index = |store| self.sessions.facts_index(store);
        let all = self.replicas.buckets().map(|bucket| self.replicas.reached_by_all(bucket, index));
        let two = self.replicas.buckets().map(|bucket| self.replicas.reached_by_two(bucket, index));
        let (all, two) = (all.min().unwrap_or(0), two.min().unwrap_or(0));
        all.min(two).max(state.history().index_above(self.fact_runs_kept, two))
    }

    /// Returns the index of an event trim that is due and has not been proposed yet.
    pub(super) fn take_trim(&mut self, state: &State) -> Option<u64> {
        let news = self.trim > self.trim_proposed
            && state.history().oldest().is_some_and(|oldest| oldest <= self.trim);
        news.then(|| {
            self.trim_proposed = self.trim;
            self.trim
        })
    }

    /// Proposes to forget expired producers of one topic, if no replica can have unsequenced records from
    /// them.
    fn forgettings(&mut self, state: &State) -> Option<Proposal> {
        if self.in_flight.values().any(|what| matches!(what, InFlight::Forgetting)) {
            return None;
        }
        let now = state.time().retention_ms;
        let (mut looked_at, mut forgotten) = (0, Vec::new());
        let mut topic = None;
        for (key, known) in state.producers().after(self.looked_at).take(PRODUCERS_LOOKED_AT_MAX) {
            // An entry covers one topic. The next call continues with the following topic.
            if topic.is_some_and(|topic| topic != key.0) || forgotten.len() == PRODUCERS_FORGOTTEN_MAX {
                break;
            }
            (self.looked_at, looked_at) = (key, looked_at + 1);
            if known.is_over(now, state.kept_for(key.0)) && self.all_is_decided(state, key.0, known) {
                topic = Some(key.0);
                forgotten.push((key.1, known.last.index));
            }
        }
        if looked_at == 0 {
            self.looked_at = (TopicId(0), 0);
        }
        let entry = Entry::ForgetProducers { topic: topic?, producers: forgotten };
        Some(self.proposal(entry, InFlight::Forgetting))
    }

    /// Returns `true` if every replica has seen the producer's last push and has reported no unsequenced
    /// records from it. All replicas must confirm this, because an offline store may have records that no
    /// other store has.
    fn all_is_decided(&self, state: &State, topic: TopicId, known: &Producer) -> bool {
        let stores = || self.replicas.of(topic.bucket()).iter().map(|replica| replica.store);
        let knows = |store| self.sessions.facts_index(store).is_some_and(|index| index >= known.last.index);
        stores().next().is_some()
            && stores().all(|store| knows(store) && self.sessions.is_told(store))
            && stores().all(|store| self.has_none_of(state, store, topic, known))
    }

    /// Returns `true` if all unordered records that `store` has in the topic's bucket are known, and none is
    /// from `producer`.
    fn has_none_of(&self, state: &State, store: NodeId, topic: TopicId, known: &Producer) -> bool {
        let is_his = |run: &Run| {
            run.topic == topic && run.produced.is_some_and(|produced| produced.producer == known.id)
        };
        let logs = self.sessions.logs(store).filter(|(log, _)| log.bucket == topic.bucket());
        let mut waiting = logs.filter_map(|(name, held)| {
            let ordered = state.logs().ordered(&name).filter(|ordered| *ordered < held)?;
            Some((name, ordered, held))
        });
        waiting.all(|(name, ordered, held)| {
            let runs = self.logs.get(&name).map(|log| log.runs.between(ordered, held, usize::MAX));
            let runs = runs.unwrap_or_default();
            let told: u64 = runs.iter().map(|run| run.count).sum();
            told == held - ordered && !runs.iter().any(is_his)
        })
    }
}
