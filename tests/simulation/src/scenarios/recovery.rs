//! Checks G30 with a script: all datacenters but one are destroyed, and the survivor is recovered and grows again. Before that,
//! the majority assigns IDs whose messages the survivor lacks, and IDs and a fencing token of which it never learns.
//!
//! If the cluster archives, the other datacenters' locations are destroyed too, and the messages are read from objects.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::v1::{AckLevel, SubscriptionOptions, TopicOptions};
use trunkline_testkit::network::Side;
use trunkline_testkit::objects::{Outage, url_of};
use trunkline_testkit::{Client, MapBuilder, eventually};
use trunkline_types::{ClusterMap, DatacenterName, Node, Role};

use super::setup::Setup;
use crate::calls::{CALL_TIMEOUT, Subscription, dispatcher_of, id_of, text, update_topic};
use crate::cluster::{Cluster, desired_cluster};
use crate::plan::index;
use crate::services::Options;
use crate::simulation::World;

const TOPIC: &str = "orders";
const BILLING: Subscription<'_> = Subscription { topic: TOPIC, consumer: "billing" };
/// The number of messages in each step.
const MESSAGES: usize = 6;
/// The subscription acknowledges this many before the loss.
const ACKNOWLEDGED: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(90);
const SETTLE: Duration = Duration::from_secs(3);
const LOCAL_RETENTION: Duration = Duration::from_secs(1);

/// The payload of each ID.
type Messages = BTreeMap<u64, String>;

/// The results that clients have received before the loss.
#[derive(Default)]
struct History {
    /// Every ID that a client has received.
    seen: Messages,
    /// The payloads that the survivor has confirmed as stored.
    kept: Vec<String>,
    /// The highest fencing token of the subscription.
    fencing_token: u64,
}

/// Starts with two or three `datacenters`.
pub(super) async fn run(setup: Setup, datacenters: usize, archives: bool) -> Vec<String> {
    let random = &setup.world.random;
    let mut names = ["nyc", "mci", "sea"];
    names.rotate_left(index(random, 3));
    let voters = if random.one_in(3) { 3 } else { 1 };
    let map = map_of(&names[..datacenters], voters);
    let map = if archives { map.archive() } else { map }.build();
    let (mut cluster, _) = setup.start_with(&map, Options::default().with_small_objects()).await;
    let (clients, survivor) = (cluster.clients_everywhere(), DatacenterName::from(names[0]));
    let (client, admin) = (&clients[0], cluster.admin());

    let mut history = History::default();
    use_normally(client, &mut history).await;
    if archives {
        archive(&setup.world, &cluster, client, &mut history).await;
    }
    if admin.recover(&survivor).await.is_ok() {
        return vec!["a cluster with a quorum was recovered".to_owned()];
    }
    if datacenters > 2 {
        diverge(&setup.world, &cluster, &clients, &mut history).await;
    }
    cluster.cut_off(names[0]);
    for number in 0..MESSAGES {
        let payload = format!("local {number}");
        if client.push(TOPIC, &payload, AckLevel::Local, CALL_TIMEOUT).await.is_ok() {
            history.kept.push(payload);
        }
    }
    let lost = cluster.crash_where(|node| node.datacenter != survivor);
    for location in names[1..].iter().map(|name| cluster.objects().of(name)) {
        location.empty();
        location.set_outage(Some(Outage::Unavailable));
    }
    cluster.heal();

    if random.one_in(2) {
        sleep(10 * SETTLE).await;
        let _interrupted =
            timeout(Duration::from_millis(random.below(5_000)), admin.recover(&survivor)).await;
        let stateful = cluster.names_where(|node| node.datacenter == survivor && node.role.is_stateful());
        restart(&mut cluster, &stateful[index(random, stateful.len())]);
    }
    let attempt = async || admin.recover(&survivor).await.map_err(|error| setup.world.log(&error)).ok();
    eventually(TIMEOUT, "the recovery", attempt).await;

    let new = push(client, "new", AckLevel::Everywhere).await;
    if let Some(id) = new.keys().find(|id| history.seen.contains_key(id)) {
        return vec![format!("ID {id} was given to a second message")];
    }
    let last = *new.keys().last().expect("messages were pushed");
    if archives {
        wait_until_archived(&cluster, last).await;
    }
    let stored = read(client, last).await;
    let mut findings = compare(&stored, &history);
    restart(&mut cluster, &format!("{survivor}-pop-1"));
    findings.extend(consume(client, &stored, &history).await);
    findings.extend(old_nodes_return(&mut cluster, &lost).await);

    let grown = map_of(&[names[0], "fra", "lon"], voters).build();
    grow(&mut cluster, &grown).await;
    let added = cluster.client(&"fra".into(), &"fra".into());
    push(&added, "later", AckLevel::Everywhere).await;
    if read(&added, last).await != stored {
        findings.push("a new datacenter has other messages than the survivor".to_owned());
    }
    cluster.assert_alive();
    findings
}

