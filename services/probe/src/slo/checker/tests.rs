//! Tests of the violations that the topic checker finds.

use PayloadKind::Own;

use super::*;
use crate::slo::indicator::Operation;
use crate::slo::schedule::OLD_MESSAGE_AGE;
use crate::slo::schedule::RETENTION;

const NYC: usize = 0;
const SEA: usize = 1;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A checker and a clock for a topic that nyc and sea use.
struct Fixture {
    checker: TopicChecker,
    now: Duration,
}

impl Fixture {
    fn new() -> Self {
        Self { checker: TopicChecker::new(2), now: Duration::ZERO }
    }

    fn step(&mut self, event: TopicEvent) -> Vec<Finding> {
        let mut findings = Vec::new();
        self.checker.step(self.now, event, &mut findings);
        findings
    }

    /// Processes an event and returns only the violations.
    fn violations(&mut self, event: TopicEvent) -> Vec<Violation> {
        let violation = |finding| match finding {
            Finding::Violation { violation, .. } => Some(violation),
            _ => None,
        };
        self.step(event).into_iter().filter_map(violation).collect()
    }

    /// Starts a push in nyc at the current time.
    fn push(&mut self, number: u64) {
        let operation = Operation::PushLocal;
        let push = PlannedPush {
            number,
            at: self.now,
            datacenter: NYC,
            topic: 0,
            operation,
            bytes: 100,
            has_producer_id: true,
        };
        assert_eq!(self.step(TopicEvent::PushStarted(push)), []);
    }

    fn pushed(&mut self, number: u64) {
        self.push(number);
        assert_eq!(self.step(stored(number, None)), []);
    }
}

fn stored(number: u64, id: Option<u64>) -> TopicEvent {
    TopicEvent::PushFinished {
        number,
        status: PushStatus::Stored { id, receipt: Some(format!("receipt of {number}")) },
    }
}

/// Returns a read of `contents` at consecutive IDs starting at `first`.
fn read(reader: usize, first: u64, contents: &[PayloadKind]) -> TopicEvent {
    let messages: Vec<_> = (first..).zip(contents.iter().copied()).collect();
    let next = first + messages.len() as u64;
    TopicEvent::Read { reader, started_at: Duration::ZERO, messages, expired: Vec::new(), next }
}

fn popped(id: u64, content: PayloadKind) -> TopicEvent {
    TopicEvent::Popped { consumer: SEA, messages: vec![(id, content)], expired: Vec::new() }
}

#[test]
fn freshness_is_sampled_once_per_datacenter() {
    let mut topic = Fixture::new();
    topic.pushed(5);
    let fresh = |to| {
        Finding::Freshness(FreshnessSample {
            number: 5,
            from: NYC,
            to,
            started_at: Duration::ZERO,
            reading_since: Some(secs(0)),
        })
    };
    assert_eq!(topic.step(read(NYC, 1, &[Own(5)])), [fresh(NYC)]);
    assert!(topic.checker.is_waiting());
    assert_eq!(topic.step(read(SEA, 1, &[Own(5)])), [fresh(SEA)]);
    assert!(topic.checker.messages.is_empty() && !topic.checker.is_waiting());
    assert_eq!(topic.step(popped(1, Own(5))), []);
}

#[test]
fn reads_reveal_violations() {
    use Violation::{Corrupted, Duplicated, Gap, Phantom, Reordered};
    // Messages 1 to 3 are pushed. nyc reads IDs 1 and 2, and sea reads the contents in the table.
    let table: [(&[PayloadKind], &[Violation]); 9] = [
        (&[Own(1), Own(2), Own(3)], &[]),
        (&[PayloadKind::EarlierRun, Own(2)], &[Reordered]),
        (&[Own(2), Own(1)], &[Reordered, Reordered]),
        (&[Own(1), PayloadKind::Corrupted], &[Corrupted]),
        (&[Own(1), Own(2), PayloadKind::Corrupted], &[Corrupted]),
        (&[Own(1), Own(2), Own(2)], &[Duplicated]),
        (&[Own(1), Own(2), Own(9)], &[Phantom]),
        (&[Own(1), Own(2), PayloadKind::OtherTopic], &[Phantom]),
        (&[Own(1), Own(2), PayloadKind::EarlierRun], &[]),
    ];
    for (contents, violations) in table {
        let mut topic = Fixture::new();
        (1..=3).for_each(|number| topic.pushed(number));
        assert_eq!(topic.violations(read(NYC, 1, &[Own(1), Own(2)])), []);
        assert_eq!(topic.violations(read(SEA, 1, contents)), violations, "{contents:?}");
        let next = contents.len() as u64 + 1;
        assert_eq!(
            topic.violations(read(SEA, next + 1, &[PayloadKind::EarlierRun])),
            [Gap],
            "{next} is skipped"
        );
    }
}

