//! Slow stores, slow dispatchers and a shortage of CPU time.

use trunkline_ports::Resource;
use trunkline_wire::internal::position_service::FIND_SUBSCRIPTION;
use trunkline_wire::internal::read_result::Kind;
use trunkline_wire::internal::store_service;

use super::*;

/// Makes the pop server in nyc short of CPU time.
async fn overload(cluster: &TestCluster) {
    cluster.pops["nyc"].ctx.load.record(Resource::Cpu, SECOND, SECOND);
    sleep(10 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn slow_store_keeps_its_reads() {
    let cluster = TestCluster::with_backlog(1).await;
    let (first, reads) = (cluster.stores("nyc", "t")[0], cluster.reads());
    first.pause_reads(Instant::now() + 15 * SECOND, false);
    let error = cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::ResourceExhausted, reason::OVERLOADED.to_owned()));
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [1]);
    assert_eq!(cluster.reads(), reads + 1, "the read is neither repeated nor sent to another store");
}

#[tokio::test(start_paused = true)]
async fn stream_that_a_slow_store_ends_keeps_its_deliveries() {
    let cluster = TestCluster::subscribed().await;
    cluster.update("nyc", 600).await.unwrap();
    cluster.topics.push("t", 1).await;
    let mut consumer = cluster.consume("nyc", consume::start(), 9).await;
    assert_eq!(ids(&consumer.deliveries().await), [1]);
    let first = cluster.stores("nyc", "t")[0];
    let until = first.pause_reads(Instant::now() + 500 * SECOND, false);
    consumer.end().await;
    until.send_replace(Instant::now());
    assert!(cluster.pop("nyc", "b", Vec::new(), 9, 1_000).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn stalled_disks_are_bypassed() {
    let cluster = TestCluster::with_backlog(1).await;
    for store in cluster.stores("nyc", "t") {
        store.pause_reads(Instant::now() + 60 * SECOND, true);
    }
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap()), [1]);
    assert_eq!(cluster.metric("nyc", "pop_remote_reads_total"), 1);
}

#[tokio::test(start_paused = true)]
async fn reads_past_lagging_stores_have_a_budget() {
    let cluster = TestCluster::new().await;
    cluster.hold_back_nyc();
    let message = stored(v1::Message { payload: vec![0; 1_000_000].into(), ..Default::default() });
    cluster.topics.push_bodies("t", &message, 1).await;
    let request = v1::ReadRequest { from: 1, wait: SECOND.try_into().ok(), ..read_request() };
    let began = Instant::now();
    while began.elapsed() < 4 * SECOND {
        cluster.call("nyc", pop_service::READ, &request, 10 * SECOND).await.unwrap();
    }
    let reads = cluster.metric("nyc", "pop_remote_reads_total");
    assert!((25..=37).contains(&reads), "{reads} MB, with a burst of 16 MiB and 4 MiB per second");
}

