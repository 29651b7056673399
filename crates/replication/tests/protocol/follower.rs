//! The decisions of a follower.

use trunkline_replication::FollowerOutput::{Ack, Cursor, CursorsDone, Request, Status};
use trunkline_replication::{
    Follower, FollowerOutput, FollowerStatus, LogOwner, LogRequest, PeerLag, SkipClaim, StoreView,
};
use trunkline_types::BucketRole::{Learner, Leaver};
use trunkline_types::{Incarnation, LogId, NodeId, Sequence};

use crate::store::{BACKUP, INCARNATION, ME, RELAY, SIBLING, Store, THIRD, log_id, ms, topology};

/// Returns a follower that has sent its cursors to `sources` at time 0.
fn follower(store: &Store, sources: &[NodeId]) -> Follower<NodeId> {
    let mut follower = Follower::new(INCARNATION);
    for &node in sources {
        follower.connect(store, store.peer(node));
        poll(&mut follower, node);
    }
    follower
}

/// Returns the message that is due for `node` at time 0, between ticks.
fn poll(follower: &mut Follower<NodeId>, node: NodeId) -> Vec<FollowerOutput<NodeId>> {
    let mut out = Vec::new();
    if follower.is_due(node, ms(0), false) {
        follower.poll(node, ms(0), &mut out);
    }
    out
}

fn request(log: NodeId, from: u64, stop: bool) -> FollowerOutput<NodeId> {
    Request(LogRequest { log: log_id(log), from: Sequence(from), stop, keeps_in_flight: true })
}

fn rewind(log: NodeId, from: u64) -> FollowerOutput<NodeId> {
    Request(LogRequest { log: log_id(log), from: Sequence(from), stop: false, keeps_in_flight: false })
}

#[test]
fn stream_starts_with_status_and_cursors() {
    let store = Store::with_log(RELAY, 4);
    let mut follower = follower(&store, &[]);
    follower.disconnect(THIRD, ms(0));
    follower.connect(&store, store.peer(RELAY));
    follower.update_status([].into_iter());
    let status = FollowerStatus { can_relay: false, unreachable: vec![THIRD], ..FollowerStatus::default() };
    assert_eq!(poll(&mut follower, RELAY), [Status(status), Cursor(RELAY), CursorsDone]);
    follower.update_status([].into_iter());
    assert_eq!(poll(&mut follower, RELAY), [], "an unchanged status is not repeated");
}

#[test]
fn logs_are_classified_by_their_writer() {
    let store = Store::with_log(ME, 1);
    for (node, counter, random, expected) in [
        (RELAY, 9, 7, LogOwner::Other),
        (ME, 1, 3, LogOwner::Other),
        (ME, 2, 7, LogOwner::This),
        (ME, 2, 8, LogOwner::Conflicting),
        (ME, 3, 7, LogOwner::Conflicting),
    ] {
        let log = LogId { incarnation: Incarnation { counter, random }, ..log_id(node) };
        assert_eq!(follower(&store, &[]).owner_of(store.topology(), log), expected, "{log}");
    }
}

#[test]
fn ack_is_as_urgent_as_the_push_that_waits_for_it() {
    // The expected values are for: immediately, the next tick, and the first tick after the linger time.
    for (name, origin, down, expected) in [
        ("the sibling's log", SIBLING, None, [true, true, true]),
        ("a remote origin without a sibling", RELAY, Some(BACKUP), [true, true, true]),
        ("a remote origin with a sibling", RELAY, None, [false, false, true]),
    ] {
        let store = Store::with_log(origin, 4);
        let mut follower = follower(&store, &[origin]);
        down.into_iter().for_each(|node| follower.disconnect(node, ms(0)));
        follower.on_records(&store, origin, origin, false, ms(0));
        assert_eq!(poll(&mut follower, origin), [Ack(origin)], "{name}: the first records");
        follower.on_records(&store, origin, origin, false, ms(0));
        assert!(!follower.is_due(origin, ms(64), true), "{name}: before the write");
        follower.on_durable(&store, origin);
        let is_due =
            [(0, false), (16, true), (64, true)].map(|(now, tick)| follower.is_due(origin, ms(now), tick));
        assert_eq!(is_due, expected, "{name}");
    }
}

