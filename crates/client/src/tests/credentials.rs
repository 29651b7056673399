//! Tests of how the client reacts to TLS failures, rejected tokens and quotas.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::status::{
    not_stored, quota_exceeded, reason, unauthenticated, unavailable, with_metadata,
};
use trunkline_api::v1::{AckLevel, Message};
use trunkline_api::{Code, Status};

use super::{Fixture, sleep_ms};
use crate::{Client, ConnectError, Endpoints};

fn tls_failure() -> Status {
    not_stored(&with_metadata(&unavailable(reason::UNREACHABLE, "unknown CA"), "tls-failed", "yes"))
}

async fn push(fixture: &Fixture) -> Result<(), Code> {
    let outcome = fixture.client.push_one("t", Message::default(), AckLevel::Local).await;
    outcome.map(drop).map_err(|failure| failure.status.code())
}

#[tokio::test(start_paused = true)]
async fn one_bad_certificate_causes_a_failover() {
    let fixture = Fixture::new();
    // The first pings rank mci before sea.
    sleep_ms(500).await;
    fixture.server("nyc").fail_calls([tls_failure()]);
    assert_eq!((push(&fixture).await, fixture.accepted()), (Ok(()), [0, 1, 0]));
}

#[tokio::test(start_paused = true)]
async fn rejected_token_is_retried_only_if_replaced() {
    let fixture = Fixture::new();
    let expired = unauthenticated("expired");
    fixture.server("nyc").fail_calls([expired.clone(), with_metadata(&expired, "token-replaced", "yes")]);
    assert_eq!(push(&fixture).await, Err(Code::Unauthenticated));
    assert_eq!(push(&fixture).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn quota_beyond_the_deadline_fails_at_once() {
    let (fixture, began) = (Fixture::new(), Instant::now());
    fixture.server("nyc").fail_calls([quota_exceeded("topics", Duration::from_secs(60))]);
    assert_eq!(push(&fixture).await, Err(Code::ResourceExhausted));
    assert!(began.elapsed() < Duration::from_secs(1));
}

#[tokio::test]
async fn missing_token_file_fails_connect_and_lazy_calls() {
    let builder = Client::builder(Endpoints::dev()).token_file("missing.token");
    assert!(matches!(builder.clone().connect().await, Err(ConnectError::InvalidCredentials(_))));
    let error = builder.connect_lazy().delete_topic("t").await.unwrap_err();
    assert!(error.message().starts_with("missing.token cannot be read"), "{error:?}");
}
