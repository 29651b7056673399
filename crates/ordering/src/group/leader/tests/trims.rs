//! Tests of the trims that the leader proposes and the state applies.

use super::*;
use crate::group::{Fact, HeldTopic, Kind, TrimPart};
use trunkline_types::limits::POSITIONS_ASKED_MAX;

const HOUR: u64 = 3_600_000;
const START: u64 = 500_000 * HOUR;

/// Returns a group with a topic that got ten IDs at each of the hours 0, 1, 2 and so on.
fn group_keeping(retention: Retention, hours: u64) -> (Group, TopicId) {
    let mut group = Group::new();
    group.create_keeping("kept", retention);
    for hour in 0..hours {
        give(&mut group, START + hour * HOUR);
    }
    (group, TopicId::new(2, BUCKET))
}

fn give(group: &mut Group, now_ms: u64) {
    give_to(group, 2, now_ms);
}

fn give_to(group: &mut Group, topic_counter: u64, now_ms: u64) {
    let from = group.state.logs().ordered(&log(1, 1, 1)).unwrap_or(1);
    let part = LogPart {
        log: LogReference::Name { name: log(1, 1, 1), predecessor: None },
        from,
        runs: vec![PartRun { kind: Kind::Topic(topic_counter), count: 10 }],
    };
    group.apply(&Entry::Assign(Assignment {
        map_version: 1,
        time: Some(EntryTime::at(now_ms)),
        facts_trim: 0,
        logs: vec![part],
    }));
}

fn says_topic(group: &mut Group, store: u64, topic: TopicId, readable: u64, beyond: u64) {
    let bytes_limit = group.state.topics().get(topic).map_or(0, |topic| topic.retention.bytes);
    let topics = vec![(topic, HeldTopic { readable, beyond, bytes_limit })];
    let held = HeldVector { topics, facts_index: group.index, ..HeldVector::default() };
    assert_eq!(group.leader.held(source(store), held), Verdict::Taken);
}

/// Commits the trim that is due, if any, and returns the topic's new earliest ID.
fn trimmed(group: &mut Group, now_ms: u64) -> Option<u64> {
    let proposal = group.leader.trims(&group.state, EntryTime::at(now_ms))?;
    group.commit(&proposal);
    group.state.topics().get(TopicId::new(2, BUCKET)).map(|topic| topic.trimmed)
}

#[test]
fn messages_go_by_order_time_as_far_as_every_datacenter_has_them() {
    let kept = Retention { age_ms: 5 * HOUR, ..Retention::default() };
    // (case, readable ends of stores 1 to 4, hours since the first message, expected trim point)
    type Said = [Option<u64>; 4];
    let all: Said = [Some(91), Some(91), Some(91), Some(91)];
    let cases: [(&str, Said, u64, Option<u64>); 8] = [
        ("nothing is old enough", all, 4, None),
        ("the first hour", all, 5, Some(11)),
        ("three hours", all, 7, Some(31)),
        ("all of it, long after", all, 99, Some(91)),
        ("one store of each datacenter will do", [Some(91), None, None, Some(91)], 7, Some(31)),
        ("a datacenter has less", [Some(91), Some(91), Some(20), Some(15)], 7, Some(20)),
        ("a datacenter has not reported", [Some(91), Some(91), None, None], 99, None),
        ("no store has reported", [None; 4], 99, None),
    ];
    for (name, said, hours, expected) in cases {
        let (mut group, topic) = group_keeping(kept, 9);
        for (store, readable) in (1..).zip(said) {
            readable.into_iter().for_each(|readable| says_topic(&mut group, store, topic, readable, 1));
        }
        assert_eq!(trimmed(&mut group, START + hours * HOUR), expected, "{name}");
        let facts = group.state.history().iter().flat_map(|at| at.facts.iter());
        let told = facts.filter_map(|fact| match fact {
            Fact::Trimmed { below, .. } => Some(*below),
            _ => None,
        });
        assert_eq!(told.last(), expected, "{name}");
        assert_eq!(trimmed(&mut group, START + hours * HOUR), None, "{name}: once");
    }
}

#[test]
fn order_time_expires_nothing() {
    let (mut group, topic) = group_keeping(Retention { age_ms: HOUR, ..Retention::default() }, 1);
    STORES.iter().for_each(|&store| says_topic(&mut group, store, topic, 11, 1));
    let jumped = EntryTime { order_ms: START + 9_000 * HOUR, ..EntryTime::at(START + 1) };
    assert_eq!(group.leader.trims(&group.state, jumped), None);
    let checkpoint = group.leader.checkpoint_time(&group.state, jumped).unwrap();
    group.commit(&checkpoint);
    assert_eq!(group.state.time(), jumped);
    assert_eq!(State::restore(SHAPE, &group.state.snapshot()), Ok(group.state.clone()));
    assert_eq!(trimmed(&mut group, START + HOUR - 1), None);
    assert_eq!(trimmed(&mut group, START + HOUR), Some(11));
}

