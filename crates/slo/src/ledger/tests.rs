//! Tests of the violations that the topic checker finds.

use Content::Own;

use super::*;
use crate::indicator::Operation;
use crate::schedule::OLD;

const NYC: usize = 0;
const SEA: usize = 1;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A checker and a clock for a topic that nyc and sea use.
struct Topic {
    ledger: Ledger,
    now: Duration,
}

impl Topic {
    fn new() -> Self {
        Self { ledger: Ledger::new(2), now: Duration::ZERO }
    }

    fn hears(&mut self, heard: Heard) -> Vec<Finding> {
        let mut findings = Vec::new();
        self.ledger.step(self.now, heard, &mut findings);
        findings
    }

    /// Processes an event and returns only the violations.
    fn wrongs(&mut self, heard: Heard) -> Vec<Violation> {
        let violation = |finding| match finding {
            Finding::Wrong { violation, .. } => Some(violation),
            _ => None,
        };
        self.hears(heard).into_iter().filter_map(violation).collect()
    }

    /// Starts a push in nyc at the current time.
    fn push(&mut self, number: u64) {
        let operation = Operation::PushLocal;
        let push =
            Push { number, at: self.now, datacenter: NYC, topic: 0, operation, bytes: 100, is_named: true };
        assert_eq!(self.hears(Heard::Pushing(push)), []);
    }

    fn pushed(&mut self, number: u64) {
        self.push(number);
        assert_eq!(self.hears(stored(number, None)), []);
    }
}

fn stored(number: u64, id: Option<u64>) -> Heard {
    Heard::Pushed { number, answer: Answer::Stored { id, receipt: Some(format!("receipt of {number}")) } }
}

/// Returns a read of `contents` at consecutive IDs starting at `first`.
fn read(reader: usize, first: u64, contents: &[Content]) -> Heard {
    let messages: Vec<_> = (first..).zip(contents.iter().copied()).collect();
    let next = first + messages.len() as u64;
    Heard::Read { reader, since: Duration::ZERO, messages, expired: Vec::new(), next }
}

fn popped(id: u64, content: Content) -> Heard {
    Heard::Popped { consumer: SEA, messages: vec![(id, content)], expired: Vec::new() }
}

#[test]
fn a_message_is_fresh_once_in_each_datacenter_and_then_forgotten() {
    let mut topic = Topic::new();
    topic.pushed(5);
    let fresh = |to| {
        Finding::Fresh(Fresh { number: 5, from: NYC, to, since: Duration::ZERO, watched: Some(secs(0)) })
    };
    assert_eq!(topic.hears(read(NYC, 1, &[Own(5)])), [fresh(NYC)]);
    assert!(topic.ledger.is_waiting());
    assert_eq!(topic.hears(read(SEA, 1, &[Own(5)])), [fresh(SEA)]);
    assert!(topic.ledger.messages.is_empty() && !topic.ledger.is_waiting());
    assert_eq!(topic.hears(popped(1, Own(5))), []);
}

#[test]
fn what_must_not_be_is_found() {
    use Violation::{Altered, Doubled, Gap, Invented, Reordered};
    // Messages 1 to 3 are pushed. nyc reads IDs 1 and 2, and sea reads the contents in the table.
    let table: [(&[Content], &[Violation]); 9] = [
        (&[Own(1), Own(2), Own(3)], &[]),
        (&[Content::Before, Own(2)], &[Reordered]),
        (&[Own(2), Own(1)], &[Reordered, Reordered]),
        (&[Own(1), Content::Altered], &[Altered]),
        (&[Own(1), Own(2), Content::Altered], &[Altered]),
        (&[Own(1), Own(2), Own(2)], &[Doubled]),
        (&[Own(1), Own(2), Own(9)], &[Invented]),
        (&[Own(1), Own(2), Content::Elsewhere], &[Invented]),
        (&[Own(1), Own(2), Content::Before], &[]),
    ];
    for (contents, violations) in table {
        let mut topic = Topic::new();
        (1..=3).for_each(|number| topic.pushed(number));
        assert_eq!(topic.wrongs(read(NYC, 1, &[Own(1), Own(2)])), []);
        assert_eq!(topic.wrongs(read(SEA, 1, contents)), violations, "{contents:?}");
        let next = contents.len() as u64 + 1;
        assert_eq!(topic.wrongs(read(SEA, next + 1, &[Content::Before])), [Gap], "{next} is skipped");
    }
}

