//! Propagation of a Pop's trace context.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::v1::{self, pop_service};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};

use super::EARLIEST;
use super::cluster::TestCluster;

const RECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[tokio::test(start_paused = true)]
async fn store_read_joins_pop_trace() {
    let cluster = TestCluster::new().await;
    cluster.subscribe("nyc", "t", "c", EARLIEST).await.unwrap();
    cluster.topics.push("t", 1);
    assert_eq!(cluster.traced_reads(), Vec::<String>::new());
    let request = v1::PopRequest {
        topic: "t".to_owned(),
        consumer: "c".to_owned(),
        client_id: "a".to_owned(),
        ..v1::PopRequest::default()
    };
    let deadline = Some(Instant::now() + Duration::from_secs(10));
    let options = CallOptions { deadline, trace: Some(RECORDED.to_owned()) };
    let to = Peer::new(cluster.pops["nyc"].node.ctx.identity.address.as_str(), TrafficClass::Calls);
    let popped = cluster.caller.call(&to, pop_service::POP, &request, options).await.unwrap();
    assert_eq!(popped.deliveries.len(), 1);
    assert_eq!(cluster.traced_reads(), [RECORDED]);
}
