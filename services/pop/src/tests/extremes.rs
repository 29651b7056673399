//! Requests with extreme or forged field values.

use super::modes::{ack, extend, nack};
use super::*;

const PATIENCE: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn rejects_the_most_negative_duration() {
    let world = World::new().await;
    let min = Some(prost_types::Duration { seconds: i64::MIN, nanos: 0 });
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let read = v1::ReadRequest { topic: topic.clone(), wait: min, ..Default::default() };
    let pop = v1::PopRequest { topic, consumer, wait: min, ..Default::default() };
    let retry = v1::SubscriptionOptions { retry: Some(v1::Retry { min, max: None }), ..Default::default() };
    let token = [bytes::Bytes::from_static(b"x")];
    for (error, field) in [
        (world.call("nyc", pop_service::READ, &read, PATIENCE).await.unwrap_err(), "wait"),
        (world.call("nyc", pop_service::POP, &pop, PATIENCE).await.unwrap_err(), "wait"),
        (world.subscribe_with("nyc", "t", "c", retry).await.unwrap_err(), "options.retry.min"),
        (world.update("nyc", i64::MIN).await.unwrap_err(), "options.ack_deadline"),
        (nack(&world, "nyc", &token, i64::MIN).await.unwrap_err(), "delay"),
        (extend(&world, "nyc", &token, i64::MIN).await.unwrap_err(), "deadline"),
    ] {
        assert_eq!(error.message(), format!("{field} must not be negative"));
    }
}

#[tokio::test(start_paused = true)]
async fn read_rejects_the_highest_id() {
    let world = World::new().await;
    world.push("t", 1);
    let read = v1::ReadRequest { topic: "t".to_owned(), from: u64::MAX, ..Default::default() };
    let error = world.call("nyc", pop_service::READ, &read, PATIENCE).await.unwrap_err();
    assert_eq!(error.message(), "from is 18446744073709551615, at most 281474976710656 is allowed");
}

#[tokio::test(start_paused = true)]
async fn token_key_is_not_the_default() {
    use trunkline_delivery::dispatcher::{Token, TokenKey};
    let world = World::new().await;
    world.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    world.push("t", 1);
    let genuine = tokens(&world.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
    let Ok(Token::Delivery(token)) = Token::decode(&genuine[0]) else { panic!("not a delivery token") };
    let forged = TokenKey(0, 0).sign_delivery(token).encode().into();
    let error = ack(&world, "sea", &[forged]).await.unwrap_err();
    assert_eq!(reason_of(&error).1, reason::DELIVERY_EXPIRED);
    ack(&world, "sea", &genuine).await.unwrap();
}
