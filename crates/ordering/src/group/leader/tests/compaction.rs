//! Tests of the compaction steps that the leader proposes and the state applies.

use trunkline_types::ProducerId;
use trunkline_types::compaction::Compaction;
use trunkline_types::transactions::{Advance, TransactionNumber};

use super::*;
use crate::group::{
    CompactionBounds, CompactionPolicy, OrderEvent, ProducerReference, RunKind, TopicProgress, WrittenCopies,
};

const POLICY: CompactionPolicy =
    CompactionPolicy { tombstone_ms: 100_000, lag_min_ms: 0, lag_max_ms: u64::MAX };

/// A group whose second topic is compacted, and its retention time.
struct Fixture {
    group: Group,
    topic: TopicId,
    now_ms: u64,
}

impl Fixture {
    /// Returns a topic with the IDs 1 to 10.
    fn new(policy: CompactionPolicy) -> Self {
        let mut fixture = Self { group: Group::new(), topic: TopicId::new(2, BUCKET), now_ms: 1_000_000 };
        fixture
            .group
            .create_with_retention("table", Retention { compaction: Some(policy), ..Retention::default() });
        fixture.push();
        fixture
    }

    fn assign(&mut self, kind: RunKind, count: u64) {
        self.assign_runs(vec![PartRun { kind, count, batch_continues: false, seen_below: MessageId(0) }]);
    }

    fn assign_runs(&mut self, runs: Vec<PartRun>) {
        let from = self.group.state.logs().first_unordered(&log(1, 1, 1)).unwrap_or(Sequence(1));
        let logs = vec![LogPart {
            log: LogReference::Id { log_id: log(1, 1, 1), predecessor: None },
            from,
            runs,
            after: Vec::new(),
        }];
        let time = Some(EntryTime::at(self.now_ms));
        self.group.apply(&Entry::Assign(Assignment { map_version: 1, time, drop_events_through: 0, logs }));
    }

    /// Assigns ten IDs, and reports them from both datacenters.
    fn push(&mut self) {
        self.assign(RunKind::Topic(2), 10);
        self.report(&[1, 3]);
    }

    fn copy(&mut self, producer: ProducerId, sequence: u64, count: u64) {
        let (topic_counter, producer) =
            (self.topic.compacted_log().counter(), ProducerReference::Id(producer));
        self.assign(RunKind::WithProducer { topic_counter, producer, sequence }, count);
    }

    /// Reports that `stores` have all records.
    fn report(&mut self, stores: &[u64]) {
        for &store in stores {
            let topics = self.group.state.topics().iter().map(|topic| {
                let (readable_end, excess_below) = (topic.next_id, topic.earliest_id);
                (topic.id, TopicProgress { readable_end, excess_below, bytes_limit: topic.retention.bytes })
            });
            let (topics, event_index) = (topics.collect(), self.group.index);
            self.group
                .leader
                .progress(source(store), StoreProgress { topics, event_index, ..StoreProgress::default() });
        }
    }

    fn step(&mut self, step: CompactionStep) -> CompactionOutcome {
        let time = EntryTime::at(self.now_ms);
        let entry = match self.group.leader.compaction_entry(&self.group.state, 1, time, self.topic, step) {
            Ok(entry) => Entry::decode(&entry.encode()).unwrap(),
            Err(outcome) => return outcome,
        };
        let ApplyResult::Compaction(outcome) = self.group.apply(&entry) else { panic!("unexpected result") };
        assert_eq!(GroupState::restore(LAYOUT, &self.group.state.snapshot()).as_ref(), Ok(&self.group.state));
        outcome
    }

    fn begin(&mut self, store: u64) -> Option<(CompactionBounds, u64)> {
        match self.step(CompactionStep::Begin { store: NodeId(store), below_max: MessageId::MAX }) {
            CompactionOutcome::Begun { bounds, first_number } => Some((bounds, first_number)),
            _ => None,
        }
    }

    fn finish(&mut self, first_number: u64, count: u64) -> CompactionOutcome {
        let written = WrittenCopies { first_number, count, excess_below: MessageId(0), bytes_limit: 0 };
        self.step(CompactionStep::Finish(written))
    }

    /// Runs a whole compaction that keeps three messages.
    fn compact(&mut self) -> CompactionBounds {
        let (bounds, number) = self.begin(1).unwrap();
        self.copy(ProducerId::COMPACTION, number, 3);
        self.report(&[1, 3]);
        assert_eq!(self.finish(number, 3), CompactionOutcome::Finished);
        bounds
    }

