//! An operator sets and changes the archive locations of a whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{AddStores, RemoveDatacenter};
use trunkline_api::status::is_not_stored;
use trunkline_api::v1::{AckLevel, CreateTopicRequest, TopicOptions, topic_service};
use trunkline_ports::Identity;
use trunkline_ports::objects::{ArchivePorts, ObjectError, ObjectStore, ObjectStores};
use trunkline_test_cluster::cluster::{Cluster, desired_cluster, node_reference};
use trunkline_test_cluster::services::Options;
use trunkline_test_cluster::{Simulation, World};
use trunkline_testkit::objects::{MemoryKeys, Outage, Request};
use trunkline_testkit::{MapBuilder, MemoryObjects, PortHooks, eventually, fixture};
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterId, ClusterMap, DatacenterName, Phase, Role};

const LONG: Duration = Duration::from_secs(180);
const TOPIC: &str = "orders";
const URLS: [(&str, &str); 3] = [("nyc", "s3://nyc"), ("mci", "s3://mci"), ("sea", "s3://sea")];
const ODD_STORE: &str = "sea-message-store-2";
const WRONG_KEY: &str = "none of the cluster's current keys";

/// Gives [`ODD_STORE`] its own key file, and optionally its own view of all locations.
#[derive(Debug)]
struct OddStore {
    keys: MemoryKeys,
    objects: Option<MemoryObjects>,
}

impl PortHooks for OddStore {
    fn archive(&self, identity: &Identity, shared: ArchivePorts) -> ArchivePorts {
        if identity.name != ODD_STORE {
            return shared;
        }
        let ports = self.objects.as_ref().map_or(shared, |objects| objects.ports(&identity.datacenter));
        ArchivePorts { keys: Arc::new(self.keys.clone()), ..ports }
    }
}

/// Counts how often stores open a location. The real adapter reads the credentials file each time.
#[derive(Clone, Debug, Default)]
struct OpenCounter(Arc<AtomicU64>);

#[derive(Debug)]
struct CountedStores {
    stores: Arc<dyn ObjectStores>,
    counter: OpenCounter,
}

impl PortHooks for OpenCounter {
    fn archive(&self, _identity: &Identity, ports: ArchivePorts) -> ArchivePorts {
        let stores = CountedStores { stores: ports.stores.clone(), counter: self.clone() };
        ArchivePorts { stores: Arc::new(stores), ..ports }
    }
}

impl ObjectStores for CountedStores {
    fn open(&self, datacenter: &DatacenterName, url: &str) -> Result<Arc<dyn ObjectStore>, ObjectError> {
        self.counter.0.fetch_add(1, Ordering::Relaxed);
        self.stores.open(datacenter, url)
    }
}

fn small(builder: MapBuilder, stores: u16) -> MapBuilder {
    builder.nodes(Role::MessageStore, stores).buckets(4).groups(1, 1)
}

/// Returns a running cluster, and the keys of [`ODD_STORE`], which are those of the others at first.
async fn start(world: &World, map: &ClusterMap, objects: Option<MemoryObjects>) -> (Cluster, MemoryKeys) {
    let keys = MemoryKeys::new(&world.random, "first");
    let hooks = Arc::new(OddStore { keys: keys.clone(), objects });
    (start_with_hooks(world, map, hooks).await, keys)
}

/// Returns a running cluster that has the topic.
async fn start_with_hooks(world: &World, map: &ClusterMap, hooks: Arc<dyn PortHooks>) -> Cluster {
    let cluster = Cluster::start_with(world, map, hooks, Options::default().with_small_objects()).await;
    cluster.wait_until_ready().await;
    let local_retention_age = Some(prost_types::Duration { seconds: 1, nanos: 0 });
    let options = Some(TopicOptions { local_retention_age, ..TopicOptions::default() });
    let (request, clients) =
        (CreateTopicRequest { topic: TOPIC.to_owned(), options }, cluster.clients_everywhere());
    eventually(LONG, "the topic", async || clients[0].call(topic_service::CREATE_TOPIC, &request).await.ok())
        .await;
    cluster
}

