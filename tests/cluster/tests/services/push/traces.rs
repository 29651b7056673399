//! Tests of the spans and trace context of a push.

use trunkline_api::trace::TRACEPARENT;
use trunkline_types::limits::{ATTRIBUTES_MAX, KEY_BYTES_MAX};

use super::*;

const RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const NOT_RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
const OWN: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

fn traced_options(trace: Option<&str>) -> CallOptions {
    let deadline = Some(Instant::now() + Duration::from_secs(10));
    CallOptions { deadline, trace: trace.map(str::to_owned) }
}

fn messages(count: usize) -> Vec<Message> {
    vec![Message { payload: "hello".into(), ..Message::default() }; count]
}

async fn push(cluster: &Cluster, trace: Option<&str>, count: usize) {
    let request =
        PushRequest { topic: "orders".to_owned(), messages: messages(count), ..PushRequest::default() };
    let response =
        cluster.client.call(&cluster.peer(), push_service::PUSH, &request, traced_options(trace)).await;
    assert!(response.expect("pushed").results.iter().all(|result| result.error.is_none()));
}

#[tokio::test(start_paused = true)]
async fn batch_carries_traceparent() {
    let cluster = Cluster::start().await;
    push(&cluster, Some(RECORDED), 3).await;
    let spans = cluster.traces.spans();
    let [_, _, _, span] = &spans[..] else { panic!("three messages and their batch: {spans:?}") };
    assert_eq!((span.name.as_str(), span.parent.as_str(), span.ended), ("append", RECORDED, true));
    assert_eq!(cluster.ranked("orders")[0].traceparents(), [span.traceparent.as_str()]);
}

#[tokio::test(start_paused = true)]
async fn unsampled_push_has_no_traceparent() {
    let cluster = Cluster::start().await;
    push(&cluster, None, 1).await;
    push(&cluster, Some(NOT_RECORDED), 1).await;
    assert_eq!(cluster.ranked("orders")[0].traceparents(), ["", ""]);
    assert!(cluster.traces.spans().is_empty());
}

#[tokio::test(start_paused = true)]
async fn batch_span_ends_with_last_result() {
    let cluster = Cluster::start().await;
    let options = CallOptions { deadline: None, trace: Some(RECORDED.to_owned()) };
    let opened = cluster.client.open(&cluster.peer(), push_service::PUSH_STREAM, options).await;
    let (sender, mut receiver) = opened.expect("open");
    let request = |count| PushStreamRequest {
        topic: "orders".to_owned(),
        messages: messages(count),
        ack_level: AckLevel::Ordered.into(),
        ..PushStreamRequest::default()
    };
    sender.send(&request(2)).await.expect("sent");
    let mut results = 0;
    while results < 2 {
        results += receiver.next().await.expect("no error").expect("not the end").results.len();
    }
    let store = cluster.ranked("orders")[0];
    store.set_behavior(AppendBehavior::Reach(AckLevel::Local));
    sender.send(&request(1)).await.expect("sent");
    until("the store has received the push", || store.received_count() >= 3).await;
    let (sends, appends) = (cluster.traces.named("send orders"), cluster.traces.named("append"));
    let [first, second] = &appends[..] else { panic!("two spans: {appends:?}") };
    assert!(sends.iter().all(|span| span.parent == RECORDED));
    assert_eq!([&first.parent, &second.parent], [&sends[1].traceparent, &sends[2].traceparent]);
    assert_eq!([first.ended, sends[1].ended, second.ended, sends[2].ended], [true, true, false, false]);
    assert_eq!(store.traceparents(), [first.traceparent.as_str(), second.traceparent.as_str()]);
}

fn with_own_context() -> Message {
    Message { attributes: [(TRACEPARENT.to_owned(), OWN.to_owned())].into(), ..Message::default() }
}

#[tokio::test(start_paused = true)]
async fn message_gets_a_context_unless_it_has_one_or_is_full() {
    let cluster = Cluster::start().await;
    let attributes = (0..ATTRIBUTES_MAX).map(|number| (number.to_string(), String::new())).collect();
    let request = PushRequest {
        topic: "orders".to_owned(),
        messages: vec![Message::default(), with_own_context(), Message { attributes, ..Message::default() }],
        ack_level: AckLevel::Ordered.into(),
        ..PushRequest::default()
    };
    let options = traced_options(Some(RECORDED));
    cluster.client.call(&cluster.peer(), push_service::PUSH, &request, options).await.expect("pushed");

    let (spans, bodies) = (cluster.traces.named("send orders"), cluster.topics.bodies("orders").await);
    let stored: Vec<_> =
        bodies.iter().map(|body| body.content.attributes.get(TRACEPARENT).map(String::as_str)).collect();
    assert_eq!(stored, [Some(spans[0].traceparent.as_str()), Some(OWN), None]);
    assert_eq!(spans[1].links, [OWN]);
    let ids: Vec<_> = spans.iter().map(|span| span.attributes["messaging.message.id"].as_str()).collect();
    assert_eq!(ids, ["1", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn rejected_message_of_a_stream_fails_only_its_own_span() {
    let cluster = Cluster::start().await;
    let opened =
        cluster.client.open(&cluster.peer(), push_service::PUSH_STREAM, CallOptions::default()).await;
    let (sender, mut receiver) = opened.expect("open");
    let invalid = Message { key: "k".repeat(KEY_BYTES_MAX + 1), ..with_own_context() };
    let messages = vec![Message::default(), invalid, with_own_context()];
    let request = PushStreamRequest { topic: "orders".to_owned(), messages, ..PushStreamRequest::default() };
    sender.send(&request).await.expect("sent");
    let mut results = 0;
    while results < 3 {
        results += receiver.next().await.expect("no error").expect("not the end").results.len();
    }
    let spans = cluster.traces.named("send orders");
    let errors: Vec<_> = spans.iter().map(|span| span.error.as_deref()).collect();
    assert_eq!(errors, [Some("INVALID_ARGUMENT"), None]);
    assert!(spans.iter().all(|span| span.ended && span.parent == OWN), "{spans:?}");
}