#[test]
fn a_datacenter_that_is_declared_lost_is_not_waited_for() {
    let (mut group, topic) = group_keeping(Retention { age_ms: HOUR, ..Retention::default() }, 9);
    says_topic(&mut group, 1, topic, 91, 1);
    assert_eq!(trimmed(&mut group, START + 99 * HOUR), None);
    group.leader.set_replicas(group.leader.replicas.clone().without_datacenters([1].into()));
    assert_eq!(trimmed(&mut group, START + 99 * HOUR), Some(91));
}

#[test]
fn bytes_go_as_every_datacenter_counts_them() {
    let kept = Retention { bytes: 1 << 20, ..Retention::default() };
    let (mut group, topic) = group_keeping(kept, 9);
    for (store, beyond) in (1..).zip([40, 44, 1, 30]) {
        says_topic(&mut group, store, topic, 91, beyond);
    }
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(30));
    says_topic(&mut group, 3, topic, 35, 60);
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(44));
}

#[test]
fn what_was_counted_under_other_limits_says_nothing_of_these() {
    let kept = Retention { bytes: 1 << 20, ..Retention::default() };
    let (mut group, topic) = group_keeping(kept, 9);
    STORES.iter().for_each(|&store| says_topic(&mut group, store, topic, 91, 40));
    let configured = group.state.topics().get(topic).unwrap().configured;
    let retention = Retention { bytes: 1 << 30, ..kept };
    group.apply(&Entry::ConfigureTopic { topic, configured, options: vec![1], retention });
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), None, "no store has reported under the new limit");
    STORES.iter().for_each(|&store| says_topic(&mut group, store, topic, 91, 5));
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(5));
}

#[test]
fn a_burst_is_not_kept_longer_for_a_push_that_comes_much_later() {
    let (mut group, topic) = group_keeping(Retention { age_ms: 24 * HOUR, ..Retention::default() }, 0);
    for now_ms in [START, START + 1_000, START + 2_000, START + 23 * HOUR] {
        give(&mut group, now_ms);
    }
    STORES.iter().for_each(|&store| says_topic(&mut group, store, topic, 41, 1));
    assert_eq!(trimmed(&mut group, START + 25 * HOUR), Some(31));
}

#[test]
fn where_many_topics_wait_for_acknowledgements_they_are_asked_about_in_turn() {
    let kept = Retention { age_ms: HOUR, bytes: 0, until_acknowledged_ms: 6 * HOUR };
    let (mut group, first) = group_keeping(kept, 1);
    let last = POSITIONS_ASKED_MAX as u64 + 11;
    for counter in 3..=last {
        group.create_keeping(&format!("kept-{counter}"), kept);
        give_to(&mut group, counter, START);
    }
    let asked = |group: &mut Group| -> Vec<TopicId> {
        group.leader.waited_for(&group.state, START + 2 * HOUR).into_iter().map(|(topic, _)| topic).collect()
    };
    let (one, two) = (asked(&mut group), asked(&mut group));
    assert_eq!((one.len(), one[0]), (POSITIONS_ASKED_MAX, first));
    assert_eq!((two.len(), two[9].counter(), two[10]), (POSITIONS_ASKED_MAX, last, first));
    // The positions of the first topics stay valid while the others are queried.
    group.leader.acknowledged([(first, 5)].into());
    group.leader.acknowledged([(two[0], 5)].into());
    STORES.iter().for_each(|&store| says_topic(&mut group, store, first, 11, 1));
    assert_eq!(trimmed(&mut group, START + 2 * HOUR), Some(5));
}

