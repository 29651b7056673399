//! Tests of pushing and fetching large payloads in chunks.

use std::io;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use trunkline_api::status::{disk_full, is_not_stored, not_stored};
use trunkline_api::v1::{AckLevel, Message};
use trunkline_api::{Code, Status, status};

use super::{Fixture, sleep_ms};
use crate::{PayloadSource, StreamOptions};

fn payload(bytes: usize) -> Bytes {
    (0..bytes).map(|at| u8::try_from(at % 251).expect("small")).collect::<Vec<_>>().into()
}

fn message_with(payload: &Bytes) -> Message {
    Message { payload: payload.clone(), ..Message::default() }
}

#[tokio::test(start_paused = true)]
async fn large_message_keeps_stream_order() {
    let fixture = Fixture::new();
    let large = payload(3_000_001);
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let mut pending = Vec::new();
    for message in
        [message_with(&payload(5)), message_with(&large), message_with(&large), message_with(&payload(6))]
    {
        pending.push(stream.send(message).await.expect("open"));
    }
    for pending in pending {
        pending.outcome().await.expect("stored");
    }
    assert_eq!(fixture.accepted(), [4, 0, 0]);
    assert_eq!(fixture.server("nyc").last_payload(), payload(6));
    fixture.client.push_one("t", message_with(&large), AckLevel::Local).await.expect("stored");
    assert_eq!(fixture.server("nyc").last_payload(), large);
}

#[tokio::test(start_paused = true)]
async fn rejected_upload_restarts_or_fails_alone() {
    let fixture = Fixture::new();
    let large = payload(5_000_000);
    let overload = status::overloaded("later", std::time::Duration::from_millis(50));
    fixture.server("nyc").reject_messages([overload]);
    fixture.client.push_one("t", message_with(&large), AckLevel::Local).await.expect("stored in the end");
    assert_eq!(fixture.server("nyc").last_payload(), large);
    // Without `reopen`, the rejection is returned to the caller.
    fixture.server("nyc").reject_messages([not_stored(&disk_full("full"))]);
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let rejected = stream.send(message_with(&large)).await.expect("open");
    let small = stream.send(message_with(&payload(7))).await.expect("open");
    let failure = rejected.outcome().await.expect_err("refused");
    assert!(is_not_stored(&failure.status));
    small.outcome().await.expect("stored");
    assert_eq!(fixture.server("nyc").last_payload(), payload(7));
}

#[tokio::test(start_paused = true)]
async fn upload_retry_keeps_dedup_key() {
    let fixture = Fixture::new();
    let large = payload(2_000_000);
    fixture.server("nyc").end_streams_after(0, Some(Status::unavailable("the server is gone")));
    fixture.client.push_one("t", message_with(&large), AckLevel::Local).await.expect("stored elsewhere");
    let later = ["mci", "sea"].into_iter().find(|name| !fixture.server(name).payloads().is_empty());
    let (first, second) = (fixture.server("nyc"), fixture.server(later.expect("one of them")));
    assert!(first.last_payload() == large && second.last_payload() == large);
    assert_eq!(first.sequences(), second.sequences());
    assert_eq!(first.sequences().0, [1]);
}

#[tokio::test(start_paused = true)]
async fn oversized_or_unreadable_payload_fails() {
    struct Unreadable(u64);
    impl PayloadSource for Unreadable {
        fn bytes(&self) -> u64 {
            self.0
        }
        fn read(&self, at: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>> {
            let readable = at < 1_000_000;
            async move {
                if readable { Ok(vec![0; length].into()) } else { Err(io::Error::other("the disk is gone")) }
            }
            .boxed()
        }
    }
    let fixture = Fixture::new();
    let push = |bytes| fixture.client.push_large("t", Message::default(), Unreadable(bytes), AckLevel::Local);
    let beyond = push(100_000_001).await.expect_err("too large").status;
    assert_eq!(beyond.message(), "large.payload_bytes is 100000001, at most 100000000 are allowed");
    let unread = push(2_000_000).await.expect_err("unreadable").status;
    assert_eq!(unread.message(), "the payload cannot be read: the disk is gone");
    assert!(is_not_stored(&beyond) && is_not_stored(&unread));
    assert_eq!(fixture.accepted(), [0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn fetch_resumes_and_verifies_chunks() {
    let fixture = Fixture::new();
    let large = payload(20_500);
    fixture.server("nyc").set_payload(&large, 4);
    fixture.server("mci").set_payload(&large, 9);
    fixture.server("sea").set_payload(&large, u32::MAX);
    assert_eq!(fixture.client.fetch("t", 1).all().await.expect("all of it"), large);
    fixture.server("sea").corrupt_next_chunk();
    let here = fixture.client.only("sea").expect("known");
    assert_eq!(here.fetch("t", 1).all().await.expect("asked again"), large);
    fixture.server("sea").set_payload(&large, 0);
    let failed = here.fetch("t", 1).all().await.expect_err("nothing comes");
    assert_eq!(failed.code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn slow_fetch_still_resumes() {
    let fixture = Fixture::new();
    let large = payload(3_000);
    fixture.servers.iter().for_each(|server| server.set_payload(&large, 1));
    let (mut fetch, mut received) = (fixture.client.fetch("t", 1), Vec::new());
    while let Some(chunk) = fetch.next().await.expect("each failure is retried") {
        received.extend_from_slice(&chunk);
        sleep_ms(60_000).await;
    }
    assert_eq!(received, large);
}
