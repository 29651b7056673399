//! Tests of batching, ordering and reconnection of push streams.

use std::time::Duration;

use futures::future::join_all;
use trunkline_api::status::{is_not_stored, not_stored, reason, unavailable, with_metadata};
use trunkline_api::v1::{Message, PushResult};
use trunkline_api::{Code, Status};
use trunkline_types::limits::BATCH_MESSAGES_MAX;

use super::{Fixture, sleep_ms};
use crate::{PendingPush, PushOutcome, PushStream, StreamOptions};

pub(super) fn message(text: &str) -> Message {
    Message { payload: text.as_bytes().to_vec().into(), ..Message::default() }
}

pub(super) fn without_reopen() -> StreamOptions {
    StreamOptions { reopen: false, ..StreamOptions::default() }
}

pub(super) async fn send(stream: &PushStream, texts: std::ops::Range<usize>) -> Vec<PendingPush> {
    let mut all = Vec::new();
    for n in texts {
        all.push(stream.send(message(&n.to_string())).await.expect("the stream is open"));
    }
    all
}

pub(super) async fn outcomes(pending: Vec<PendingPush>) -> Vec<PushOutcome> {
    join_all(pending.into_iter().map(PendingPush::outcome)).await
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

fn order_not_kept(taken: u64) -> Status {
    with_metadata(&unavailable(reason::ORDER_NOT_KEPT, "moved"), "accepted", taken.to_string())
}

#[tokio::test(start_paused = true)]
async fn messages_arrive_in_order_and_in_batches() {
    let fixture = Fixture::new();
    let stream = fixture.client.push_stream("t", without_reopen());
    let all = outcomes(send(&stream, 0..5_000).await).await;
    assert!(all.iter().all(Result::is_ok));
    assert_eq!(fixture.server("nyc").payloads(), numbers(0..5_000));
    let batches = fixture.server("nyc").batches();
    assert!(batches.len() <= 50, "batches average at least 100 messages: {batches:?}");
    assert!(batches.iter().all(|&messages| messages <= BATCH_MESSAGES_MAX), "{batches:?}");
}

#[tokio::test(start_paused = true)]
async fn unused_stream_fails_over() {
    let fixture = Fixture::new();
    fixture.client.push_one("t", message("x"), crate::api::AckLevel::Local).await.expect("measured");
    fixture.server("nyc").process.crash();
    fixture.server("mci").fail_calls([not_stored(&unavailable(reason::DRAINING, "ending"))]);
    let stream = fixture.client.push_stream("t", without_reopen());
    let all = outcomes(send(&stream, 0..3).await).await;
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    assert_eq!(fixture.server("sea").payloads(), numbers(0..3));
}

#[tokio::test(start_paused = true)]
async fn stream_closes_without_reopen() {
    let fixture = Fixture::new();
    fixture.server("nyc").end_streams_after(2, Some(order_not_kept(2)));
    let stream = fixture.client.push_stream("t", without_reopen());
    let all = outcomes(send(&stream, 0..4).await).await;
    let errors: Vec<_> =
        all.iter().map(|outcome| outcome.as_ref().err().map(|error| is_not_stored(&error.status))).collect();
    assert_eq!(errors, [None, None, Some(true), Some(true)], "the server reported how many it accepted");
    sleep_ms(10).await;
    assert!(stream.is_closed());
    let over = stream.send(message("late")).await.expect_err("over");
    assert!(is_not_stored(&over) && over.code() == Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn reopen_resends_unstored_messages() {
    let fixture = Fixture::new();
    fixture.server("nyc").end_streams_after(2, Some(order_not_kept(2)));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let all = outcomes(send(&stream, 0..4).await).await;
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    assert_eq!(fixture.server("nyc").payloads(), numbers(0..4));
    assert_eq!(fixture.accepted(), [4, 0, 0], "the stream stays in its datacenter");
}

#[tokio::test(start_paused = true)]
async fn streams_that_make_progress_do_not_use_up_the_retry_budget() {
    let fixture = Fixture::new();
    fixture.server("nyc").end_streams_after(1, Some(order_not_kept(1)));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    assert!(outcomes(send(&stream, 0..100).await).await.iter().all(Result::is_ok));
    assert_eq!(fixture.server("nyc").payloads(), numbers(0..100));
}

#[tokio::test(start_paused = true)]
async fn reopen_leaves_a_cut_off_datacenter_only_if_its_messages_have_ids() {
    for (message_id, accepted) in [(1, 2), (0, 1)] {
        let fixture = Fixture::new();
        let cut_off = with_metadata(&unavailable(reason::CUT_OFF, "cut off"), "accepted", "1".to_owned());
        fixture.server("nyc").script_results([PushResult { message_id, ..PushResult::default() }]);
        fixture.server("nyc").end_streams_after(1, Some(cut_off));
        let stream = fixture.client.push_stream("t", StreamOptions::default());
        let all = outcomes(send(&stream, 0..2).await).await;
        assert_eq!(all.iter().flatten().count(), accepted, "{all:?}");
        assert_eq!(fixture.accepted().iter().sum::<usize>(), accepted);
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_message_stays_ahead_of_those_that_the_stream_has_not_accepted() {
    let fixture = Fixture::new();
    fixture.server("nyc").reject_messages([not_stored(&unavailable(reason::ORDER_NOT_KEPT, "moved"))]);
    fixture.server("nyc").end_streams_after(1, Some(order_not_kept(1)));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let pending = send(&stream, 0..4).await;
    assert!(outcomes(pending).await.iter().all(Result::is_ok));
    let stored = ["nyc", "mci", "sea"].map(|name| fixture.server(name).payloads());
    assert_eq!(stored.concat(), numbers(0..4));
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_needs_producer_to_resend() {
    let fixture = Fixture::without_producers();
    fixture.server("nyc").end_streams_after(2, Some(unavailable(reason::UNREACHABLE, "reset")));
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    let all = outcomes(send(&stream, 0..4).await).await;
    assert!(
        all[2..].iter().all(|outcome| outcome.as_ref().is_err_and(|error| !is_not_stored(&error.status)))
    );
    fixture.server("nyc").end_streams_after(0, None);
    let more = outcomes(send(&stream, 4..6).await).await;
    assert!(more.iter().all(Result::is_ok), "later messages succeed: {more:?}");
    assert_eq!(fixture.accepted().iter().sum::<usize>(), 4);
}

#[tokio::test(start_paused = true)]
async fn reopen_resends_rejected_messages() {
    let fixture = Fixture::new();
    let rejected = not_stored(&unavailable(reason::UNREACHABLE, "not handed over"));
    fixture.server("nyc").reject_messages([rejected.clone(), rejected.clone()]);
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    assert!(outcomes(send(&stream, 0..4).await).await.iter().all(Result::is_ok));
    let mut payloads = fixture.server("nyc").payloads();
    payloads.sort();
    assert_eq!(payloads, numbers(0..4));
    for name in ["nyc", "mci", "sea"] {
        fixture.server(name).reject_messages(std::iter::repeat_n(rejected.clone(), 100));
    }
    let exhausted = outcomes(send(&stream, 4..5).await).await;
    assert!(exhausted[0].as_ref().is_err_and(|error| is_not_stored(&error.status)));
}

#[tokio::test(start_paused = true)]
async fn reopen_leaves_server_without_stores() {
    let fixture = Fixture::new();
    let stream = fixture.client.push_stream("t", StreamOptions::default());
    assert!(outcomes(send(&stream, 0..2).await).await.iter().all(Result::is_ok));
    let cut_off = not_stored(&unavailable(reason::UNREACHABLE, "no store can be reached"));
    fixture.server("nyc").reject_messages(std::iter::repeat_n(cut_off, 100));
    let began = tokio::time::Instant::now();
    assert!(outcomes(send(&stream, 2..6).await).await.iter().all(Result::is_ok));
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    assert_eq!(fixture.server("nyc").payloads(), numbers(0..2));
}

/// Runs on its own thread, because a task that spins would stop simulated time and hang the test.
#[test]
fn retries_continue_after_handle_drop() {
    let scenario = async {
        let fixture = Fixture::new();
        let nyc = fixture.server("nyc");
        nyc.set_delay(Duration::from_millis(100));
        let rejected = not_stored(&unavailable(reason::UNREACHABLE, "not handed over"));
        nyc.reject_messages([rejected.clone(), rejected]);
        let options = StreamOptions::default();
        let stream = fixture.client.push_stream("t", options);
        let pending = send(&stream, 0..4).await;
        drop(stream);
        let all = outcomes(pending).await;
        assert!(all.iter().all(Result::is_ok), "{all:?}");
        assert_eq!(fixture.accepted(), [4, 0, 0], "over the same stream");
    };
    let (done, ended) = std::sync::mpsc::channel();
    let work = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        runtime.expect("a runtime can be built").block_on(scenario);
        done.send(()).expect("the test waits");
    };
    std::thread::Builder::new().spawn(work).expect("a thread can be started");
    ended.recv_timeout(Duration::from_secs(20)).expect("all messages complete and the task does not spin");
}
