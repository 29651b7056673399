//! Seeks and ack mode changes while deliveries are outstanding or IDs are reserved.

use super::modes::{ack, attempts, extend, nack, options};
use super::*;

#[tokio::test(start_paused = true)]
async fn after_a_seek_keys_are_free_delays_are_over_and_nobody_has_failed_yet() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", options(v1::AckMode::Explicit)).await.unwrap();
    world.push_keys("t", &["a", "a", "b", ""]);
    let held = tokens(&world.pop("nyc", "one", Vec::new(), 1, 0).await.unwrap());
    let others = world.pop("nyc", "two", Vec::new(), 9, 0).await.unwrap();
    assert_eq!(ids(&others), [3, 4], "the first client owns key a");
    nack(&world, "nyc", &tokens(&others), 600).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.seek("sea", EARLIEST, "").await.unwrap();
    let again = world.pop("nyc", "two", Vec::new(), 9, 0).await.unwrap();
    assert_eq!((ids(&again), attempts(&again)), (vec![1, 2, 3, 4], vec![(1, 0); 4]));
    let refusals = [
        ack(&world, "nyc", &held).await,
        nack(&world, "mci", &held, 0).await,
        extend(&world, "sea", &held, 60).await,
    ];
    for refused in refusals {
        let refused = refused.unwrap_err();
        assert_eq!(reason_of(&refused), (Code::FailedPrecondition, reason::DELIVERY_EXPIRED.to_owned()));
        assert_eq!(status::metadata_of(&refused, "expired").as_deref(), Some("0"));
    }
    assert_eq!(ids(&world.pop("nyc", "one", Vec::new(), 9, 0).await.unwrap()), [], "client two has all messages");
    ack(&world, "nyc", &tokens(&again)).await.unwrap();
    assert_eq!(world.describe("nyc").await.unwrap().0.position, 4);
}

#[tokio::test(start_paused = true)]
async fn what_was_reserved_ahead_is_skipped_by_a_seek_forward_and_comes_once_more_after_one_back() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", options(v1::AckMode::Immediate)).await.unwrap();
    world.push("t", 1_000);
    for _ in 0..9 {
        world.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap();
    }
    world.seek("sea", At::MessageId(100), "").await.unwrap();
    let mut got = Vec::new();
    while got.len() < 300 {
        got.extend(ids(&world.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap()));
    }
    assert_eq!(got, (100..400).collect::<Vec<_>>(), "each message is delivered once after the seek");
    assert_eq!(world.seek("mci", LATEST, "").await.unwrap().position, 1_000);
    assert_eq!(ids(&world.pop("nyc", "a", Vec::new(), 20, 0).await.unwrap()), []);
    world.push("t", 1);
    assert_eq!(ids(&world.pop("sea", "a", Vec::new(), 20, 0).await.unwrap()), [1_001]);
}

#[tokio::test(start_paused = true)]
async fn another_ack_mode_takes_over_where_the_one_before_has_come_to() {
    let world = World::new().await;
    world.subscribe_with("nyc", "t", "c", options(v1::AckMode::Immediate)).await.unwrap();
    world.push("t", 100);
    let mut got = ids(&world.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap());
    got.extend(ids(&world.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap()));
    let change = async |ack_mode: v1::AckMode| {
        let ack_mode = ack_mode.into();
        let options = v1::SubscriptionOptions { ack_mode, ..Default::default() };
        world.update_to("sea", options).await.unwrap();
    };
    change(v1::AckMode::Explicit).await;
    let held = world.pop("nyc", "a", Vec::new(), 10, 0).await.unwrap();
    got.extend(ids(&held));
    assert_eq!(got, (1..=30).collect::<Vec<_>>(), "reserved IDs were released");
    assert_eq!(world.describe("nyc").await.unwrap().0.position, 20);
    ack(&world, "nyc", &tokens(&held)[..5]).await.unwrap();
    change(v1::AckMode::Immediate).await;
    let rest = ids(&world.pop("nyc", "b", Vec::new(), 100, 1_000).await.unwrap());
    assert_eq!(rest[..6], [26, 27, 28, 29, 30, 31], "unacknowledged messages are redelivered");
}