    fn configure(&mut self, retention: Retention) {
        let (topic, config_index) =
            (self.topic, self.group.state.topics().get(self.topic).unwrap().config_index);
        self.group.apply(&Entry::ConfigureTopic {
            topic,
            config_index,
            options: vec![Vec::new()],
            retention,
        });
    }

    fn trim(&mut self) {
        self.report(&[1, 3]);
        if let Some(proposal) =
            self.group.leader.propose_trim(&self.group.state, 1, EntryTime::at(self.now_ms))
        {
            self.group.commit(&proposal);
        }
    }

    /// Returns the first readable ID, the first uncompacted ID, and the first and the next position.
    fn ids(&self) -> [u64; 4] {
        let [topic, log] =
            [self.topic, self.topic.compacted_log()].map(|id| self.group.state.topics().get(id).unwrap());
        [topic.first_readable_id(), topic.earliest_id, log.earliest_id, log.next_id].map(|id| id.0)
    }
}

#[test]
fn compaction_stops_at_an_open_transaction() {
    let mut fixture = Fixture::new(POLICY);
    let advance = Advance { number: TransactionNumber(7), admits: true, ..Advance::default() };
    fixture.group.apply(&Entry::AdvanceTransaction(advance));
    let producer = ProducerReference::Id(ProducerId::of_transactional(1, 0));
    let kind = RunKind::WithProducer { topic_counter: 2, producer, sequence: 1 };
    fixture.assign_runs(vec![PartRun { kind, count: 1, batch_continues: false, seen_below: MessageId(7) }]);
    fixture.push();
    assert_eq!(fixture.compact().below, MessageId(11));
}

#[test]
fn compaction_waits_for_every_datacenter() {
    let mut fixture = Fixture::new(POLICY);
    fixture.assign(RunKind::Topic(2), 5);
    fixture.report(&[1]);
    let (bounds, number) = fixture.begin(1).unwrap();
    assert_eq!(bounds.below, MessageId(11), "the second datacenter lacks the later IDs");
    fixture.copy(ProducerId::COMPACTION, number, 3);
    fixture.report(&[1, 2]);
    assert_eq!((fixture.finish(number, 3), fixture.begin(1)), (CompactionOutcome::Waiting, None));
    fixture.report(&[4]);
    assert_eq!(fixture.finish(number, 2), CompactionOutcome::Refused);
    assert_eq!([(); 2].map(|()| fixture.finish(number, 3)), [CompactionOutcome::Finished; 2]);
    assert_eq!(fixture.ids(), [1, 11, 1, 4]);
    let events = fixture.group.state.history().iter().last().unwrap().events.clone();
    assert!(matches!(events[..], [OrderEvent::Compacted { .. }, OrderEvent::Trimmed { .. }]), "{events:?}");
    fixture.compact();
    assert_eq!(fixture.ids(), [1, 16, 4, 7]);
    fixture.group.apply(&Entry::DeleteTopic { topic: fixture.topic });
    assert_eq!(fixture.group.state.topics().iter().count(), 1);
}

#[test]
fn replaced_writer_gets_no_positions() {
    let mut fixture = Fixture::new(POLICY);
    fixture.copy(ProducerId::COMPACTION, 1, 1);
    let (_, old) = fixture.begin(1).unwrap();
    fixture.now_ms += 50_000;
    fixture.copy(ProducerId::COMPACTION, old, 2);
    fixture.report(&[1, 3]);
    fixture.now_ms += 59_999;
    assert_eq!(fixture.begin(3), None);
    fixture.now_ms += 1;
    let (_, new) = fixture.begin(3).unwrap();
    fixture.copy(ProducerId::COMPACTION, old + 2, 5);
    fixture.copy(ProducerId::RESTORE, 3, 5);
    fixture.copy(ProducerId::COMPACTION, new, 1);
    fixture.trim();
    assert_eq!((fixture.ids(), fixture.finish(old, 1)), ([1, 1, 3, 4], CompactionOutcome::Refused));
    fixture.configure(Retention::default());
    fixture.trim();
    assert_eq!((fixture.ids(), fixture.finish(new, 1)), ([1, 1, 4, 4], CompactionOutcome::Refused));
}

#[test]
fn repeated_failures_are_delayed_and_their_copies_are_trimmed() {
    let mut fixture = Fixture::new(POLICY);
    fixture.compact();
    for delay_ms in [0, 0, 0, 60_000, 120_000] {
        let (_, number) = fixture.begin(1).unwrap();
        fixture.copy(ProducerId::COMPACTION, number, 2);
        fixture.report(&[1, 3]);
        if delay_ms > 0 {
            fixture.now_ms += delay_ms - 1;
            assert_eq!(fixture.begin(1), None);
            fixture.now_ms += 1;
        }
    }
    fixture.compact();
    assert_eq!(fixture.ids(), [1, 11, 14, 17]);
    assert!(fixture.begin(1).is_some());
}

