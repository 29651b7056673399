//! Tests of the trims that the leader proposes and the state applies.

use super::*;
use crate::group::{OrderEvent, RunKind, TopicProgress, TrimPart};
use trunkline_types::limits::POSITION_QUERIES_MAX;

const HOUR: u64 = 3_600_000;
const START: u64 = 500_000 * HOUR;

/// Returns a group with a topic that got ten IDs at each of the hours 0, 1, 2 and so on.
fn group_with_retention(retention: Retention, hours: u64) -> (Group, TopicId) {
    let mut group = Group::new();
    group.create_with_retention("kept", retention);
    for hour in 0..hours {
        assign_ten(&mut group, START + hour * HOUR);
    }
    (group, TopicId::new(2, BUCKET))
}

fn assign_ten(group: &mut Group, now_ms: u64) {
    assign_ten_to(group, 2, now_ms);
}

fn assign_ten_to(group: &mut Group, topic_counter: u64, now_ms: u64) {
    let from = group.state.logs().first_unordered(&log(1, 1, 1)).unwrap_or(Sequence(1));
    let part = LogPart {
        after: Vec::new(),
        log: LogReference::Id { log_id: log(1, 1, 1), predecessor: None },
        from,
        runs: vec![PartRun {
            kind: RunKind::Topic(topic_counter),
            count: 10,
            batch_continues: false,
            seen_below: MessageId(0),
        }],
    };
    group.apply(&Entry::Assign(Assignment {
        map_version: 1,
        time: Some(EntryTime::at(now_ms)),
        drop_events_through: 0,
        logs: vec![part],
    }));
}

fn report_topic(group: &mut Group, store: u64, topic: TopicId, readable_end: u64, excess_below: u64) {
    let bytes_limit = group.state.topics().get(topic).map_or(0, |topic| topic.retention.bytes);
    let topics = vec![(
        topic,
        TopicProgress {
            readable_end: MessageId(readable_end),
            excess_below: MessageId(excess_below),
            bytes_limit,
        },
    )];
    let progress = StoreProgress { topics, event_index: group.index, ..StoreProgress::default() };
    assert_eq!(group.leader.progress(source(store), progress), ReportOutcome::Accepted);
}

/// Commits the trim that is due, if any, and returns the topic's new earliest ID.
fn trimmed(group: &mut Group, now_ms: u64) -> Option<u64> {
    let proposal = group.leader.propose_trim(&group.state, 1, EntryTime::at(now_ms))?;
    group.commit(&proposal);
    group.state.topics().get(TopicId::new(2, BUCKET)).map(|topic| topic.earliest_id.0)
}

#[test]
fn age_trim_requires_every_datacenter() {
    let kept = Retention { age_ms: 5 * HOUR, ..Retention::default() };
    // (case, readable ends of stores 1 to 4, hours since the first message, expected trim point)
    type Reported = [Option<u64>; 4];
    let all: Reported = [Some(91), Some(91), Some(91), Some(91)];
    let cases: [(&str, Reported, u64, Option<u64>); 8] = [
        ("nothing is old enough", all, 4, None),
        ("the first hour", all, 5, Some(11)),
        ("three hours", all, 7, Some(31)),
        ("all of it, long after", all, 99, Some(91)),
        ("one store of each datacenter will do", [Some(91), None, None, Some(91)], 7, Some(31)),
        ("a datacenter has less", [Some(91), Some(91), Some(20), Some(15)], 7, Some(20)),
        ("a datacenter has not reported", [Some(91), Some(91), None, None], 99, None),
        ("no store has reported", [None; 4], 99, None),
    ];
    for (name, reported, hours, expected) in cases {
        let (mut group, topic) = group_with_retention(kept, 9);
        for (store, readable_end) in (1..).zip(reported) {
            readable_end
                .into_iter()
                .for_each(|readable_end| report_topic(&mut group, store, topic, readable_end, 1));
        }
        assert_eq!(trimmed(&mut group, START + hours * HOUR), expected, "{name}");
        let events = group.state.history().iter().flat_map(|at| at.events.iter());
        let trim_points = events.filter_map(|event| match event {
            OrderEvent::Trimmed { below, .. } => Some(below.0),
            _ => None,
        });
        assert_eq!(trim_points.last(), expected, "{name}");
        assert_eq!(trimmed(&mut group, START + hours * HOUR), None, "{name}: once");
    }
}