#[test]
fn an_answer_must_agree_with_what_is_read() {
    let mut topic = Topic::new();
    (1..=4).for_each(|number| topic.push(number));
    assert_eq!(topic.wrongs(stored(1, Some(1))), []);
    assert_eq!(topic.wrongs(read(NYC, 1, &[Own(1), Own(2), Own(3)])), []);
    assert_eq!(topic.wrongs(stored(2, Some(2))), []);
    assert_eq!(topic.wrongs(stored(4, Some(3))), [Violation::Reordered], "ID 3 holds message 3");
    let refused = Heard::Pushed { number: 3, answer: Answer::Refused };
    assert_eq!(topic.wrongs(refused), [Violation::Invented], "it was read");
    topic.push(5);
    assert_eq!(topic.wrongs(Heard::Pushed { number: 5, answer: Answer::Refused }), []);
    assert_eq!(topic.wrongs(read(NYC, 4, &[Own(5)])), [Violation::Invented]);
}

#[test]
fn what_is_pushed_after_an_acknowledgement_with_an_id_comes_after_it() {
    let mut topic = Topic::new();
    topic.push(1);
    assert_eq!(topic.wrongs(stored(1, Some(7))), []);
    topic.push(2);
    assert_eq!(topic.wrongs(read(NYC, 6, &[Own(2), Own(1)])), [Violation::Reordered]);
}

#[test]
fn a_message_that_is_not_seen_is_late_once_and_lost_only_if_its_receipt_says_so() {
    let mut topic = Topic::new();
    assert_eq!(topic.hears(read(NYC, 1, &[])), []);
    topic.pushed(1);
    topic.push(2);
    topic.now = GIVEN_UP - secs(1);
    assert_eq!(topic.hears(Heard::Time), []);
    topic.now = GIVEN_UP;
    let fresh =
        |to, watched| Finding::Fresh(Fresh { number: 1, from: NYC, to, since: Duration::ZERO, watched });
    let ask = Finding::Ask { number: 1, receipt: "receipt of 1".to_owned() };
    let late = [fresh(NYC, Some(secs(0))), fresh(SEA, None), ask.clone()];
    assert_eq!(topic.hears(Heard::Time), late, "nothing is known of 2");
    assert_eq!((topic.ledger.overdue(topic.now, GIVEN_UP), topic.hears(Heard::Time)), (1, vec![]));
    assert_eq!(topic.hears(Heard::Receipt { number: 1, fate: Fate::Pending }), []);
    topic.now += secs(30);
    assert_eq!(topic.hears(Heard::Time), [ask]);
    let never = Heard::Receipt { number: 1, fate: Fate::NeverStored };
    assert_eq!(topic.wrongs(never), [Violation::Lost]);
    topic.now += secs(30);
    assert_eq!((topic.ledger.overdue(topic.now, GIVEN_UP), topic.hears(Heard::Time)), (0, vec![]));
    assert_eq!(topic.hears(read(NYC, 1, &[Own(1), Own(2)])).len(), 1, "2 is fresh, 1 was late already");
}

#[test]
fn a_reader_that_could_not_read_does_not_watch() {
    let mut topic = Topic::new();
    assert_eq!(topic.hears(read(SEA, 1, &[])), []);
    assert_eq!(topic.hears(Heard::ReadFailed { reader: SEA }), []);
    topic.pushed(1);
    let answer = Heard::Read {
        reader: SEA,
        since: secs(9),
        messages: vec![(1, Own(1))],
        expired: Vec::new(),
        next: 2,
    };
    let fresh = Fresh { number: 1, from: NYC, to: SEA, since: Duration::ZERO, watched: Some(secs(9)) };
    assert_eq!(topic.hears(answer), [Finding::Fresh(fresh)]);
}

