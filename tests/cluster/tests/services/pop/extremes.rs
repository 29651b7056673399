//! Requests with extreme or forged field values.

use super::modes::ack;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(start_paused = true)]
async fn read_rejects_the_highest_id() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    let read = v1::ReadRequest { from: u64::MAX, ..read_request() };
    let error = cluster.call("nyc", pop_service::READ, &read, TIMEOUT).await.unwrap_err();
    assert_eq!(error.message(), "from is 18446744073709551615, at most 281474976710656 is allowed");
}

#[tokio::test(start_paused = true)]
async fn token_key_is_not_the_default() {
    use trunkline_delivery::token::{Token, TokenKey};
    let cluster = TestCluster::with_backlog(1).await;
    let genuine = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap());
    let Ok(Token::Delivery(token)) = Token::decode(&genuine[0]) else { panic!("not a delivery token") };
    let forged = TokenKey(0, 0).sign_delivery(token).encode().into();
    let error = ack(&cluster, "sea", &[forged]).await.unwrap_err();
    assert_eq!(reason_of(&error).1, reason::DELIVERY_EXPIRED);
    ack(&cluster, "sea", &genuine).await.unwrap();
}