#[test]
fn store_relays_once_no_reachable_sibling_is_ahead() {
    for (name, is_connected, has_announced, sibling_end, expected) in [
        ("not tried yet", None, false, 1, false),
        ("unreachable", Some(false), false, 9, true),
        ("still announcing", Some(true), false, 1, false),
        ("ahead", Some(true), true, 5, false),
        ("level", Some(true), true, 4, true),
    ] {
        let mut store = Store::with_log(RELAY, 4);
        store.acks.insert((RELAY, SIBLING), sibling_end);
        let mut follower = follower(&store, &[]);
        match is_connected {
            Some(true) => follower.connect(&store, store.peer(SIBLING)),
            Some(false) => follower.disconnect(SIBLING, ms(0)),
            None => {}
        }
        if has_announced {
            follower.on_announcements_done(&store, SIBLING, ms(0));
        }
        assert_eq!(follower.try_become_relay(&store), expected, "{name}");
    }
}

#[test]
fn log_is_pulled_from_a_replica_until_its_origin_returns() {
    let mut store = Store::with_log(RELAY, 4);
    let mut follower = follower(&store, &[THIRD]);
    for (end, expected) in [(4, vec![]), (9, vec![request(RELAY, 4, false)])] {
        store.acks.insert((RELAY, THIRD), end);
        follower.on_announced(&store, RELAY, Sequence(end), ms(0));
        assert_eq!(poll(&mut follower, THIRD), expected, "announced end {end}");
    }
    follower.connect(&store, store.peer(RELAY));
    follower.on_announcements_done(&store, RELAY, ms(10));
    assert_eq!(poll(&mut follower, THIRD), [request(RELAY, 4, true)]);
}

#[test]
fn skip_must_cover_the_accepted_end() {
    let store = Store::with_log(RELAY, 4);
    for (from, to, is_claim) in [(4, 9, true), (1, 5, true), (5, 9, false), (1, 4, false)] {
        let mut follower = follower(&store, &[RELAY]);
        let claim = follower.on_skip(&store, RELAY, RELAY, Sequence(from), Sequence(to));
        assert_eq!(
            claim,
            is_claim.then_some(SkipClaim { log: RELAY, from: Sequence(4), until: Sequence(to) })
        );
        assert_eq!(poll(&mut follower, RELAY) == [rewind(RELAY, 4)], !is_claim, "{from}..{to}");
    }
}

#[test]
fn gap_is_requested_only_after_a_pending_skip() {
    let mut store = Store::with_log(RELAY, 4);
    let mut follower = follower(&store, &[RELAY, SIBLING]);
    follower.on_gap(&store, SIBLING, RELAY);
    assert_eq!(poll(&mut follower, SIBLING), [rewind(RELAY, 4)]);
    follower.on_skip(&store, RELAY, RELAY, Sequence(4), Sequence(9));
    follower.on_gap(&store, SIBLING, RELAY);
    for (end, expected) in [(7, vec![]), (9, vec![rewind(RELAY, 9)])] {
        store.set_end(RELAY, end);
        follower.on_skipped(&store, RELAY);
        assert_eq!(follower.retry_skips(&store).len(), usize::from(end < 9));
        for node in [RELAY, SIBLING] {
            assert_eq!(poll(&mut follower, node), expected, "skipped to {end}");
        }
    }
}

#[test]
fn slow_sibling_is_bypassed_only_when_it_is_silent_or_stuck() {
    for (heard, at, is_bypassed) in
        [(vec![SIBLING], 4_900, false), (vec![SIBLING], 5_000, true), (vec![], 500, true)]
    {
        let mut store = Store::with_log(RELAY, 4);
        let mut follower = follower(&store, &[RELAY, SIBLING]);
        store.heard = heard;
        store.acks.extend([((RELAY, RELAY), 9), ((RELAY, SIBLING), 9)]);
        follower.on_announced(&store, RELAY, Sequence(9), ms(0));
        follower.check_progress(&store, ms(at));
        assert_eq!(poll(&mut follower, RELAY) == [request(RELAY, 4, false)], is_bypassed, "after {at} ms");
    }
}

