//! Large payloads arrive intact in every datacenter and use little memory.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use trunkline_api::v1::{AckLevel, Message, ReceiptState};
use trunkline_client::{Client, Options};
use trunkline_integration::connect::{rust_client, rust_pop_client};
use trunkline_integration::{DATACENTERS, TestCluster, eventually};
use trunkline_launcher::host::memory_bytes;
use trunkline_types::checksum;

const TOPIC: &str = "films";
const LARGEST: usize = 100_000_000;
/// Limit on the memory growth of any process while four maximum-size payloads are in flight.
const MEMORY_GROWTH_MIB_MAX: u64 = 64;
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns incompressible bytes.
fn payload(seed: u64, bytes: usize) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut payload = Vec::with_capacity(bytes + 8);
    while payload.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        payload.extend_from_slice(&state.to_le_bytes());
    }
    payload.truncate(bytes);
    payload.into()
}

async fn push(client: &Client, payload: Bytes, level: AckLevel) -> trunkline_client::Pushed {
    let outcome = client.push_one(TOPIC, Message { payload, ..Message::default() }, level).await;
    outcome.unwrap_or_else(|failure| panic!("not stored: {}", failure.status))
}

/// Waits until the message is durable in every datacenter, and returns its ID.
async fn wait_until_everywhere(client: &Client, receipt: &str) -> u64 {
    eventually(REPLICATION_TIMEOUT, "a payload in three datacenters", async || {
        let response = client.receipt(receipt).await.ok()?;
        let done =
            response.state() == ReceiptState::Ordered && response.datacenters.len() == DATACENTERS.len();
        done.then_some(response.message_id)
    })
    .await
}

/// Returns a memory size of a process in bytes.
fn memory(pid: u32, name: &str) -> u64 {
    memory_bytes(pid, name).expect("the process is running")
}

#[tokio::test]
async fn largest_payloads_replicate_in_bounded_memory() {
    let mut cluster = TestCluster::processes().await;
    let client = rust_client(cluster.clients(), Options::default());
    let pops = rust_pop_client(cluster.clients(), Options::default());
    push(&client, payload(9, 100), AckLevel::Everywhere).await;
    let mut before = Vec::new();
    for (name, pid) in cluster.pids() {
        // Reset the peak memory counter.
        fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("it is ours");
        before.push((name, pid, memory(pid, "VmRSS")));
    }
    let payloads: Vec<Bytes> = (1..=4).map(|seed| payload(seed, LARGEST)).collect();
    let sent = payloads.iter().map(|payload| push(&client, payload.clone(), AckLevel::Local));
    let pushed = join_all(sent).await;
    let mut ids = Vec::new();
    for pushed in &pushed {
        ids.push(wait_until_everywhere(&client, &pushed.receipt).await);
    }
    for datacenter in DATACENTERS {
        let here = pops.only(datacenter).expect("an endpoint");
        let fetched = ids.iter().map(|&id| here.fetch(TOPIC, id).all());
        for (payload, fetched) in payloads.iter().zip(join_all(fetched).await) {
            let fetched = fetched.unwrap_or_else(|status| panic!("{datacenter}: {status}"));
            assert_eq!((fetched.len(), checksum(&fetched)), (LARGEST, checksum(payload)), "{datacenter}");
            assert!(fetched == *payload, "other bytes in {datacenter}");
        }
    }
    let growth = |(name, pid, before)| (memory(pid, "VmHWM").saturating_sub(before) >> 20, name);
    let mut growth: Vec<(u64, String)> = before.into_iter().map(growth).collect();
    growth.sort_unstable_by(|a, b| b.cmp(a));
    assert!(growth[0].0 <= MEMORY_GROWTH_MIB_MAX, "MiB more: {growth:?}");
    cluster.stop().await;
}