#[test]
fn a_consumer_gets_everything_once_it_is_acknowledged_never_again() {
    let mut topic = Topic::new();
    let before = Content::Before;
    for (heard, violations) in [
        (popped(8, before), vec![]),
        (popped(9, before), vec![]),
        (popped(8, before), vec![]),
        (Heard::Acked { consumer: SEA, ids: vec![8] }, vec![]),
        (popped(9, before), vec![]),
        (popped(8, before), vec![Violation::WentBack]),
        (popped(11, before), vec![Violation::Gap]),
        (popped(12, before), vec![]),
        // Messages that an earlier client received but did not acknowledge are redelivered later.
        (Heard::Acked { consumer: SEA, ids: vec![11, 12] }, vec![]),
        (popped(7, before), vec![]),
        (popped(12, before), vec![Violation::WentBack]),
        (Heard::FailedOver { consumer: SEA }, vec![]),
        (popped(12, before), vec![]),
        (popped(14, before), vec![Violation::Gap]),
        (Heard::Acked { consumer: SEA, ids: vec![12] }, vec![]),
        (popped(12, before), vec![Violation::WentBack]),
        (Heard::Subscribed { consumer: SEA }, vec![]),
        (popped(12, before), vec![]),
        (popped(14, before), vec![Violation::Gap]),
    ] {
        assert_eq!(topic.wrongs(heard.clone()), violations, "{heard:?}");
    }
}

#[test]
fn what_is_expired_is_no_gap_unless_it_cannot_be_expired_yet() {
    let after_a_gap = |reader| Heard::Read {
        reader,
        since: Duration::ZERO,
        messages: vec![(5, Content::Before)],
        expired: vec![2..5],
        next: 6,
    };
    let mut topic = Topic::new();
    for reader in [NYC, SEA] {
        assert_eq!(topic.wrongs(read(reader, 1, &[Content::Before])), []);
    }
    topic.now = RETENTION - secs(1);
    assert_eq!(topic.wrongs(after_a_gap(NYC)), [Violation::Gap]);
    topic.now = RETENTION;
    assert_eq!(topic.wrongs(after_a_gap(SEA)), []);
}

#[test]
fn an_old_message_is_still_there_and_still_the_same() {
    let mut topic = Topic::new();
    topic.pushed(1);
    assert_eq!(topic.wrongs(read(SEA, 1, &[Own(1)])), []);
    assert_eq!(topic.ledger.old(OLD - secs(1)), None);
    assert_eq!(topic.ledger.old(OLD), Some(1));
    let again = |content| Heard::ReadAgain { messages: vec![(1, content)], expired: Vec::new() };
    assert_eq!(topic.wrongs(again(Own(1))), []);
    assert_eq!(topic.wrongs(again(Content::Altered)), [Violation::Altered]);
    let gone = Heard::ReadAgain { messages: Vec::new(), expired: vec![1..2] };
    assert_eq!(topic.wrongs(gone), [Violation::Lost]);
}

#[test]
fn a_datacenter_that_was_cut_off_for_longer_than_messages_are_kept_finds_them_expired() {
    let mut topic = Topic::new();
    assert_eq!(topic.wrongs(read(SEA, 1, &[Content::Before])), []);
    topic.now = RETENTION;
    for expired in [Vec::new(), vec![2..9]] {
        let next = expired.last().map_or(2, |range: &Range<u64>| range.end);
        let nothing = Heard::Read { reader: SEA, since: topic.now, messages: Vec::new(), expired, next };
        assert_eq!(topic.wrongs(nothing), [], "reads succeeded throughout the outage");
        topic.now += secs(20);
    }
}

#[test]
fn one_message_at_two_ids_is_found_also_where_a_consumer_is_first() {
    let mut topic = Topic::new();
    topic.pushed(1);
    assert_eq!(topic.wrongs(popped(1, Own(1))), []);
    assert_eq!(topic.wrongs(popped(2, Own(1))), []);
    assert_eq!(topic.wrongs(read(SEA, 1, &[Own(1)])), []);
    assert_eq!(topic.wrongs(read(NYC, 1, &[Own(1), Own(1)])), [Violation::Doubled]);
    assert_eq!(topic.wrongs(read(SEA, 2, &[Own(1)])), []);
}

#[test]
fn what_is_forgotten_accuses_nobody() {
    let mut topic = Topic::new();
    let many = MESSAGES_MAX as u64 + 10;
    (1..=many).for_each(|number| topic.pushed(number));
    let all: Vec<Content> = (1..=many).map(Own).collect();
    assert_eq!(topic.wrongs(read(NYC, 1, &all)), []);
    assert_eq!(topic.wrongs(read(SEA, 1, &all)), []);
    assert!(topic.ledger.messages.is_empty() && topic.ledger.ids.len() <= IDS_MAX);
    assert_eq!(topic.wrongs(popped(1, Own(1))), []);
}