#[test]
fn paused_backlog_is_not_requested_elsewhere() {
    let mut store = Store::with_log(RELAY, 4);
    let mut follower = follower(&store, &[RELAY, SIBLING]);
    store.heard = vec![SIBLING];
    store.acks.extend([((RELAY, RELAY), 9), ((RELAY, SIBLING), 9)]);
    follower.on_announced(&store, RELAY, Sequence(9), ms(0));
    follower.on_backlog_paused(SIBLING, ms(50_000));
    for (at, expected) in [(59_000, vec![]), (60_000, vec![request(RELAY, 4, false)])] {
        follower.check_progress(&store, ms(at));
        assert_eq!(poll(&mut follower, RELAY), expected);
    }
}

#[test]
fn lag_counts_from_when_the_store_fell_behind() {
    let mut store = Store::with_log(SIBLING, 4);
    let mut follower = follower(&store, &[SIBLING]);
    follower.on_announcements_done(&store, SIBLING, ms(0));
    for (now, origin_end, records, time) in [(100, 4, 0, 0), (200, 6, 2, 0), (500, 9, 5, 300), (600, 4, 0, 0)]
    {
        store.acks.insert((SIBLING, SIBLING), origin_end);
        assert_eq!(
            follower.lag(&store, ms(now))[0],
            PeerLag { connected: true, records, time: ms(time) },
            "at {now}"
        );
    }
}

#[test]
fn lag_does_not_grow_while_the_store_keeps_up() {
    let mut store = Store::with_log(SIBLING, 4);
    let mut follower = follower(&store, &[SIBLING]);
    follower.on_announcements_done(&store, SIBLING, ms(0));
    for (now, durable_end, time) in
        [(100, 4, 0), (200, 10, 100), (300, 20, 100), (400, 20, 200), (500, 20, 300)]
    {
        store.set_end(SIBLING, durable_end);
        store.acks.insert((SIBLING, SIBLING), durable_end + 2);
        assert_eq!(follower.lag(&store, ms(now))[0].time, ms(time), "at {now}");
    }
}

#[test]
fn log_is_requested_from_one_source_by_role() {
    let all = [SIBLING, RELAY, THIRD];
    for (name, roles, sources, expected) in [
        ("a learner prefers a local replica", vec![(ME, Learner)], &all[..], Some(SIBLING)),
        ("or else the nearest one", vec![(ME, Learner)], &all[1..], Some(RELAY)),
        (
            "it ignores a learner of a lower rank",
            vec![(ME, Learner), (SIBLING, Learner)],
            &all[..],
            Some(RELAY),
        ),
        ("a replica uses a leaver", vec![(THIRD, Leaver)], &all[2..], Some(THIRD)),
        ("but not a learner", vec![(THIRD, Learner)], &all[2..], None),
        ("a leaver fetches nothing", vec![(ME, Leaver)], &all[..], None),
    ] {
        let mut store = Store::with_log(BACKUP, 1).with_roles(&roles);
        let mut follower = follower(&store, sources);
        store.acks.extend(sources.iter().map(|&node| ((BACKUP, node), 9)));
        follower.on_announced(&store, BACKUP, Sequence(9), ms(0));
        for &node in sources {
            let requests = Vec::from_iter((expected == Some(node)).then(|| request(BACKUP, 1, false)));
            assert_eq!(poll(&mut follower, node), requests, "{name}: {node}");
        }
    }
}

#[test]
fn learner_leaves_a_local_source_that_will_not_get_the_records() {
    for is_paused in [false, true] {
        let mut store = Store::with_log(BACKUP, 1).with_roles(&[(ME, Learner)]);
        let mut follower = follower(&store, &[SIBLING, RELAY]);
        store.acks.insert((BACKUP, RELAY), 9);
        follower.on_announced(&store, BACKUP, Sequence(9), ms(0));
        assert_eq!(poll(&mut follower, RELAY), [], "the sibling is about to get the records");
        if is_paused {
            store.paused.push(SIBLING);
        } else {
            follower.disconnect(SIBLING, ms(0));
        }
        follower.check_progress(&store, ms(0));
        assert_eq!(poll(&mut follower, RELAY), [request(BACKUP, 1, false)], "paused: {is_paused}");
    }
}

#[test]
fn streams_are_reopened_only_if_their_roles_or_replicas_change() {
    let before = topology(&[(THIRD, Learner)]);
    let leaving = topology(&[(THIRD, Leaver)]);
    assert_eq!([SIBLING, THIRD].map(|node| leaving.keeps_streams(&before, node)), [true, false]);
    assert!(!topology(&[]).keeps_streams(&before, SIBLING), "the bucket has a new replica");
}
