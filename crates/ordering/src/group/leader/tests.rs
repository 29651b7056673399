//! Tests of the leader together with a state that applies its proposals.

mod archive;
mod closing;
mod compaction;
mod cutover;
mod dependencies;
mod events;
mod histories;
mod producers;
mod proposals;
mod reports;
mod store_ahead;
mod trims;

use trunkline_types::{Bucket, Incarnation, Lane, NodeId, Ordinal};

use super::sessions::IDLE_TICKS_MAX;
use super::*;
use crate::group::{
    ApplyResult, Cutover, GroupLayout, LogPart, LogReference, LogReport, PartRun, Predecessor, Replica,
    Retention, Run, digest,
};

const LAYOUT: GroupLayout = GroupLayout { group: 0, groups: 1, buckets: 1 };

const BUCKET: Bucket = Bucket(0);

/// Two stores in each of two datacenters: 1 and 2 in the first, 3 and 4 in the second.
const STORES: [u64; 4] = [1, 2, 3, 4];

fn log(node: u64, counter: u32, ordinal: u32) -> LogId {
    let incarnation = Incarnation { counter, random: 7 };
    LogId { bucket: BUCKET, node: NodeId(node), incarnation, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn run(topic: u64, count: u64) -> Run {
    Run { count, ..Run::single(TopicId::new(topic, BUCKET), None) }
}

fn log_report(log: LogId, from: u64, durable_end: u64, runs: &[(u64, u64)]) -> LogReport {
    let runs = runs.iter().map(|&(topic, count)| run(topic, count)).collect();
    LogReport {
        log,
        predecessor: None,
        from: Sequence(from),
        durable_end: Sequence(durable_end),
        runs,
        dependencies: Vec::new(),
    }
}

fn source(store: u64) -> ReportSource {
    source_at(store, 1)
}

fn source_at(store: u64, counter: u32) -> ReportSource {
    ReportSource { store: NodeId(store), incarnation: Incarnation { counter, random: 7 } }
}

/// A leader and the state that results from its proposals.
struct Group {
    state: GroupState,
    leader: Leader,
    index: u64,
}

impl Group {
    fn new() -> Self {
        let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
        let replicas = Replicas::new(2, BTreeMap::from([(BUCKET, STORES.map(replica).to_vec())]));
        let mut group = Self { state: GroupState::new(LAYOUT), leader: Leader::new(replicas), index: 0 };
        group.create("one");
        group
    }

    fn create(&mut self, name: &str) {
        self.create_with_retention(name, Retention::default());
    }

    fn create_with_retention(&mut self, name: &str, retention: Retention) {
        self.apply(&Entry::CreateTopic { name: name.to_owned(), options: vec![Vec::new()], retention });
    }

    fn apply(&mut self, entry: &Entry) -> ApplyResult {
        self.index += 1;
        let result = self.state.apply(self.index, entry);
        self.leader.state_advanced();
        result
    }

    fn first_report(&mut self, store: u64, session: u64, logs: Vec<LogReport>) -> ReportOutcome {
        self.leader.report(&self.state, source(store), Report { session, first: true, logs })
    }

    fn next_report(&mut self, store: u64, session: u64, logs: Vec<LogReport>) -> ReportOutcome {
        self.leader.report(&self.state, source(store), Report { session, first: false, logs })
    }

    /// Starts session 1 of one store in each datacenter.
    fn first_reports(&mut self, logs: &[LogReport]) {
        self.first_report(1, 1, logs.to_vec());
        self.first_report(3, 1, logs.to_vec());
    }

    /// Continues those sessions.
    fn next_reports(&mut self, logs: &[LogReport]) {
        self.next_report(1, 1, logs.to_vec());
        self.next_report(3, 1, logs.to_vec());
    }

    fn check_digest(&mut self, store: u64, digest: u64) -> ReportOutcome {
        self.leader.check_digest(&self.state, source(store), 1, digest)
    }

    fn assign(&mut self) -> Option<Proposal> {
        self.leader.assign(&self.state, 1, None)
    }

    /// Commits assignments until the leader has no more.
    fn assign_all(&mut self) {
        while let Some(proposal) = self.assign() {
            self.commit(&proposal);
        }
    }

    fn commit(&mut self, proposal: &Proposal) {
        self.apply(&proposal.entry);
        self.leader.completed(&self.state, proposal.id, true);
    }

    fn periodic_tasks(&mut self) -> Vec<Entry> {
        let proposals = self.leader.periodic_tasks(&self.state, 1, None);
        proposals.iter().for_each(|proposal| self.commit(proposal));
        proposals.into_iter().map(|proposal| proposal.entry).collect()
    }

    fn ordered(&self, log: LogId) -> u64 {
        self.state.logs().first_unordered(&log).unwrap_or_default().0
    }

    fn progress(&mut self, store: u64, event_index: u64, ended: &[(LogId, u64)]) {
        self.progress_with_incomplete(store, event_index, ended, &[]);
    }

    fn progress_with_incomplete(
        &mut self,
        store: u64,
        event_index: u64,
        ended: &[(LogId, u64)],
        incomplete: &[LogId],
    ) {
        let (ended, incomplete) = (
            ended.iter().map(|&(log, end)| (log, Sequence(end))).collect(),
            incomplete.iter().map(|&log| (log, Sequence::FIRST)).collect(),
        );
        let progress = StoreProgress { event_index, ended, incomplete, topics: Vec::new() };
        assert_eq!(self.leader.progress(source(store), progress), ReportOutcome::Accepted);
    }
}

/// Returns the (first sequence, record count) of each part of an assignment.
fn parts(proposal: &Option<Proposal>) -> Vec<(u64, u64)> {
    let Some(Proposal { entry: Entry::Assign(assignment), .. }) = proposal else { return Vec::new() };
    let records = |part: &LogPart| part.runs.iter().map(|run| run.count).sum();
    assignment.logs.iter().map(|part| (part.from.0, records(part))).collect()
}