#[test]
fn requested_trim_waits_for_every_datacenter() {
    let protected =
        Retention { age_ms: 99 * HOUR, until_acknowledged_ms: 999 * HOUR, ..Retention::default() };
    let (mut group, topic) = group_with_retention(protected, 3);
    // The second request is beyond the next ID, and the third is lower than the first.
    for below in [15, 32, 4] {
        group.apply(&Entry::RequestTrim { topic, below: MessageId(below) });
    }
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()), Ok(group.state.clone()));
    report_topic(&mut group, 1, topic, 31, 1);
    assert_eq!(trimmed(&mut group, START + 3 * HOUR), None);
    report_topic(&mut group, 3, topic, 11, 1);
    assert_eq!(trimmed(&mut group, START + 3 * HOUR), Some(11));
    report_topic(&mut group, 3, topic, 31, 1);
    assert_eq!(trimmed(&mut group, START + 3 * HOUR), Some(15));
    assert_eq!(trimmed(&mut group, START + 3 * HOUR), None);
}

#[test]
fn commit_time_expires_nothing() {
    let (mut group, topic) = group_with_retention(Retention { age_ms: HOUR, ..Retention::default() }, 1);
    STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 11, 1));
    let jumped = EntryTime { commit_ms: START + 9_000 * HOUR, ..EntryTime::at(START + 1) };
    assert_eq!(group.leader.propose_trim(&group.state, 1, jumped), None);
    let checkpoint = group.leader.checkpoint_time(&group.state, 1, jumped).unwrap();
    group.commit(&checkpoint);
    assert_eq!(group.state.time(), jumped);
    assert_eq!(GroupState::restore(LAYOUT, &group.state.snapshot()), Ok(group.state.clone()));
    assert_eq!(trimmed(&mut group, START + HOUR - 1), None);
    assert_eq!(trimmed(&mut group, START + HOUR), Some(11));
}

#[test]
fn trim_ignores_lost_datacenter() {
    let (mut group, topic) = group_with_retention(Retention { age_ms: HOUR, ..Retention::default() }, 9);
    report_topic(&mut group, 1, topic, 91, 1);
    assert_eq!(trimmed(&mut group, START + 99 * HOUR), None);
    group.leader.set_replicas(group.leader.replicas.clone().with_lost_datacenters([1].into()));
    assert_eq!(trimmed(&mut group, START + 99 * HOUR), Some(91));
}

#[test]
fn size_trim_requires_every_datacenter() {
    let kept = Retention { bytes: 1 << 20, ..Retention::default() };
    let (mut group, topic) = group_with_retention(kept, 9);
    for (store, excess_below) in (1..).zip([40, 44, 1, 30]) {
        report_topic(&mut group, store, topic, 91, excess_below);
    }
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(30));
    report_topic(&mut group, 3, topic, 35, 60);
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(44));
}

#[test]
fn only_strict_size_limit_trims_unacknowledged_messages() {
    for (is_size_strict, earliest) in [(false, 15), (true, 40)] {
        let kept = Retention {
            age_ms: HOUR,
            bytes: 1 << 20,
            until_acknowledged_ms: 24 * HOUR,
            is_size_strict,
            compaction: None,
        };
        let (mut group, topic) = group_with_retention(kept, 9);
        STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 91, 40));
        group.leader.record_acknowledged([(topic, MessageId(15))].into());
        assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(earliest));
    }
}

