use tokio::time::timeout;
use trunkline_types::limits::{DEFAULT_FAILURE_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{Node, Phase};
use trunkline_wire::internal::session_response::Kind;
use trunkline_wire::internal::{self, EventsUnavailable, RestartReports};

use super::store::{ScriptedStore, log, log_report};
use super::*;

/// Returns a cluster, a topic ID, and one store per datacenter that has a session with its local voter.
async fn with_stores() -> (Cluster, u64, Vec<ScriptedStore>) {
    let cluster = Cluster::new().await;
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let mut stores = Vec::new();
    for datacenter in DATACENTERS {
        stores.push(ScriptedStore::open(&cluster, datacenter, datacenter, 0).await);
    }
    (cluster, topic, stores)
}

#[tokio::test(start_paused = true)]
async fn log_aliases_are_per_session() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    let report_of =
        |sequence, log| vec![LogReport { log: Some(log), ..log_report(origin, sequence, &[(topic, 1)]) }];
    let full_id = internal::LogId { alias: 7, ..origin.into() };
    let alias = internal::LogId { alias: 7, ..internal::LogId::default() };
    // On its way to the leader, the log also gets the aliases of two other streams.
    let far = DATACENTERS.iter().position(|datacenter| *datacenter != cluster.leader()).unwrap();
    for (sequence, log) in [(1, full_id), (2, alias), (3, alias)] {
        for store in [far, (far + 1) % 3] {
            stores[store].report(sequence == 1, report_of(sequence, log)).await;
        }
        assert_eq!(stores[far].ordered(sequence).await[&topic].len() as u64, sequence);
    }
    let other = (far + 2) % 3;
    stores[other].report(true, report_of(4, alias)).await;
    assert_eq!(stores[other].next().await.unwrap_err().code(), Code::InvalidArgument);
    stores[far].report(false, report_of(4, alias)).await;
    stores[(far + 1) % 3].report(false, report_of(4, alias)).await;
    assert_eq!(stores[far].ordered(4).await[&topic], [1, 2, 3, 4], "the other sessions are unaffected");
}

