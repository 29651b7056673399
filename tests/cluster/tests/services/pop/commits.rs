//! Batching and backoff of acknowledgement commits.

use trunkline_wire::internal::position_service::COMMIT_ALL;

use super::*;

const CONSUMERS: usize = 40;

/// Creates [`CONSUMERS`] subscriptions and pops two messages from each. Returns each consumer's name and
/// tokens.
async fn subscribe_and_pop(cluster: &TestCluster) -> Vec<(String, Vec<Bytes>)> {
    cluster.topics.push("t", 3).await;
    let mut popped = Vec::new();
    for number in 0..CONSUMERS {
        let consumer = format!("c{number}");
        cluster.subscribe("nyc", "t", &consumer, EARLIEST).await.unwrap();
        let two = cluster.pop_as(&consumer, "nyc", "a", Vec::new(), 2, 0).await.unwrap();
        popped.push((consumer, tokens(&two)));
    }
    popped
}

async fn acknowledge(cluster: &TestCluster, popped: Vec<(String, Vec<Bytes>)>) {
    for (consumer, tokens) in popped {
        cluster.pop_as(&consumer, "nyc", "a", tokens, 1, 0).await.unwrap();
    }
}

fn successful_commits(cluster: &TestCluster) -> u64 {
    cluster.metric("nyc", "pop_commits_total{outcome=\"committed\"}")
}

/// Waits until one commit per consumer has succeeded beyond the first `commits`.
async fn wait_for_commits(cluster: &TestCluster, commits: u64) {
    while successful_commits(cluster) < commits + CONSUMERS as u64 {
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn commits_of_many_subscriptions_are_batched() {
    let cluster = TestCluster::new().await;
    let popped = subscribe_and_pop(&cluster).await;
    let (before, commits) = (cluster.request_count(COMMIT_ALL.path()), successful_commits(&cluster));
    acknowledge(&cluster, popped).await;
    wait_for_commits(&cluster, commits).await;
    let calls = cluster.request_count(COMMIT_ALL.path()) - before;
    let max = 2 * u64::from(cluster.map.position_groups);
    assert!((1..=max).contains(&calls), "{calls} calls for {CONSUMERS} subscriptions, expected up to {max}");
}

#[tokio::test(start_paused = true)]
async fn commits_back_off_without_quorum() {
    let cluster = TestCluster::new().await;
    let popped = subscribe_and_pop(&cluster).await;
    let commits = successful_commits(&cluster);
    cluster.set_quorum(false);
    acknowledge(&cluster, popped).await;
    sleep(Duration::from_secs(5)).await;
    let before = cluster.request_count(COMMIT_ALL.path());
    sleep(Duration::from_secs(10)).await;
    let calls = cluster.request_count(COMMIT_ALL.path()) - before;
    // At most twice a second, at each of three voters.
    let max = 10 * 2 * 3 * u64::from(cluster.map.position_groups);
    assert!((1..=max).contains(&calls), "{calls} calls in 10 s, expected up to {max}");
    cluster.set_quorum(true);
    wait_for_commits(&cluster, commits).await;
}
