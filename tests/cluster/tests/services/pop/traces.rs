//! The spans of deliveries, acks, dead letters and redrives, and the propagation of a Pop's trace context.

use trunkline_api::trace::TRACEPARENT;
use trunkline_api::v1::{self};

use super::modes::options;
use super::*;

const RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
pub(super) const PUSHED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const ID: &str = "messaging.message.id";

/// Pushes a message whose push was sampled. Its payload is that of message 1.
pub(super) async fn push_sampled(cluster: &TestCluster) {
    let attributes = [(TRACEPARENT.to_owned(), PUSHED.to_owned())].into();
    cluster
        .topics
        .push_bodies("t", &stored(v1::Message { payload: "1".into(), attributes, ..Default::default() }), 1)
        .await;
}

/// Returns one attribute of each span with this name.
pub(super) fn attributes(cluster: &TestCluster, name: &str, attribute: &str) -> Vec<String> {
    cluster.traces.named(name).iter().map(|span| span.attributes[attribute].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn store_read_joins_pop_trace() {
    let cluster = TestCluster::with_backlog(1).await;
    assert_eq!(cluster.traced_reads(), Vec::<String>::new());
    let request = v1::PopRequest { client_id: "a".to_owned(), ..pop_request() };
    let deadline = Some(Instant::now() + Duration::from_secs(10));
    let options = CallOptions { deadline, trace: Some(RECORDED.to_owned()) };
    let to = Peer::new(cluster.pops["nyc"].ctx.identity.address.as_str(), TrafficClass::Calls);
    let popped = cluster.caller.call(&to, pop_service::POP, &request, options).await.unwrap();
    assert_eq!(popped.deliveries.len(), 1);
    assert_eq!(cluster.traced_reads(), [RECORDED]);
}

#[tokio::test(start_paused = true)]
async fn streams_trace_only_their_sampled_messages() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 1).await;
    push_sampled(&cluster).await;
    for (consumer, name) in [("c", "receive t"), ("", "read t")] {
        let start =
            v1::ConsumeStart { topic: "t".to_owned(), consumer: consumer.to_owned(), ..Default::default() };
        let mut stream = cluster.consume("sea", start, 2).await;
        let mut received = 0;
        while received < 2 {
            received += stream.receiver.next().await.unwrap().unwrap().deliveries.len();
        }
        assert_eq!(attributes(&cluster, name, ID), ["2"]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_span_of_a_rejected_token_fails() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    cluster.topics.push("t", 2).await;
    let old = tokens(&cluster.pop("nyc", "a", Vec::new(), 2, 3_000).await.unwrap());
    cluster.seek("nyc", EARLIEST, "again").await.unwrap();
    let new = tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap());

    let tokens = vec![old[1].clone(), new[0].clone()];
    let request =
        v1::AckRequest { topic: "t".to_owned(), consumer: "c".to_owned(), tokens, ..Default::default() };
    let deadline = Some(Instant::now() + Duration::from_secs(10));
    let traced = CallOptions { deadline, trace: Some(RECORDED.to_owned()) };
    let to = Peer::new(cluster.pops["sea"].ctx.identity.address.as_str(), TrafficClass::Calls);
    cluster.caller.call(&to, pop_service::ACK, &request, traced).await.unwrap_err();

    assert_eq!(attributes(&cluster, "ack t", ID), ["2", "1"]);
    let spans = cluster.traces.named("ack t");
    assert_eq!(spans[0].attributes["error.type"], "DELIVERY_EXPIRED");
    assert_eq!((spans[1].error.as_deref(), spans[1].parent.as_str()), (None, RECORDED));
}
