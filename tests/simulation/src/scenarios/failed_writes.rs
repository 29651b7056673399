//! Checks I13 for a topic that is not compacted. A producer's write at ORDERED fails in one datacenter. It repeats the write in
//! another one and continues there, and the fault ends at once. The failed write must not follow the later ones.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::status::{is_not_stored, reason, reason_of};
use trunkline_api::v1::{AckLevel, Message};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::Role;

use super::setup::{Setup, small_map};
use crate::calls::{push_all, text};

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(90);
/// The time for all nodes to reconnect after the fault, and for the stranded records to reach the ordering group.
const RECOVERY: Duration = Duration::from_secs(15);
/// The delay of a write in transit. Its caller gives up before it ends, and the later writes reach its store.
const TRANSIT: Duration = Duration::from_secs(8);

/// The reason why the write fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Its datacenter is cut off.
    Cut,
    /// It waits between a push server and its store, as in the socket of a paused store.
    SlowLink,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 2] = [Self::Cut, Self::SlowLink];
}

/// Panics if a connected datacenter accepts no write, or a stranded write is acknowledged.
pub(super) async fn run(setup: Setup, fault: Fault) -> Vec<String> {
    let map = small_map().build();
    let (cluster, clients) = setup.start(&map).await;
    let (home, other, mut findings) = (&clients[0], &clients[1], Vec::new());
    push(home, AckLevel::Ordered, "created").await.expect("there are no faults");
    match fault {
        Fault::Cut => cluster.cut_off(home.name()),
        Fault::SlowLink => {
            let server = Side::Node(fixture::node(Role::Push, &home.name().into(), 1).name);
            for store in map.nodes_of(Role::MessageStore) {
                setup.world.network.slow_one_way(&server, &Side::Node(store.name.clone()), TRANSIT);
            }
        }
    }
    push(home, AckLevel::Ordered, "failed").await.expect_err("a stranded write is not acknowledged");
    if fault == Fault::Cut {
        findings.extend(check_rejection(home).await);
    }
    for payload in ["paid", "shipped"] {
        eventually(TIMEOUT, "a later write", async || push(other, AckLevel::Ordered, payload).await.ok())
            .await;
    }
    cluster.heal();
    sleep(RECOVERY).await;
    for client in &clients {
        let page = eventually(TIMEOUT, "a read", async || client.read(TOPIC, 1).await.ok()).await;
        let found: Vec<String> = page.messages.iter().map(text).collect();
        if found.last().is_none_or(|last| last != "shipped")
            || found.iter().any(|payload| payload == "failed")
        {
            findings.push(format!("{} has the payloads {found:?}", client.name()));
        }
    }
    cluster.assert_alive();
    findings
}

/// Checks that a datacenter which has detected its cut rejects the levels that it cannot reach, at once.
async fn check_rejection(client: &Client) -> Option<String> {
    let is_cut_off = |error: &Status| reason_of(error).as_deref() == Some(reason::CUT_OFF);
    let detected = async || push(client, AckLevel::Ordered, "failed").await.err().filter(is_cut_off);
    eventually(TIMEOUT, "the detection of the cut", detected).await;
    for level in [AckLevel::Ordered, AckLevel::Everywhere] {
        let started = Instant::now();
        let result = push(client, level, "failed").await;
        let is_rejected = result.as_ref().is_err_and(|error| is_cut_off(error) && is_not_stored(error));
        if !is_rejected || started.elapsed() > Duration::from_millis(500) {
            return Some(format!(
                "a push at {level:?} has ended with {result:?} after {:?}",
                started.elapsed()
            ));
        }
    }
    None
}

/// Pushes a message without a producer ID.
async fn push(client: &Client, level: AckLevel, payload: &'static str) -> Result<(), Status> {
    let message = Message { payload: payload.into(), ..Message::default() };
    push_all(client, TOPIC, level, vec![message]).await.map(drop)
}