/// Consensus takes no time in this test. What remains is the report's trip to the leader and the events' trip
/// back.
#[tokio::test(start_paused = true)]
async fn ordering_waits_for_no_timer_at_light_load() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    for store in &mut stores {
        store.report(true, vec![]).await;
    }
    let leader = DATACENTERS.iter().position(|datacenter| *datacenter == cluster.leader()).unwrap();
    for sequence in 1..20 {
        let start = Instant::now();
        for store in &mut stores {
            store.report(false, vec![log_report(origin, sequence, &[(topic, 1)])]).await;
        }
        stores[leader].ordered(sequence).await;
        let network = cluster.map.round_trip(&"nyc".into(), &"mci".into()) / 2;
        let added = start.elapsed().saturating_sub(network);
        assert!(added <= Duration::from_millis(3), "{added:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_restarts_reports() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    }
    stores[0].ordered(2).await;
    let (other, _) = cluster.followers();
    cluster.consensus.set_leader(cluster.group(), Some(cluster.id(&other)));
    for store in &mut stores {
        assert_eq!(store.next().await.unwrap(), Kind::Restart(RestartReports { group: store.group }));
        store.report(false, vec![log_report(origin, 3, &[(topic, 1)])]).await;
    }
    assert!(
        timeout(Duration::from_secs(1), stores[0].ordered(3)).await.is_err(),
        "reports of the old session are ignored"
    );
    for store in &mut stores {
        store.restart_reports(vec![log_report(origin, 3, &[(topic, 1)])]).await;
    }
    assert_eq!(stores[0].ordered(3).await[&topic], [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn reports_detour_through_third_voter() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    let (leader, (cut_off, _)) = (cluster.leader(), cluster.followers());
    let [far, near] =
        [&cut_off, &leader].map(|name| DATACENTERS.iter().position(|other| other == name).unwrap());
    for store in &mut stores {
        store.report(true, vec![]).await;
    }
    cluster.cut(&leader, &cut_off);
    assert_eq!(stores[far].next().await.unwrap(), Kind::Restart(RestartReports { group: stores[far].group }));
    stores[far].restart_reports(vec![log_report(origin, 1, &[(topic, 1)])]).await;
    stores[near].report(false, vec![log_report(origin, 1, &[(topic, 1)])]).await;
    assert_eq!(stores[near].ordered(1).await[&topic], [1]);
    cluster.network.heal_all();
    assert_eq!(stores[far].next().await.unwrap(), Kind::Restart(RestartReports { group: stores[far].group }));
    stores[far].restart_reports(vec![log_report(origin, 2, &[(topic, 1)])]).await;
    stores[near].report(false, vec![log_report(origin, 2, &[(topic, 1)])]).await;
    assert_eq!(stores[near].ordered(2).await[&topic], [1, 2]);
}

/// The previous leader may still be reachable, although an unreachable voter has been elected since.
#[tokio::test(start_paused = true)]
async fn leaderless_voter_reports_stall() {
    let (cluster, _, mut stores) = with_stores().await;
    let (leaderless, _) = cluster.followers();
    let far = DATACENTERS.iter().position(|name| **name == leaderless).unwrap();
    cluster.consensus.hide_leader(cluster.group(), cluster.id(&leaderless));
    stores[far].stalled().await;
}

/// Reports can be forwarded through a third voter, but the leader's commits do not reach this voter at all.
#[tokio::test(start_paused = true)]
async fn cut_off_voter_reports_stall() {
    let (cluster, _, mut stores) = with_stores().await;
    let (leader, (cut_off, third)) = (cluster.leader(), cluster.followers());
    let far = DATACENTERS.iter().position(|name| **name == cut_off).unwrap();
    cluster.cut(&leader, &cut_off);
    // The in-memory consensus does not use the network, so the cut does not reach it.
    cluster.consensus.hide_leader(cluster.group(), cluster.id(&cut_off));
    stores[far].stalled().await;
    let near = DATACENTERS.iter().position(|name| **name == third).unwrap();
    let stalled = timeout(Duration::from_secs(3), stores[near].stalled()).await;
    assert!(stalled.is_err(), "the third voter still reaches the leader");
}

#[tokio::test(start_paused = true)]
async fn ended_session_invalidates_reports() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    stores[2].report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    stores[2].stop_heartbeats();
    let ended = stores[2].next().await.unwrap_err();
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::UNREACHABLE));
    sleep(Duration::from_secs(1)).await;
    stores[0].report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    assert!(timeout(Duration::from_secs(3), stores[0].ordered(1)).await.is_err());
    let reconnected = ScriptedStore::open_on(stores.remove(2).node, &cluster, "sea", 0, 2).await;
    let mut reconnected = reconnected.unwrap();
    reconnected.report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    assert_eq!(stores[0].ordered(2).await[&topic], [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn digest_mismatch_restarts_reports() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    stores[0].report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    stores[0].digest(&[(origin, 3)]).await;
    assert!(timeout(Duration::from_secs(1), stores[0].next()).await.is_err(), "the digest matches");
    stores[0].digest(&[(origin, 4)]).await;
    assert_eq!(stores[0].next().await.unwrap(), Kind::Restart(RestartReports { group: stores[0].group }));
}

#[tokio::test(start_paused = true)]
async fn leader_counts_incomplete_logs() {
    let (cluster, _, stores) = with_stores().await;
    let (leader, lacking) = (cluster.leader(), "message_id_logs_incomplete");
    assert_eq!(cluster.metric(&leader, lacking), 0.0);
    stores[1].report_incomplete(1, &[log(&cluster, &stores[0].node)]).await;
    until("the incomplete log is counted", || cluster.metric(&leader, lacking) == 1.0).await;
    let (other, _) = cluster.followers();
    cluster.consensus.set_leader(cluster.group(), Some(cluster.id(&other)));
    until("the old leader resets the gauge", || cluster.metric(&leader, lacking) == 0.0).await;
}

#[tokio::test(start_paused = true)]
async fn resumed_session_receives_log_numbers() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = stores[0].log(&cluster);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    }
    stores[0].ordered(2).await;
    let from = stores[0].events.last().unwrap().0 + 1;
    let mut reconnected = ScriptedStore::open(&cluster, "nyc", "mci", from).await;
    for store in &mut stores {
        store.report(false, vec![log_report(origin, 3, &[(topic, 1)])]).await;
    }
    assert_eq!(reconnected.ordered(1).await[&topic], [3]);
    let (index, first) = &reconnected.events[0];
    assert!(
        matches!(&first.kind, Some(order_event::Kind::LogOpened(opened)) if *index == 0 && opened.number == 1)
    );
}

