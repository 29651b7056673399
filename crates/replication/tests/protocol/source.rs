//! The decisions of a source.

use std::ops::Range;

use trunkline_replication::{FollowerStatus, LogRequest, Rollback, Source, SourceOutput};
use trunkline_types::BucketRole::{Learner, Leaver, Replica};
use trunkline_types::{Bucket, Lane, NodeId, Sequence};

use crate::store::{BACKUP, Batch, INCARNATION, ME, RELAY, SIBLING, Store, THIRD, log_id, ms};
use Part::{Announce, Load, Records};

type TestSource = Source<NodeId, Batch>;

/// A [`SourceOutput`] without its details.
#[derive(Debug, PartialEq, Eq)]
enum Part {
    Announce(NodeId),
    Records(NodeId, Range<u64>),
    Load(NodeId, Range<u64>),
}

/// Returns a source that appends to its own log, with followers that have no records.
fn source(store: &Store, followers: &[NodeId]) -> TestSource {
    let mut source = Source::new(1 << 20);
    source.on_origin_log_opened(ME, None);
    for &node in followers {
        source.connect(store.peer(node), INCARNATION);
        source.on_status(store, node, FollowerStatus { can_relay: true, ..FollowerStatus::default() });
        source.on_cursors_done(store, node);
    }
    source
}

/// Returns everything that the source sends to `node` at time 0, with adjacent ranges of records merged.
fn drain(source: &mut TestSource, store: &Store, node: NodeId) -> Vec<Part> {
    let (mut parts, mut out) = (Vec::new(), Vec::new());
    while source.is_due(node, ms(0), false) {
        source.poll(store, store, node, ms(0), &mut out);
        if out.is_empty() {
            break;
        }
        for output in out.drain(..) {
            match output {
                SourceOutput::AnnouncementsDone => {}
                SourceOutput::Announce(log) => parts.push(Announce(log)),
                SourceOutput::Load { log, from, until, .. } => parts.push(Load(log, from.0..until.0)),
                SourceOutput::Records { log, seqs, .. } => {
                    let (from, end) = (seqs.start, seqs.end.0);
                    match parts.last_mut() {
                        Some(Records(last, range)) if (*last, range.end) == (log, from.0) => range.end = end,
                        _ => parts.push(Records(log, from.0..end)),
                    }
                }
            }
        }
    }
    parts
}

fn request(source: &mut TestSource, store: &Store, node: NodeId, log: NodeId, from: u64, stop: bool) {
    source.on_request(
        store,
        node,
        log,
        LogRequest { log: log_id(log), from: Sequence(from), stop, keeps_in_flight: false },
        ms(0),
    );
}

#[test]
fn log_is_sent_or_announced_by_role() {
    let sent = |log| vec![Records(log, 1..4)];
    for (name, log, node, can_relay, unreachable, expected) in [
        ("own log to the relay", ME, RELAY, true, vec![], sent(ME)),
        ("own log to a relay that is catching up", ME, RELAY, false, vec![], vec![Announce(ME)]),
        ("own log to the backup", ME, BACKUP, true, vec![], vec![Announce(ME)]),
        ("own log to the backup that replaces the relay", ME, BACKUP, true, vec![RELAY], sent(ME)),
        ("another log to the relay", THIRD, RELAY, true, vec![], vec![Announce(THIRD)]),
        (
            "another log to the sibling",
            THIRD,
            SIBLING,
            true,
            vec![],
            vec![Announce(THIRD), Records(THIRD, 1..4)],
        ),
        ("the sibling's current log", SIBLING, SIBLING, true, vec![], vec![Announce(SIBLING)]),
    ] {
        let store = Store::with_log(log, 4);
        let mut source = source(&store, &[]);
        source.connect(store.peer(node), INCARNATION);
        source.on_status(
            &store,
            node,
            FollowerStatus { can_relay, unreachable, ..FollowerStatus::default() },
        );
        assert_eq!(drain(&mut source, &store, node), [], "{name}: before the cursors");
        source.on_cursors_done(&store, node);
        assert_eq!(drain(&mut source, &store, node), expected, "{name}");
    }
}

