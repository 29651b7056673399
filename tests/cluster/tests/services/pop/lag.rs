//! The scan of all subscriptions: its metrics, its history, and ranked listings.

use trunkline_api::condition::Condition;
use trunkline_wire::internal::store_service::DESCRIBE_TOPICS;

use super::*;

/// Enough for a periodic scan to start and finish, also if some of its calls time out.
const SCAN: Duration = Duration::from_secs(30);

/// Lists by lag at nyc. Returns each subscription's topic, lag in messages and lag in seconds, and the total size.
async fn by_lag(cluster: &TestCluster, page_size: u32) -> (Vec<(String, u64, i64)>, u64) {
    let request = v1::ListSubscriptionsRequest { order_by_lag: true, page_size, ..Default::default() };
    let page = cluster.call("nyc", pop_service::LIST_SUBSCRIPTIONS, &request, SCAN).await.unwrap();
    let rows = page.subscriptions.into_iter().zip(page.statuses);
    let rows =
        rows.map(|(found, status)| (found.topic, status.lag_messages, status.lag_time.unwrap().seconds));
    (rows.collect(), page.total_size)
}

/// Starts a cluster in which "z" has the oldest backlog, "m" the largest, and "a" none.
async fn lagging_cluster() -> TestCluster {
    let cluster = TestCluster::new().await;
    for topic in ["a", "m", "z"] {
        cluster.subscribe("nyc", topic, "c", EARLIEST).await.unwrap();
    }
    cluster.topics.push("z", 2).await;
    sleep(Duration::from_secs(60)).await;
    cluster.topics.push("m", 9).await;
    sleep(Duration::from_secs(5)).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn listing_by_lag_selects_among_permitted_topics() {
    let mut cluster = lagging_cluster().await;
    let (z, m, a) = (("z".to_owned(), 2, 65), ("m".to_owned(), 9, 5), ("a".to_owned(), 0, 0));
    assert_eq!(by_lag(&cluster, 0).await, (vec![z.clone(), m.clone(), a], 3));
    assert_eq!(by_lag(&cluster, 1).await, (vec![z], 3));
    cluster.set_policy(&policy(&[("alice", Consume, "m"), ("alice", Consume, "a")]));
    cluster.act_as(principal("alice"));
    assert_eq!(by_lag(&cluster, 1).await, (vec![m], 2));
}

#[tokio::test(start_paused = true)]
async fn lag_is_exported_only_while_positions_are_current() {
    let cluster = lagging_cluster().await;
    let exported = || {
        ["subscription_lag_messages{topic=\"m\"", "subscriptions_lag_messages", "subscriptions_lag_complete"]
            .map(|name| cluster.metric("sea", name))
    };
    sleep(SCAN).await;
    assert_eq!(exported(), [9, 11, 1]);
    cluster.set_quorum(false);
    sleep(SCAN).await;
    assert_eq!(exported(), [0, 0, 0]);
    assert_eq!(by_lag(&cluster, 0).await.1, 3, "the API falls back to the nearest voter");
    cluster.set_quorum(true);
    cluster.topics.delete("m");
    sleep(SCAN).await;
    assert_eq!(exported(), [0, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn scan_asks_the_sibling_of_a_store_that_is_behind() {
    let cluster = lagging_cluster().await;
    cluster.topics.hold_back_records(cluster.stores("nyc", "m")[0]);
    cluster.topics.push("m", 3).await;
    sleep(SCAN).await;
    assert_eq!(cluster.metric("nyc", "subscription_lag_messages{topic=\"m\""), 12);
}

#[tokio::test(start_paused = true)]
async fn scan_fails_over_to_another_datacenter() {
    let cluster = lagging_cluster().await;
    cluster.stores("sea", "m").iter().for_each(|store| store.process.crash());
    sleep(SCAN).await;
    assert_eq!(cluster.metric("sea", "subscription_lag_messages{topic=\"m\""), 9);
}

#[tokio::test(start_paused = true)]
async fn scan_batches_its_calls_and_reuses_commit_times() {
    let cluster = TestCluster::new().await;
    let topics = Vec::from_iter((0..300).map(|n| format!("t{n}")));
    for topic in &topics {
        cluster.topics.create(topic);
        cluster.topics.push(topic, 1).await;
    }
    let subscriptions = topics.iter().map(|topic| cluster.subscribe("nyc", topic, "c", EARLIEST));
    futures::future::try_join_all(subscriptions).await.unwrap();
    let calls_of_scan = async || {
        sleep(Duration::from_millis(100)).await;
        let before = cluster.request_count(DESCRIBE_TOPICS.path());
        assert_eq!(by_lag(&cluster, 1).await.1, 300);
        cluster.request_count(DESCRIBE_TOPICS.path()) - before
    };
    // The scan makes one call per local store and step. The listed subscription adds one, for its age.
    assert_eq!((calls_of_scan().await, calls_of_scan().await), (4 + 1, 2 + 1));
}

#[tokio::test(start_paused = true)]
async fn busy_server_spreads_the_periodic_scan_over_time() {
    let map = MapBuilder::three_datacenters().groups(1, 1).build();
    let cluster = TestCluster::with_map(map, Options::default()).await;
    cluster.topics.create("t");
    // These fill less than one normal page, so the scan pauses only if its pages are small.
    let consumers = Vec::from_iter((0..900).map(|n| format!("c{n}")));
    let subscriptions = consumers.iter().map(|consumer| cluster.subscribe("nyc", "t", consumer, EARLIEST));
    futures::future::try_join_all(subscriptions).await.unwrap();
    let time_until_exported = async |lag: u64| {
        // A requested scan restarts the interval of 10 s.
        sleep(Duration::from_secs(1)).await;
        by_lag(&cluster, 1).await;
        cluster.topics.push("t", 1).await;
        sleep(Duration::from_millis(9_900)).await;
        let began = Instant::now();
        while cluster.metric("nyc", "subscriptions_lag_messages") != lag {
            assert!(began.elapsed() < Duration::from_secs(1), "the scan finds every subscription");
            sleep(Duration::from_millis(10)).await;
        }
        began.elapsed()
    };
    let idle = time_until_exported(900).await;
    cluster.pops["nyc"].ctx.batching.set_dense_from(0);
    let busy = time_until_exported(1_800).await;
    assert!(busy >= idle + Duration::from_millis(30), "{busy:?} when busy, {idle:?} when idle");
}

async fn list(
    cluster: &TestCluster,
    request: v1::ListSubscriptionsRequest,
) -> Result<v1::ListSubscriptionsResponse, Status> {
    cluster.call("nyc", pop_service::LIST_SUBSCRIPTIONS, &request, SCAN).await
}

#[tokio::test(start_paused = true)]
async fn abandoned_subscriptions_hide_no_stuck_consumer() {
    for datacenter in ["nyc", "sea"] {
        let cluster = TestCluster::new().await;
        cluster.topics.create("t");
        cluster.topics.push("t", 1).await;
        // Half of them have had a consumer, so only their dispatchers know that they are abandoned.
        let cluster = &cluster;
        let abandon = |number: u32| async move {
            let consumer = format!("abandoned-{number}");
            cluster.subscribe("nyc", "t", &consumer, EARLIEST).await.unwrap();
            if number.is_multiple_of(2) {
                cluster.pop_as(&consumer, datacenter, "gone", Vec::new(), 1, 0).await.unwrap();
            }
        };
        futures::future::join_all((0..40).map(abandon)).await;
        sleep(Duration::from_secs(120)).await;
        cluster.subscribe("nyc", "t", "healthy", At::MessageId(2)).await.unwrap();
        let ack_deadline = Some(prost_types::Duration { seconds: 600, nanos: 0 });
        let options = v1::SubscriptionOptions { ack_deadline, ..modes::options(v1::AckMode::Explicit) };
        cluster.subscribe_with("nyc", "u", "c", options).await.unwrap();
        cluster.topics.push("u", 2).await;
        let start =
            v1::ConsumeStart { topic: "u".to_owned(), consumer: "c".to_owned(), ..Default::default() };
        let _stuck = cluster.consume(datacenter, start, 1).await;
        sleep(Duration::from_secs(70)).await;

        let request =
            v1::ListSubscriptionsRequest { order_by_severity: true, page_size: 12, ..Default::default() };
        let page = list(cluster, request).await.unwrap();
        let conditions = Vec::from_iter(page.statuses.iter().map(v1::SubscriptionStatus::condition));
        let expected =
            [&[Condition::Stalled][..], &[Condition::NoConsumer; 10][..], &[Condition::CaughtUp][..]];
        assert_eq!(conditions, expected.concat(), "{datacenter}");
        assert_eq!((page.total_size, page.omitted_without_consumer), (42, 30));
    }
}

#[tokio::test(start_paused = true)]
async fn ranked_listing_matches_parts_of_names() {
    let cluster = TestCluster::new().await;
    for (topic, consumer) in
        [("Shop.orders", "billing"), ("shop.mail", "mailer"), ("trunkline-probe.shop", "c")]
    {
        cluster.subscribe("nyc", topic, consumer, EARLIEST).await.unwrap();
    }
    let request = |topic: &str, consumer: &str| v1::ListSubscriptionsRequest {
        topic: topic.to_owned(),
        consumer: consumer.to_owned(),
        order_by_severity: true,
        partial_names: true,
        ..Default::default()
    };
    for (topic, consumer, count) in
        [("", "", 2), ("hOP", "", 2), ("shop", "ill", 1), ("probe", "", 1), ("a b", "", 0)]
    {
        assert_eq!(
            list(&cluster, request(topic, consumer)).await.unwrap().total_size,
            count,
            "{topic} {consumer}"
        );
    }
    let unranked = v1::ListSubscriptionsRequest { order_by_severity: false, ..request("shop", "") };
    assert!(list(&cluster, unranked).await.unwrap_err().message().starts_with("partial_names needs"));
}

#[tokio::test(start_paused = true)]
async fn history_is_recorded_without_calls_and_follows_the_grants() {
    async fn lags(cluster: &TestCluster, topic: &str) -> Result<Vec<Option<u64>>, Status> {
        let request = v1::GetHistoryRequest { topic: topic.to_owned(), ..Default::default() };
        let samples = cluster.call("sea", pop_service::GET_HISTORY, &request, SCAN).await?.samples;
        assert!(samples.iter().all(|sample| sample.traffic_known));
        Ok(samples.iter().map(|sample| sample.lag_known.then_some(sample.lag_messages)).collect())
    }
    let mut cluster = lagging_cluster().await;
    sleep(SCAN).await;
    cluster.topics.push("m", 1).await;
    sleep(SCAN).await;
    let all = lags(&cluster, "").await.unwrap();
    assert!(all.len() >= 5 && all.contains(&Some(11)) && all.ends_with(&[Some(12)]), "{all:?}");

    cluster.set_policy(&policy(&[("alice", Consume, "m"), ("alice", Push, "z")]));
    cluster.act_as(principal("alice"));
    assert_eq!(lags(&cluster, "").await.unwrap().pop(), Some(Some(10)));
    assert_eq!(lags(&cluster, "z").await.unwrap().pop(), Some(None));
    assert_eq!(lags(&cluster, "a").await.unwrap_err().code(), Code::PermissionDenied);

    cluster.pops["sea"].process.crash();
    cluster.start_pop("sea").await;
    cluster.set_policy(&policy(&[("alice", Consume, "m")]));
    assert!(lags(&cluster, "m").await.unwrap().is_empty(), "a new server has no measurements");
}

#[tokio::test(start_paused = true)]
async fn status_reports_a_growing_lag() {
    let cluster = TestCluster::subscribed().await;
    let mut held = Vec::new();
    for _ in 0..10 {
        cluster.topics.push("t", 5).await;
        held = tokens(&cluster.pop("nyc", "slow", held, 1, 1_000).await.unwrap());
        sleep(Duration::from_secs(5)).await;
    }
    assert_eq!(cluster.describe("sea").await.unwrap().1.condition(), Condition::FallingBehind);
}
