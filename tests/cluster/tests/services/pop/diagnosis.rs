//! Clients and stall reasons with remote, absent, replaced and unreachable dispatchers.

use trunkline_api::v1::{ClientState, StallReason};

use super::access::{shared_subscription, start};
use super::modes::ack;
use super::*;

async fn status(cluster: &TestCluster, at: &str) -> v1::SubscriptionStatus {
    cluster.describe(at).await.unwrap().1
}

async fn stall(cluster: &TestCluster, at: &str) -> Option<StallReason> {
    status(cluster, at).await.stall.map(|stall| stall.reason())
}

#[tokio::test(start_paused = true)]
async fn no_consumer_is_reported_without_acquiring() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(stall(&cluster, "nyc").await, None, "there is no message");
    cluster.topics.push("t", 1).await;
    let committed = cluster.committed();
    assert_eq!(stall(&cluster, "nyc").await, None, "the message is new");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(stall(&cluster, "sea").await, Some(StallReason::NoConsumer));
    assert_eq!(cluster.committed(), committed);
}

#[tokio::test(start_paused = true)]
async fn describing_does_not_keep_a_dispatcher() {
    let cluster = TestCluster::new().await.with_idle_timeout(180).await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.topics.push("t", 1).await;
    for minute in 1..=3 {
        sleep(Duration::from_secs(61)).await;
        let status = status(&cluster, "sea").await;
        assert_eq!(status.stall.unwrap().reason(), StallReason::NoConsumer);
        assert_eq!(status.dispatcher_age.is_some(), minute < 3, "minute {minute}");
    }
}

#[tokio::test(start_paused = true)]
async fn remote_stream_without_credit_stays_visible() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await.with_idle_timeout(90).await;
    cluster.set_policy(&policy(&[("alice", Consume, "t")]));
    cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cluster.topics.push("t", 5).await;
    let mut stream =
        cluster.consume("sea", v1::ConsumeStart { client_id: "a/b".to_owned(), ..start("c") }, 2).await;
    let deliveries = stream.receiver.next().await.unwrap().unwrap().deliveries;
    ack(&cluster, "sea", &tokens(&deliveries)).await.unwrap();
    // This is longer than the idle timeout of a dispatcher.
    sleep(Duration::from_secs(120)).await;
    let seen = status(&cluster, "mci").await;
    assert_eq!(seen.stall.unwrap().cause, "Messages wait, but client \"a/b\" has no message credit.");
    let [client] = &seen.clients[..] else { panic!("{:?}", seen.clients) };
    assert_eq!([&client.client_id, &client.principal, &client.datacenter], ["a/b", "alice", "sea"]);
    assert_eq!((client.state(), seen.dispatching_datacenter.as_str()), (ClientState::NoCredit, "nyc"));

    cluster.pops["nyc"].process.crash();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(stall(&cluster, "mci").await, Some(StallReason::NoCredit), "the next dispatcher learns of it");
    drop(stream);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(stall(&cluster, "mci").await, Some(StallReason::NoConsumer));
}

#[tokio::test(start_paused = true)]
async fn stream_over_its_rate_quota_is_throttled() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    let mut policy = policy(&[("alice", Consume, "t")]);
    policy.default_quota.bytes_per_second = NonZeroU64::new(1_024);
    cluster.set_policy(&policy);
    let key = "k".repeat(100_000);
    cluster.topics.push_keys("t", &[&key, &key]).await;
    let mut stream = cluster.consume("nyc", start("c"), 9).await;
    let deliveries = stream.receiver.next().await.unwrap().unwrap().deliveries;
    ack(&cluster, "nyc", &tokens(&deliveries)).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(stall(&cluster, "nyc").await, Some(StallReason::Throttled));
}

#[tokio::test(start_paused = true)]
async fn replaced_dispatcher_reports_the_clients_of_its_successor() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    cluster.pop("sea", "old", Vec::new(), 1, 0).await.unwrap();
    cluster.topics.push("t", 1).await;
    cluster.network.cut(&Side::node("nyc-pop-1"), &Side::node("sea-pop-1"));
    sleep(Duration::from_secs(40)).await;
    assert_eq!(stall(&cluster, "nyc").await, Some(StallReason::DispatcherUnreachable));
    cluster.pop("nyc", "new", Vec::new(), 1, 0).await.unwrap();
    cluster.network.heal_all();
    sleep(Duration::from_secs(1)).await;
    let seen = status(&cluster, "sea").await;
    assert_eq!((seen.clients[0].client_id.as_str(), seen.stall), ("new", None));
}

#[tokio::test(start_paused = true)]
async fn responses_list_a_bounded_number_of_clients() {
    let cluster = shared_subscription(v1::AckMode::Explicit).await;
    for number in 0..150 {
        cluster.pop("nyc", &number.to_string(), Vec::new(), 1, 0).await.unwrap();
    }
    let seen = status(&cluster, "sea").await;
    assert_eq!((seen.client_count, seen.clients.len()), (150, 100));
    let request = v1::ListSubscriptionsRequest { with_status: true, ..Default::default() };
    let listed =
        cluster.call("sea", pop_service::LIST_SUBSCRIPTIONS, &request, Duration::from_secs(10)).await;
    let listed = listed.unwrap().statuses.remove(0);
    assert_eq!((listed.client_count, listed.clients), (150, vec![]));
}
