//! Checks G24 with a script: a store loses its disk while the others fetch the first large payload of one of its logs.
//! The remaining stores have only some of the chunks, so they cannot write the record. They must delete those chunks.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::admin_v1::ReplaceNode;
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::v1::{AckLevel, Message};
use trunkline_testkit::eventually;
use trunkline_types::{ByteSize, Node, Role};

use super::setup::{Setup, small_map};
use crate::calls::large_requests;
use crate::cluster::{Cluster, node_reference};
use crate::oracle::deleted_data;
use crate::plan::{CHUNK_BYTES, INLINE_BYTES_MAX};
use crate::services::Options;

const TOPIC: &str = "films";
/// In chunks of `CHUNK_BYTES`, this takes several seconds to cross the WAN.
const PAYLOAD_BYTES: usize = 150_000;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Panics if the followers never have only a part of the payload.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let map = small_map().nodes(Role::MessageStore, 1).round_trips(70).build();
    let mut options = Options::default();
    (options.push.inline_bytes_max, options.push.chunk_bytes) =
        (ByteSize(INLINE_BYTES_MAX), ByteSize(CHUNK_BYTES));
    let (mut cluster, clients) = setup.start_with(&map, options).await;
    let client = &clients[0];
    client.create_topic(TOPIC).await.expect("there are no faults");
    let (origin, followers): (Vec<_>, Vec<_>) =
        map.nodes_of(Role::MessageStore).partition(|store| store.datacenter == client.name().into());

    let payload = vec![b'x'; PAYLOAD_BYTES].into();
    let (first, chunks) =
        large_requests(TOPIC.to_owned(), AckLevel::Ordered, Message::default(), &payload, CHUNK_BYTES);
    let (sender, _responses) = client.push_stream().await.expect("there are no faults");
    for request in [first].iter().chain(&chunks) {
        sender.send(request).await.expect("there are no faults");
    }
    eventually(TIMEOUT, "all followers to have a part of the payload", async || {
        (partial_payloads(&cluster, &followers).await.len() == followers.len()).then_some(())
    })
    .await;
    let Node { id, name, .. } = origin[0];
    cluster.crash(name);
    // A new leader does not have the lost store's report, and can learn of the log only from the followers.
    for voter in map.nodes_of(Role::MessageId) {
        cluster.crash(&voter.name);
        cluster.start_node(&voter.name);
    }
    let new = Some(node_reference(&cluster.lose_disk(name)));
    cluster.start_node(name);
    cluster.admin().complete(Operation::ReplaceNode(ReplaceNode { old: id.to_string(), new })).await;

    let until = Instant::now() + TIMEOUT;
    while Instant::now() < until && !partial_payloads(&cluster, &followers).await.is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
    cluster.assert_alive();
    partial_payloads(&cluster, &followers).await
}

/// Returns a description for each of `stores` that has chunks without a record.
async fn partial_payloads(cluster: &Cluster, stores: &[&Node]) -> Vec<String> {
    let mut found = Vec::new();
    for store in stores {
        found.extend(deleted_data(&cluster.map(), store, cluster.disk(&store.name)).await);
    }
    found
}
