//! I5: a subscription's position never skips a message.
//!
//! - The position passes an ID only if a client has acknowledged it or it is in the dead-letter topic. No
//!   message is dead-lettered twice.
//! - A push that starts after a position was reported gets a higher ID than that position.
//! - Every ID is eventually delivered. In IMMEDIATE mode, no ID is delivered twice instead.
//! - In the other modes, one dispatcher never has a key outstanding at two clients at once, and the first
//!   deliveries of a key are in ID order.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Findings;
use crate::oracle::{KeyHold, Mode, RewoundSubscription, RunRecord, Subscription};

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings = Findings::new();
    for ((topic, consumer), subscription) in &record.subscriptions {
        let label = format!("{consumer} of topic {topic}");
        check_key_exclusivity(&label, subscription, &mut findings);
        check_dead_lettered_once(&label, subscription, &mut findings);
        if subscription.mode == Mode::Immediate {
            check_at_most_once(&label, subscription, &mut findings);
        } else if let Some((_, base)) = subscription.began {
            check_key_order(&label, subscription, &mut findings);
            // Only EXPLICIT subscriptions have dead letters, and a client may read those much later.
            if record.is_finished() || subscription.mode != Mode::Explicit {
                check_skipped_ids(&label, base, subscription, &mut findings);
            }
            check_later_pushes(record, *topic, &label, base, subscription, &mut findings);
        }
    }
    for ((topic, consumer), replayed) in &record.replayed {
        check_seeks(&format!("{consumer} of topic {topic}"), replayed, &mut findings);
    }
    for settled in &record.settled {
        for (label, missing) in settled.not_delivered.iter().filter(|(_, missing)| !missing.is_empty()) {
            let (when, count, first) = (&settled.when, missing.len(), missing[0]);
            let waited = settled.took.as_secs();
            findings.push(format!(
                "{when}: {count} IDs from {first} on were not delivered to {label} after {waited} s"
            ));
        }
    }
    findings
}

fn check_skipped_ids(label: &str, base: u64, subscription: &Subscription, findings: &mut Findings) {
    let mut checked = base;
    for reported in &subscription.positions {
        for id in (checked + 1..=reported.position).filter(|id| !subscription.dead_letters.contains_key(id)) {
            if subscription.acknowledged.get(&id).is_none_or(|at| *at > reported.at) {
                let at = reported.at.as_millis();
                findings.push(format!(
                    "the position of {label} was {} at {at} ms, but ID {id} was not acknowledged",
                    reported.position
                ));
            }
        }
        checked = checked.max(reported.position);
    }
}

fn check_dead_lettered_once(label: &str, subscription: &Subscription, findings: &mut Findings) {
    for (id, letters) in subscription.dead_letters.iter().filter(|(_, letters)| letters.len() > 1) {
        findings
            .push(format!("{id} of {label} was moved to the dead-letter topic more than once: {letters:?}"));
    }
}

fn check_at_most_once(label: &str, subscription: &Subscription, findings: &mut Findings) {
    for (id, times) in subscription.delivery_counts.iter().filter(|(_, times)| **times > 1) {
        findings
            .push(format!("{label} must receive each ID at most once, but received ID {id} {times} times"));
    }
}

fn check_key_exclusivity(label: &str, subscription: &Subscription, findings: &mut Findings) {
    let mut last: BTreeMap<(u64, u64), Vec<&KeyHold>> = BTreeMap::new();
    for hold in &subscription.holds {
        let before = last.entry((hold.dispatcher, hold.key)).or_default();
        before.retain(|other| other.until > hold.from);
        // Look for another client that definitely still had the key when this message was delivered.
        let others = before.iter().find(|other| {
            other.client != hold.client && hold.requested_at.is_some_and(|asked| asked >= other.from)
        });
        if let Some(other) = others {
            let (key, at) = (hold.key, hold.from.as_millis());
            findings.push(format!(
                "{} of {label} got {} of key {key} at {at} ms, while {} held {} of that key",
                hold.client, hold.id, other.client, other.id
            ));
        }
        before.push(hold);
    }
}