#[test]
fn request_starts_rewinds_and_stops_a_log() {
    let mut store = Store::with_log(THIRD, 9);
    let mut source = source(&store, &[RELAY]);
    assert_eq!(drain(&mut source, &store, RELAY), [Announce(THIRD)]);
    source.on_cursor(RELAY, THIRD, Sequence(9));
    for from in [5, 2] {
        request(&mut source, &store, RELAY, THIRD, from, false);
        assert_eq!(drain(&mut source, &store, RELAY), [Records(THIRD, from..9)]);
    }
    request(&mut source, &store, RELAY, THIRD, 9, true);
    store.set_end(THIRD, 12);
    source.on_grown(&store, THIRD);
    assert_eq!(drain(&mut source, &store, RELAY), []);
}

#[test]
fn window_pauses_sending_until_acknowledged() {
    // Each record has 1 MiB. The window has 16 MiB, of which catch-up may use 1 MiB.
    for (name, lane, end, first, after_ack) in [
        ("new records", Lane::SMALL, 101, 1..17, vec![Records(ME, 17..18)]),
        ("catch-up", Lane::SMALL, 1_001, 1..2, vec![Records(ME, 2..3)]),
        ("lane 1 has no window", Lane::LARGE, 101, 1..101, vec![]),
    ] {
        let mut store = Store::with_log(ME, end);
        store.batch_bytes = 1 << 20;
        store.logs.values_mut().for_each(|log| log.id.lane = lane);
        let mut source = source(&store, &[RELAY]);
        assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, first)], "{name}");
        source.on_ack(RELAY, ME, Sequence(2), ms(0));
        assert_eq!(drain(&mut source, &store, RELAY), after_ack, "{name}");
    }
}

#[test]
fn few_large_batches_are_not_catch_up() {
    let mut store = Store::with_log(ME, 100_001);
    (store.batch_records, store.batch_bytes) = (1_000, 1 << 20);
    assert_eq!(drain(&mut source(&store, &[RELAY]), &store, RELAY), [Records(ME, 1..16_001)]);
}

#[test]
fn position_inside_a_batch_gets_the_whole_batch() {
    let mut store = Store::with_log(THIRD, 31);
    (store.batch_records, store.cached_from) = (10, 11);
    let mut source = source(&store, &[RELAY]);
    request(&mut source, &store, RELAY, THIRD, 5, false);
    assert_eq!(drain(&mut source, &store, RELAY), [Announce(THIRD), Load(THIRD, 5..31)]);
    source.on_loaded(RELAY, THIRD, Sequence(5), vec![store.batch(5)]);
    assert_eq!(drain(&mut source, &store, RELAY), [Records(THIRD, 1..31)]);
    request(&mut source, &store, RELAY, THIRD, 15, false);
    assert_eq!(drain(&mut source, &store, RELAY), [Records(THIRD, 11..31)]);
}

#[test]
fn only_remote_records_for_a_sibling_linger() {
    for (log, now, is_tick, is_due) in
        [(ME, 0, false, true), (THIRD, 63, true, false), (THIRD, 64, false, false), (THIRD, 64, true, true)]
    {
        let mut store = Store::with_log(log, 1);
        let mut source = source(&store, &[SIBLING]);
        drain(&mut source, &store, SIBLING);
        store.set_end(log, 2);
        source.on_grown(&store, log);
        assert_eq!(source.is_due(SIBLING, ms(now), is_tick), is_due, "log {log} at {now}, tick: {is_tick}");
    }
}

#[test]
fn evicted_records_are_loaded_from_disk() {
    let mut store = Store::with_log(ME, 9);
    store.cached_from = 5;
    let mut source = source(&store, &[RELAY]);
    assert_eq!(drain(&mut source, &store, RELAY), [Load(ME, 1..9)]);
    request(&mut source, &store, RELAY, ME, 3, false);
    source.on_loaded(RELAY, ME, Sequence(1), (1..5).map(|seq| store.batch(seq)).collect());
    assert_eq!(drain(&mut source, &store, RELAY), [Load(ME, 3..9)], "the cursor has moved");
    source.on_loaded(RELAY, ME, Sequence(3), (3..5).map(|seq| store.batch(seq)).collect());
    assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, 3..9)]);
}

