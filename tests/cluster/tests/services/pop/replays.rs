//! Seeks and ack mode changes while deliveries are outstanding or IDs are reserved.

use super::modes::{ack, options};
use super::*;

#[tokio::test(start_paused = true)]
async fn ack_mode_change_keeps_progress() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Immediate)).await;
    cluster.topics.push("t", 100).await;
    let mut got = ids(&cluster.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap());
    got.extend(ids(&cluster.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap()));
    let change = async |ack_mode: v1::AckMode| {
        let ack_mode = ack_mode.into();
        let options = v1::SubscriptionOptions { ack_mode, ..Default::default() };
        cluster.update_to("sea", options).await.unwrap();
    };
    change(v1::AckMode::Explicit).await;
    let outstanding = cluster.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap();
    got.extend(ids(&outstanding));
    assert_eq!(got, (1..=30).collect::<Vec<_>>(), "reserved IDs were released");
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 20);
    ack(&cluster, "nyc", &tokens(&outstanding)[..5]).await.unwrap();
    change(v1::AckMode::Immediate).await;
    let rest = ids(&cluster.pop("nyc", "b", Vec::new(), 100, 1_000).await.unwrap());
    assert_eq!(rest[..6], [26, 27, 28, 29, 30, 31], "unacknowledged messages are redelivered");
}
