use std::time::Duration;

use trunkline_types::TopicId;
use trunkline_wire::internal::{ReleaseRequest, order_service};

use crate::cluster::{Cluster, DATACENTERS};
use crate::store::{FakeStore, log_report};

/// A store can learn of a round from a follower before the leader has applied it.
#[tokio::test(start_paused = true)]
async fn round_waits_briefly_for_its_predecessor() {
    let cluster = Cluster::new().await;
    let topic = cluster.create("nyc", "orders").await.unwrap().topic.unwrap().topic_id;
    let topic_id = TopicId(topic).delay_log().0;
    let mut stores = Vec::new();
    for datacenter in DATACENTERS {
        stores.push(FakeStore::open(&cluster, datacenter, datacenter, 0).await);
    }
    let origin = stores[0].log(&cluster);
    for store in &mut stores {
        store.report(true, vec![log_report(origin, 1, &[(topic_id, 1)])]).await;
    }
    stores[0].ordered(1).await;

    let (cluster, leader) = (&cluster, &cluster.leader());
    let is_accepted = |number, after_ms| async move {
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        let envelope = Some(cluster.caller.ctx.envelope());
        let request =
            ReleaseRequest { envelope, topic_id, number, waiting_from: 1, ..ReleaseRequest::default() };
        cluster.call(leader, order_service::RELEASE, request).await.unwrap().accepted
    };
    assert_eq!(tokio::join!(is_accepted(2, 0), is_accepted(1, 50)), (true, true));
    assert!(!is_accepted(4, 0).await, "round 3 never arrives");
}
