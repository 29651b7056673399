//! Checks that the OTLP traces of a push and a pop span several nodes.

use std::time::Duration;

use trunkline_api::v1::{AckLevel, Message};
use trunkline_client::{Client, Endpoint, Endpoints};
use trunkline_integration::collector::{Collector, Span};
use trunkline_integration::{TestCluster, eventually};

const WAIT: Duration = Duration::from_secs(60);
const PUSH: &str = "/trunkline.v1.PushService/Push";
const POP: &str = "/trunkline.v1.PopService/Pop";
const FORWARD: &str = "/trunkline.internal.v1.PopPeerService/ForwardPop";
/// The span of a read on the stream from a pop server to a store.
const READ: &str = "read";

/// Returns the only span with this parent, node name prefix and name.
fn find_span<'a>(spans: &'a [Span], parent: Option<&Span>, node: &str, name: &str) -> &'a Span {
    let id = parent.map_or(&[][..], |parent| &parent.id);
    let is_match = |span: &&Span| span.parent == id && span.node.starts_with(node) && span.name == name;
    let found: Vec<&Span> = spans.iter().filter(is_match).collect();
    let [span] = found[..] else { panic!("{name} at {node}: {found:?}, of {spans:#?}") };
    assert!(parent.is_none_or(|parent| parent.trace == span.trace), "{span:?}");
    span
}

/// Returns an SDK client. Unlike the test client, it also sends pings.
fn sdk_client(at: &trunkline_integration::Client) -> Client {
    let endpoint = Endpoint { datacenter: at.name().into(), address: at.address().into() };
    let endpoints = Endpoints::new(vec![endpoint]).expect("one");
    Client::builder(endpoints).connect_lazy()
}

#[tokio::test]
async fn traces_span_nodes() {
    let collector = Collector::start().await;
    let mut dev = TestCluster::dev_with("none", &["--otlp-endpoint", &collector.endpoint()]).await;
    let (nyc, sea) = (dev.at("nyc"), dev.at("sea"));
    nyc.subscribe("orders", "billing").await.expect("subscribed");
    let message = Message { payload: "hello".into(), ..Message::default() };
    sdk_client(nyc).push_one("orders", message, AckLevel::Ordered).await.expect("ordered");
    let popped = nyc.pop("orders", "billing", Vec::new()).await.expect("popped");
    assert_eq!(popped.deliveries.len(), 1);
    let token = popped.deliveries[0].token.clone();
    // nyc dispatches the subscription, so sea forwards the call there.
    let nothing = sea.pop("orders", "billing", vec![token]).await.expect("popped");
    assert!(nothing.deliveries.is_empty());
    // Stopping flushes the remaining spans.
    dev.stop().await;
    let spans = eventually(WAIT, "the spans of both pops", async || {
        let spans = collector.spans();
        (spans.iter().filter(|span| span.name == POP).count() == 2).then_some(spans)
    })
    .await;

    let push = find_span(&spans, None, "nyc-push", PUSH);
    let append = find_span(&spans, Some(push), "nyc-push", "append");
    let stored = find_span(&spans, Some(append), "nyc-store-", "append");
    assert_eq!(stored.events, ["stored", "ordered"]);
    let pop = find_span(&spans, None, "nyc-pop", POP);
    find_span(&spans, Some(pop), "nyc-store-", READ);
    let far = find_span(&spans, None, "sea-pop", POP);
    find_span(&spans, Some(far), "nyc-pop", FORWARD);

    let roots = spans.iter().filter(|span| span.parent.is_empty());
    let noise: Vec<&Span> = roots
        .filter(|span| !span.name.starts_with("/trunkline.v1.") || span.name.ends_with("/GetReceipt"))
        .collect();
    assert!(noise.is_empty(), "unexpected root spans: {noise:?}");
}