fn map_of(names: &[&str], voters: u16) -> MapBuilder {
    let map = MapBuilder::with_datacenters(names).round_trips(40).groups(1, 1).voters(voters);
    map.nodes(Role::MessageId, voters).nodes(Role::SubscriptionPosition, voters)
}

fn restart(cluster: &mut Cluster, name: &str) {
    cluster.crash(name);
    cluster.start_node(name);
}

/// Pushes messages that reach every datacenter, and acknowledges the first ones.
async fn use_normally(client: &Client, history: &mut History) {
    client.create_topic(TOPIC).await.expect("there are no faults");
    BILLING.create(client, SubscriptionOptions::default()).await.expect("there are no faults");
    history.seen = push(client, "old", AckLevel::Everywhere).await;
    history.kept.extend(history.seen.values().cloned());
    sleep(SETTLE).await;
    let first = BILLING.pop_as(client, "", ACKNOWLEDGED).await.expect("there are no faults").deliveries;
    assert_eq!(Vec::from_iter(first.iter().map(id_of)), Vec::from_iter(1..=u64::from(ACKNOWLEDGED)));
    BILLING.ack(client, &first).await.expect("there are no faults");
    history.fencing_token = dispatcher_of(&first[0]);
    sleep(SETTLE).await;
}

/// Archives the existing messages, and pushes more. Their upload may still be running when the datacenters are lost.
async fn archive(world: &World, cluster: &Cluster, client: &Client, history: &mut History) {
    let options = TopicOptions { local_retention_age: LOCAL_RETENTION.try_into().ok(), ..Default::default() };
    update_topic(client, TOPIC, options).await.expect("there are no faults");
    wait_until_archived(cluster, MESSAGES as u64).await;
    let recent = push(client, "recent", AckLevel::Everywhere).await;
    history.kept.extend(recent.values().cloned());
    history.seen.extend(recent);
    sleep(Duration::from_millis(world.random.below(3_000))).await;
}

/// Waits until the ID `last` is archived, and each location has as many objects as its datacenter's stores know of.
async fn wait_until_archived(cluster: &Cluster, last: u64) {
    let map = cluster.map();
    let is_complete = |store: &Node| {
        let names = cluster.objects().of(&store.datacenter.0).names(map.cluster);
        let report = cluster.status(&store.name).and_then(|status| status.archive).unwrap_or_default();
        names.iter().any(|name| name.last.0 >= last) && names.len() as u64 == report.objects
    };
    let are_complete = async || map.nodes_of(Role::MessageStore).all(is_complete).then_some(());
    eventually(TIMEOUT, "the messages to be archived", are_complete).await;
}

/// Adds the datacenters of `grown`. If the cluster archives, they get locations, and the first datacenter's then fails.
async fn grow(cluster: &mut Cluster, grown: &ClusterMap) {
    let (admin, archives) = (cluster.admin(), !cluster.map().archive.is_empty());
    cluster.start_new_nodes(grown);
    for name in
        grown.datacenters[1..].iter().map(|datacenter| datacenter.name.0.as_str()).filter(|_| archives)
    {
        eventually(TIMEOUT, "a new location", async || {
            admin.set_locations(&[(name, &url_of(name))]).await.ok()
        })
        .await;
    }
    admin.complete(Operation::AddDatacenters(desired_cluster(grown, grown.placement()))).await;
    cluster.objects().of(&grown.datacenters[0].name.0).set_outage(Some(Outage::Unavailable));
}