/// Returns a cluster whose first map has locations, with one archived message.
async fn start_archiving(world: &World, builder: MapBuilder) -> (Cluster, MemoryKeys) {
    let (cluster, keys) = start(world, &builder.archive().build(), None).await;
    push_and_archive(&cluster, "one").await;
    (cluster, keys)
}

async fn push(cluster: &Cluster, payload: &str) {
    let client = &cluster.clients_everywhere()[0];
    eventually(LONG, "a push", async || client.push(TOPIC, payload, AckLevel::Ordered, LONG).await.ok())
        .await;
}

/// Pushes a message, and waits until the first datacenter knows that it is archived.
async fn push_and_archive(cluster: &Cluster, payload: &str) {
    let first = cluster.map().datacenters[0].name.clone();
    let objects = || {
        let stores = cluster.names_where(|node| node.role == Role::MessageStore && node.datacenter == first);
        stores.iter().filter_map(|store| Some(cluster.status(store)?.archive?.objects)).max().unwrap_or(0)
    };
    let before = objects();
    push(cluster, payload).await;
    eventually(LONG, "a new object", async || (objects() > before).then_some(())).await;
}

async fn read_all(cluster: &Cluster, datacenter: &str) -> Vec<String> {
    let (client, mut payloads) = (cluster.client(&datacenter.into(), &datacenter.into()), Vec::new());
    loop {
        let from = payloads.len() as u64 + 1;
        let read = eventually(LONG, "a read", async || client.read(TOPIC, from).await.ok()).await;
        if read.messages.is_empty() {
            return payloads;
        }
        let messages = read.messages.into_iter().map(|received| received.message.unwrap().payload);
        payloads.extend(messages.map(|payload| String::from_utf8(payload.to_vec()).unwrap()));
    }
}

fn names(cluster: &Cluster, url: &str) -> BTreeSet<ObjectName> {
    cluster.objects().location(url).names(cluster.map().cluster).into_iter().collect()
}

async fn wait_for_map(cluster: &Cluster, description: &str, accepts: impl Fn(&ClusterMap) -> bool) {
    eventually(LONG, description, async || accepts(&cluster.map()).then_some(())).await;
}

/// Waits until the map has changed from `version`, and no location is being filled.
async fn wait_until_filled(cluster: &Cluster, version: u64) {
    wait_for_map(cluster, "filling", |map| map.version > version && map.filling_locations().count() == 0)
        .await;
}

/// Waits until the running change has a wait that includes `text`.
async fn wait_for_obstacle(cluster: &Cluster, text: &str) {
    let has_wait = async || {
        let waits = cluster.admin().progress().await.ok()?.waiting_for;
        waits.iter().any(|wait| format!("{} {}", wait.name, wait.reason).contains(text)).then_some(())
    };
    eventually(LONG, text, has_wait).await;
}

async fn assert_refused(cluster: &Cluster, urls: &[(&str, &str)], problem: &str) {
    let before = cluster.map();
    let error = cluster.admin().set_locations(urls).await.unwrap_err();
    assert!(error.message().contains(problem), "{}", error.message());
    assert_eq!(cluster.map().archive, before.archive);
}

