//! Checks I3, I10 and G31 in a small cluster that archives: each fault of a location once, uploads that stay uncommitted during
//! several passes, and a store that does not know a new topic.

use std::time::Duration;

use tokio::time::sleep;
use trunkline_api::v1::{self, AckLevel};
use trunkline_testkit::network::Side;
use trunkline_testkit::objects::{Outage, Request};
use trunkline_testkit::{Client, eventually};
use trunkline_types::{ByteSize, DatacenterName, Role};

use super::setup::{Setup, small_map};
use crate::calls::{delete_topic, push_all, update_topic};
use crate::cluster::Cluster;
use crate::faults::{LocationFault, LocationInjector};
use crate::features::{Archiving, Clients};
use crate::oracle::Archive;
use crate::plan::index;
use crate::services::Options;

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
        let store =
            &cluster.names_where(|node| node.role == Role::MessageStore && node.datacenter.0 == "sea")[0];
        for voter in map.nodes_of(Role::MessageId) {
            world.network.cut(&Side::node(store.as_str()), &Side::node(&voter.name));
        }
        upload_new_topic(&archive, client, "unknown").await;
        sleep(FAULT_DURATION).await;
        cluster.heal();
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

/// Deletes a topic while only some locations have its first object.
async fn delete_during_upload(archive: &Archive, client: &Client, slow: &DatacenterName) {
    let location = archive.objects().of(&slow.0);
    location.set_outage_of(Request::Put, Some(Outage::Hang));
    // Other uploads may be waiting for the same location, so the outage must not outlast the wait.
    let upload = upload_new_topic(archive, client, "doomed");
    let _ = tokio::time::timeout(2 * FAULT_DURATION, upload).await;
    sleep(FAULT_DURATION).await;
    delete_topic(client, "doomed").await.expect("only a location has a fault");
    location.heal();
}

/// Creates a topic with one message, and waits until any location has its object.
async fn upload_new_topic(archive: &Archive, client: &Client, name: &str) {
    eventually(TIMEOUT, "a new topic", async || client.create_topic(name).await.ok()).await;
    let options =
        v1::TopicOptions { local_retention_age: LOCAL_RETENTION.try_into().ok(), ..Default::default() };
    eventually(TIMEOUT, "new options", async || update_topic(client, name, options.clone()).await.ok()).await;
    let push = async || push_all(client, name, AckLevel::Ordered, vec![v1::Message::default()]).await.ok();
    eventually(TIMEOUT, "a push", push).await;
    let (topic, cluster) =
        (archive.committed(|committed| Some(committed.find(name)?.0)), archive.map().cluster);
    let is_uploaded = async || {
        let mut objects =
            archive.objects().locations().into_values().flat_map(|location| location.names(cluster));
        objects.find(|object| Some(object.topic) == topic)
    };
    eventually(TIMEOUT, "an upload", is_uploaded).await;
}