/// Lets the majority work without the stores of the first datacenter, and then without all of it.
async fn diverge(world: &World, cluster: &Cluster, clients: &[Client], history: &mut History) {
    let (survivor, majority) = (clients[0].name(), &clients[1]);
    for store in cluster.names_where(|node| node.role == Role::MessageStore && node.datacenter.0 == survivor)
    {
        for other in &clients[1..] {
            world.network.cut(&Side::node(store.as_str()), &Side::datacenter(other.name()));
        }
    }
    history.seen.extend(push(majority, "not copied", AckLevel::Ordered).await);
    sleep(Duration::from_millis(world.random.below(2_000))).await;
    cluster.cut_off(survivor);
    // These outnumber the survivor's `local` messages, so that a new push would get one of their IDs.
    for label in ["unknown", "also unknown"] {
        history.seen.extend(push(majority, label, AckLevel::Ordered).await);
    }
    let pop = async || BILLING.pop(majority).await.ok()?.first().map(dispatcher_of);
    history.fencing_token = eventually(TIMEOUT, "a takeover", pop).await;
}

/// Pushes messages one after another, and repeats those that fail.
async fn push(client: &Client, label: &str, level: AckLevel) -> Messages {
    let mut pushed = Messages::new();
    for number in 0..MESSAGES {
        let payload = format!("{label} {number}");
        let attempt = async || client.push(TOPIC, &payload, level, CALL_TIMEOUT).await.ok();
        let id = eventually(TIMEOUT, "a push", attempt).await.message_id;
        pushed.insert(id, payload);
    }
    pushed
}

/// Reads the topic up to the ID `last`.
async fn read(client: &Client, last: u64) -> Messages {
    let (mut messages, mut from) = (Messages::new(), 1);
    let step = async || {
        let response = client.read(TOPIC, from).await.ok()?;
        let wanted = response.messages.iter().filter(|message| message.message_id <= last);
        messages.extend(wanted.map(|message| (message.message_id, text(message))));
        from = response.next;
        (from > last).then_some(())
    };
    eventually(TIMEOUT, "the end of the topic", step).await;
    messages
}

fn compare(stored: &Messages, history: &History) -> Vec<String> {
    let changed =
        stored.iter().filter(|(id, payload)| history.seen.get(id).is_some_and(|old| old != *payload));
    let lost = history.kept.iter().filter(|payload| !stored.values().any(|found| found == *payload));
    let changed = changed.map(|(id, _)| format!("ID {id} was given to a second message"));
    changed.chain(lost.map(|payload| format!("the survivor has lost the message {payload:?}"))).collect()
}

/// The subscription must receive exactly the messages that it has not acknowledged, from a dispatcher with a new token.
async fn consume(client: &Client, stored: &Messages, history: &History) -> Vec<String> {
    let (mut findings, mut received) = (Vec::new(), Vec::new());
    let (until, last) = (Instant::now() + TIMEOUT, *stored.keys().last().expect("messages were read"));
    while Instant::now() < until && !received.contains(&last) {
        let deliveries = BILLING.pop(client).await.unwrap_or_default();
        if let Some(token) =
            deliveries.first().map(dispatcher_of).filter(|token| *token <= history.fencing_token)
        {
            findings.push(format!("the fencing token {token} was issued twice"));
        }
        received.extend(deliveries.iter().map(id_of).filter(|id| *id <= last));
        eventually(TIMEOUT, "an ack", async || BILLING.ack(client, &deliveries).await.ok()).await;
        sleep(Duration::from_millis(100)).await;
    }
    let expected = Vec::from_iter(stored.keys().copied().filter(|id| *id > u64::from(ACKNOWLEDGED)));
    if received != expected {
        findings.push(format!("the subscription received {received:?} instead of {expected:?}"));
    }
    findings
}

/// Starts the stores and voters among the `lost` nodes with their data. Each must exit. Removes all lost nodes afterward.
async fn old_nodes_return(cluster: &mut Cluster, lost: &[String]) -> Vec<String> {
    let stateful = Vec::from_iter(lost.iter().filter(|name| cluster.node(name).role.is_stateful()));
    for name in &stateful {
        cluster.start_node(name);
    }
    let until = Instant::now() + TIMEOUT;
    let runs = |name: &&&String| cluster.process(name).is_some_and(|process| process.exit_reason().is_none());
    while Instant::now() < until && stateful.iter().any(|name| runs(&name)) {
        sleep(SETTLE).await;
    }
    let findings =
        stateful.iter().filter(runs).map(|name| format!("{name} has returned and still runs")).collect();
    for name in lost {
        cluster.remove_node(name);
    }
    findings
}