#[test]
fn what_is_not_acknowledged_is_kept_until_its_bound() {
    let kept = Retention { age_ms: HOUR, bytes: 0, until_acknowledged_ms: 6 * HOUR };
    let (mut group, topic) = group_keeping(kept, 9);
    STORES.iter().for_each(|&store| says_topic(&mut group, store, topic, 91, 1));
    let now = START + 8 * HOUR;
    assert_eq!(trimmed(&mut group, now), Some(31), "the positions are unknown");
    assert_eq!(group.leader.waited_for(&group.state, now), [(topic, 91)], "a position is valid only below the next ID");
    group.leader.acknowledged([(topic, 45)].into());
    assert_eq!(trimmed(&mut group, now), Some(45));
    group.leader.acknowledged([(topic, 91)].into());
    assert_eq!(trimmed(&mut group, now), Some(81), "there is no subscription");
    assert_eq!(group.leader.waited_for(&group.state, now), []);
    group.leader.acknowledged([(topic, 200)].into());
    for _ in 0..20 {
        assert_eq!(group.leader.trims(&group.state, EntryTime::at(now)), None);
    }
    assert_eq!(trimmed(&mut group, now + HOUR), None, "a stale position is ignored");
}

#[test]
fn a_trim_is_refused_where_the_state_does_not_bear_it_out() {
    let kept = Retention { age_ms: 5 * HOUR, ..Retention::default() };
    let (group, topic) = group_keeping(kept, 9);
    let configured = group.state.topics().get(topic).map(|topic| topic.configured).unwrap_or(0);
    let part = |below| TrimPart { topic, configured, below };
    let (then, later) = (START + 7 * HOUR, START + 99 * HOUR);
    let other = TopicId::new(3, BUCKET);
    for (name, part, now_ms, taken) in [
        ("old enough", part(41), then, true),
        ("younger", part(42), then, false),
        ("too young, with a stale entry time", part(91), 1, false),
        ("beyond the assigned IDs", part(92), later, false),
        ("proposed under other options", TrimPart { configured: configured + 1, ..part(31) }, then, false),
        ("unknown topic", TrimPart { topic: other, ..part(31) }, then, false),
    ] {
        let mut state = group.state.clone();
        let trim = crate::group::Trim { time: EntryTime::at(now_ms), everywhere: 0, topics: vec![part] };
        let answer = state.apply(group.index + 1, &Entry::Trim(trim));
        assert_eq!(answer, Answer::Noted(taken.into()), "{name}");
        let restored = State::restore(SHAPE, &state.snapshot());
        assert_eq!(restored, Ok(state), "{name}");
    }
}

#[test]
fn a_topic_is_configured_from_the_options_that_were_seen() {
    let (mut group, topic) = group_keeping(Retention::default(), 2);
    let seen = group.state.topics().get(topic).map(|topic| topic.configured).unwrap_or(0);
    let retention = Retention { age_ms: 7, ..Retention::default() };
    let configure = |configured, options: u8| Entry::ConfigureTopic {
        topic,
        configured,
        options: vec![options],
        retention,
    };
    let answer = |options: u8, taken| Answer::Configured { id: topic, options: vec![options], taken };
    assert_eq!(group.apply(&configure(seen, 1)), answer(1, true));
    assert_eq!(group.apply(&configure(seen, 2)), answer(1, false), "another update came first");
    let seen = group.index - 1;
    assert_eq!(group.apply(&configure(seen, 1)), answer(1, true), "the same again");
    assert_eq!(group.apply(&configure(seen, 3)), answer(3, true));
    group.apply(&Entry::DeleteTopic { topic });
    assert_eq!(group.apply(&configure(group.index, 4)), Answer::NoTopic);
}

#[test]
fn what_is_no_message_goes_once_every_datacenter_knows() {
    let (mut group, topic) = group_keeping(Retention::default(), 1);
    assert_eq!(group.leader.trims(&group.state, EntryTime::at(START)), None, "nothing has been discarded");
    group.apply(&Entry::DeleteTopic { topic });
    let deleted = group.index;
    let everywhere = |group: &mut Group| match group.leader.trims(&group.state, EntryTime::at(START))?.entry {
        Entry::Trim(trim) => Some(trim.everywhere),
        _ => None,
    };
    for (store, index) in [(1, deleted), (2, 0), (3, deleted - 1)] {
        group.held(store, index, &[]);
    }
    let known = group.leader.trims(&group.state, EntryTime::at(START));
    assert_eq!(known, None, "one datacenter lags, and no partial update is due");
    group.held(4, deleted + 3, &[]);
    assert_eq!(everywhere(&mut group), Some(deleted));
    assert_eq!(group.leader.trims(&group.state, EntryTime::at(START)), None, "the update is in flight");
    group.apply(&Entry::Trim(crate::group::Trim { everywhere: deleted, ..crate::group::Trim::default() }));
    assert_eq!((group.state.gone().everywhere(), group.state.gone().waits_for()), (deleted, None));
    // A straggler of the deleted topic.
    give(&mut group, START);
    assert_eq!(group.state.gone().waits_for(), Some(group.index));
}
