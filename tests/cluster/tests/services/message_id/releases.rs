use trunkline_api::v1::CleanupPolicy;
use trunkline_wire::internal::{CancelDelayedRequest, ReleaseRequest};

use super::store::{ScriptedStore, log_report};
use super::*;

/// Creates the topic `orders` with one delayed message. Returns the ID of its delay log, and the stores.
async fn delay_message(cluster: &Cluster) -> (u64, Vec<ScriptedStore>) {
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let topic_id = TopicId(topic).delay_log().0;
    let mut stores = Vec::new();
    for datacenter in DATACENTERS {
        stores.push(ScriptedStore::open(cluster, datacenter, datacenter, 0).await);
    }
    let origin = stores[0].log(cluster);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic_id, 1)])]).await;
    }
    stores[0].ordered(1).await;
    (topic_id, stores)
}

#[tokio::test(start_paused = true)]
async fn compaction_cannot_be_turned_on_while_messages_are_delayed() {
    let cluster = Cluster::new().await;
    let (topic_id, _stores) = delay_message(&cluster).await;
    let envelope = cluster.envelope();
    let update = OrderUpdateTopicRequest {
        envelope,
        name: "orders".to_owned(),
        options: Some(TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..Default::default() }),
        update_mask: vec!["cleanup_policy".to_owned()],
        ..Default::default()
    };
    let error = cluster.call("sea", order_service::UPDATE_TOPIC, update.clone()).await.unwrap_err();
    assert!(error.message().contains("has delayed messages (1)"), "{error:?}");
    let cancel = CancelDelayedRequest { envelope, topic_id, all: true, ..Default::default() };
    cluster.call("nyc", order_service::CANCEL_DELAYED, cancel).await.unwrap();
    cluster.call("sea", order_service::UPDATE_TOPIC, update).await.unwrap();
}

/// A store can learn of a round from a follower before the leader has applied it.
#[tokio::test(start_paused = true)]
async fn round_waits_briefly_for_its_predecessor() {
    let cluster = Cluster::new().await;
    let (topic_id, _stores) = delay_message(&cluster).await;
    let (cluster, leader) = (&cluster, &cluster.leader());
    let is_accepted = |number, after_ms| async move {
        sleep(Duration::from_millis(after_ms)).await;
        let envelope = cluster.envelope();
        let request =
            ReleaseRequest { envelope, topic_id, number, waiting_from: 1, ..ReleaseRequest::default() };
        cluster.call(leader, order_service::RELEASE, request).await.unwrap().accepted
    };
    assert_eq!(tokio::join!(is_accepted(2, 0), is_accepted(1, 50)), (true, true));
    assert!(!is_accepted(4, 0).await, "round 3 never arrives");
}
