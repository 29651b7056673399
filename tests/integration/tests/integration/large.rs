//! Large payloads arrive intact in every datacenter and use little memory. An interrupted upload leaves no
//! message.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;
use trunkline_api::v1::{AckLevel, Message};
use trunkline_client::{Client, Options, PayloadSource};
use trunkline_integration::connect::rust_client;
use trunkline_integration::{DATACENTERS, TestCluster};

const TOPIC: &str = "films";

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

/// A payload source that returns its first half at once, and the rest when the gate opens.
struct GatedSource {
    payload: Bytes,
    gate_offset: u64,
    open: watch::Receiver<bool>,
    reached: Arc<watch::Sender<bool>>,
}

impl GatedSource {
    fn new(payload: Bytes) -> (Self, watch::Sender<bool>, Arc<watch::Sender<bool>>) {
        let (gate, open) = watch::channel(false);
        let reached = Arc::new(watch::Sender::new(false));
        (
            Self { gate_offset: payload.len() as u64 / 2, payload, open, reached: reached.clone() },
            gate,
            reached,
        )
    }
}

impl PayloadSource for GatedSource {
    fn bytes(&self) -> u64 {
        self.payload.bytes()
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'static, io::Result<Bytes>> {
        let read = self.payload.read(offset, length);
        if offset < self.gate_offset {
            return read;
        }
        self.reached.send_replace(true);
        let mut open = self.open.clone();
        async move {
            let _ = open.wait_for(|open| *open).await;
            read.await
        }
        .boxed()
    }
}

#[tokio::test]
async fn abandoned_upload_leaves_no_message() {
    let mut dev = TestCluster::dev("none").await;
    let (source, _gate, reached) = GatedSource::new(payload(1, 20_000_000));
    // Use a separate client, so that dropping it closes all of its connections.
    {
        let client = rust_client(dev.clients(), Options::default());
        let pushing = client.push_large(TOPIC, Message::default(), source, AckLevel::Local);
        let mut half = reached.subscribe();
        tokio::select! {
            _ = pushing => panic!("it cannot be through"),
            half = half.wait_for(|half| *half) => drop(half.expect("it is sent")),
        }
    }
    let client = rust_client(dev.clients(), Options::default());
    let pushed = push(&client, payload(2, 3_000_000), AckLevel::Ordered).await;
    assert_eq!(pushed.message_id, Some(1), "nothing came before it");
    dev.stop().await;
}

#[tokio::test]
async fn upload_survives_primary_failure() {
    let mut dev = TestCluster::dev("none").await;
    let client = rust_client(dev.clients(), Options::default()).only("nyc").expect("an endpoint");
    let large = payload(3, 20_000_000);
    let (source, gate, reached) = GatedSource::new(large.clone());
    let pushing = client.push_large(TOPIC, Message::default(), source, AckLevel::Ordered);
    let killing = async {
        reached.subscribe().wait_for(|half| *half).await.expect("it is sent");
        // Either store may be the primary. The other one keeps running.
        dev.cli(&["stop", "nyc-store-1"]);
        gate.send_replace(true);
    };
    let (pushed, ()) = futures::join!(pushing, killing);
    let id = match pushed {
        Ok(pushed) => pushed.message_id.expect("ordered"),
        // An interrupted upload stores nothing, so the client must have retried it.
        Err(failure) => panic!("{}", failure.status),
    };
    assert_eq!(id, 1, "stored once");
    dev.cli(&["start", "nyc-store-1"]);
    for datacenter in DATACENTERS {
        let here = rust_client(dev.clients(), Options::default()).only(datacenter).expect("an endpoint");
        let fetched = here.fetch(TOPIC, id).all().await.unwrap_or_else(|status| panic!("{status}"));
        assert!(fetched == large, "{datacenter}");
    }
    dev.stop().await;
}

mod slow {
    use std::fs;
    use std::time::Duration;

    use futures::future::join_all;
    use trunkline_api::v1::ReceiptState;
    use trunkline_integration::connect::rust_pop_client;
    use trunkline_integration::eventually;
    use trunkline_launcher::host::memory_bytes;
    use trunkline_types::checksum;

    use super::*;

    const LARGEST: usize = 100_000_000;
    /// Limit on the memory growth of any process while four maximum-size payloads are in flight.
    const MEMORY_GROWTH_MIB_MAX: u64 = 64;
    const REPLICATION_TIMEOUT: Duration = Duration::from_secs(180);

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
}
