//! Dead letters and redrives under a quota of stored bytes.

use trunkline_types::access::{AccessPolicy, PrefixQuota};

use super::dead_letters::{fail_twice, with_dead_letters};
use super::*;

/// Enough for a new measurement.
const MEASURED: Duration = Duration::from_millis(2_500);

/// Appends two messages that fill the quota of `topic`.
async fn fill(cluster: &TestCluster, topic: &str) {
    let body = stored(v1::Message { payload: vec![1; 600_000].into(), ..Default::default() });
    cluster.topics.push_bodies(topic, &body, 2).await;
    sleep(MEASURED).await;
}

#[tokio::test(start_paused = true)]
async fn dead_letter_and_redrive_wait_for_room() {
    let cluster = TestCluster::new().await;
    let quota = PrefixQuota { stored_bytes: Some(1 << 20), ..PrefixQuota::default() };
    let prefix_quotas = ["t", "dead"].map(|prefix| (prefix.parse().unwrap(), quota)).into();
    cluster.set_policy(&AccessPolicy { prefix_quotas, ..AccessPolicy::default() });
    cluster.subscribe_with("nyc", "t", "c", with_dead_letters()).await.unwrap();
    fill(&cluster, "dead").await;
    cluster.topics.push("t", 1).await;
    fail_twice(&cluster, "nyc").await;
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 5_000).await.unwrap(), []);
    let position = cluster.describe("nyc").await.unwrap().0.position;
    assert_eq!((cluster.topics.bodies("dead").await.len(), position), (2, 0), "the message is kept");
    cluster.topics.trim("dead", 3).await;
    assert_eq!(cluster.pop("nyc", "a", Vec::new(), 1, 5_000).await.unwrap(), []);
    assert_eq!(cluster.topics.bodies("dead").await.len(), 1);

    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let request = v1::RedriveDeadLettersRequest { topic, consumer, ids: vec![3], ..Default::default() };
    let redrive = async || {
        cluster.call("nyc", pop_service::REDRIVE_DEAD_LETTERS, &request, Duration::from_secs(10)).await
    };
    fill(&cluster, "t").await;
    let error = redrive().await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::ResourceExhausted, reason::QUOTA_EXCEEDED.to_owned()));
    assert!(status::is_not_stored(&error));
    cluster.topics.trim("t", 4).await;
    sleep(MEASURED).await;
    assert_eq!(redrive().await.unwrap().redriven, [3]);
}
