//! The scan of all subscriptions: its metrics, and listing by lag.

use tokio::time::sleep;
use trunkline_testkit::fixture::{policy, principal};
use trunkline_types::access::Permission;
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
    cluster.topics.push("z", 2);
    cluster.topics.advance_commit_time(60_000);
    cluster.topics.push("m", 9);
    cluster.topics.advance_commit_time(5_000);
    cluster
}

#[tokio::test(start_paused = true)]
async fn listing_by_lag_selects_among_permitted_topics() {
    let mut cluster = lagging_cluster().await;
    let (z, m, a) = (("z".to_owned(), 2, 65), ("m".to_owned(), 9, 5), ("a".to_owned(), 0, 0));
    assert_eq!(by_lag(&cluster, 0).await, (vec![z.clone(), m.clone(), a], 3));
    assert_eq!(by_lag(&cluster, 1).await, (vec![z], 3));
    cluster.set_policy(&policy(&[("alice", Permission::Consume, "m"), ("alice", Permission::Consume, "a")]));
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
    cluster.store(&cluster.stores("nyc", "m")[0]).limit_watermark(1);
    sleep(SCAN).await;
    assert_eq!(cluster.metric("nyc", "subscription_lag_messages{topic=\"m\""), 9);
}

#[tokio::test(start_paused = true)]
async fn scan_fails_over_to_another_datacenter() {
    let cluster = lagging_cluster().await;
    cluster.stores("sea", "m").iter().for_each(|store| cluster.nodes[store].process.crash());
    sleep(SCAN).await;
    assert_eq!(cluster.metric("sea", "subscription_lag_messages{topic=\"m\""), 9);
}

#[tokio::test(start_paused = true)]
async fn scan_batches_its_calls_and_reuses_commit_times() {
    let cluster = TestCluster::new().await;
    let topics = Vec::from_iter((0..300).map(|n| format!("t{n}")));
    for topic in &topics {
        cluster.topics.create(topic);
        cluster.topics.push(topic, 1);
    }
    let subscriptions = topics.iter().map(|topic| cluster.subscribe("nyc", topic, "c", EARLIEST));
    futures::future::try_join_all(subscriptions).await.unwrap();
    let calls_of_scan = async || {
        sleep(Duration::from_millis(100)).await;
        let before = cluster.request_count(DESCRIBE_TOPICS.path());
        assert_eq!(by_lag(&cluster, 1).await.1, 300);
        cluster.request_count(DESCRIBE_TOPICS.path()) - before
    };
    assert_eq!((calls_of_scan().await, calls_of_scan().await), (4, 2), "one call per local store and step");
}