#[test]
fn push_results_must_match_reads() {
    let mut topic = Fixture::new();
    (1..=4).for_each(|number| topic.push(number));
    assert_eq!(topic.violations(stored(1, Some(1))), []);
    assert_eq!(topic.violations(read(NYC, 1, &[Own(1), Own(2), Own(3)])), []);
    assert_eq!(topic.violations(stored(2, Some(2))), []);
    assert_eq!(topic.violations(stored(4, Some(3))), [Violation::Reordered], "ID 3 holds message 3");
    let rejected = TopicEvent::PushFinished { number: 3, status: PushStatus::Rejected };
    assert_eq!(topic.violations(rejected), [Violation::Phantom], "it was read");
    topic.push(5);
    assert_eq!(topic.violations(TopicEvent::PushFinished { number: 5, status: PushStatus::Rejected }), []);
    assert_eq!(topic.violations(read(NYC, 4, &[Own(5)])), [Violation::Phantom]);
}

#[test]
fn later_push_needs_higher_id() {
    let mut topic = Fixture::new();
    topic.push(1);
    assert_eq!(topic.violations(stored(1, Some(7))), []);
    topic.push(2);
    assert_eq!(topic.violations(read(NYC, 6, &[Own(2), Own(1)])), [Violation::Reordered]);
}

#[test]
fn only_receipt_proves_loss() {
    let mut topic = Fixture::new();
    assert_eq!(topic.step(read(NYC, 1, &[])), []);
    topic.pushed(1);
    topic.push(2);
    topic.now = READ_TIMEOUT - secs(1);
    assert_eq!(topic.step(TopicEvent::Tick), []);
    topic.now = READ_TIMEOUT;
    let fresh = |to, watched| {
        Finding::Freshness(FreshnessSample {
            number: 1,
            from: NYC,
            to,
            started_at: Duration::ZERO,
            reading_since: watched,
        })
    };
    let ask = Finding::LookUpReceipt { number: 1, receipt: "receipt of 1".to_owned() };
    let late = [fresh(NYC, Some(secs(0))), fresh(SEA, None), ask.clone()];
    assert_eq!(topic.step(TopicEvent::Tick), late, "nothing is known of 2");
    assert_eq!((topic.checker.overdue(topic.now, READ_TIMEOUT), topic.step(TopicEvent::Tick)), (1, vec![]));
    assert_eq!(topic.step(TopicEvent::Receipt { number: 1, status: ReceiptStatus::Pending }), []);
    topic.now += secs(30);
    assert_eq!(topic.step(TopicEvent::Tick), [ask]);
    let never = TopicEvent::Receipt { number: 1, status: ReceiptStatus::NeverStored };
    assert_eq!(topic.violations(never), [Violation::Lost]);
    topic.now += secs(30);
    assert_eq!((topic.checker.overdue(topic.now, READ_TIMEOUT), topic.step(TopicEvent::Tick)), (0, vec![]));
    assert_eq!(topic.step(read(NYC, 1, &[Own(1), Own(2)])).len(), 1, "2 is fresh, 1 was late already");
}

#[test]
fn archived_message_is_not_overdue() {
    let mut topic = Fixture::new();
    topic.pushed(1);
    topic.now = READ_TIMEOUT;
    assert_eq!(topic.checker.overdue(topic.now, READ_TIMEOUT), 1);
    assert_eq!(topic.step(TopicEvent::Receipt { number: 1, status: ReceiptStatus::Archived }), []);
    assert_eq!(topic.checker.overdue(topic.now, READ_TIMEOUT), 0);
}

#[test]
fn failed_read_resets_reading_since() {
    let mut topic = Fixture::new();
    assert_eq!(topic.step(read(SEA, 1, &[])), []);
    assert_eq!(topic.step(TopicEvent::ReadFailed { reader: SEA }), []);
    topic.pushed(1);
    let event = TopicEvent::Read {
        reader: SEA,
        started_at: secs(9),
        messages: vec![(1, Own(1))],
        expired: Vec::new(),
        next: 2,
    };
    let fresh = FreshnessSample {
        number: 1,
        from: NYC,
        to: SEA,
        started_at: Duration::ZERO,
        reading_since: Some(secs(9)),
    };
    assert_eq!(topic.step(event), [Finding::Freshness(fresh)]);
}

