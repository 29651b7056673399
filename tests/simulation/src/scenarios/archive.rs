//! Checks I3, I10 and G31 in a small cluster that archives: each fault of a location once, uploads that stay uncommitted during
//! several passes, and a store that does not know a new topic.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::v1::{self, AckLevel, topic_service};
use trunkline_placement::holders_in;
use trunkline_testkit::network::Side;
use trunkline_testkit::objects::{Outage, Request};
use trunkline_testkit::{Client, eventually};
use trunkline_types::{ByteSize, DatacenterName, Role, TopicName};

use super::setup::{Setup, small_map};
use crate::calls::{delete_topic, push_all};
use crate::cluster::Cluster;
use crate::faults::{LocationFault, LocationInjector};
use crate::features::{Archiving, Clients};
use crate::oracle::Archive;
use crate::plan::index;
use crate::services::Options;
use crate::simulation::World;

const LOCAL_RETENTION: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
const ERASURE_DEADLINE: Duration = Duration::from_secs(8);
/// Longer than two passes.
const FAULT_DURATION: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) async fn run(Setup { world, hooks }: Setup) -> Vec<String> {
    let mut options = Options::default().with_small_objects();
    options.message_store.archive.object_bytes = ByteSize::kib(4);
    options.message_store.archive.sweep_interval = SWEEP_INTERVAL;
    let map = small_map().archive().build();
    let mut cluster = Cluster::new(&world, &map, hooks, options);
    cluster.objects().set_erasure_deadline(ERASURE_DEADLINE);
    let archive = Archive::observe(&mut cluster);
    cluster.start_all().await;

    let clients = Clients::standalone(&world, &cluster);
    let workload = Archiving::start(&clients, LOCAL_RETENTION).await;
    let injector = LocationInjector::new(&world, &archive, cluster.admin(), None);
    let any_datacenter = || &map.datacenters[index(&world.random, map.datacenters.len())].name;
    let faults = async {
        let client = &cluster.clients_everywhere()[0];
        delete_during_upload(&archive, client, any_datacenter()).await;
        hide_new_topic(&world, &archive, client).await;
        for fault in LocationFault::ALL {
            injector.inject(fault, any_datacenter(), FAULT_DURATION).await;
        }
    };
    let script = async {
        let mut violations = clients.violations_during(workload.run(), faults).await;
        violations.extend(archive.wait_until_exact().await);
        cluster.assert_alive();
        violations.extend(archive.take_violations());
        violations
    };
    let violations = tokio::select! {
        biased;
        violations = archive.first_violations() => violations,
        violations = script => violations,
    };
    violations.iter().map(ToString::to_string).collect()
}

/// Trims a topic inside its first object, and adds messages, while one location accepts no PUT. The replacement and the new object thus
/// stay uncommitted. Then deletes the topic.
async fn delete_during_upload(archive: &Archive, client: &Client, slow: &DatacenterName) {
    const TOPIC: &str = "doomed";
    create_archived(archive, client, TOPIC).await;
    let location = archive.objects().of(&slow.0);
    location.set_outage_of(Request::Put, Some(Outage::Unavailable));
    let trim = v1::TrimPartitionRequest { topic: TOPIC.to_owned(), partition: 0, below: 2 };
    client.call(topic_service::TRIM_PARTITION, &trim).await.expect("only a location has a fault");
    sleep(ERASURE_DEADLINE).await;
    push(client, TOPIC).await;
    sleep(FAULT_DURATION).await;
    delete_topic(client, TOPIC).await.expect("only a location has a fault");
    location.heal();
}

/// Archives a new topic while a store that sweeps its bucket receives no order events.
async fn hide_new_topic(world: &World, archive: &Archive, client: &Client) {
    const TOPIC: &str = "unknown";
    let map = archive.map();
    let bucket = TopicName::new(TOPIC).expect("a valid name").bucket(map.buckets);
    let (store, _) = holders_in(&map, bucket, &map.datacenters[1].name)[0];
    for voter in map.nodes_of(Role::MessageId) {
        world.network.cut(&Side::node(&store.name), &Side::node(&voter.name));
    }
    sleep(FAULT_DURATION).await;
    create_archived(archive, client, TOPIC).await;
    sleep(FAULT_DURATION).await;
    world.network.heal_all();
}

/// Creates a topic with messages, and waits until they are archived. The workload shortens its local retention.
async fn create_archived(archive: &Archive, client: &Client, topic: &str) {
    eventually(TIMEOUT, "a new topic", async || client.create_topic(topic).await.ok()).await;
    push(client, topic).await;
    let first_archived = async || archive.committed(|committed| committed.find(topic)?.1.state.first());
    eventually(TIMEOUT, "an upload", first_archived).await;
}

async fn push(client: &Client, topic: &str) {
    let attempt =
        async || push_all(client, topic, AckLevel::Ordered, vec![v1::Message::default(); 3]).await.ok();
    eventually(TIMEOUT, "a push", attempt).await;
}
