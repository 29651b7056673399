//! Tests of the catalog together with its reports and progress reports.

mod archive;
mod buckets;
mod closed_logs;
mod dependencies;
mod events;
mod histories;
mod producers;
mod reports;
mod trims;

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_types::{Bucket, Incarnation, Lane, LogId, MessageId, NodeId, Ordinal, Sequence, TopicId};

use super::*;
use crate::group::{OrderedRun, digest};

const GROUP: u16 = 0;

fn log_id(node: u64, ordinal: u32) -> LogId {
    let incarnation = Incarnation { counter: 1, random: 7 };
    LogId { bucket: Bucket(0), node: NodeId(node), incarnation, lane: Lane(0), ordinal: Ordinal(ordinal) }
}

fn topic(counter: u64) -> TopicId {
    TopicId::new(counter, Bucket(0))
}

fn run(counter: u64, first_id: u64, count: u64) -> OrderedRun {
    OrderedRun { topic: topic(counter), first_id: MessageId(first_id), count, producer_seq: None }
}

/// A catalog with an in-memory disk.
struct Store {
    catalog: Catalog,
    index: BTreeMap<(TopicId, MessageId), IndexRun>,
    records: BTreeMap<LogNo, Vec<TopicId>>,
    /// Staged changes that have not been published.
    unpublished: Vec<StagedChange>,
    event_index: u64,
}

impl Store {
    fn new() -> Self {
        let catalog = Catalog::new(vec![true], 1);
        Self {
            catalog,
            index: BTreeMap::new(),
            records: BTreeMap::new(),
            unpublished: Vec::new(),
            event_index: 0,
        }
    }

    fn stage_events(&mut self, events: Vec<OrderEvent>) -> Result<(), InconsistentEvent> {
        self.event_index += 1;
        let mut rows = Vec::new();
        let at = EntryEvents { index: self.event_index, commit_time_ms: 0, events };
        let result = self.catalog.stage(GROUP, at, &mut rows, &mut self.unpublished);
        for row in rows {
            if let RowWrite::Index { topic, run } = row {
                self.index.insert((topic, run.first), run);
            }
        }
        result
    }

    fn stage(&mut self, events: Vec<OrderEvent>) {
        self.stage_events(events).unwrap();
    }

    fn publish(&mut self) {
        let mut effects = Vec::new();
        let changes = std::mem::take(&mut self.unpublished);
        self.catalog.publish(&changes, &mut effects);
        self.run_effects(effects);
    }

    fn accept(&mut self, log: LogId, topics: &[TopicId]) -> LogNo {
        let no = self.catalog.logs_mut().open(log, None, &mut Vec::new());
        let from = self.catalog.log(no).accepted_end();
        let records: Vec<Run> = topics.iter().map(|&topic| Run::single(topic, None)).collect();
        assert_eq!(
            self.catalog.logs_mut().accept(no, from, &records, &[]),
            AcceptResult::New(from..from + topics.len() as u64)
        );
        self.records.entry(no).or_default().extend(topics);
        no
    }

    fn written(&mut self, no: LogNo, end: u64) {
        let mut effects = Vec::new();
        self.catalog.written(no, Sequence(end), &mut effects);
        self.run_effects(effects);
    }

    /// Performs the requested disk reads, as the driver would.
    fn run_effects(&mut self, mut effects: Vec<CatalogEffect>) {
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                match effect {
                    CatalogEffect::LoadIndex { topic, from } => {
                        let before =
                            self.index.range(..=(topic, from)).next_back().filter(|(key, _)| key.0 == topic);
                        let after = self.index.range((topic, from + 1)..(topic, MessageId::MAX));
                        let runs = before.into_iter().chain(after).take(4).map(|(_, &run)| run).collect();
                        self.catalog.index_loaded(topic, runs, &mut effects);
                    }
                    CatalogEffect::LoadRuns { log, from } => {
                        let durable = self.catalog.log(log).durable_end();
                        let at =
                            |seq: Sequence| (seq, Run::single(self.records[&log][index(seq.0 - 1)], None));
                        let runs: Vec<_> = from.up_to(durable).map(at).collect();
                        self.catalog.logs_mut().runs_loaded(log, &runs, &[], &mut effects);
                    }
                    CatalogEffect::Readable(_)
                    | CatalogEffect::Reportable(_)
                    | CatalogEffect::Complete(_)
                    | CatalogEffect::Purge(_)
                    | CatalogEffect::PurgeDiscarded(_) => {}
                }
            }
        }
    }

    fn watermark(&self, counter: u64) -> u64 {
        self.catalog.topic(topic(counter)).map_or(0, |topic| topic.watermark().0)
    }
}

#[allow(clippy::cast_possible_truncation, reason = "small numbers")]
fn index(seq: u64) -> usize {
    seq as usize
}

fn opened(number: u32, log: LogId) -> OrderEvent {
    OrderEvent::LogOpened { number, log, predecessor: None }
}

fn created(counter: u64) -> OrderEvent {
    OrderEvent::TopicCreated {
        topic: topic(counter),
        name: format!("t{counter}"),
        options: vec![9],
        retention: None,
    }
}

fn ordered(number: u32, from: u64, runs: Vec<OrderedRun>) -> OrderEvent {
    OrderEvent::Ordered { number, bucket: None, from: Sequence(from), runs }
}

fn closed_at(number: u32, end: u64) -> OrderEvent {
    OrderEvent::LogClosed { number, log: None, end: Sequence(end) }
}
