//! Tests of the catalog together with its reports and progress reports.

mod closed_logs;
mod facts;
mod histories;
mod producers;
mod reports;
mod trims;

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_types::{Boot, Bucket, Lane, LogName, NodeId, Ordinal, TopicId};

use super::*;
use crate::group::{OrderedRun, digest};

const GROUP: u16 = 0;

fn name(node: u64, ordinal: u32) -> LogName {
    let boot = Boot { counter: 1, random: 7 };
    LogName { bucket: Bucket(0), node: NodeId(node), boot, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn topic(counter: u64) -> TopicId {
    TopicId::new(counter, Bucket(0))
}

fn run(counter: u64, first_id: u64, count: u64) -> OrderedRun {
    OrderedRun { topic: topic(counter), first_id, count, produced: None }
}

/// A catalog with an in-memory disk.
struct Store {
    catalog: Catalog,
    index: BTreeMap<(TopicId, u64), IndexRun>,
    records: BTreeMap<LogNo, Vec<TopicId>>,
    /// Staged changes that have not been published.
    unsettled: Vec<Settled>,
    facts: u64,
}

impl Store {
    fn new() -> Self {
        let catalog = Catalog::new(vec![true], 1);
        Self { catalog, index: BTreeMap::new(), records: BTreeMap::new(), unsettled: Vec::new(), facts: 0 }
    }

    fn facts(&mut self, facts: Vec<Fact>) -> Result<(), Inconsistent> {
        self.facts += 1;
        let mut rows = Vec::new();
        let at = FactsAt { index: self.facts, order_time_ms: 0, facts };
        let taken = self.catalog.stage(GROUP, at, &mut rows, &mut self.unsettled);
        for row in rows {
            if let Row::Index { topic, run } = row {
                self.index.insert((topic, run.first), run);
            }
        }
        taken
    }

    fn settle(&mut self) {
        let mut effects = Vec::new();
        let settled = std::mem::take(&mut self.unsettled);
        self.catalog.settle(&settled, &mut effects);
        self.act(effects);
    }

    fn accept(&mut self, log: LogName, topics: &[TopicId]) -> LogNo {
        let no = self.catalog.open_log(log, None, &mut Vec::new());
        let from = self.catalog.log(no).accepted();
        let kinds: Vec<Run> = topics.iter().map(|&topic| Run::of(topic, None)).collect();
        assert_eq!(self.catalog.accept(no, from, &kinds), Accepted::New(from..from + topics.len() as u64));
        self.records.entry(no).or_default().extend(topics);
        no
    }

    fn written(&mut self, no: LogNo, end: u64) {
        let mut effects = Vec::new();
        self.catalog.written(no, end, &mut effects);
        self.act(effects);
    }

    /// Performs the requested disk reads, as the driver would.
    fn act(&mut self, mut effects: Vec<Effect>) {
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    Effect::LoadIndex { topic, from } => {
                        let before =
                            self.index.range(..=(topic, from)).next_back().filter(|(key, _)| key.0 == topic);
                        let after = self.index.range((topic, from + 1)..(topic, u64::MAX));
                        let runs = before.into_iter().chain(after).take(4).map(|(_, &run)| run).collect();
                        self.catalog.index_loaded(topic, runs, &mut effects);
                    }
                    Effect::LoadRuns { log, from } => {
                        let durable = self.catalog.log(log).durable();
                        let at = |seq: u64| (seq, Run::of(self.records[&log][index(seq - 1)], None));
                        let runs: Vec<_> = (from..durable).map(at).collect();
                        self.catalog.runs_loaded(log, &runs, &mut effects);
                    }
                    Effect::Readable(_)
                    | Effect::Reportable(_)
                    | Effect::Complete(_)
                    | Effect::Purge(_)
                    | Effect::PurgeVoids(_) => {}
                }
            }
        }
    }

    fn watermark(&self, counter: u64) -> u64 {
        self.catalog.topic(topic(counter)).map_or(0, Topic::watermark)
    }
}

#[allow(clippy::cast_possible_truncation, reason = "small numbers")]
fn index(seq: u64) -> usize {
    seq as usize
}

fn opened(number: u32, log: LogName) -> Fact {
    Fact::LogOpened { number, log, predecessor: None }
}

fn created(counter: u64) -> Fact {
    Fact::TopicCreated { topic: topic(counter), name: format!("t{counter}"), options: vec![9] }
}