#[test]
fn consumer_gaps_and_redeliveries_are_found() {
    let mut topic = Fixture::new();
    let own = Own(1);
    for (event, violations) in [
        (popped(8, own), vec![]),
        (popped(9, own), vec![]),
        (popped(8, own), vec![]),
        (TopicEvent::Acked { consumer: SEA, ids: vec![8] }, vec![]),
        (popped(9, own), vec![]),
        (popped(8, own), vec![Violation::RedeliveredAfterAck]),
        (popped(11, own), vec![Violation::Gap]),
        (popped(12, own), vec![]),
        // Messages that an earlier client received but did not acknowledge are redelivered later.
        (TopicEvent::Acked { consumer: SEA, ids: vec![11, 12] }, vec![]),
        (popped(7, own), vec![]),
        (popped(12, own), vec![Violation::RedeliveredAfterAck]),
        (TopicEvent::FailedOver { consumer: SEA }, vec![]),
        (popped(12, own), vec![]),
        (popped(14, own), vec![Violation::Gap]),
        (TopicEvent::Acked { consumer: SEA, ids: vec![12] }, vec![]),
        (popped(12, own), vec![Violation::RedeliveredAfterAck]),
        (TopicEvent::Subscribed { consumer: SEA }, vec![]),
        (popped(12, own), vec![]),
        (popped(14, own), vec![Violation::Gap]),
    ] {
        assert_eq!(topic.violations(event.clone()), violations, "{event:?}");
    }
}

#[test]
fn messages_that_an_earlier_run_consumed_are_no_gap() {
    let mut topic = Fixture::new();
    // One earlier run left 5 unacknowledged, and the next one acknowledged 6 and 7.
    assert_eq!(topic.violations(popped(5, PayloadKind::EarlierRun)), []);
    assert_eq!(topic.violations(popped(8, Own(1))), []);
    assert_eq!(topic.violations(popped(10, Own(3))), [Violation::Gap]);
}

#[test]
fn premature_expiry_is_a_gap() {
    let after_a_gap = |reader| TopicEvent::Read {
        reader,
        started_at: Duration::ZERO,
        messages: vec![(5, PayloadKind::EarlierRun)],
        expired: vec![2..5],
        next: 6,
    };
    let mut topic = Fixture::new();
    for reader in [NYC, SEA] {
        assert_eq!(topic.violations(read(reader, 1, &[PayloadKind::EarlierRun])), []);
    }
    topic.now = RETENTION - secs(1);
    assert_eq!(topic.violations(after_a_gap(NYC)), [Violation::Gap]);
    topic.now = RETENTION;
    assert_eq!(topic.violations(after_a_gap(SEA)), []);
}

#[test]
fn old_message_must_be_intact() {
    let mut topic = Fixture::new();
    topic.pushed(1);
    assert_eq!(topic.violations(read(SEA, 1, &[Own(1)])), []);
    assert_eq!(topic.checker.old_message_id(OLD_MESSAGE_AGE - secs(1)), None);
    assert_eq!(topic.checker.old_message_id(OLD_MESSAGE_AGE), Some(1));
    let again = |content| TopicEvent::ReadAgain { messages: vec![(1, content)], expired: Vec::new() };
    assert_eq!(topic.violations(again(Own(1))), []);
    assert_eq!(topic.violations(again(PayloadKind::Corrupted)), [Violation::Corrupted]);
    let gone = TopicEvent::ReadAgain { messages: Vec::new(), expired: vec![1..2] };
    assert_eq!(topic.violations(gone), [Violation::Lost]);
}

#[test]
fn expiry_after_long_outage_is_allowed() {
    let mut topic = Fixture::new();
    assert_eq!(topic.violations(read(SEA, 1, &[PayloadKind::EarlierRun])), []);
    topic.now = RETENTION;
    for expired in [Vec::new(), vec![2..9]] {
        let next = expired.last().map_or(2, |range: &Range<u64>| range.end);
        let nothing =
            TopicEvent::Read { reader: SEA, started_at: topic.now, messages: Vec::new(), expired, next };
        assert_eq!(topic.violations(nothing), [], "reads succeeded throughout the outage");
        topic.now += secs(20);
    }
}

#[test]
fn duplicate_is_found_after_pop() {
    let mut topic = Fixture::new();
    topic.pushed(1);
    assert_eq!(topic.violations(popped(1, Own(1))), []);
    assert_eq!(topic.violations(popped(2, Own(1))), []);
    assert_eq!(topic.violations(read(SEA, 1, &[Own(1)])), []);
    assert_eq!(topic.violations(read(NYC, 1, &[Own(1), Own(1)])), [Violation::Duplicated]);
    assert_eq!(topic.violations(read(SEA, 2, &[Own(1)])), []);
}

#[test]
fn eviction_causes_no_false_violations() {
    let mut topic = Fixture::new();
    let many = MESSAGES_MAX as u64 + 10;
    (1..=many).for_each(|number| topic.pushed(number));
    let all: Vec<PayloadKind> = (1..=many).map(Own).collect();
    assert_eq!(topic.violations(read(NYC, 1, &all)), []);
    assert_eq!(topic.violations(read(SEA, 1, &all)), []);
    assert!(topic.checker.messages.is_empty() && topic.checker.ids.len() <= IDS_MAX);
    assert_eq!(topic.violations(popped(1, Own(1))), []);
}
