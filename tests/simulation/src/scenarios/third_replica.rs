//! Checks I8 in a datacenter with three replicas. Two push servers use different primaries, of which the second is slow to
//! get the records of the first.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::v1::{AckLevel, Message};
use trunkline_placement::replicas_in;
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, eventually, fixture};
use trunkline_types::{Bucket, DatacenterName, Node, Role};

use super::setup::{Setup, small_map};
use crate::calls::{push_all, text};

const TOPIC: &str = "orders";
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay of the records that leave the first two replicas. It is too short to count as a failure.
const DELAY: Duration = Duration::from_millis(400);
/// The time for the push servers to choose their primaries.
const SETTLING: Duration = Duration::from_secs(10);
const PAYLOADS: [&str; 6] = ["created", "paid", "packed", "shipped", "received", "returned"];

/// Panics if a push fails.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let mut map = small_map().buckets(1).nodes(Role::MessageStore, 3).nodes(Role::Push, 2).build();
    map.replicas_per_datacenter = 3;
    let (cluster, clients) = setup.start(&map).await;
    let (first, network) = (&clients[0], &setup.world.network);
    let home = DatacenterName::from(first.name());
    let second_server = fixture::node(Role::Push, &home, 2);
    let client_network = network.network(&network.process("second-client", &home));
    let second = Client::new(first.name(), client_network, &second_server.address, first.pop_address());
    first.create_topic(TOPIC).await.expect("there are no faults");

    let side = |node: &Node| Side::Node(node.name.clone());
    let replicas = replicas_in(&map, Bucket(0), &home);
    let (pair, third) = (&replicas[..2], side(replicas[2]));
    for store in pair {
        network.cut(&side(&second_server), &side(store));
        let others = map.nodes_of(Role::MessageStore).filter(|other| other.datacenter != home);
        others.for_each(|other| network.slow_one_way(&side(store), &side(other), DELAY));
    }
    sleep(SETTLING).await;
    for (payload, client) in PAYLOADS.into_iter().zip([first, &second].into_iter().cycle()) {
        // Only the records are late: the third replica's questions get their answers at once.
        let is_first = std::ptr::eq(client, first);
        for store in pair.iter().filter(|_| is_first) {
            network.slow_one_way(&side(store), &third, DELAY);
        }
        let message = Message { payload: payload.into(), ..Message::default() };
        push_all(client, TOPIC, AckLevel::Local, vec![message]).await.expect("two replicas are reachable");
        for store in pair {
            network.heal(&side(store), &third);
        }
    }
    let all = async || first.read(TOPIC, 1).await.ok().filter(|page| page.messages.len() == PAYLOADS.len());
    let found: Vec<String> =
        eventually(TIMEOUT, "all messages", all).await.messages.iter().map(text).collect();
    cluster.assert_alive();
    Vec::from_iter((found != PAYLOADS).then(|| format!("{home} has the payloads {found:?}")))
}
