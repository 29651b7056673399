//! Tests of how the leader encodes producers, and when it forgets them.

use trunkline_types::limits::PRODUCER_KEPT_MIN;
use trunkline_types::{ProducerId, ProducerSeq};

use super::*;
use crate::group::{ProducerReference, RunKind};

const TOPIC: TopicId = TopicId(1 << 16);

fn producer_run(sequence: u64, count: u64) -> Run {
    let producer_seq = Some(ProducerSeq { producer: ProducerId([7; 16]), sequence });
    Run { count, ..Run::single(TOPIC, producer_seq) }
}

fn log_report_of(log: LogId, from: u64, runs: &[Run]) -> LogReport {
    let durable_end = from + runs.iter().map(|run| run.count).sum::<u64>();
    LogReport {
        dependencies: Vec::new(),
        log,
        predecessor: None,
        from: Sequence(from),
        durable_end: Sequence(durable_end),
        runs: runs.to_vec(),
    }
}

/// Returns the run kinds of the assignment's first part.
fn kinds(proposal: &Option<Proposal>) -> Vec<RunKind> {
    let Some(Proposal { entry: Entry::Assign(assignment), .. }) = proposal else { return Vec::new() };
    assignment.logs[0].runs.iter().map(|run| run.kind).collect()
}

fn producer_kind(producer: ProducerReference, sequence: u64) -> RunKind {
    RunKind::WithProducer { topic_counter: 1, producer, sequence }
}

#[test]
fn copies_do_not_count_as_pushes() {
    let mut group = Group::new();
    let copy = Run::single(TOPIC, Some(ProducerSeq { producer: ProducerId::RELEASE, sequence: 1 }));
    group.first_reports(&[log_report_of(log(1, 1, 1), 1, &[copy])]);
    assert_eq!(kinds(&group.assign()).len(), 1);
    assert!(group.leader.take_parts_by_writer().is_empty());
}

#[test]
fn producer_uses_shortest_encoding() {
    let mut group = Group::new();
    let log = log(1, 1, 1);
    group.first_reports(&[log_report_of(log, 1, &[producer_run(1, 2), producer_run(9, 1)])]);
    let (first, id) = (group.assign(), ProducerReference::Id(ProducerId([7; 16])));
    assert_eq!(kinds(&first), [producer_kind(id, 1), producer_kind(id, 9)]);
    group.next_reports(&[log_report_of(log, 4, &[producer_run(10, 1), producer_run(3, 1)])]);
    let second = group.assign();
    assert_eq!(
        kinds(&second),
        [RunKind::Continuation, producer_kind(id, 3)],
        "it continues the proposal in flight"
    );
    group.commit(&first.unwrap());
    group.commit(&second.unwrap());
    group.next_reports(&[log_report_of(log, 6, &[producer_run(5, 1), producer_run(4, 2)])]);
    let number = ProducerReference::Number(1);
    assert_eq!(kinds(&group.assign()), [producer_kind(number, 5), producer_kind(number, 4)]);
}

#[test]
fn new_leader_continues_ordered_run() {
    let mut group = Group::new();
    let log = log(1, 1, 1);
    group.first_reports(&[log_report_of(log, 1, &[producer_run(1, 2)])]);
    group.assign_all();
    group.leader = Leader::new(group.leader.replicas.clone());
    for store in [1, 3] {
        group.first_report(store, 2, vec![log_report_of(log, 3, &[producer_run(3, 2)])]);
    }
    let proposal = group.assign();
    assert_eq!(kinds(&proposal), [RunKind::Continuation]);
    group.commit(&proposal.unwrap());
    assert_eq!(group.state.producers().get(TOPIC, 1).map(|producer| producer.sequences.len()), Some(4));
}

#[test]
fn lost_run_is_proposed_in_full() {
    let mut group = Group::new();
    let log = log(1, 1, 1);
    group.first_reports(&[log_report_of(log, 1, &[producer_run(1, 2)])]);
    let lost = group.assign().unwrap();
    group.next_reports(&[log_report_of(log, 3, &[producer_run(3, 2)])]);
    let second = group.assign().unwrap();
    assert_eq!(kinds(&Some(second.clone())), [RunKind::Continuation]);
    group.leader.completed(&group.state, lost.id, false);
    group.apply(&second.entry);
    assert_eq!(group.ordered(log), 1, "it continues a lost proposal");
    group.assign_all();
    group.apply(&second.entry);
    assert_eq!((group.ordered(log), group.state.topics().get(TOPIC).unwrap().next_id), (5, MessageId(5)));
}