/// Rule 17.
#[test]
fn location_is_refused_unless_every_store_can_use_it() {
    Simulation::check(2, async |world| {
        let (mut cluster, odd_keys) =
            start(&world, &small(MapBuilder::three_datacenters(), 2).build(), None).await;
        let mci = cluster.objects().of("mci");
        for (request, action) in [
            (Request::Get, "use"),
            (Request::List, "use"),
            (Request::Put, "write to"),
            (Request::Delete, "delete in"),
        ] {
            mci.set_outage_of(request, Some(Outage::Refuse));
            let problem =
                format!("nyc-message-store-1 cannot {action} s3://mci, the archive location of mci: 403");
            assert_refused(&cluster, &URLS, &problem).await;
            mci.heal();
        }
        mci.set_outage_of(Request::Get, Some(Outage::Unavailable));
        let error = cluster.admin().set_locations(&URLS).await.unwrap_err();
        assert!(error.message().contains("s3://mci") && is_not_stored(&error), "{error:?}");
        mci.heal();
        mci.empty();
        odd_keys.set(&[]);
        assert_refused(&cluster, &URLS, &format!("{ODD_STORE} cannot write to")).await;
        odd_keys.set(&["other"]);
        assert_refused(&cluster, &URLS, &format!("that {ODD_STORE} has just written cannot be decrypted"))
            .await;
        odd_keys.set(&["first"]);
        let foreign = format!("{}/marker", ClusterId(0xabc));
        mci.insert(&foreign, "x".into());
        assert_refused(&cluster, &URLS, "cluster 0000000000000abc uses it").await;
        mci.remove(&foreign);
        assert_refused(&cluster, &[("nyc", "s3://key:secret@nyc")], "must have no user name").await;
        cluster.crash(ODD_STORE);
        assert_refused(&cluster, &URLS, &format!("{ODD_STORE} has not checked")).await;
        assert!(cluster.objects().locations().values().all(|location| location.paths().is_empty()));

        cluster.admin().declare_lost(&"sea".into()).await.unwrap();
        assert!(cluster.admin().set_locations(&URLS).await.unwrap());
        assert!(!cluster.admin().set_locations(&URLS).await.unwrap());
        let paths = ["keys/first", "marker"].map(|name| format!("{}/{name}", cluster.map().cluster));
        assert_eq!(mci.paths(), paths);
        push_and_archive(&cluster, "one").await;
    });
}

/// Rule 17, for a directory that only one machine sees.
#[test]
fn first_map_archives_nothing_unless_all_stores_share_its_locations() {
    Simulation::check(2, async |world| {
        let map = small(MapBuilder::three_datacenters(), 2).archive().build();
        let (cluster, _) = start(&world, &map, Some(MemoryObjects::new(&world.random))).await;
        push(&cluster, "one").await;
        assert_refused(&cluster, &[], "a directory must be shared by all stores").await;
        let has_given_up = async || {
            let report = cluster.status("nyc-message-store-1")?.archive?;
            let mut failing = report.locations.iter().filter(|location| location.failing_for_seconds >= 30);
            failing.any(|location| location.error.contains("marker is missing")).then_some(report.objects)
        };
        assert_eq!(eventually(LONG, "the error in the status", has_given_up).await, 0);
        assert!(URLS.iter().all(|(_, url)| names(&cluster, url).is_empty()));
    });
}

#[test]
fn key_rotation_survives_late_writes_and_other_keys_are_refused() {
    Simulation::check(2, async |world| {
        let (cluster, odd_keys) =
            start_archiving(&world, small(MapBuilder::with_datacenters(&["sea"]), 2)).await;
        assert_eq!(cluster.map().version, 1, "the first locations need no operator and no new map");
        let set_keys = |names: &[&str]| [cluster.objects().keys(), &odd_keys].map(|keys| keys.set(names));
        let sea = cluster.objects().of("sea");
        let path = |name: &str| format!("{}/{name}", cluster.map().cluster);
        let first_writes = ["keys/first", "marker"].map(|name| (path(name), sea.get(&path(name)).unwrap()));
        set_keys(&["first", "second"]);
        eventually(LONG, "the record of the new key", async || sea.get(&path("keys/second"))).await;
        set_keys(&["second"]);
        eventually(LONG, "the retirement of the old key", async || sea.get(&path("keys/first.retired")))
            .await;
        for (path, object) in first_writes {
            sea.insert(&path, object);
        }
        assert!(!cluster.admin().set_locations(&[]).await.unwrap());
        push_and_archive(&cluster, "two").await;

        odd_keys.set(&["unrelated"]);
        let is_failing = async || {
            let locations = cluster.status(ODD_STORE)?.archive?.locations;
            locations.iter().any(|location| location.error.contains(WRONG_KEY)).then_some(())
        };
        eventually(LONG, "the error in the status", is_failing).await;
        assert_refused(&cluster, &[], &format!("{ODD_STORE} cannot use")).await;
        odd_keys.set(&["first"]);
        assert_refused(&cluster, &[], WRONG_KEY).await;
        assert_eq!(sea.get(&path("keys/unrelated")), None);
    });
}