#[test]
fn minimum_lag_bounds_a_compaction() {
    let policy = CompactionPolicy { lag_min_ms: 10_000, ..POLICY };
    let mut fixture = Fixture::new(policy);
    assert_eq!(fixture.begin(1), None);
    fixture.now_ms += 10_000;
    fixture.push();
    let (bounds, number) = fixture.begin(1).unwrap();
    assert_eq!(bounds.below, MessageId(11));
    fixture.copy(ProducerId::COMPACTION, number, 1);
    fixture.report(&[1, 3]);
    let compaction = Some(CompactionPolicy { lag_min_ms: 20_000, ..policy });
    fixture.configure(Retention { compaction, ..Retention::default() });
    assert_eq!(fixture.finish(number, 1), CompactionOutcome::Refused);
}

#[test]
fn store_bounds_its_compaction() {
    let step = CompactionStep::Begin { store: NodeId(1), below_max: MessageId(7) };
    let outcome = Fixture::new(POLICY).step(step);
    assert!(matches!(outcome, CompactionOutcome::Begun { bounds, .. } if bounds.below.0 == 7), "{outcome:?}");
}

#[test]
fn tombstones_stay_between_once_and_twice_their_retention() {
    let mut fixture = Fixture::new(POLICY);
    // Compaction n covers the IDs below 10 n + 11. Five of them take as long as the retention.
    for n in 0..20_u64 {
        let removed = fixture.compact().tombstones_below.0;
        let covered = |ago: u64| n.checked_sub(ago).map_or(0, |n| 10 * n + 11);
        assert!((covered(10)..=covered(5)).contains(&removed), "compaction {n}: {removed}");
        fixture.now_ms += 20_000;
        fixture.push();
    }
    fixture.compact();
    fixture.now_ms += POLICY.tombstone_ms;
    assert_eq!(fixture.compact().tombstones_below, MessageId(211), "an idle topic loses all of them");
}

#[test]
fn trims_apply_on_both_sides_of_the_compacted_ids() {
    let mut fixture = Fixture::new(POLICY);
    fixture.configure(Retention { bytes: 1 << 20, compaction: Some(POLICY), ..Retention::default() });
    fixture.compact();
    fixture.push();
    fixture.trim();
    assert_eq!(fixture.ids(), [1, 11, 1, 4], "no message exceeds the size limit");
    for (below, expected) in [(5, [5, 11, 1, 4]), (11, [11, 11, 4, 4]), (13, [13, 13, 4, 4])] {
        fixture.group.apply(&Entry::RequestTrim { topic: fixture.topic, below: MessageId(below) });
        fixture.trim();
        assert_eq!(fixture.ids(), expected);
    }
}

/// Returns a topic that was restored with three messages below ID 50.
fn restored() -> Fixture {
    let mut fixture = Fixture { group: Group::new(), topic: TopicId::new(2, BUCKET), now_ms: 1_000_000 };
    let [earliest, below, first_position, end_position] = [2, 50, 1, 4].map(MessageId);
    let compactions =
        vec![(0, Compaction { earliest, below, tombstones_below: below, first_position, end_position })];
    let partitions = vec![(Vec::new(), below)];
    fixture.group.apply(&Entry::RestoreTopic {
        name: "t".to_owned(),
        partitions,
        counter_min: 1,
        compactions,
    });
    for (position, count) in [(2, 1), (1, 2), (1, 3), (4, 1)] {
        fixture.copy(ProducerId::RESTORE, position, count);
    }
    fixture
}

#[test]
fn restored_tombstones_stay_until_readers_can_notice_their_removal() {
    let mut fixture = restored();
    fixture.configure(Retention { compaction: Some(POLICY), ..Retention::default() });
    fixture.report(&[1, 3]);
    fixture.compact();
    fixture.now_ms += POLICY.tombstone_ms;
    fixture.push();
    assert_eq!(fixture.compact().tombstones_below, MessageId(0));
    fixture.now_ms += POLICY.tombstone_ms;
    assert_eq!(fixture.compact().tombstones_below, MessageId(60));
}

#[test]
fn restored_gaps_age_from_their_restore() {
    let mut fixture = restored();
    fixture.configure(Retention { age_ms: 1_000, ..Retention::default() });
    fixture.trim();
    assert_eq!(fixture.ids(), [2, 50, 1, 4]);
    fixture.now_ms += 1_000;
    fixture.trim();
    assert_eq!(fixture.ids(), [50, 50, 4, 4]);
}
