//! Checks I13 for a topic that is not compacted. A producer's write fails. It repeats the write and continues, and the fault ends
//! at once. The failed write must not follow the later ones.
//!
//! A producer at ORDERED moves to another datacenter. One at LOCAL stays, and its push server moves to the other store.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::status::{is_not_stored, reason, reason_of};
use trunkline_api::v1::{AckLevel, Message};
use trunkline_placement::replicas_in;
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::{Bucket, Role};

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
    /// Its store cannot reach any other.
    IsolatedStore,
    /// Its store loses the other stores, and then its push server too.
    UnreachableStore,
    /// Its store crashes before it has sent the record.
    CrashedStore,
    /// Its store is paused.
    PausedStore,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 6] = [
        Self::Cut,
        Self::SlowLink,
        Self::IsolatedStore,
        Self::UnreachableStore,
        Self::CrashedStore,
        Self::PausedStore,
    ];
}

/// Panics if a connected datacenter accepts no write, or a stranded write is acknowledged.
pub(super) async fn run(setup: Setup, fault: Fault) -> Vec<String> {
    let map = small_map().buckets(1).build();
    let (mut cluster, clients) = setup.start(&map).await;
    let (home, network, mut findings) = (&clients[0], &setup.world.network, Vec::new());
    let server = Side::Node(fixture::node(Role::Push, &home.name().into(), 1).name);
    let stores = || map.nodes_of(Role::MessageStore).map(|store| Side::Node(store.name.clone()));
    let primary = &replicas_in(&map, Bucket(0), &home.name().into())[0].name;
    let is_local = !matches!(fault, Fault::Cut | Fault::SlowLink);
    let (level, next) = if is_local { (AckLevel::Local, home) } else { (AckLevel::Ordered, &clients[1]) };
    push(home, AckLevel::Ordered, "created").await.expect("there are no faults");
    match fault {
        Fault::Cut => cluster.cut_off(home.name()),
        Fault::SlowLink => stores().for_each(|store| network.slow_one_way(&server, &store, TRANSIT)),
        Fault::IsolatedStore | Fault::UnreachableStore | Fault::CrashedStore => {
            stores().for_each(|store| network.cut(&Side::Node(primary.clone()), &store));
        }
        Fault::PausedStore => cluster.process(primary).expect("it is running").pause(),
    }
    let losing_the_server = async {
        if fault == Fault::UnreachableStore {
            sleep(Duration::from_secs(1)).await;
            network.cut(&server, &Side::Node(primary.clone()));
        }
    };
    let (result, ()) = tokio::join!(push(home, level, "failed"), losing_the_server);
    result.expect_err("a stranded write is not acknowledged");
    match fault {
        Fault::Cut => findings.extend(check_rejection(home).await),
        Fault::IsolatedStore => network.cut(&server, &Side::Node(primary.clone())),
        Fault::CrashedStore => cluster.crash(primary),
        Fault::SlowLink | Fault::UnreachableStore | Fault::PausedStore => {}
    }
    for payload in ["paid", "shipped"] {
        eventually(TIMEOUT, "a later write", async || push(next, level, payload).await.ok()).await;
    }
    cluster.heal();
    match fault {
        Fault::CrashedStore => cluster.start_node(primary),
        Fault::PausedStore => cluster.process(primary).expect("it is running").resume(),
        Fault::Cut | Fault::SlowLink | Fault::IsolatedStore | Fault::UnreachableStore => {}
    }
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