#[test]
fn uploads_do_not_check_the_configuration_again() {
    Simulation::check(2, async |world| {
        let map = small(MapBuilder::with_datacenters(&["nyc"]), 1).archive().build();
        let counter = OpenCounter::default();
        let cluster = start_with_hooks(&world, &map, Arc::new(counter.clone())).await;
        push_and_archive(&cluster, "one").await;
        let (before, started) = (counter.0.load(Ordering::Relaxed), Instant::now());
        for payload in ["two", "three", "four"] {
            push_and_archive(&cluster, payload).await;
        }
        // The store checks its configuration every 5 s.
        let checks_max = started.elapsed().as_secs() / 5 + 2;
        assert!(counter.0.load(Ordering::Relaxed) - before <= checks_max);
    });
}

#[test]
fn changed_location_is_filled_before_the_previous_one_is_dropped() {
    Simulation::check(2, async |world| {
        let (cluster, _) = start_archiving(&world, small(MapBuilder::with_datacenters(&["nyc"]), 2)).await;
        let old = cluster.objects().of("nyc");
        old.set_outage(Some(Outage::Unavailable));
        assert!(cluster.admin().set_locations(&[("nyc", "s3://new")]).await.unwrap());
        push_and_archive(&cluster, "two").await;
        assert_eq!(cluster.map().archive[&"nyc".into()].previous_url.as_deref(), Some("s3://nyc"));
        assert_refused(&cluster, &[("nyc", "s3://third")], "is still being filled").await;

        old.heal();
        wait_until_filled(&cluster, 1).await;
        assert_eq!(cluster.map().archive[&"nyc".into()].previous_url, None);
        old.empty();
        assert_eq!(read_all(&cluster, "nyc").await, ["one", "two"]);
    });
}

/// Rule 18.
#[test]
fn repeated_command_has_an_emptied_location_filled_again() {
    Simulation::check(2, async |world| {
        let (cluster, _) = start_archiving(&world, small(MapBuilder::three_datacenters(), 1)).await;
        cluster.objects().of("sea").empty();
        assert!(cluster.admin().set_locations(&[]).await.unwrap());
        wait_until_filled(&cluster, 1).await;
        assert_eq!(names(&cluster, "s3://sea"), names(&cluster, "s3://nyc"));
    });
}

#[test]
fn late_marker_does_not_hide_that_a_location_was_emptied() {
    Simulation::check(2, async |world| {
        let (cluster, _) = start_archiving(&world, small(MapBuilder::three_datacenters(), 1)).await;
        let (sea, path) = (cluster.objects().of("sea"), format!("{}/marker", cluster.map().cluster));
        let marker = sea.get(&path).unwrap();
        sea.empty();
        sea.insert(&path, marker);
        assert!(cluster.admin().set_locations(&[]).await.unwrap());
        wait_until_filled(&cluster, 1).await;
        assert_eq!(names(&cluster, "s3://sea"), names(&cluster, "s3://nyc"));
    });
}

/// Rule 18.
#[test]
fn returning_datacenter_gets_the_objects_that_it_has_missed() {
    Simulation::check(2, async |world| {
        let (cluster, _) = start_archiving(&world, small(MapBuilder::three_datacenters(), 1)).await;
        let (admin, sea) = (cluster.admin(), "sea".into());
        cluster.cut_off("sea");
        eventually(LONG, "the declaration", async || admin.declare_lost(&sea).await.ok()).await;
        push_and_archive(&cluster, "two").await;
        assert_ne!(names(&cluster, "s3://sea"), names(&cluster, "s3://nyc"));
        let version = cluster.map().version;
        cluster.heal();
        eventually(LONG, "the declaration", async || admin.declare_recovered(&sea).await.ok()).await;
        wait_until_filled(&cluster, version).await;
        cluster.cut_off("sea");
        assert_eq!(read_all(&cluster, "sea").await, ["one", "two"]);
    });
}