/// Checks a subscription that is rewound by seeks. An acknowledgement counts only within its own generation.
fn check_seeks(label: &str, replayed: &RewoundSubscription, findings: &mut Findings) {
    let mut first: BTreeMap<(u64, u64), Duration> = BTreeMap::new();
    for (((_, generation), id), at) in &replayed.acknowledged {
        let earliest = first.entry((*generation, *id)).or_insert(*at);
        *earliest = (*earliest).min(*at);
    }
    let mut checked = replayed.bases.clone();
    for (generation, reported) in &replayed.positions {
        let Some(from) = checked.get_mut(generation) else { continue };
        for id in *from + 1..=reported.position {
            if first.get(&(*generation, id)).is_none_or(|at| *at > reported.at) {
                findings.push(format!(
                    "the position of {label} was {} at {} ms in generation {generation}, but ID {id} was not acknowledged",
                    reported.position,
                    reported.at.as_millis()
                ));
            }
        }
        *from = reported.position.max(*from);
    }
}

fn check_key_order(label: &str, subscription: &Subscription, findings: &mut Findings) {
    for ((&(key, before), before_at), (&(other, id), at)) in
        subscription.keyed.iter().zip(subscription.keyed.iter().skip(1))
    {
        if key == other && before_at > at && !is_stale_dead_letter(subscription, before, id) {
            let (at, before_at) = (at.as_millis(), before_at.as_millis());
            findings.push(format!(
                "{label} got {id} of key {key} at {at} ms, and {before} only at {before_at} ms"
            ));
        }
    }
}

/// Returns whether `before` was dead-lettered, and first reached a client from an older dispatcher than `id` did.
///
/// A message can use up its attempts in responses that no client reads, which frees its key. A replaced dispatcher may still
/// deliver it afterwards.
fn is_stale_dead_letter(subscription: &Subscription, before: u64, id: u64) -> bool {
    let dispatcher =
        |id: u64| subscription.holds.iter().find(|hold| hold.id == id).map(|hold| hold.dispatcher);
    subscription.dead_letters.contains_key(&before)
        && dispatcher(before).zip(dispatcher(id)).is_some_and(|(old, new)| old < new)
}