#[tokio::test(start_paused = true)]
async fn expired_cursor_receives_behind() {
    let (cluster, topic, mut stores) = with_stores().await;
    for datacenter in DATACENTERS {
        let second = node(Role::MessageStore, &datacenter.into(), 2);
        let node = SimulatedNode::start(&cluster.network, &cluster.map, &second, 1);
        stores.push(ScriptedStore::open_on(node, &cluster, datacenter, 0, 1).await.unwrap());
    }
    let origin = log(&cluster, &stores[0].node);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    }
    for store in &mut stores {
        store.ordered(2).await;
    }
    let index = stores[0].events.last().unwrap().0;
    for store in &stores {
        store.report_progress(index).await;
    }
    for store in &mut stores {
        store.wait_applied(index + 1).await;
    }
    let mut late = ScriptedStore::open(&cluster, "nyc", "mci", index).await;
    let behind = EventsUnavailable { group: late.group, events_from: index + 1 };
    assert_eq!(late.next().await.unwrap(), Kind::EventsUnavailable(behind));
}

#[tokio::test(start_paused = true)]
async fn drain_or_retirement_ends_session() {
    let (cluster, _, mut stores) = with_stores().await;
    cluster.voter("nyc").drain();
    let ended = stores[0].next().await.unwrap_err();
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::DRAINING));
    let old = cluster.map.node(stores[2].node.ctx.identity.node).unwrap();
    let newer = cluster.map.replace(old.id, Node { id: NodeId(77), ..old.clone() }).unwrap().unwrap();
    cluster.voter("sea").set_map(&newer);
    let ended = stores[2].next().await.unwrap_err();
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::NODE_REPLACED));
}

#[tokio::test(start_paused = true)]
async fn session_sends_only_requested_buckets() {
    let (cluster, _, _) = with_stores().await;
    let own = u32::from(cluster.groups.bucket_of("orders").0);
    let open = |bucket| {
        let store = node(Role::MessageStore, &"nyc".into(), 2);
        let store = SimulatedNode::start(&cluster.network, &cluster.map, &store, 1);
        let cursor = internal::GroupCursor { buckets: vec![bucket], ..internal::GroupCursor::default() };
        ScriptedStore::resume(store, &cluster, "nyc", cursor, 1)
    };
    // Of the two groups, one has the even buckets and one the odd buckets.
    for (bucket, events) in [(own, 1), (own ^ 2, 0)] {
        let mut store = open(bucket).await.unwrap();
        store.wait_applied(1).await;
        assert_eq!(store.events.len(), events, "{:?}", store.events);
    }
    assert_eq!(open(own ^ 1).await.map(drop).unwrap_err().code(), Code::InvalidArgument);
}

/// Drains the first store of nyc. The stores keep their first map and their sessions throughout.
#[tokio::test(start_paused = true)]
async fn verify_cutover_closes_logs_of_leaver() {
    let (cluster, topic, mut stores) = with_stores().await;
    let origin = log(&cluster, &stores[0].node);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic, 2)])]).await;
    }
    stores[0].ordered(2).await;
    let mut target = cluster.map.placement().to_placement();
    target.nodes.retain(|node| node.id != origin.node);
    target.nodes.push(node(Role::MessageStore, &"nyc".into(), 3));
    let mut map = cluster.map.start(target, 0, 1).unwrap();
    let mut cutover = 0;
    while let Some(phase) = map.phase() {
        cluster.voters().for_each(|voter| voter.set_map(&map));
        cutover = stores[0].cutover(map.cutover).await;
        let closed = Some(order_event::Kind::LogClosed(internal::LogClosed { number: 1, end: 3 }));
        let is_closed = stores[0].events.iter().any(|(_, event)| event.kind == closed);
        assert_eq!(is_closed, phase == Phase::Verify, "{phase}");
        map = map.advance().unwrap();
    }
    let mut late = ScriptedStore::open(&cluster, "mci", "mci", cutover + 1).await;
    assert_eq!(late.cutover(map.cutover - 1).await, 0, "a new session repeats the latest cutover");
}

