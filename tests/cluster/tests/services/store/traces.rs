//! The tracing spans of pushes.

use trunkline_testkit::RecordedSpan;

use super::*;

const RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const NOT_RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

fn only(spans: Vec<RecordedSpan>) -> RecordedSpan {
    let [span] = &spans[..] else { panic!("one span: {spans:?}") };
    assert_eq!((span.node.as_str(), span.name.as_str(), span.parent.as_str()), (ONE, "append", RECORDED));
    span.clone()
}

#[tokio::test(start_paused = true)]
async fn traced_push_records_each_level() {
    for (level, events) in [
        (AckLevel::None, &["accepted"][..]),
        (AckLevel::Local, &["stored"]),
        (AckLevel::Ordered, &["stored", "ordered"]),
        (AckLevel::Everywhere, &["stored", "ordered", "everywhere"]),
    ] {
        let (cluster, topic) = Cluster::with_topic(MapBuilder::three_datacenters()).await;
        let mut pusher = cluster.pusher(ONE).await;
        pusher.send_traced(topic, &bodies("a", 0..1), level, RECORDED).await;
        pusher.results(events.len()).await;
        let span = only(cluster.traces.spans());
        assert_eq!((&span.events[..], span.ended), (events, true), "{level:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn span_ends_when_caller_disconnects() {
    let (mut cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    cluster.crash(TWO);
    let mut pusher = cluster.pusher(ONE).await;
    pusher.send_traced(topic, &bodies("a", 0..1), AckLevel::Local, RECORDED).await;
    sleep(Duration::from_secs(5)).await;
    let span = only(cluster.traces.spans());
    assert!(span.events.is_empty() && !span.ended, "it is on one disk: {span:?}");
    drop(pusher);
    sleep(Duration::from_secs(5)).await;
    let span = only(cluster.traces.spans());
    assert!(span.events.is_empty() && span.ended && span.error.is_some(), "{span:?}");
}

#[tokio::test(start_paused = true)]
async fn untraced_push_has_no_span() {
    let (cluster, topic) = Cluster::with_topic(one_datacenter()).await;
    let mut pusher = cluster.pusher(ONE).await;
    for traceparent in ["", NOT_RECORDED] {
        pusher.send_traced(topic, &bodies("a", 0..1), AckLevel::Local, traceparent).await;
        pusher.results(1).await;
    }
    assert!(cluster.traces.spans().is_empty());
}