#[test]
fn skip_pauses_a_log_until_it_is_requested() {
    let store = Store::with_log(ME, 9);
    let mut source = source(&store, &[RELAY]);
    assert!(!source.on_trimmed(&store, RELAY, ME, Sequence(2), Sequence(5)), "record 1 must be sent first");
    assert!(source.on_trimmed(&store, RELAY, ME, Sequence(1), Sequence(5)));
    assert_eq!(drain(&mut source, &store, RELAY), []);
    request(&mut source, &store, RELAY, ME, 5, false);
    assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, 5..9)]);
}

#[test]
fn request_during_a_failed_read_is_served() {
    let mut store = Store::with_log(ME, 9);
    store.cached_from = 5;
    let mut source = source(&store, &[RELAY]);
    assert_eq!(drain(&mut source, &store, RELAY), [Load(ME, 1..9)]);
    // The follower has passed the trimmed records before this store finds them missing.
    request(&mut source, &store, RELAY, ME, 5, false);
    source.on_loaded(RELAY, ME, Sequence(1), Vec::new());
    assert!(!source.on_trimmed(&store, RELAY, ME, Sequence(1), Sequence(5)));
    assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, 5..9)]);
}

#[test]
fn learner_is_served_after_its_source_has_skipped_records() {
    let mut store = Store::with_log(THIRD, 1).with_roles(&[(SIBLING, Learner)]);
    let mut source = source(&store, &[SIBLING]);
    request(&mut source, &store, SIBLING, THIRD, 1, false);
    assert_eq!(drain(&mut source, &store, SIBLING), []);
    // A skip lengthens the log without a new record in the cache.
    store.set_end(THIRD, 1_000);
    store.cached_from = 1_000;
    source.on_durable(&store, THIRD);
    assert_eq!(drain(&mut source, &store, SIBLING), [Load(THIRD, 1..1_000)]);
}

#[test]
fn backup_gets_announcements_while_the_relay_is_paused() {
    let mut store = Store::with_log(ME, 4);
    let mut source = source(&store, &[RELAY, BACKUP]);
    assert_eq!(drain(&mut source, &store, BACKUP), [Announce(ME)]);
    let status = FollowerStatus { can_relay: true, paused: [Bucket(0)].into(), ..FollowerStatus::default() };
    source.on_status(&store, RELAY, status);
    source.check_progress(&store, ms(0));
    assert_eq!(drain(&mut source, &store, BACKUP), [Announce(ME)], "the relay may have dropped records");
    store.set_end(ME, 5);
    source.on_durable(&store, ME);
    source.check_progress(&store, ms(0));
    assert_eq!(drain(&mut source, &store, BACKUP), [Announce(ME)]);
}

#[test]
fn backup_gets_announcements_when_the_relay_fails() {
    type Event = fn(&mut TestSource, &Store);
    let cases: [(&str, Event, bool); 4] = [
        ("slow", |source, store| source.check_progress(store, ms(200)), false),
        ("stalled", |source, store| source.check_progress(store, ms(201)), true),
        (
            "acknowledged",
            |source, store| {
                source.on_ack(RELAY, ME, Sequence(4), ms(150));
                source.check_progress(store, ms(900));
            },
            false,
        ),
        (
            "disconnected",
            |source, store| {
                source.disconnect(store, RELAY);
                source.check_progress(store, ms(0));
            },
            true,
        ),
    ];
    for (name, event, is_announced) in cases {
        let store = Store::with_log(ME, 4);
        let mut source = source(&store, &[RELAY, BACKUP]);
        drain(&mut source, &store, RELAY);
        drain(&mut source, &store, BACKUP);
        event(&mut source, &store);
        assert_eq!(drain(&mut source, &store, BACKUP) == [Announce(ME)], is_announced, "{name}");
    }
}

