//! Requests with extreme or forged field values.

use super::modes::{ack, extend, nack};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn rejects_the_most_negative_duration() {
    let cluster = TestCluster::new().await;
    let min = Some(prost_types::Duration { seconds: i64::MIN, nanos: 0 });
    let (topic, consumer) = ("t".to_owned(), "c".to_owned());
    let read = v1::ReadRequest { topic: topic.clone(), wait: min, ..Default::default() };
    let pop = v1::PopRequest { topic, consumer, wait: min, ..Default::default() };
    let retry =
        v1::SubscriptionOptions { retry: Some(v1::RetryPolicy { min, max: None }), ..Default::default() };
    let token = [bytes::Bytes::from_static(b"x")];
    for (error, field) in [
        (cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap_err(), "wait"),
        (cluster.call("nyc", pop_service::POP, &pop, TIMEOUT).await.unwrap_err(), "wait"),
        (cluster.subscribe_with("nyc", "t", "c", retry).await.unwrap_err(), "options.retry.min"),
        (cluster.update("nyc", i64::MIN).await.unwrap_err(), "options.ack_deadline"),
        (nack(&cluster, "nyc", &token, i64::MIN).await.unwrap_err(), "delay"),
        (extend(&cluster, "nyc", &token, i64::MIN).await.unwrap_err(), "deadline"),
    ] {
        assert_eq!(error.message(), format!("{field} must not be negative"));
    }
}

#[tokio::test(start_paused = true)]
async fn read_rejects_the_highest_id() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1);
    let read = v1::ReadRequest { topic: "t".to_owned(), from: u64::MAX, ..Default::default() };
    let error = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap_err();
    assert_eq!(error.message(), "from is 18446744073709551615, at most 281474976710656 is allowed");
}

#[tokio::test(start_paused = true)]
async fn token_key_is_not_the_default() {
    use trunkline_delivery::token::{Token, TokenKey};
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 1);
    let genuine = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
    let Ok(Token::Delivery(token)) = Token::decode(&genuine[0]) else { panic!("not a delivery token") };
    let forged = TokenKey(0, 0).sign_delivery(token).encode().into();
    let error = ack(&cluster, "sea", &[forged]).await.unwrap_err();
    assert_eq!(reason_of(&error).1, reason::DELIVERY_EXPIRED);
    ack(&cluster, "sea", &genuine).await.unwrap();
}
