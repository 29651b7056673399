//! Tests of how the evaluator classifies events.

use super::*;
use crate::mark::Content;
use crate::schedule::{Call, Push};
use crate::windows::Verdict;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns an evaluator for nyc and sea that times operations in nyc.
fn judge() -> Judge {
    let schedule = Schedule { every: ms(250), datacenters: 2, places: 2, timed: vec![0], topics: 1 };
    Judge::new(&schedule, Marks::new(7), vec!["nyc".to_owned(), "sea".to_owned()], vec!["probe-0".to_owned()])
}

/// Sends regular heartbeats up to `until`.
fn awake(judge: &mut Judge, until: Duration) {
    let mut now = Duration::ZERO;
    while now <= until {
        judge.step(now, Event::Awake, &mut Vec::new());
        now += crate::PULSE;
    }
}

fn outcomes(judge: &mut Judge, now: Duration, event: Event) -> Vec<Outcome> {
    let mut effects = Vec::new();
    judge.step(now, event, &mut effects);
    let outcome = |effect| match effect {
        Effect::Measured(Measured { outcome, .. }) => Some(outcome),
        _ => None,
    };
    effects.into_iter().filter_map(outcome).collect()
}

fn pop(datacenter: usize, since: Duration, failed: Option<&str>) -> Event {
    let failed = failed.map(str::to_owned);
    Event::Done(Done { datacenter, operation: Operation::Pop, since, failed, trace: 9 })
}

fn push(number: u64, at: Duration) -> Push {
    Push { number, at, datacenter: 0, topic: 0, operation: Operation::PushLocal, bytes: 100, is_named: true }
}

#[test]
fn an_operation_is_good_late_failed_or_not_measured() {
    let mut judge = judge();
    awake(&mut judge, ms(10_000));
    let unavailable = Some("UNAVAILABLE");
    for (datacenter, took, failed, expected) in [
        (0, 500, None, vec![Outcome::Good]),
        (0, 501, None, vec![Outcome::Late]),
        (0, 5, unavailable, vec![Outcome::Failed]),
        (1, 5, None, vec![]),
    ] {
        let event = pop(datacenter, ms(10_000 - took), failed);
        assert_eq!(outcomes(&mut judge, ms(10_000), event), expected, "{took} ms");
    }
    // The probe stalls for two seconds. Calls in flight count as late only if the stall does not explain
    // their latency.
    judge.step(ms(12_000), Event::Awake, &mut Vec::new());
    assert_eq!(outcomes(&mut judge, ms(12_001), pop(0, ms(11_000), None)), [Outcome::NotMeasured]);
    assert_eq!(outcomes(&mut judge, ms(12_001), pop(0, ms(9_500), None)), [Outcome::Late]);
    assert_eq!(outcomes(&mut judge, ms(12_001), pop(0, ms(11_000), unavailable)), [Outcome::NotMeasured]);
    assert_eq!(outcomes(&mut judge, ms(12_002), pop(0, ms(12_001), unavailable)), [Outcome::Failed]);
}

#[test]
fn a_beat_that_is_missed_is_not_measured() {
    let mut judge = judge();
    let call = Call { datacenter: 0, operation: Operation::Subscribe };
    let missed = Event::Missed(Beat { push: push(0, Duration::ZERO), call });
    assert_eq!(outcomes(&mut judge, ms(900), missed), [Outcome::NotMeasured; 2]);
}

/// Returns the outcomes if message 0 is pushed at 1 s and sea reads it at `at`.
fn fresh(at: Duration, reader_began: Duration) -> Vec<Outcome> {
    let mut judge = judge();
    awake(&mut judge, at);
    let pushing = Heard::Pushing(push(0, ms(1_000)));
    judge.step(ms(1_000), Event::Topic(0, pushing), &mut Vec::new());
    let read = Heard::Read {
        reader: 1,
        since: reader_began,
        messages: vec![(1, Content::Own(0))],
        expired: Vec::new(),
        next: 2,
    };
    outcomes(&mut judge, at, Event::Topic(0, read))
}

#[test]
fn a_message_is_fresh_for_a_second_as_far_as_anyone_looked() {
    assert_eq!(fresh(ms(2_000), ms(1_900)), [Outcome::Good]);
    assert_eq!(fresh(ms(2_200), ms(0)), [Outcome::Late]);
    assert_eq!(fresh(ms(2_200), ms(2_000)), [Outcome::Late], "the reader was reading at the deadline");
    assert_eq!(fresh(ms(2_200), ms(2_100)), [Outcome::NotMeasured], "no read was active at 2 s");
}

