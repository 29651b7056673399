//! Seeks and ack mode changes while deliveries are outstanding or IDs are reserved.

use super::modes::{ack, attempts, extend, nack, options};
use super::*;

#[tokio::test(start_paused = true)]
async fn seek_resets_keys_delays_and_attempts() {
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
    cluster.topics.push_keys("t", &["a", "a", "b", ""]);
    let outstanding = tokens(&cluster.pop("nyc", "one", Vec::new(), 1, 0).await.unwrap());
    let others = cluster.pop("nyc", "two", Vec::new(), 9, 0).await.unwrap();
    assert_eq!(ids(&others), [3, 4], "the first client owns key a");
    nack(&cluster, "nyc", &tokens(&others), 600).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.seek("sea", EARLIEST, "").await.unwrap();
    let again = cluster.pop("nyc", "two", Vec::new(), 9, 0).await.unwrap();
    assert_eq!((ids(&again), attempts(&again)), (vec![1, 2, 3, 4], vec![(1, 0); 4]));
    let results = [
        ack(&cluster, "nyc", &outstanding).await,
        nack(&cluster, "mci", &outstanding, 0).await,
        extend(&cluster, "sea", &outstanding, 60).await,
    ];
    for result in results {
        let error = result.unwrap_err();
        assert_eq!(reason_of(&error), (Code::FailedPrecondition, reason::DELIVERY_EXPIRED.to_owned()));
        assert_eq!(status::metadata_of(&error, "expired").as_deref(), Some("0"));
    }
    assert_eq!(
        ids(&cluster.pop("nyc", "one", Vec::new(), 9, 0).await.unwrap()),
        [0_u64; 0],
        "client two has all messages"
    );
    ack(&cluster, "nyc", &tokens(&again)).await.unwrap();
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 4);
}

#[tokio::test(start_paused = true)]
async fn seek_discards_immediate_reservations() {
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Immediate)).await.unwrap();
    cluster.topics.push("t", 1_000);
    for _ in 0..9 {
        cluster.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap();
    }
    cluster.seek("sea", At::MessageId(100), "").await.unwrap();
    let mut got = Vec::new();
    while got.len() < 300 {
        got.extend(ids(&cluster.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap()));
    }
    assert_eq!(got, (100..400).collect::<Vec<_>>(), "each message is delivered once after the seek");
    assert_eq!(cluster.seek("mci", LATEST, "").await.unwrap().position, 1_000);
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap()), [0_u64; 0]);
    cluster.topics.push("t", 1);
    assert_eq!(ids(&cluster.pop("sea", "a", Vec::new(), 20, 0).await.unwrap()), [1_001]);
}

#[tokio::test(start_paused = true)]
async fn ack_mode_change_keeps_progress() {
    let cluster = TestCluster::new().await;
    cluster.subscribe_with("nyc", "t", "c", options(v1::AckMode::Immediate)).await.unwrap();
    cluster.topics.push("t", 100);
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
