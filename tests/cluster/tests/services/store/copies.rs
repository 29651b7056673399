//! Copying the index and closed logs from other stores.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use trunkline_api::v1::Topic;
use trunkline_ports::Storage as _;
use trunkline_rpc::{Responder, Router};
use trunkline_wire::internal::replication_service::COPY_INDEX;
use trunkline_wire::internal::{
    CopiedLog, CopiedTopic, CopyIndexRequest, CopyIndexResponse, OrderedRun, RecordsOrdered,
};

use super::retention::rows;
use super::*;

/// Returns the names of a topic's replicas.
fn replicas(cluster: &Cluster, topic: TopicId) -> Vec<String> {
    let nodes = trunkline_placement::replicas(&cluster.map, topic.bucket());
    nodes.into_iter().map(|node| node.name.clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn index_is_copied_from_several_sources() {
    let builder = MapBuilder::three_datacenters().nodes(Role::MessageStore, 4).buckets(64).groups(2, 1);
    let mut cluster = Cluster::new(builder).await;
    let topics: Vec<TopicId> = (0..40).map(|n| cluster.groups.create_topic(&format!("t{n}"))).collect();
    let mine: Vec<TopicId> = topics
        .into_iter()
        .filter(|topic| replicas(&cluster, *topic).iter().any(|name| name == SEA))
        .collect();
    let others: Vec<String> = cluster.stores().into_iter().filter(|name| name != SEA).collect();
    let holds_all = |name: &String| mine.iter().all(|topic| replicas(&cluster, *topic).contains(name));
    assert!(mine.len() > 10 && !others.iter().any(holds_all), "one source would be enough");
    cluster.crash(SEA);
    for &topic in &mine {
        let mut pusher = cluster.pusher(&replicas(&cluster, topic)[0]).await;
        pusher.send(topic, &bodies("a", 0..20), AckLevel::Ordered).await;
        pusher.results(40).await;
    }
    for name in &others {
        for &topic in mine.iter().filter(|topic| replicas(&cluster, **topic).contains(name)) {
            cluster.read_all(name, topic, 20).await;
        }
    }
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    for &topic in &mine {
        assert_eq!(cluster.read_all(SEA, topic, 20).await, bodies("a", 0..20), "topic {topic}");
    }
    for &topic in &mine {
        let mut pusher = cluster.pusher(&replicas(&cluster, topic)[0]).await;
        pusher.push(topic, &bodies("b", 0..5)).await;
        assert_eq!(cluster.read_all(SEA, topic, 25).await[20..], bodies("b", 0..5), "topic {topic}");
    }
}

/// Returns the number of ordered runs on a store's disk.
fn indexed(cluster: &Cluster, store: &str) -> usize {
    rows(cluster, store, "orders")
}

/// Returns whether the disk has the marker of an incomplete index copy for group 0.
async fn is_copying(cluster: &Cluster, store: &str) -> bool {
    let row = cluster.disk(store).reopen().get(ColumnFamily::new("meta"), b"c\0\0"[..].into()).await;
    row.unwrap().is_some()
}

/// Interleaves two topics in two logs, so that a copy of the index needs several messages.
async fn interleave(cluster: &Cluster, topics: [TopicId; 2], count: u64) {
    let mut pushers = [cluster.pusher(NYC).await, cluster.pusher(MCI).await];
    for n in 0..count {
        for pusher in &mut pushers {
            for topic in topics {
                pusher.send(topic, &bodies("x", n..n + 1), AckLevel::Local).await;
            }
        }
    }
    for pusher in &mut pushers {
        pusher.results(2 * usize::try_from(count).unwrap()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn interrupted_copy_is_completed() {
    let mut halves = 0;
    for pause in (2..).step_by(5) {
        // Vary the count so that each attempt gets a different random schedule.
        let count = 2_200 + pause;
        let builder = MapBuilder::three_datacenters().buckets(1).groups(1, 1);
        let mut cluster = Cluster::with_options(builder, Default::default(), Duration::from_millis(3)).await;
        let topics = ["one", "two"].map(|name| cluster.groups.create_topic(name));
        let first_index = cluster.consensus.committed(cluster.groups.group_of(topics[0]));
        sleep(Duration::from_secs(2)).await; // The topics are on disk.
        cluster.crash(SEA);
        interleave(&cluster, topics, count).await;
        for topic in topics {
            cluster.read_all(NYC, topic, 2 * count).await;
        }
        // Only the first event is dropped, and the store seems to ask for that.
        cluster.groups.drop_events_through(cluster.groups.group_of(topics[0]), first_index);
        cluster.edit_cursors(|cursor| cursor.events_from = 1);
        cluster.network.set_jitter(Duration::from_millis(800));
        cluster.start(SEA).await;
        let begun = async {
            while indexed(&cluster, SEA) == 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LONG, begun).await.expect("the copy begins");
        sleep(Duration::from_millis(pause)).await;
        cluster.crash(SEA);
        let half = indexed(&cluster, SEA);
        halves += u32::from(half > 0 && half < 4 * usize::try_from(count).unwrap());
        assert!(halves > 0 || pause < 200, "no copy was interrupted midway");
        // The voter now has the events again, so only the marker row shows that the copy is incomplete.
        cluster.edit_cursors(|_| {});
        cluster.network.set_jitter(Duration::ZERO);
        cluster.start(SEA).await;
        interleave(&cluster, topics, 10).await;
        for topic in topics {
            let all = cluster.read_all(NYC, topic, 2 * (count + 10)).await;
            assert_eq!(cluster.read_all(SEA, topic, 2 * (count + 10)).await, all, "a pause of {pause} ms");
        }
        assert!(!is_copying(&cluster, SEA).await, "the copy is complete");
        if halves > 1 {
            return;
        }
    }
}

/// Returns a cluster with one bucket and two topics, in which `SEA` has crashed with `4 * count` messages on disk.
async fn crashed_after_history(count: u64) -> (Cluster, [TopicId; 2]) {
    let mut cluster = Cluster::new(MapBuilder::three_datacenters().buckets(1).groups(1, 1)).await;
    let topics = ["one", "two"].map(|name| cluster.groups.create_topic(name));
    interleave(&cluster, topics, count).await;
    let is_written = async || (indexed(&cluster, SEA) as u64 == 4 * count).then_some(());
    eventually(LONG, "the history to be on disk", is_written).await;
    cluster.crash(SEA);
    (cluster, topics)
}

/// Waits until `SEA` has the same `count` messages of each topic as `NYC`.
async fn assert_caught_up(cluster: &Cluster, topics: [TopicId; 2], count: u64) {
    for topic in topics {
        assert_eq!(cluster.read_all(SEA, topic, count).await, cluster.read_all(NYC, topic, count).await);
    }
}

/// Drops the order events once all stores but `SEA` have `count` messages of each topic.
async fn drop_events_after(cluster: &Cluster, topics: [TopicId; 2], count: u64) {
    for store in cluster.stores().iter().filter(|store| *store != SEA) {
        for topic in topics {
            cluster.read_all(store, topic, count).await;
        }
    }
    cluster.groups.drop_events();
}

#[tokio::test(start_paused = true)]
async fn short_absence_copies_only_missed_rows() {
    let (mut cluster, topics) = crashed_after_history(1_000).await;
    // The first round continues open logs, and ends with closed ones. The second one must not copy those.
    for (round, count) in [(0, 2_010), (1, 2_020)] {
        interleave(&cluster, topics, 5).await;
        drop_events_after(&cluster, topics, count).await;
        cluster.start(SEA).await;
        assert_caught_up(&cluster, topics, count).await;
        // Each of the 20 missed messages has an ordered run and at most one time. Each topic may repeat one time.
        let rows = cluster.stat(SEA, "index_rows_copied");
        assert!((20.0..=42.0).contains(&rows), "{rows} rows in round {round}");
        for origin in [NYC, MCI] {
            cluster.restart(&[origin]).await;
        }
        let is_closed = async || (cluster.stat(SEA, "logs_open") < 1.0).then_some(());
        sleep(Duration::from_secs(2)).await; // The gauge is set, and the rows are written.
        eventually(LONG, "the logs to close", is_closed).await;
        cluster.crash(SEA);
    }
}

/// Replaces the nearest source of `SEA` with a node that relays copies from `NYC`, but stalls after the first
/// ordered runs.
fn start_stalling_source(cluster: &mut Cluster) -> SimulatedNode {
    const SIBLING: &str = "sea-message-store-2";
    cluster.crash(SIBLING);
    let node = SimulatedNode::start(&cluster.network, &cluster.map, cluster.node(SIBLING), 2);
    let network = node.ctx.network.clone();
    let source = Peer::new(cluster.node(NYC).address.clone(), TrafficClass::Calls);
    node.listen(Router::new().streaming(
        COPY_INDEX,
        move |_, mut requests: Receiver<CopyIndexRequest>, responses: Responder<CopyIndexResponse>| {
            let (network, source) = (network.clone(), source.clone());
            async move {
                let (sender, mut receiver) =
                    network.open(&source, COPY_INDEX, CallOptions::default()).await.unwrap();
                sender.send(&requests.next().await?.unwrap()).await.unwrap();
                while let Some(frame) = receiver.next().await? {
                    responses.send(&frame).await.unwrap();
                    if !frame.ordered.is_empty() {
                        std::future::pending::<()>().await;
                    }
                }
                Ok::<(), Status>(())
            }
        },
    ));
    node
}

#[tokio::test(start_paused = true)]
async fn copy_resumes_from_another_source_and_after_restart() {
    for restarts in [false, true] {
        let (mut cluster, topics) = crashed_after_history(10).await;
        interleave(&cluster, topics, 500).await;
        drop_events_after(&cluster, topics, 1_020).await;
        let stalling = start_stalling_source(&mut cluster);
        cluster.start(SEA).await;
        let status = eventually(LONG, "a part of the copy to be on disk", async || {
            let status = cluster.store_status(SEA).filter(|status| status.index_entries_copied > 0)?;
            (indexed(&cluster, SEA) as u64 == 40 + status.index_entries_copied).then_some(status)
        })
        .await;
        assert!(status.catching_up && !cluster.is_ready(SEA) && cluster.is_ready(NYC));
        assert!(status.index_entries_missing > 0);
        assert_eq!(status.index_entries_copied + status.index_entries_missing, 2_000);

        let mut rows_before = cluster.stat(SEA, "index_rows_copied");
        if restarts {
            cluster.crash(SEA);
        }
        stalling.process.crash();
        if restarts {
            cluster.start(SEA).await;
            rows_before = 0.0;
        }
        assert_caught_up(&cluster, topics, 1_020).await;
        // All times came before the interruption, but each topic may repeat one.
        let rows = cluster.stat(SEA, "index_rows_copied") - rows_before;
        assert!(rows <= (status.index_entries_missing + 2) as f64, "{rows} rows, restart: {restarts}");
        eventually(LONG, "readiness", async || cluster.is_ready(SEA).then_some(())).await;
    }
}

/// A steady load, under which the voters keep events only until two datacenters have reported them.
struct Load {
    pusher: Pusher,
    topics: [TopicId; 2],
    /// The number of messages pushed to each topic.
    count: u64,
}

impl Load {
    async fn run_until(&mut self, cluster: &Cluster, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + LONG;
        while !is_done(self) {
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            for topic in self.topics {
                self.pusher.push(topic, &bodies("load", self.count..self.count + 1)).await;
            }
            self.count += 1;
            if self.count.is_multiple_of(25) {
                cluster.drop_replicated_events();
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn copy_converges_under_load_with_a_short_event_window() {
    let (mut cluster, topics) = crashed_after_history(1_000).await;
    let mut load = Load { pusher: cluster.pusher(NYC).await, topics, count: 0 };
    load.run_until(&cluster, "an absence", |load| load.count == 200).await;
    // Stores report their events once a second, so each copy now outlasts the window.
    for store in cluster.stores().iter().filter(|store| *store != SEA) {
        cluster.network.slow_one_way(&Side::node(store), &Side::node(SEA), Duration::from_millis(1_600));
    }
    cluster.start(SEA).await;
    load.run_until(&cluster, "three copies", |_| cluster.stat(SEA, "index_copies") >= 3.0).await;
    cluster.network.heal_all();
    load.run_until(&cluster, "readiness", |_| cluster.is_ready(SEA)).await;
    let (copies, until) = (cluster.stat(SEA, "index_copies"), load.count + 200);
    load.run_until(&cluster, "more load", |load| load.count == until).await;
    assert!(cluster.stat(SEA, "index_copies") <= copies, "the store follows the events again");
    assert_caught_up(&cluster, topics, 2_000 + load.count).await;
    // Each message has an ordered run and at most one time. Each copy may repeat one time of each topic.
    let rows = cluster.stat(SEA, "index_rows_copied");
    assert!(rows <= 4.0 * load.count as f64 + 2.0 * copies, "{rows} rows in {copies} copies");
}

#[tokio::test(start_paused = true)]
async fn copy_completes_waiting_pushes() {
    let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("a", 0..3)).await;
    cluster.read_all(NYC, topic, 3).await;
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.network.cut(&Side::node(NYC), &Side::node(format!("{datacenter}-message-id-1")));
    }
    pusher.send(topic, &bodies("b", 0..1), AckLevel::Ordered).await;
    pusher.send(topic, &bodies("c", 0..1), AckLevel::Everywhere).await;
    cluster.read_all("nyc-message-store-2", topic, 5).await;
    cluster.read_all(SEA, topic, 5).await;
    sleep(Duration::from_secs(5)).await; // Its session has ended.
    cluster.groups.drop_events();
    cluster.network.heal_all();
    let mut results = tokio::time::timeout(LONG, pusher.results(5)).await.expect("all pushes get results");
    results.sort_by_key(|(tag, _)| *tag);
    let ids: Vec<u64> = results
        .iter()
        .filter_map(
            |(_, kind)| if let Kind::Ordered(ordered) = kind { Some(ordered.message_id) } else { None },
        )
        .collect();
    assert_eq!(ids, [4, 5]);
    assert!(matches!(results.last(), Some((5, Kind::Everywhere(_)))), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn partial_copy_completes_no_pushes() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(NYC).await;
    let log = Some(pusher.push(topic, &bodies("a", 0..3)).await[0].log.into());
    cluster.read_all(NYC, topic, 3).await;
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.network.cut(&Side::node(NYC), &Side::node(format!("{datacenter}-message-id-1")));
    }
    pusher.send(topic, &bodies("b", 0..2), AckLevel::Ordered).await;
    cluster.read_all(SEA, topic, 5).await;
    sleep(Duration::from_secs(5)).await; // Its session has ended.
    cluster.groups.drop_events();
    // The nearest source sends a wrong order and then disconnects.
    cluster.crash("nyc-message-store-2");

    let named = Topic { name: "t".to_owned(), topic_id: topic.0, options: None };
    let run = OrderedRun { topic_id: topic.0, first_id: 5, count: 1, ..OrderedRun::default() };
    let (from_1, from_4) = (OrderedRun { first_id: 1, count: 3, ..run.clone() }, run);
    let half = CopyIndexResponse {
        event_index: cluster.consensus.committed(cluster.groups.group_of(topic)),
        topics: vec![CopiedTopic { topic: Some(named), next_id: 6, ..CopiedTopic::default() }],
        logs: vec![CopiedLog { number: 1, log, ordered: 6, group_number: 1, ..CopiedLog::default() }],
        ordered: vec![RecordsOrdered { number: 1, from: 1, runs: vec![from_1, from_4] }],
        ..CopyIndexResponse::default()
    };
    let faulty_source =
        SimulatedNode::start(&cluster.network, &cluster.map, cluster.node("nyc-message-store-2"), 2);
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = calls.clone();
    faulty_source.listen(Router::new().streaming(
        COPY_INDEX,
        move |_, mut requests: Receiver<_>, responses: Responder<_>| {
            let (half, counter) = (half.clone(), counter.clone());
            async move {
                let _: Option<CopyIndexRequest> = requests.next().await?;
                counter.fetch_add(1, Ordering::SeqCst);
                let _ = responses.send(&half).await;
                sleep(Duration::from_secs(1)).await; // It arrives before the end does.
                Err::<(), Status>(Status::unavailable("no more"))
            }
        },
    ));
    cluster.network.heal_all();
    let mut results = tokio::time::timeout(LONG, pusher.results(4)).await.expect("all pushes get results");
    results.sort_by_key(|(tag, _)| *tag);
    let id = |(_, kind)| if let Kind::Ordered(ordered) = kind { Some(ordered.message_id) } else { None };
    assert_eq!(results.into_iter().filter_map(id).collect::<Vec<_>>(), [4, 5]);
    assert!(calls.load(Ordering::SeqCst) > 0, "the faulty source was tried");
    assert_eq!(cluster.read_all(NYC, topic, 5).await[3..], bodies("b", 0..2));
}

#[tokio::test(start_paused = true)]
async fn copying_store_rejects_unindexed_reads() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("a", 0..3)).await;
    cluster.read_all(SEA, topic, 3).await;
    cluster.crash(SEA);
    pusher.push(topic, &bodies("a", 3..5)).await;
    cluster.read_all(NYC, topic, 5).await;
    cluster.groups.drop_events();
    for other in replicas(&cluster, topic).iter().filter(|store| *store != SEA) {
        cluster.network.cut(&Side::node(SEA), &Side::node(other));
    }
    cluster.start(SEA).await;
    let tick = Duration::from_millis(10);
    let rejected = async || cluster.try_read(SEA, topic, 4, tick).await.err();
    let rejected = eventually(LONG, "a read to be rejected", rejected).await;
    assert_eq!(rejected.code(), Code::Unavailable);
    assert_eq!(
        cluster.try_read(SEA, topic, 1, tick).await.unwrap().count(),
        3,
        "it still serves the messages that it has"
    );
    cluster.network.heal_all();
    assert_eq!(cluster.read_all(SEA, topic, 5).await, bodies("a", 0..5));
}

#[tokio::test(start_paused = true)]
async fn copy_includes_closed_logs() {
    let (mut cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(topic, &bodies("a", 0..10)).await;
    cluster.read_all(SEA, topic, 10).await;
    cluster.groups.set_paused(true);
    pusher.send(topic, &bodies("b", 0..10), AckLevel::Everywhere).await;
    sleep(Duration::from_secs(1)).await;
    cluster.crash(SEA);
    cluster.groups.set_paused(false);
    let results = pusher.results(30).await;
    let Some((_, Kind::Stored(stored))) = results.into_iter().find(|(tag, _)| *tag == 11) else {
        panic!("not stored")
    };
    cluster.groups.close_all();
    sleep(Duration::from_secs(2)).await;
    for store in [NYC, MCI] {
        assert!(cluster.stat(store, "logs_open") < 1.0, "a closed log has left the memory of {store}");
    }
    cluster.groups.drop_events();
    cluster.start(SEA).await;
    assert_eq!(cluster.read_all(SEA, topic, 20).await[10..], bodies("b", 0..10));
    sleep(Duration::from_secs(2)).await;
    assert!(cluster.stat(SEA, "logs_open") < 1.0, "it is closed here, too");
    for round in 0..2 {
        for store in [NYC, SEA] {
            let at =
                cluster::Stored { log: stored.log.unwrap().try_into().unwrap(), sequence: stored.sequence };
            let resolved = cluster.resolve(store, topic, &at, "b-0").await;
            assert_eq!((resolved.on_disk, resolved.message_id), (true, 11), "{store}, round {round}");
            let beyond = cluster::Stored { sequence: 21, ..at };
            assert!(cluster.resolve(store, topic, &beyond, "c-0").await.beyond_end);
        }
        cluster.restart(&[SEA]).await;
        assert_eq!(cluster.read_all(SEA, topic, 20).await[10..], bodies("b", 0..10));
    }
}

#[tokio::test(start_paused = true)]
async fn stats_count_records_of_unknown_topics() {
    let cluster = Cluster::new(MapBuilder::three_datacenters()).await;
    cluster.groups.set_paused(true);
    let never = TopicId::new(99, Bucket(3));
    let mut pusher = cluster.pusher(NYC).await;
    pusher.push(never, &bodies("a", 0..7)).await;
    sleep(Duration::from_secs(3)).await;
    for store in [NYC, SEA] {
        let shown = cluster.stat(store, "records_of_unknown_topics");
        assert!((shown - 7.0).abs() < 0.5, "{store} shows {shown}");
    }
}