#[test]
fn stale_size_limit_is_ignored() {
    let kept = Retention { bytes: 1 << 20, ..Retention::default() };
    let (mut group, topic) = group_with_retention(kept, 9);
    STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 91, 40));
    let config_index = group.state.topics().get(topic).unwrap().config_index;
    let retention = Retention { bytes: 1 << 30, ..kept };
    group.apply(&Entry::ConfigureTopic { topic, config_index, options: vec![vec![1]], retention });
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), None, "no store has reported under the new limit");
    STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 91, 5));
    assert_eq!(trimmed(&mut group, START + 9 * HOUR), Some(5));
}

#[test]
fn late_push_does_not_extend_retention() {
    let (mut group, topic) = group_with_retention(Retention { age_ms: 24 * HOUR, ..Retention::default() }, 0);
    for now_ms in [START, START + 1_000, START + 2_000, START + 23 * HOUR] {
        assign_ten(&mut group, now_ms);
    }
    STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 41, 1));
    assert_eq!(trimmed(&mut group, START + 25 * HOUR), Some(31));
}

#[test]
fn position_queries_rotate() {
    let kept = Retention { age_ms: HOUR, until_acknowledged_ms: 6 * HOUR, ..Retention::default() };
    let (mut group, first) = group_with_retention(kept, 1);
    let last = POSITION_QUERIES_MAX as u64 + 11;
    for counter in 3..=last {
        group.create_with_retention(&format!("kept-{counter}"), kept);
        assign_ten_to(&mut group, counter, START);
    }
    let query = |group: &mut Group| -> Vec<TopicId> {
        group
            .leader
            .topics_awaiting_acks(&group.state, START + 2 * HOUR)
            .into_iter()
            .map(|(topic, _)| topic)
            .collect()
    };
    let (one, two) = (query(&mut group), query(&mut group));
    assert_eq!((one.len(), one[0]), (POSITION_QUERIES_MAX, first));
    assert_eq!((two.len(), two[9].counter(), two[10]), (POSITION_QUERIES_MAX, last, first));
    // The positions of the first topics stay valid while the others are queried.
    group.leader.record_acknowledged([(first, MessageId(5))].into());
    group.leader.record_acknowledged([(two[0], MessageId(5))].into());
    STORES.iter().for_each(|&store| report_topic(&mut group, store, first, 11, 1));
    assert_eq!(trimmed(&mut group, START + 2 * HOUR), Some(5));
}

#[test]
fn unacknowledged_messages_are_retained() {
    let kept = Retention { age_ms: HOUR, until_acknowledged_ms: 6 * HOUR, ..Retention::default() };
    let (mut group, topic) = group_with_retention(kept, 9);
    STORES.iter().for_each(|&store| report_topic(&mut group, store, topic, 91, 1));
    let now = START + 8 * HOUR;
    assert_eq!(trimmed(&mut group, now), Some(31), "the positions are unknown");
    assert_eq!(
        group.leader.topics_awaiting_acks(&group.state, now),
        [(topic, MessageId(91))],
        "a position is valid only below the next ID"
    );
    group.leader.record_acknowledged([(topic, MessageId(45))].into());
    assert_eq!(trimmed(&mut group, now), Some(45));
    group.leader.record_acknowledged([(topic, MessageId(91))].into());
    assert_eq!(trimmed(&mut group, now), Some(81), "there is no subscription");
    assert_eq!(group.leader.topics_awaiting_acks(&group.state, now), []);
    group.leader.record_acknowledged([(topic, MessageId(200))].into());
    for _ in 0..20 {
        assert_eq!(group.leader.propose_trim(&group.state, 1, EntryTime::at(now)), None);
    }
    assert_eq!(trimmed(&mut group, now + HOUR), None, "a stale position is ignored");
}