#[test]
fn a_report_is_as_bad_as_its_worst_line() {
    let mut judge = judge();
    awake(&mut judge, ms(1_000));
    let window = ms(300_000);
    assert_eq!(judge.report(ms(1_000), window).verdict, Verdict::NotMeasured);
    for _ in 0..20 {
        outcomes(&mut judge, ms(1_000), pop(0, ms(990), None));
    }
    let verdict = |judge: &Judge, now| {
        let report = judge.report(now, window);
        let pop = Indicator::Operation { datacenter: 0, operation: Operation::Pop };
        let line = report.lines.iter().find(|line| line.indicator == pop).expect("it is timed");
        (line.verdict, report.verdict)
    };
    assert_eq!(verdict(&judge, ms(1_000)), (Verdict::Kept, Verdict::NotMeasured));
    for _ in 0..2 {
        outcomes(&mut judge, ms(1_000), pop(0, ms(990), Some("UNAVAILABLE")));
    }
    assert_eq!(verdict(&judge, ms(1_000)), (Verdict::Broken, Verdict::Broken));
    assert_eq!(verdict(&judge, ms(3_600_000)), (Verdict::NotMeasured, Verdict::NotMeasured), "the events left the window");
    let incidents = judge.report(ms(1_000), window).incidents;
    assert_eq!((incidents.len(), incidents[0].what.as_str()), (2, "pop at nyc: UNAVAILABLE"));
    assert_eq!(incidents[0].trace.as_deref(), Some("00000000000000070000000000000009"));
}

#[test]
fn of_large_messages_the_last_one_tells() {
    let mut judge = judge();
    awake(&mut judge, ms(9_000));
    let mut verdict = |failed: Option<&str>, since| {
        let large = Large { from: 0, since, failed: failed.map(str::to_owned), trace: 3 };
        judge.step(ms(9_000), Event::Large(large), &mut Vec::new());
        let report = judge.report(ms(9_000), ms(60_000));
        (report.large.verdict(), report.incidents.len())
    };
    assert_eq!(verdict(None, ms(8_000)), (Some(Verdict::Kept), 0));
    assert_eq!(verdict(Some("DataLoss"), ms(8_000)), (Some(Verdict::Broken), 1));
    assert_eq!(verdict(None, ms(8_000)), (Some(Verdict::Kept), 1));
    judge.step(ms(20_000), Event::Awake, &mut Vec::new());
    let large = Large { from: 0, since: ms(9_000), failed: Some("Unavailable".to_owned()), trace: 3 };
    judge.step(ms(20_000), Event::Large(large), &mut Vec::new());
    assert_eq!(judge.report(ms(20_000), ms(60_000)).large.verdict(), Some(Verdict::Kept), "the probe was stalled");
}

#[test]
fn what_takes_an_occasion_is_not_missing_before_the_first_one() {
    let mut judge = judge();
    awake(&mut judge, ms(1_000));
    let is_there = |judge: &Judge| {
        let first_pop = Indicator::Operation { datacenter: 0, operation: Operation::FirstPop };
        judge.report(ms(1_000), ms(60_000)).lines.iter().any(|line| line.indicator == first_pop)
    };
    assert!(!is_there(&judge));
    let done = Done { datacenter: 0, operation: Operation::FirstPop, since: ms(900), failed: None, trace: 9 };
    assert_eq!(outcomes(&mut judge, ms(1_000), Event::Done(done)), [Outcome::Good]);
    assert!(is_there(&judge));
}

#[test]
fn what_must_never_happen_breaks_the_promise_at_once() {
    let mut judge = judge();
    let answer = Answer::Stored { id: None, receipt: None };
    judge.step(ms(0), Event::Topic(0, Heard::Pushed { number: 0, answer }), &mut Vec::new());
    let altered = Heard::Popped { consumer: 0, messages: vec![(1, Content::Altered)], expired: Vec::new() };
    let mut effects = Vec::new();
    judge.step(ms(0), Event::Topic(0, altered), &mut effects);
    let what = "ID 1 does not match its checksum".to_owned();
    assert_eq!(effects, [Effect::Violated { topic: 0, violation: Violation::Altered, what, trace: None }]);
    let report = judge.report(ms(0), ms(1_000));
    assert_eq!(report.verdict, Verdict::Broken);
    let broken: Vec<_> = report.wrongs.iter().filter(|wrong| wrong.verdict != Verdict::Kept).collect();
    assert_eq!(broken, [&Wrong { violation: Violation::Altered, times: 1, verdict: Verdict::Broken }]);
    assert_eq!(report.incidents[0].what, "altered, probe-0: ID 1 does not match its checksum");
}