#[test]
fn relay_with_heartbeats_is_bypassed_only_when_it_is_stuck() {
    let mut store = Store::with_log(ME, 4);
    store.heard.push(RELAY);
    let mut source = source(&store, &[RELAY, BACKUP]);
    drain(&mut source, &store, RELAY);
    drain(&mut source, &store, BACKUP);
    for (at, expected) in [(5_000, vec![]), (5_001, vec![Announce(ME)])] {
        source.check_progress(&store, ms(at));
        assert_eq!(drain(&mut source, &store, BACKUP), expected);
    }
}

#[test]
fn request_repeats_records_in_flight_only_if_the_follower_has_dropped_some() {
    for keeps_in_flight in [true, false] {
        let store = Store::with_log(ME, 4);
        let mut source = source(&store, &[RELAY]);
        drain(&mut source, &store, RELAY);
        let request = LogRequest { log: log_id(ME), from: Sequence(1), stop: false, keeps_in_flight };
        source.on_request(&store, RELAY, ME, request, ms(0));
        assert_eq!(drain(&mut source, &store, RELAY).is_empty(), keeps_in_flight);
    }
}

#[test]
fn follower_that_lost_acknowledged_records_is_rejected() {
    let mut store = Store::with_log(ME, 9);
    store.acks.insert((ME, RELAY), 5);
    let rollback = Rollback { log: log_id(ME), acknowledged_end: Sequence(5), current_end: Sequence(4) };
    for (end, expected) in [(5, None), (4, Some(rollback))] {
        let mut source = source(&store, &[RELAY]);
        assert_eq!(source.check_durable_end(&store, RELAY, ME, Sequence(end)).err(), expected);
        source.disconnect(&store, RELAY);
        assert_eq!(source.rollback_of(RELAY), expected);
    }
}

#[test]
fn roles_decide_who_is_served() {
    let (sent, announced) = (|| vec![Records(ME, 1..4)], || vec![Announce(ME)]);
    for (own, other, unrequested, requested) in [
        (Replica, Learner, announced(), sent()),
        (Learner, Learner, announced(), sent()),
        (Leaver, Replica, vec![Announce(ME), Records(ME, 1..4)], sent()),
        (Learner, Replica, vec![], vec![]),
        (Replica, Leaver, vec![], vec![]),
        (Leaver, Leaver, vec![], vec![]),
    ] {
        let store = Store::with_log(ME, 4).with_roles(&[(ME, own), (SIBLING, other)]);
        let mut source = source(&store, &[SIBLING]);
        source.set_old_bytes_budget(usize::MAX);
        assert_eq!(drain(&mut source, &store, SIBLING), unrequested, "{own:?} to {other:?}");
        request(&mut source, &store, SIBLING, ME, 1, false);
        assert_eq!(drain(&mut source, &store, SIBLING), requested, "{own:?} to {other:?}");
    }
}

/// Connects `node` to a source, and pauses bulk after the first message. Each batch has 100 records and fills a message.
fn pause_bulk(store: &mut Store, node: NodeId) -> TestSource {
    (store.batch_records, store.batch_bytes) = (100, 512 << 10);
    let (mut source, mut out) = (source(store, &[node]), Vec::new());
    source.poll(store, store, node, ms(0), &mut out);
    store.logs.keys().for_each(|&log| source.on_ack(node, log, Sequence(101), ms(0)));
    source.pace_bulk(node, |bytes| bytes > 0);
    source
}

#[test]
fn paused_backlog_moves_only_as_its_log_grows() {
    let mut store = Store::with_log(ME, 1_001);
    store.acks.insert((ME, THIRD), 1_201);
    let mut source = pause_bulk(&mut store, RELAY);
    assert_eq!(drain(&mut source, &store, RELAY), []);
    assert!(source.needs_progress_check(), "the caller must come back to resume it");
    store.set_end(ME, 1_201);
    source.on_grown(&store, ME);
    assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, 101..201)]);
    source.pace_bulk(RELAY, |bytes| bytes > 0);
    assert_eq!(drain(&mut source, &store, RELAY), [Records(ME, 201..1_201)], "the backlog is resumed");
}

