//! Tests of the leader together with a state that applies its proposals.

mod closing;
mod facts;
mod fence;
mod histories;
mod producers;
mod proposals;
mod reports;
mod trims;

use trunkline_types::{Boot, Bucket, Lane, Ordinal, TopicId};

use super::super::digest::digest;
use super::super::replicas::Replica;
use super::super::retention::Retention;
use super::super::sessions::SILENT_TICKS_MAX;
use super::super::state::{Answer, Shape};
use super::*;

const SHAPE: Shape = Shape { group: 0, groups: 1, buckets: 1 };

const BUCKET: Bucket = Bucket(0);

/// Two stores in each of two datacenters: 1 and 2 in the first, 3 and 4 in the second.
const STORES: [u64; 4] = [1, 2, 3, 4];

fn log(node: u64, counter: u32, ordinal: u32) -> LogName {
    let boot = Boot { counter, random: 7 };
    LogName { bucket: BUCKET, node: NodeId(node), boot, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn run(topic: u64, count: u64) -> Run {
    Run { topic: TopicId::new(topic, BUCKET), count, produced: None }
}

fn says(log: LogName, from: u64, held: u64, runs: &[(u64, u64)]) -> LogReport {
    let runs = runs.iter().map(|&(topic, count)| run(topic, count)).collect();
    LogReport { log, predecessor: None, from, held, runs }
}

fn source(store: u64) -> Source {
    booted(store, 1)
}

fn booted(store: u64, counter: u32) -> Source {
    Source { store: NodeId(store), boot: Boot { counter, random: 7 } }
}

/// A leader and the state that results from its proposals.
struct Group {
    state: State,
    leader: Leader,
    index: u64,
}

impl Group {
    fn new() -> Self {
        let replica = |store| Replica { store: NodeId(store), datacenter: usize::from(store > 2) };
        let replicas = Replicas::new(2, BTreeMap::from([(BUCKET, STORES.map(replica).to_vec())]));
        let mut group = Self { state: State::new(SHAPE), leader: Leader::new(replicas), index: 0 };
        group.create("one");
        group
    }

    fn create(&mut self, name: &str) {
        self.create_keeping(name, Retention::default());
    }

    fn create_keeping(&mut self, name: &str, retention: Retention) {
        self.apply(&Entry::CreateTopic { name: name.to_owned(), options: Vec::new(), retention });
    }

    fn apply(&mut self, entry: &Entry) -> Answer {
        self.index += 1;
        let answer = self.state.apply(self.index, entry);
        self.leader.advanced();
        answer
    }

    fn first(&mut self, store: u64, session: u64, logs: Vec<LogReport>) -> Verdict {
        self.leader.report(&self.state, source(store), Report { session, first: true, logs })
    }

    fn then(&mut self, store: u64, session: u64, logs: Vec<LogReport>) -> Verdict {
        self.leader.report(&self.state, source(store), Report { session, first: false, logs })
    }

    fn assign(&mut self) -> Option<Proposal> {
        self.leader.assign(&self.state, 1, || None)
    }

    /// Commits assignments until the leader has no more.
    fn settle(&mut self) {
        while let Some(proposal) = self.assign() {
            self.commit(&proposal);
        }
    }

    fn commit(&mut self, proposal: &Proposal) {
        self.apply(&proposal.entry);
        self.leader.completed(&self.state, proposal.id, true);
    }

    fn duties(&mut self) -> Vec<Entry> {
        let duties = self.leader.duties(&self.state, 1, || None);
        duties.iter().for_each(|proposal| self.commit(proposal));
        duties.into_iter().map(|proposal| proposal.entry).collect()
    }

    fn ordered(&self, log: LogName) -> u64 {
        self.state.logs().ordered(&log).unwrap_or(0)
    }

    fn held(&mut self, store: u64, facts_index: u64, ended: &[(LogName, u64)]) {
        self.lacks(store, facts_index, ended, &[]);
    }

    fn lacks(&mut self, store: u64, facts_index: u64, ended: &[(LogName, u64)], lacking: &[LogName]) {
        let (ended, lacking) = (ended.iter().copied().collect(), lacking.iter().copied().collect());
        let held = HeldVector { facts_index, ended, lacking, topics: Vec::new() };
        assert_eq!(self.leader.held(source(store), held), Verdict::Taken);
    }
}

/// Returns the (first sequence, record count) of each part of an assignment.
fn parts(proposal: &Option<Proposal>) -> Vec<(u64, u64)> {
    let Some(Proposal { entry: Entry::Assign(assignment), .. }) = proposal else { return Vec::new() };
    let records = |part: &LogPart| part.runs.iter().map(|run| run.count).sum();
    assignment.logs.iter().map(|part| (part.from, records(part))).collect()
}