#[test]
fn datacenter_joins_only_with_a_filled_location_and_can_replace_the_first() {
    Simulation::check(2, async |world| {
        let (mut cluster, _) =
            start_archiving(&world, small(MapBuilder::with_datacenters(&["nyc"]), 1)).await;
        let (admin, grown) = (cluster.admin(), small(MapBuilder::three_datacenters(), 1).build());
        cluster.start_new_nodes(&grown);
        let add = Operation::AddDatacenters(desired_cluster(&grown, grown.placement()));
        let error = admin.change(add.clone(), 0).await.unwrap_err();
        assert!(error.message().contains("pass mci=URL to `trunkline archive set`"), "{error}");

        assert!(admin.set_locations(&URLS[1..]).await.unwrap());
        push_and_archive(&cluster, "two").await;
        assert!(names(&cluster, "s3://sea").is_empty(), "nothing would delete objects there yet");
        cluster.objects().of("sea").set_outage_of(Request::Put, Some(Outage::Unavailable));
        eventually(LONG, "the change", async || admin.change(add.clone(), 0).await.ok()).await;
        wait_for_map(&cluster, "mci's location", |map| map.has_complete_location(&"mci".into())).await;
        wait_for_obstacle(&cluster, "sea is filling its archive location s3://sea").await;
        assert_eq!(cluster.map().phase(), Some(Phase::Copy));
        cluster.objects().of("sea").heal();
        admin.complete(add).await;
        assert!(names(&cluster, "s3://sea").is_superset(&names(&cluster, "s3://nyc")));

        let remove = RemoveDatacenter { datacenter: "nyc".to_owned(), accept_data_loss: false };
        let started = async || admin.change(Operation::RemoveDatacenter(remove.clone()), 0).await.ok();
        let warnings = eventually(LONG, "the change", started).await.plan.unwrap().warnings;
        assert!(
            warnings.iter().any(|warning| warning.contains("s3://nyc is no longer used")),
            "{warnings:?}"
        );
        wait_for_map(&cluster, "the removal", |map| !map.archive.contains_key(&"nyc".into())).await;
        cluster.objects().of("nyc").empty();
        assert_eq!(read_all(&cluster, "sea").await, ["one", "two"]);
    });
}

#[test]
fn store_with_another_key_does_not_take_over_buckets() {
    Simulation::check(2, async |world| {
        let (mut cluster, odd_keys) =
            start_archiving(&world, small(MapBuilder::three_datacenters(), 1)).await;
        odd_keys.set(&["other"]);
        let new = cluster.add_node(fixture::node(Role::MessageStore, &"sea".into(), 2));
        let (admin, add) =
            (cluster.admin(), Operation::AddStores(AddStores { stores: vec![node_reference(&new)] }));
        eventually(LONG, "the change", async || admin.change(add.clone(), 0).await.ok()).await;
        let is_only_obstacle = async || {
            let waits = admin.progress().await.ok()?.waiting_for;
            let has_wrong_key = waits.iter().all(|wait| wait.reason.contains(WRONG_KEY));
            (has_wrong_key && !waits.is_empty()).then_some(())
        };
        eventually(LONG, "the end of the copy", is_only_obstacle).await;
        push_and_archive(&cluster, "two").await;
        assert_eq!(cluster.map().phase(), Some(Phase::Copy));
        odd_keys.set(&["first"]);
        admin.complete(add).await;
    });
}

#[test]
fn recovered_cluster_needs_only_its_own_location() {
    Simulation::check(2, async |world| {
        let (mut cluster, _) = start_archiving(&world, small(MapBuilder::three_datacenters(), 1)).await;
        cluster.crash_where(|node| node.datacenter.0 != "nyc");
        for lost in ["mci", "sea"] {
            cluster.objects().of(lost).set_outage(Some(Outage::Hang));
        }
        let (admin, nyc) = (cluster.admin(), "nyc".into());
        eventually(LONG, "the recovery", async || admin.recover(&nyc).await.ok()).await;
        assert_eq!(Vec::from_iter(cluster.map().archive.keys()), [&nyc]);
        let read = cluster.client(&nyc, &nyc).read(TOPIC, 1).await.unwrap();
        assert_eq!(read.messages[0].message.as_ref().unwrap().payload, "one");
        push_and_archive(&cluster, "two").await;
    });
}
