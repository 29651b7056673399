//! Checks I13 with a script: unacknowledged writes of two keys are stranded in one datacenter. Another one then changes the
//! first key and deletes the second. After the fault, compaction must leave only the changed value in every datacenter.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::v1::{AckLevel, Message, topic_service};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::Role;
use trunkline_types::invariants::CONDITIONAL_WRITES;

use super::setup::{Setup, small_map};
use crate::calls::{CALL_TIMEOUT, push_all, text};
use crate::check::KEYS_ARE_CURRENT;
use crate::features::compaction::create_request;
use crate::oracle::Violation;

const TOPIC: &str = "prices";
const TIMEOUT: Duration = Duration::from_secs(90);
/// The time for all nodes to reconnect after the fault, and for the stranded records to reach the ordering group.
const RECOVERY: Duration = Duration::from_secs(10);
/// The delay of a write in transit. Its caller gives up before it ends, and the later writes reach its store.
const TRANSIT: Duration = Duration::from_secs(8);

/// The place where the unacknowledged writes wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stranded {
    /// In a store whose datacenter is cut off. The ordering group must discard them.
    InStore,
    /// Between a push server and its store, as in the socket of a paused store. The store must reject them.
    InTransit,
}

/// Panics if a connected datacenter accepts no write, or a stranded write is acknowledged.
pub(super) async fn run(setup: Setup, place: Stranded) -> Vec<String> {
    let map = small_map().build();
    let (cluster, clients) = setup.start(&map).await;
    let (isolated, other) = (&clients[0], &clients[1]);
    isolated.call(topic_service::CREATE_TOPIC, &create_request(TOPIC)).await.expect("there are no faults");
    let first = [("changed", Some("first")), ("deleted", Some("first"))];
    match place {
        Stranded::InStore => {
            push(isolated, &first).await.expect("there are no faults");
            cluster.cut_off(isolated.name());
        }
        Stranded::InTransit => {
            // Otherwise a conflict could send the later writes through the same store, where they cannot conflict.
            push(other, &first).await.expect("there are no faults");
            // Meanwhile, all push servers learn of that write.
            sleep(CALL_TIMEOUT).await;
            let server = Side::Node(fixture::node(Role::Push, &isolated.name().into(), 1).name);
            for store in map.nodes_of(Role::MessageStore) {
                setup.world.network.slow_one_way(&server, &Side::Node(store.name.clone()), TRANSIT);
            }
        }
    }
    let stranded = [("changed", Some("stranded")), ("deleted", Some("stranded"))];
    assert_eq!(push(isolated, &stranded).await, None, "a stranded write was acknowledged");
    // The tombstone comes first, because a compaction keeps the last message.
    let later = [("deleted", None), ("changed", Some("later"))];
    eventually(TIMEOUT, "the later writes", async || push(other, &later).await).await;
    cluster.heal();
    sleep(RECOVERY).await;

    let (until, mut violations) = (Instant::now() + TIMEOUT, Vec::new());
    for client in &clients {
        let mut found = payloads(client).await;
        while found != ["later"] && Instant::now() < until {
            sleep(CALL_TIMEOUT).await;
            found = payloads(client).await;
        }
        if found != ["later"] {
            let is_overwritten = found.iter().any(|payload| payload == "stranded");
            let invariant = if is_overwritten { CONDITIONAL_WRITES } else { KEYS_ARE_CURRENT };
            let description = format!("{} ends with the payloads {found:?}", client.name());
            violations.push(Violation { invariant, description }.to_string());
        }
    }
    cluster.assert_alive();
    violations
}

/// Pushes keys with their values, without a producer ID. Returns `None` unless all are acknowledged.
async fn push(client: &Client, writes: &[(&str, Option<&'static str>)]) -> Option<()> {
    let message = |&(key, value): &(&str, Option<&'static str>)| Message {
        key: key.to_owned(),
        payload: value.unwrap_or_default().into(),
        null_payload: value.is_none(),
        ..Message::default()
    };
    push_all(client, TOPIC, AckLevel::Unspecified, writes.iter().map(message).collect()).await.ok().map(drop)
}

/// Returns the payloads of the topic, or none if a read fails.
async fn payloads(client: &Client) -> Vec<String> {
    let (mut payloads, mut from) = (Vec::new(), 1);
    while let Ok(page) = client.read(TOPIC, from).await {
        if page.messages.is_empty() {
            return payloads;
        }
        from = page.next;
        payloads.extend(page.messages.iter().map(text));
    }
    Vec::new()
}