#[tokio::test(start_paused = true)]
async fn congested_server_waits_longer_for_lagging_stores() {
    let cluster = TestCluster::subscribed().await;
    overload(&cluster).await;
    cluster.hold_back_nyc();
    cluster.topics.push("t", 1).await;
    let began = Instant::now();
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 9_000).await.unwrap()), [1]);
    assert!((2 * SECOND..4 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    sleep(6 * SECOND).await;
    let read = v1::ReadRequest { from: 1, wait: SECOND.try_into().ok(), ..read_request() };
    let response = cluster.call("nyc", pop_service::READ, &read, 2 * SECOND).await.unwrap();
    assert_eq!(response.messages.len(), 1, "it waits only once");
}

#[tokio::test(start_paused = true)]
async fn seek_by_push_time_waits_for_a_deferred_remote_read() {
    let cluster = TestCluster::subscribed().await;
    overload(&cluster).await;
    cluster.hold_back_nyc();
    cluster.topics.push_dated("t", &[""], cluster.now_ms() + 10_000).await;
    let time = At::Time(timestamp::from_ms(cluster.now_ms() + 5_000));
    assert_eq!(cluster.seek("nyc", time, "").await.unwrap().position, 0);
}

/// A seek by time would skip the message if the batch were only empty.
#[tokio::test(start_paused = true)]
async fn read_that_times_out_after_a_lagging_store_is_deferred() {
    let cluster = TestCluster::subscribed().await;
    let stores = cluster.stores("nyc", "t");
    cluster.topics.hold_back_records(stores[0]);
    // The second store drops the first read that would have returned the message.
    let (dropped, was_dropped) = tokio::sync::watch::channel(false);
    stores[1].edit_responses(store_service::READS, move |response| {
        for result in &mut response.results {
            if matches!(&result.kind, Some(Kind::Read(read)) if read.count() > 0)
                && !dropped.send_replace(true)
            {
                result.kind = Some(Kind::Failed(status::to_message(&status::deadline_exceeded())));
            }
        }
    });
    cluster.topics.push_dated("t", &[""], cluster.now_ms() + 10_000).await;
    let time = At::Time(timestamp::from_ms(cluster.now_ms() + 5_000));
    assert_eq!(cluster.seek("nyc", time, "").await.unwrap().position, 0);
    assert!(*was_dropped.borrow());
}

#[tokio::test(start_paused = true)]
async fn congested_server_slows_down_restores() {
    let cluster = TestCluster::new().await;
    let restore = Some(v1::TopicRestore { first_id: 1, last_id: 20, ..Default::default() });
    let compression = v1::Compression::Lz4.into();
    cluster.topics.set_options("t", v1::TopicOptions { restore, compression, ..Default::default() });
    let topic_id = cluster.topics.create("t").0;
    let commit_time = Some(timestamp::from_ms(1));
    for (message_ids, is_congested) in [(1..=10, false), (11..=20, true)] {
        let began = Instant::now();
        for message_id in message_ids {
            let message = Some(v1::Message { payload: vec![0; 1_000_000].into(), ..Default::default() });
            let received = Some(v1::ReceivedMessage { message_id, message, ..Default::default() });
            let request = v1::RestoreMessagesRequest {
                topic: Some(v1::TopicReference { name: "t".to_owned(), topic_id, partition: 0 }),
                messages: vec![v1::SavedMessage { received, commit_time, ..Default::default() }],
                gap_position: None,
            };
            cluster.call("nyc", v1::backup_service::RESTORE_MESSAGES, &request, 10 * SECOND).await.unwrap();
        }
        // Congestion leaves a burst of 4 MiB, and 4 MiB per second.
        assert_eq!(began.elapsed() > SECOND, is_congested, "{:?}", began.elapsed());
        overload(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_dispatcher_is_not_taken_over() {
    let cluster = TestCluster::subscribed().await;
    cluster.pop("nyc", "n", Vec::new(), 1, 0).await.unwrap();
    cluster.network.slow_one_way(&Side::node("nyc-pop-1"), &Side::node("sea-pop-1"), SECOND * 6 / 5);
    cluster.pop("sea", "s", Vec::new(), 1, 6_000).await.unwrap();
    assert_eq!(cluster.metric("sea", "pop_acquires_total{outcome=\"acquired\"}"), 0);
}

#[tokio::test(start_paused = true)]
async fn pending_commit_replaces_the_ownership_check() {
    let cluster = TestCluster::with_backlog(2).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    sleep(25 * SECOND).await;
    let lookups = cluster.request_count(FIND_SUBSCRIPTION.path());
    cluster.set_quorum(false);
    cluster.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(cluster.request_count(FIND_SUBSCRIPTION.path()), lookups);
}

#[tokio::test(start_paused = true)]
async fn overloaded_server_slows_down_polls_that_find_nothing() {
    let cluster = TestCluster::subscribed().await;
    let (topic, from) = ("t".to_owned(), 1);
    let partitions = vec![v1::PartitionRead { topic: topic.clone(), partition: 0, from, max_bytes: 1_000 }];
    let batches = v1::ReadBatchesRequest { partitions, max_bytes: 1_000, ..Default::default() };
    let read = v1::ReadRequest { topic, from, ..Default::default() };
    for is_overloaded in [false, true] {
        for method in ["Pop", "Read", "ReadBatches"] {
            let began = Instant::now();
            for _ in 0..50 {
                match method {
                    "Pop" => cluster.pop("nyc", "a", Vec::new(), 9, 0).await.map(drop),
                    "Read" => cluster.call("nyc", pop_service::READ, &read, 10 * SECOND).await.map(drop),
                    _ => cluster
                        .call("nyc", v1::log_service::READ_BATCHES, &batches, 10 * SECOND)
                        .await
                        .map(drop),
                }
                .unwrap();
            }
            assert_eq!(began.elapsed() > 5 * SECOND, is_overloaded, "{method}: {:?}", began.elapsed());
        }
        overload(&cluster).await;
    }
    let began = Instant::now();
    cluster.pop("nyc", "a", Vec::new(), 9, 100).await.unwrap();
    assert!(began.elapsed() >= 2 * SECOND, "a long poll waits longer");
}

#[tokio::test(start_paused = true)]
async fn held_pop_acknowledges_at_once_and_returns_later_messages() {
    let cluster = TestCluster::subscribed().await;
    overload(&cluster).await;
    cluster.topics.push("t", 1).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap();
    // Reads from different IDs are not held, but use up the budget.
    for from in 10..50 {
        let read = v1::ReadRequest { from, ..read_request() };
        cluster.call("nyc", pop_service::READ, &read, SECOND).await.unwrap();
    }
    let meanwhile = async {
        sleep(SECOND / 2).await;
        assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 1);
        cluster.topics.push("t", 2).await;
    };
    let (held, ()) = tokio::join!(cluster.pop("nyc", "a", tokens(&first), 9, 0), meanwhile);
    assert_eq!(ids(&held.unwrap()), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn overloaded_server_redelivers_later() {
    let cluster = TestCluster::subscribed().await;
    cluster.update("nyc", 10).await.unwrap();
    overload(&cluster).await;
    cluster.topics.push("t", 1).await;
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    for (pause_s, redelivered) in [(12, 0), (4, 1)] {
        sleep(pause_s * SECOND).await;
        assert_eq!(cluster.pop("nyc", "b", Vec::new(), 1, 0).await.unwrap().len(), redelivered);
    }
}