fn check_later_pushes(
    record: &RunRecord,
    topic: usize,
    label: &str,
    base: u64,
    subscription: &Subscription,
    findings: &mut Findings,
) {
    let began = subscription.began.map(|(at, _)| (at, base));
    let reported = subscription.positions.iter().map(|reported| (reported.at, reported.position));
    let mut reported: Vec<_> = began.into_iter().chain(reported).collect();
    reported.sort_unstable();
    let mut highest = 0;
    for (_, position) in &mut reported {
        highest = highest.max(*position);
        *position = highest;
    }
    for (name, seen) in record.sightings.iter().filter(|(name, _)| name.topic == topic) {
        for message in seen.iter().map(|seen| seen.message) {
            let Some(push) = record.push(message) else { continue };
            let before = reported.partition_point(|(at, _)| *at < push.sent);
            let position = before.checked_sub(1).map_or(0, |last| reported[last].1);
            if name.id <= position {
                findings.push(format!("{message} got ID {} although {label} had passed {position}", name.id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, ms, observe_id, record, subscription};
    use super::*;
    use crate::oracle::{LivenessResult, ReportedPosition};

    fn good() -> RunRecord {
        let mut record = record();
        for id in 1..=3 {
            let message = local_push(&mut record, id, id + 1);
            observe_id(&mut record, id, message);
        }
        let subscription = subscription(&mut record);
        subscription.acknowledged = [(1, ms(10)), (2, ms(20)), (3, ms(30))].into();
        subscription.positions = vec![ReportedPosition { at: ms(25), position: 2 }];
        assert_eq!(check(&record), Findings::new());
        record
    }

    #[test]
    fn detects_position_past_unacked_id() {
        let mut record = good();
        subscription(&mut record).positions.push(ReportedPosition { at: ms(26), position: 3 });
        assert_eq!(
            check(&record),
            ["the position of alone of topic 0 was 3 at 26 ms, but ID 3 was not acknowledged"]
        );
    }

    #[test]
    fn seek_invalidates_earlier_acks() {
        let mut record = good();
        let replayed = record.replayed.entry((0, "sought".to_owned())).or_default();
        replayed.bases = [(0, 0), (1, 1)].into();
        replayed.acknowledged = [(((9, 0), 1), ms(5)), (((9, 0), 2), ms(6)), (((9, 1), 3), ms(30))].into();
        replayed.positions = vec![
            (0, ReportedPosition { at: ms(10), position: 2 }),
            (1, ReportedPosition { at: ms(20), position: 1 }),
        ];
        assert_eq!(check(&record), Findings::new());
        let reported = ReportedPosition { at: ms(40), position: 3 };
        record.replayed.values_mut().for_each(|replayed| replayed.positions.push((1, reported)));
        assert_eq!(
            check(&record),
            [
                "the position of sought of topic 0 was 3 at 40 ms in generation 1, but ID 2 was not acknowledged"
            ]
        );
    }

    #[test]
    fn new_era_requires_redelivery() {
        let mut replayed =
            RewoundSubscription { stable_since: Some(ms(5)), ..RewoundSubscription::default() };
        replayed.bases = [(0, 0), (1, 1)].into();
        replayed.instances = [(9, ms(6))].into();
        replayed.delivered = [((9, 0), 1), ((9, 0), 2), ((9, 0), 3), ((9, 1), 2)].into();
        assert_eq!(replayed.undelivered(1..=3), [3]);
        replayed.stable_since = None;
        assert_eq!(replayed.undelivered(1..=3), [2, 3], "the generation is unknown during a seek");
        let recreated = RewoundSubscription {
            deleted: true,
            stable_since: Some(ms(7)),
            bases: [(0, 0)].into(),
            instances: [(9, ms(6))].into(),
            delivered: [((9, 0), 1)].into(),
            ..RewoundSubscription::default()
        };
        assert_eq!(recreated.undelivered(1..=1), [1], "the delivery belongs to the previous instance");
    }

    #[test]
    fn dead_letters_are_passable_and_unique() {
        let mut record = good();
        let dead = subscription(&mut record);
        dead.positions.push(ReportedPosition { at: ms(26), position: 3 });
        dead.dead_letters = [(3, [8].into())].into();
        assert_eq!(check(&record), Findings::new());
        subscription(&mut record).dead_letters = [(3, [8, 9].into())].into();
        assert_eq!(
            check(&record),
            ["3 of alone of topic 0 was moved to the dead-letter topic more than once: {8, 9}"]
        );
    }

    #[test]
    fn detects_later_push_behind_position() {
        let mut record = good();
        record.pushes[1].sent = ms(27);
        assert_eq!(check(&record), ["#1 got ID 2 although alone of topic 0 had passed 2"]);
    }

    #[test]
    fn detects_redelivery_in_immediate_mode() {
        let mut record = good();
        subscription(&mut record).delivery_counts = [(1, 1), (2, 2)].into();
        assert_eq!(check(&record), Findings::new());
        subscription(&mut record).mode = Mode::Immediate;
        assert_eq!(
            check(&record),
            ["alone of topic 0 must receive each ID at most once, but received ID 2 2 times"]
        );
    }

    #[test]
    fn detects_key_at_two_clients() {
        let hold = |client: &str, id, asked, from, until| KeyHold {
            dispatcher: 1,
            key: 3,
            id,
            client: client.to_owned(),
            requested_at: Some(ms(asked)),
            from: ms(from),
            until: ms(until),
        };
        let mut record = good();
        let a = hold("a", 1, 10, 12, 100);
        let cases = [
            (hold("b", 2, 20, 22, 90), true),
            (hold("b", 2, 100, 101, 190), false),
            (hold("b", 2, 11, 22, 90), false),
            (hold("a", 2, 20, 22, 90), false),
            (KeyHold { dispatcher: 2, ..hold("b", 2, 20, 22, 90) }, false),
            (KeyHold { key: 4, ..hold("b", 2, 20, 22, 90) }, false),
            (KeyHold { requested_at: None, ..hold("b", 2, 20, 22, 90) }, false),
        ];
        for (second, is_found) in cases {
            subscription(&mut record).holds = vec![a.clone(), second.clone()];
            assert_eq!(check(&record).len(), usize::from(is_found), "{second:?}");
        }
    }

    #[test]
    fn detects_key_delivered_out_of_order() {
        let mut record = good();
        subscription(&mut record).keyed = [((1, 2), ms(10)), ((1, 7), ms(10)), ((2, 3), ms(5))].into();
        assert_eq!(check(&record), Findings::new());
        subscription(&mut record).keyed.insert((1, 7), ms(9));
        assert_eq!(check(&record), ["alone of topic 0 got 7 of key 1 at 9 ms, and 2 only at 10 ms"]);
    }

    #[test]
    fn detects_undelivered_ids() {
        let mut record = good();
        let not_delivered = vec![("alone of topic 0".to_owned(), vec![3])];
        let when = "at the end".to_owned();
        record.settled.push(LivenessResult { when, took: ms(5_000), not_ordered: Vec::new(), not_delivered });
        assert_eq!(
            check(&record),
            ["at the end: 1 IDs from 3 on were not delivered to alone of topic 0 after 5 s"]
        );
    }
}