/// Returns a group with an expired producer, in which all four stores are up to date.
fn idle_group() -> Group {
    let mut group = Group::new();
    let log = log(1, 1, 1);
    for store in STORES {
        group.first_report(store, 1, vec![log_report_of(log, 1, &[producer_run(1, 2)])]);
    }
    group.assign_all();
    let config_index = group.state.topics().get(TOPIC).unwrap().config_index;
    let retention = Retention { age_ms: 1_000, ..Retention::default() };
    group.apply(&Entry::ConfigureTopic { topic: TOPIC, config_index, options: vec![Vec::new()], retention });
    let now = u64::try_from(PRODUCER_KEPT_MIN.as_millis()).unwrap();
    group.apply(&Entry::Assign(Assignment { time: Some(EntryTime::at(now)), ..Assignment::default() }));
    STORES.into_iter().for_each(|store| group.sync_store(store, 3));
    group
}

impl Group {
    /// Sends a store's once-per-second progress report and a matching digest.
    fn sync_store(&mut self, store: u64, durable_end: u64) {
        self.progress(store, self.index, &[]);
        let store_digest = digest([(log(1, 1, 1), Sequence(durable_end))]);
        assert_eq!(self.check_digest(store, store_digest), ReportOutcome::Accepted);
    }

    fn forgets(&mut self) -> bool {
        self.periodic_tasks().iter().any(|entry| matches!(entry, Entry::ForgetProducers { .. }))
    }
}

#[test]
fn expired_producer_is_forgotten() {
    let mut group = idle_group();
    assert!(group.forgets());
    assert_eq!(group.state.producers().in_topic(TOPIC).count(), 0);
    assert!(!group.forgets(), "there is none left");
}

#[test]
fn possible_stragglers_keep_producer() {
    type Change = fn(&mut Group);
    let cases: [(&str, Change); 6] = [
        ("the bucket's replicas are being switched", |group| {
            group.leader.set_replicas(group.leader.replicas.clone().with_switching_buckets([BUCKET].into()));
        }),
        ("a store has disconnected", |group| group.leader.disconnected(source(4), 1)),
        ("its event index is behind", |group| group.progress(4, 1, &[])),
        ("its new session has no digest yet", |group| {
            group.first_report(4, 2, vec![]);
            group.progress(4, group.index, &[]);
        }),
        ("it alone has a straggler", |group| {
            group.next_report(4, 1, vec![log_report_of(log(4, 1, 1), 1, &[producer_run(1, 1)])]);
        }),
        ("it has records without reported runs", |group| {
            group.next_report(
                4,
                1,
                vec![LogReport { durable_end: Sequence(9), ..log_report_of(log(4, 1, 1), 1, &[run(1, 1)]) }],
            );
        }),
    ];
    for (name, change) in cases {
        let mut group = idle_group();
        change(&mut group);
        assert!(!group.forgets(), "{name}");
        assert_eq!(group.state.producers().in_topic(TOPIC).count(), 1, "{name}");
    }
    let mut group = idle_group();
    group.next_report(4, 1, vec![log_report_of(log(4, 1, 1), 1, &[run(1, 1)])]);
    assert!(group.forgets(), "its unordered record has no producer");
}

#[test]
fn recent_producer_is_kept() {
    let mut group = idle_group();
    for store in STORES {
        let other = Run {
            producer_seq: Some(ProducerSeq { producer: ProducerId([8; 16]), sequence: 1 }),
            ..producer_run(1, 1)
        };
        group.next_report(store, 1, vec![log_report_of(log(1, 1, 1), 3, &[other])]);
    }
    group.assign_all();
    STORES.into_iter().for_each(|store| group.sync_store(store, 4));
    assert!(group.forgets(), "the first one");
    let kept: Vec<_> = group.state.producers().in_topic(TOPIC).map(|(_, producer)| producer.id).collect();
    assert_eq!(kept, [ProducerId([8; 16])]);
}
