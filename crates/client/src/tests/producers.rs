//! Tests that messages with producer IDs are retried safely after any failure.

use trunkline_api::Status;
use trunkline_api::status::{is_not_stored, not_stored, producer_limit, reason, reason_of, unavailable};
use trunkline_api::v1::{AckLevel, Message};

use super::streams::{message, outcomes, send, without_reopen};
use super::{Fixture, sleep_ms};
use crate::StreamOptions;

fn lost() -> Status {
    unavailable(reason::UNREACHABLE, "the primary was lost")
}

/// Waits until the client has measured all datacenters.
async fn measured(fixture: Fixture) -> Fixture {
    sleep_ms(500).await;
    fixture
}

#[tokio::test(start_paused = true)]
async fn push_retry_keeps_dedup_keys() {
    let fixture = measured(Fixture::new()).await;
    fixture.server("nyc").fail_calls([lost()]);
    let two = vec![message("a"), message("b")];
    let pushed = fixture.client.push("t", two, AckLevel::Local).await.expect("pushed elsewhere");
    assert!(pushed.iter().all(Result::is_ok));
    fixture.client.push_one("t", message("c"), AckLevel::Local).await.expect("pushed");
    assert_eq!(fixture.accepted(), [0, 3, 0]);
    assert_eq!(fixture.server("mci").sequences(), (vec![1, 2, 3], 1));
    fixture.client.push_one("u", message("d"), AckLevel::Local).await.expect("pushed");
    fixture
        .client
        .only("mci")
        .expect("known")
        .push_one("t", message("e"), AckLevel::Local)
        .await
        .expect("pushed");
    assert_eq!(
        fixture.server("mci").sequences(),
        (vec![1, 2, 3, 1, 1], 2),
        "each client has its own producer"
    );
}

#[tokio::test(start_paused = true)]
async fn caller_dedup_keys_are_preserved() {
    let fixture = measured(Fixture::without_producers()).await;
    fixture.server("nyc").fail_calls([lost()]);
    let with_key = Message { producer_id: vec![7; 16].into(), producer_sequence: 9, ..message("a") };
    fixture.client.push_one("t", with_key, AckLevel::Local).await.expect("pushed again");
    assert_eq!((fixture.server("mci").sequences(), fixture.accepted()), ((vec![9], 1), [0, 1, 0]));
}

#[tokio::test(start_paused = true)]
async fn call_error_keeps_earlier_uncertainty() {
    let fixture = measured(Fixture::new()).await;
    fixture.server("nyc").fail_calls([lost()]);
    let full = not_stored(&Status::resource_exhausted("too many topics"));
    fixture.server("mci").fail_calls([full]);
    let failure = fixture.client.push_one("t", message("a"), AckLevel::Local).await.expect_err("refused");
    assert!(!is_not_stored(&failure.status), "{:?}", failure.status);
}

#[tokio::test(start_paused = true)]
async fn message_error_keeps_earlier_uncertainty() {
    let fixture = measured(Fixture::new()).await;
    fixture.server("nyc").fail_calls([lost()]);
    fixture.server("mci").reject_messages([not_stored(&Status::resource_exhausted("too many topics"))]);
    let two = vec![message("a"), message("b")];
    let outcomes = fixture.client.push("t", two, AckLevel::Local).await.expect("answered one by one");
    let rejected = outcomes[0].as_ref().expect_err("refused");
    assert!(!is_not_stored(&rejected.status) && outcomes[1].is_ok(), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn reopened_stream_resends_in_order() {
    let fixture = Fixture::new();
    fixture.server("nyc").end_streams_after(2, Some(lost()));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let all = outcomes(send(&stream, 0..5).await).await;
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    let later: Vec<_> = ["mci", "sea"].iter().flat_map(|name| fixture.server(name).payloads()).collect();
    assert_eq!(later.join(" "), "2 3 4");
    assert_eq!(fixture.server("nyc").sequences().0, [1, 2]);
    assert!(
        fixture.server("mci").sequences().0 == [3, 4, 5] || fixture.server("sea").sequences().0 == [3, 4, 5]
    );
}

#[tokio::test(start_paused = true)]
async fn outcome_is_unknown_without_reopen() {
    let fixture = Fixture::new();
    fixture.server("nyc").end_streams_after(2, Some(lost()));
    let stream = fixture.client.push_stream("t", without_reopen());
    let all = outcomes(send(&stream, 0..4).await).await;
    assert!(
        all[2..].iter().all(|outcome| outcome.as_ref().is_err_and(|error| !is_not_stored(&error.status)))
    );
    sleep_ms(10).await;
    assert!(stream.is_closed());
}

#[tokio::test(start_paused = true)]
async fn failed_stream_keeps_earlier_uncertainty() {
    let fixture = measured(Fixture::new()).await;
    fixture.server("nyc").end_streams_after(1, Some(lost()));
    let full = not_stored(&Status::resource_exhausted("too many topics"));
    ["mci", "sea"].iter().for_each(|name| fixture.server(name).fail_calls([full.clone()]));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let pending = send(&stream, 0..2).await;
    let all = outcomes(pending).await;
    assert!(all[0].is_ok(), "{all:?}");
    assert!(all[1].as_ref().is_err_and(|error| !is_not_stored(&error.status)), "{all:?}");
}

#[tokio::test(start_paused = true)]
async fn producer_limit_disables_generated_ids() {
    let fixture = Fixture::new();
    let rejected = not_stored(&producer_limit("too many"));
    fixture.server("nyc").fail_calls([rejected.clone()]);
    for text in ["a", "b"] {
        fixture.client.push_one("t", message(text), AckLevel::Local).await.expect("pushed");
    }
    assert_eq!(fixture.server("nyc").sequences().0, [0, 0]);
    fixture.server("nyc").reject_messages([rejected.clone(), rejected]);
    let stream = fixture.client.push_stream("t", without_reopen());
    let mut all = outcomes(send(&stream, 2..4).await).await;
    all.extend(outcomes(send(&stream, 4..6).await).await);
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    assert_eq!(fixture.server("nyc").payloads().join(" "), "a b 2 3 4 5", "in order");
    assert_eq!(fixture.server("nyc").sequences().0[2..], [0, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn producer_limit_fails_caller_ids() {
    let fixture = Fixture::new();
    fixture.server("nyc").fail_calls([not_stored(&producer_limit("too many"))]);
    let with_key = Message { producer_id: vec![7; 16].into(), producer_sequence: 9, ..message("a") };
    let failure = fixture.client.push_one("t", with_key, AckLevel::Local).await.expect_err("refused");
    assert_eq!(reason_of(&failure.status).as_deref(), Some(reason::PRODUCER_LIMIT));
}