#[test]
fn backlog_is_not_bulk_while_pushes_wait_for_it() {
    for (node, third_has, is_paused) in [(SIBLING, 1_001, false), (RELAY, 1, false), (RELAY, 1_001, true)] {
        let mut store = Store::with_log(ME, 1_001);
        store.acks.insert((ME, THIRD), third_has);
        let mut source = pause_bulk(&mut store, node);
        assert_eq!(drain(&mut source, &store, node).is_empty(), is_paused, "{node} {third_has}");
    }
}

#[test]
fn only_old_records_of_a_learner_are_limited() {
    let mut store = Store::with_log(ME, 11).with_roles(&[(SIBLING, Learner)]);
    store.batch_bytes = 936;
    let mut source = source(&store, &[SIBLING]);
    request(&mut source, &store, SIBLING, ME, 1, false);
    assert_eq!(drain(&mut source, &store, SIBLING), [Announce(ME)]);
    assert!(source.needs_progress_check(), "the caller must come back with a budget");
    for range in [1..6, 6..11] {
        source.set_old_bytes_budget(5_000);
        assert_eq!(drain(&mut source, &store, SIBLING), [Records(ME, range)]);
        assert_eq!(source.take_old_bytes_sent(), 5_000);
    }
    store.set_end(ME, 21);
    source.on_grown(&store, ME);
    assert_eq!(drain(&mut source, &store, SIBLING), [Records(ME, 11..21)]);
    assert_eq!(source.take_old_bytes_sent(), 0);
    assert_eq!([10, 11].map(|seq| source.is_old(SIBLING, ME, Sequence(seq))), [true, false]);
}

#[test]
fn paused_bucket_is_not_sent() {
    let mut store = Store::with_log(ME, 1).with_roles(&[(SIBLING, Learner)]);
    let mut source = source(&store, &[SIBLING]);
    request(&mut source, &store, SIBLING, ME, 1, false);
    source.on_status(
        &store,
        SIBLING,
        FollowerStatus { paused: [Bucket(0)].into(), ..FollowerStatus::default() },
    );
    store.set_end(ME, 4);
    source.on_grown(&store, ME);
    assert_eq!(drain(&mut source, &store, SIBLING), []);
    source.on_status(&store, SIBLING, FollowerStatus::default());
    assert_eq!(drain(&mut source, &store, SIBLING), [Records(ME, 1..4)]);
}

#[test]
fn only_replicas_detect_a_rollback() {
    for (own, other, is_detected) in
        [(Replica, Replica, true), (Replica, Learner, false), (Leaver, Replica, false)]
    {
        let mut store = Store::with_log(ME, 9).with_roles(&[(ME, own), (SIBLING, other)]);
        store.acks.insert((ME, SIBLING), 9);
        let checked = source(&store, &[SIBLING]).check_durable_end(&store, SIBLING, ME, Sequence(1));
        assert_eq!(checked.is_err(), is_detected, "{own:?} checks {other:?}");
    }
}

#[test]
fn records_linger_for_the_wan_only_while_the_sibling_receives_them() {
    for (followers, lingers) in [(&[RELAY, SIBLING][..], true), (&[RELAY], false)] {
        let store = Store::with_log(ME, 1);
        let mut source = source(&store, followers);
        drain(&mut source, &store, RELAY);
        let mut store = Store::with_log(ME, 4);
        store.heard.push(SIBLING);
        source.on_grown(&store, ME);
        source.set_wan_lingering(&store, true);
        assert_eq!(drain(&mut source, &store, RELAY).is_empty(), lingers);
        assert_eq!(drain(&mut source, &store, SIBLING).contains(&Records(ME, 1..4)), lingers);
    }
}