#[tokio::test(start_paused = true)]
async fn diverged_store_gets_no_events() {
    let (cluster, _, mut stores) = with_stores().await;
    stores[0].wait_applied(1).await;
    let (index, hash) = (stores[0].applied, stores[0].hash);
    // The last store has applied an entry that the whole group has lost.
    for (index, hash, matches) in [(index, hash, true), (index, !hash, false), (index + 1_000, hash, false)] {
        let checkpoint = Some(internal::AppliedHash { index, hash });
        let cursor = internal::GroupCursor { checkpoint, ..internal::GroupCursor::default() };
        let store = node(Role::MessageStore, &"nyc".into(), 2);
        let store = SimulatedNode::start(&cluster.network, &cluster.map, &store, 1);
        let mut store = ScriptedStore::resume(store, &cluster, "nyc", cursor, 1).await.unwrap();
        let compared = internal::CheckpointCompared { group: store.group, matches };
        assert_eq!(store.next().await.unwrap(), Kind::Compared(compared));
        assert_eq!(timeout(Duration::from_secs(3), store.wait_applied(1)).await.is_ok(), matches);
    }
}

#[tokio::test(start_paused = true)]
async fn streams_reject_unknown_nodes() {
    let (cluster, _, _) = with_stores().await;
    let start = |role, number| {
        SimulatedNode::start(&cluster.network, &cluster.map, &node(role, &"mci".into(), number), 1)
    };
    let session = ScriptedStore::open_on(start(Role::MessageStore, 9), &cluster, "nyc", 0, 1).await.map(drop);
    assert_eq!(session.unwrap_err().code(), Code::PermissionDenied);
    for stranger in [start(Role::MessageId, 9), start(Role::MessageStore, 2)] {
        let peer = trunkline_rpc::Peer::new(cluster.address("nyc"), trunkline_rpc::TrafficClass::Calls);
        let options = trunkline_rpc::CallOptions::default();
        let opened = stranger.ctx.network.open(&peer, order_service::FORWARD_REPORTS, options).await;
        let (sender, mut receiver) = opened.unwrap();
        let hello = Some(stranger.ctx.envelope());
        sender.send(&internal::ForwardReportsRequest { hello, ..Default::default() }).await.unwrap();
        assert_eq!(receiver.next().await.unwrap_err().code(), Code::PermissionDenied);
    }
}

#[tokio::test(start_paused = true)]
async fn forwarding_stream_sends_heartbeats_until_it_times_out() {
    let (cluster, ..) = with_stores().await;
    sleep(DEFAULT_FAILURE_TIMEOUT).await; // Let the routes settle.
    let client = node(Role::MessageId, &"mci".into(), 9);
    let ctx = SimulatedNode::start(&cluster.network, &cluster.map, &client, 1).ctx;
    let peer = trunkline_rpc::Peer::new(cluster.address("nyc"), trunkline_rpc::TrafficClass::Calls);
    let opening = ctx.network.open(&peer, order_service::FORWARD_REPORTS, Default::default());
    let (sender, mut receiver) = opening.await.unwrap();
    let voter = node(Role::MessageId, &"mci".into(), 1);
    let hello = Some(internal::Envelope { node: voter.id.0, ..ctx.envelope() });
    sender.send(&internal::ForwardReportsRequest { hello, ..Default::default() }).await.unwrap();
    assert!(receiver.next().await.unwrap().unwrap().hello.is_some());

    let (connected_at, mut heartbeats) = (Instant::now(), 0);
    let ended = loop {
        match receiver.next().await {
            Ok(response) => assert!(response.is_some(), "a silent client must get an error"),
            Err(status) => break status,
        }
        heartbeats += 1;
        // The first two come early, until the timer is aligned.
        let intervals = connected_at.elapsed().div_duration_f64(HEARTBEAT_INTERVAL);
        assert!((-1.3..0.1).contains(&(intervals - f64::from(heartbeats))), "{heartbeats} in {intervals}");
    };
    assert!(heartbeats > 0);
    assert_eq!(reason_of(&ended).as_deref(), Some(reason::UNREACHABLE));
    assert!(connected_at.elapsed().abs_diff(DEFAULT_FAILURE_TIMEOUT) < HEARTBEAT_INTERVAL);
}
