//! Checks G16: readers that wait in a datacenter get `CUT_OFF` within the failure timeout if it is cut off, and no error
//! if another datacenter is.
//!
//! Each datacenter is cut off in turn, so one of the network cuts causes an election. Then only the voters are cut off
//! from each other, which the servers cannot tell from a long election. Meanwhile, a Read, a Pop and a Consume stream
//! wait in every datacenter.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use trunkline_api::Status;
use trunkline_api::cause::Cause;
use trunkline_api::v1::{AckLevel, ReadRequest, pop_service};
use trunkline_testkit::network::Side;
use trunkline_testkit::{Client, eventually};
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

use super::setup::{Setup, small_map};
use crate::calls::{Subscription, consume};
use crate::simulation::World;

/// Has one message. Each datacenter has its own subscription, which is named after it and has acknowledged that message.
const TOPIC: &str = "idle";
const WAIT: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(20);
/// The last poll of a voter may take a round trip longer than the failure timeout allows.
const SLACK: Duration = Duration::from_millis(150);
/// The time for all nodes to reconnect after a network cut.
const RECOVERY: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
enum Call {
    Read,
    Pop,
    Consume,
}

/// Panics if the cluster fails before the first network cut.
pub(super) async fn run(setup: Setup) -> Vec<String> {
    let (cluster, clients) = setup.start(&small_map().build()).await;
    consume_one_message(&clients).await;

    let mut findings = Vec::new();
    for isolated in clients.iter().map(Some).chain([None]) {
        let calls = clients
            .iter()
            .flat_map(|client| [Call::Read, Call::Pop, Call::Consume].map(|call| (client, call)));
        let waits = calls.map(|(client, call)| async move {
            let result = wait(client, call, 2).await;
            (client.name(), call, result, Instant::now())
        });
        let cut = async {
            sleep(Duration::from_millis(500 + setup.world.random.below(1_000))).await;
            match isolated {
                Some(client) => cluster.cut_off(client.name()),
                None => separate_voters(&setup.world, &clients),
            }
            Instant::now()
        };
        let (results, cut_at) = tokio::join!(join_all(waits), cut);
        let name = isolated.map_or("each voter", Client::name);
        for (datacenter, call, result, ended_at) in results {
            let after = ended_at.saturating_duration_since(cut_at);
            let is_told = result.as_ref().is_err_and(|error| Cause::of(error) == Cause::CutOff);
            let is_correct = if datacenter == name {
                is_told && ended_at > cut_at && after <= DEFAULT_FAILURE_TIMEOUT + SLACK
            } else {
                result.is_ok()
            };
            if !is_correct {
                findings.push(format!(
                    "{call:?} in {datacenter} ended {after:?} after {name} was cut off: {result:?}"
                ));
            }
        }
        if let Some(client) = isolated
            && let Err(error) = wait(client, Call::Read, 1).await
        {
            findings.push(format!("{name} does not return the message that it has: {error}"));
        }
        cluster.heal();
        sleep(RECOVERY).await;
    }
    cluster.assert_alive();
    findings
}

/// Cuts the links between the message-id nodes of the clients' datacenters.
fn separate_voters(world: &World, clients: &[Client]) {
    let voter = |client: &Client| Side::node(format!("{}-message-id-1", client.name()));
    for (index, one) in clients.iter().enumerate() {
        for other in &clients[..index] {
            world.network.cut(&voter(one), &voter(other));
        }
    }
}

/// Pushes the topic's message, and acknowledges it in every datacenter. Each then has the dispatcher of its subscription.
async fn consume_one_message(clients: &[Client]) {
    clients[0].create_topic(TOPIC).await.expect("there are no faults");
    clients[0].push(TOPIC, "message", AckLevel::Everywhere, TIMEOUT).await.expect("there are no faults");
    for client in clients {
        client.subscribe(TOPIC, client.name()).await.expect("there are no faults");
        let pop = async || client.pop(TOPIC, client.name(), Vec::new()).await.ok()?.deliveries.pop();
        let delivery = eventually(TIMEOUT, "the message", pop).await;
        client.pop(TOPIC, client.name(), vec![delivery.token]).await.expect("there are no faults");
    }
}

/// Waits up to [`WAIT`] for a message. A Read starts at the ID `from`.
async fn wait(client: &Client, call: Call, from: u64) -> Result<(), Status> {
    let subscription = Subscription { topic: TOPIC, consumer: client.name() };
    match call {
        Call::Read => {
            let (topic, wait) = (TOPIC.to_owned(), WAIT.try_into().ok());
            let request = ReadRequest { topic, from, wait, ..ReadRequest::default() };
            client.call(pop_service::READ, &request).await.map(drop)
        }
        Call::Pop => client.call(pop_service::POP, &subscription.pop_request("pop", 0, WAIT)).await.map(drop),
        Call::Consume => {
            let (_sender, mut receiver) = consume(client, &subscription.consume_request(1, 1_000)).await?;
            timeout(WAIT, receiver.next()).await.unwrap_or(Ok(None)).map(drop)
        }
    }
}