#[test]
fn state_rejects_invalid_trims() {
    let kept = Retention { age_ms: 5 * HOUR, ..Retention::default() };
    let (group, topic) = group_with_retention(kept, 9);
    let config_index = group.state.topics().get(topic).map(|topic| topic.config_index).unwrap_or(0);
    let part = |below| TrimPart { topic, config_index, below };
    let (then, later) = (START + 7 * HOUR, START + 99 * HOUR);
    let other = TopicId::new(3, BUCKET);
    for (name, part, now_ms, accepted) in [
        ("old enough", part(MessageId(41)), then, true),
        ("younger", part(MessageId(42)), then, false),
        ("too young, with a stale entry time", part(MessageId(91)), 1, false),
        ("beyond the assigned IDs", part(MessageId(92)), later, false),
        (
            "proposed under other options",
            TrimPart { config_index: config_index + 1, ..part(MessageId(31)) },
            then,
            false,
        ),
        ("unknown topic", TrimPart { topic: other, ..part(MessageId(31)) }, then, false),
    ] {
        let mut state = group.state.clone();
        let trim =
            Trim { map_version: 1, time: EntryTime::at(now_ms), durable_everywhere: 0, topics: vec![part] };
        let result = state.apply(group.index + 1, &Entry::Trim(trim));
        assert_eq!(result, ApplyResult::Changed(accepted.into()), "{name}");
        let restored = GroupState::restore(LAYOUT, &state.snapshot());
        assert_eq!(restored, Ok(state), "{name}");
    }
}

#[test]
fn configure_is_compare_and_swap() {
    let (mut group, topic) = group_with_retention(Retention::default(), 2);
    let seen = group.state.topics().get(topic).map(|topic| topic.config_index).unwrap_or(0);
    let retention = Retention { age_ms: 7, ..Retention::default() };
    let configure = |config_index, options: u8| Entry::ConfigureTopic {
        topic,
        config_index,
        options: vec![vec![options]],
        retention,
    };
    let result =
        |options: u8, accepted| ApplyResult::Configured { id: topic, options: vec![options], accepted };
    assert_eq!(group.apply(&configure(seen, 1)), result(1, true));
    assert_eq!(group.apply(&configure(seen, 2)), result(1, false), "another update came first");
    let seen = group.index - 1;
    assert_eq!(group.apply(&configure(seen, 1)), result(1, true), "the same again");
    assert_eq!(group.apply(&configure(seen, 3)), result(3, true));
    group.apply(&Entry::DeleteTopic { topic });
    assert_eq!(group.apply(&configure(group.index, 4)), ApplyResult::TopicNotFound);
}

#[test]
fn discards_wait_for_every_datacenter() {
    let (mut group, topic) = group_with_retention(Retention::default(), 1);
    assert_eq!(
        group.leader.propose_trim(&group.state, 1, EntryTime::at(START)),
        None,
        "nothing has been discarded"
    );
    group.apply(&Entry::DeleteTopic { topic });
    let deleted = group.index;
    let everywhere =
        |group: &mut Group| match group.leader.propose_trim(&group.state, 1, EntryTime::at(START))?.entry {
            Entry::Trim(trim) => Some(trim.durable_everywhere),
            _ => None,
        };
    for (store, index) in [(1, deleted), (2, 0), (3, deleted - 1)] {
        group.progress(store, index, &[]);
    }
    let proposal = group.leader.propose_trim(&group.state, 1, EntryTime::at(START));
    assert_eq!(proposal, None, "one datacenter lags, and no partial update is due");
    group.progress(4, deleted + 3, &[]);
    assert_eq!(everywhere(&mut group), Some(deleted));
    assert_eq!(
        group.leader.propose_trim(&group.state, 1, EntryTime::at(START)),
        None,
        "the update is in flight"
    );
    group.apply(&Entry::Trim(Trim { durable_everywhere: deleted, ..Trim::default() }));
    assert_eq!(
        (group.state.discards().durable_everywhere(), group.state.discards().pending_index()),
        (deleted, None)
    );
    // A straggler of the deleted topic.
    assign_ten(&mut group, START);
    assert_eq!(group.state.discards().pending_index(), Some(group.index));
}
