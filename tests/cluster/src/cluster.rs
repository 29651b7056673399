//! A whole simulated cluster: every service in every datacenter, on in-memory disks that survive crashes.

mod admin;
mod gateways;
mod host;
mod map_store;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use trunkline_api::admin_v1::NodeReport;
use trunkline_node::{MapCache, Stage};
use trunkline_ports::{DiskFill, Identity};
use trunkline_testkit::network::Side;
use trunkline_testkit::{
    Client, Machine, MapBuilder, MemoryObjects, MemoryStorage, Random, SimulatedNode, SimulatedProcess,
    eventually, fixture,
};
use trunkline_types::{ClusterMap, DatacenterName, Node, NodeId, Role, SupportedVersions, hash64};

pub use self::admin::{Admin, desired_cluster, node_reference};
pub use self::gateways::Gateways;
use self::host::SimulatedHost;
use self::map_store::StoredMap;
use crate::roles;
use crate::services::{NoHooks, Options, PortHooks, Started};
use crate::simulation::World;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const FSYNC_LATENCY: Duration = Duration::from_millis(1);
/// A disk has one to three times this size.
const CAPACITY_UNIT_BYTES: u64 = 1 << 30;

/// All nodes of a cluster map, plus one push server and one pop server per datacenter.
pub struct Cluster {
    world: World,
    /// The newest map that any node has received.
    map: watch::Sender<Arc<ClusterMap>>,
    /// Addresses that nodes poll for the map, in addition to those of the voters at their start.
    seeds: Vec<String>,
    hooks: Arc<dyn PortHooks>,
    /// The options of the nodes that start from now on.
    pub options: Options,
    nodes: BTreeMap<String, Node>,
    disks: BTreeMap<String, Disk>,
    objects: MemoryObjects,
    running: BTreeMap<String, RunningNode>,
    /// The nodes whose machines were removed. Their names can be used again.
    removed: BTreeSet<String>,
    /// The errors of the machines' wall clocks, in milliseconds.
    clock_offsets_ms: BTreeMap<String, i64>,
    /// The process in which client tasks run. It never crashes.
    clients: SimulatedProcess,
    datacenter_of_clients: DatacenterName,
    gateways: Gateways,
    /// The machine of all nodes, or `None` if their tasks take no time.
    machine: Option<Machine>,
}

struct Disk {
    storage: MemoryStorage,
    random: Random,
    starts: u32,
    map: StoredMap,
    /// Number of times that this disk was lost.
    lost: u32,
    /// Stands in for the fingerprint file: set by a restore, and cleared when a voter leaves its quarantine.
    is_copy: watch::Sender<bool>,
    /// The feature versions of the installed binary.
    supported: SupportedVersions,
}

/// A copy of a node's data directory, including its incarnation counter.
#[derive(Debug)]
pub struct Backup {
    storage: MemoryStorage,
    starts: u32,
}

impl Disk {
    /// Creates a disk that contains only a cluster map.
    fn new(world: &World, name: &str, map: StoredMap) -> Self {
        Self {
            storage: empty_storage(name),
            random: world.random.fork(name),
            starts: 0,
            map,
            lost: 0,
            is_copy: watch::Sender::new(false),
            supported: SupportedVersions::RELEASE,
        }
    }
}

fn empty_storage(name: &str) -> MemoryStorage {
    let storage = MemoryStorage::new().with_sync_latency(FSYNC_LATENCY);
    let capacity_bytes = CAPACITY_UNIT_BYTES * (1 + hash64(name.as_bytes()) % 3);
    storage.set_fill(DiskFill { used_bytes: 0, capacity_bytes });
    storage
}

/// Returns the nodes of `map`, plus one push server and one pop server per datacenter.
fn all_nodes(map: &ClusterMap) -> Vec<Node> {
    let stateless = map
        .datacenters
        .iter()
        .flat_map(|datacenter| [Role::Push, Role::Pop].map(|role| fixture::node(role, &datacenter.name, 1)));
    map.nodes.iter().cloned().chain(stateless).collect()
}

/// Fails the run if the service of the node `name` cannot start.
async fn panic_if_failed(name: String, mut stage: watch::Receiver<Stage>) {
    let failed = stage.wait_for(|stage| matches!(stage, Stage::Failed(_))).await.map(|stage| stage.clone());
    if let Ok(Stage::Failed(error)) = failed {
        panic!("{name}: {error}");
    }
}

/// One incarnation of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RunningNode {
    /// The node's context and process.
    pub node: SimulatedNode,
    /// `None` until the service has started.
    service: Arc<Mutex<Option<Started>>>,
}

impl RunningNode {
    /// Calls `access` with the node's service. Returns `None` if that has not started yet.
    pub fn with_service<T>(&self, access: impl FnOnce(&mut Started) -> T) -> Option<T> {
        self.service.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(access)
    }

    /// Returns the value of the first series whose line starts with `name`, or `None` if there is none yet.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let mut text = String::new();
        self.with_service(|started| prometheus_client::encoding::text::encode(&mut text, &started.metrics))?
            .ok()?;
        text.lines().find(|line| line.starts_with(name))?.rsplit(' ').next()?.parse().ok()
    }

    /// Returns whether the service has started and reports that it is ready.
    pub fn is_ready(&self) -> bool {
        self.with_service(|started| (started.service.ready)()) == Some(true)
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.running.keys()).finish()
    }
}

impl Cluster {
    /// Starts every node with the unmodified services and default options, and waits until all nodes are ready.
    ///
    /// # Panics
    /// Panics if a node does not start.
    pub async fn start(world: &World, map: &ClusterMap) -> Self {
        Self::start_with(world, map, Arc::new(NoHooks), Options::default()).await
    }

    /// Like [`Self::start`], with a location for each datacenter and [`Options::with_small_objects`].
    pub async fn start_archiving(world: &World, builder: MapBuilder) -> Self {
        let options = Options::default().with_small_objects();
        Self::start_with(world, &builder.archive().build(), Arc::new(NoHooks), options).await
    }

    /// Like [`Self::start`], with `hooks` and `options` for every node.
    pub async fn start_with(
        world: &World,
        map: &ClusterMap,
        hooks: Arc<dyn PortHooks>,
        options: Options,
    ) -> Self {
        let mut cluster = Self::new(world, map, hooks, options);
        cluster.start_all().await;
        cluster
    }

    /// Creates a cluster without starting any node.
    pub fn new(world: &World, map: &ClusterMap, hooks: Arc<dyn PortHooks>, options: Options) -> Self {
        world.network.apply_map(map);
        let nodes = all_nodes(map);
        let newest = watch::Sender::new(Arc::new(map.clone()));
        let disk = |name: &str| Disk::new(world, name, StoredMap::new(map.clone(), newest.clone()));
        Self {
            world: world.clone(),
            map: newest.clone(),
            seeds: Vec::new(),
            hooks,
            options,
            disks: nodes.iter().map(|node| (node.name.clone(), disk(&node.name))).collect(),
            nodes: nodes.into_iter().map(|node| (node.name.clone(), node)).collect(),
            objects: MemoryObjects::new(&world.random),
            running: BTreeMap::new(),
            removed: BTreeSet::new(),
            clock_offsets_ms: BTreeMap::new(),
            clients: world.network.process("clients", &map.datacenters[0].name),
            datacenter_of_clients: map.datacenters[0].name.clone(),
            gateways: Gateways::new(&world.random),
            machine: None,
        }
    }

    /// Replaces the hooks of the nodes that start from now on.
    pub fn wrap_hooks(&mut self, wrap: impl FnOnce(Arc<dyn PortHooks>) -> Arc<dyn PortHooks>) {
        self.hooks = wrap(self.hooks.clone());
    }

    /// Makes all nodes share the CPU of `machine`, from their next start on.
    pub fn run_on(&mut self, machine: Machine) {
        self.machine = Some(machine);
    }

    /// Starts every node that is not running, and waits until all nodes are ready.
    ///
    /// # Panics
    /// Panics if a node does not start.
    pub async fn start_all(&mut self) {
        let names: Vec<String> = self.names().map(str::to_owned).collect();
        for name in names.iter().filter(|name| !self.running.contains_key(*name)).collect::<Vec<_>>() {
            self.start_node(name);
        }
        self.wait_until_ready().await;
    }

    /// Returns the newest cluster map that any node has received.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Returns a receiver of the maps that [`Cluster::map`] returns.
    pub fn maps(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Sets addresses that the nodes poll for the map if no voter that they know responds. Applies from their next start.
    pub fn set_seeds(&mut self, seeds: Vec<String>) {
        self.seeds = seeds;
    }

    /// Returns an operator's client, which runs in the first datacenter.
    pub fn admin(&self) -> Admin {
        Admin::new(self.world.clone(), &self.clients, self.datacenter_of_clients.clone(), self.maps())
    }

    /// Replaces a stopped node's disk with an empty one. This gives the node a new ID. Returns the new node.
    ///
    /// # Panics
    /// Panics if the node is running.
    pub fn lose_disk(&mut self, name: &str) -> Node {
        assert!(!self.running.contains_key(name), "{name} must not be running");
        let disk = self.disks.get_mut(name).expect("every node has a disk");
        (disk.storage, disk.starts) = (empty_storage(name), 0);
        (disk.map, disk.lost) = (StoredMap::new(ClusterMap::default(), self.map.clone()), disk.lost + 1);
        disk.is_copy.send_replace(false);
        let node = self.nodes.get_mut(name).expect("every disk belongs to a node");
        node.id = NodeId(hash64(format!("{name}, disk {}", disk.lost).as_bytes()));
        self.world.log(format_args!("{name} has an empty disk, and the ID {}", node.id));
        node.clone()
    }

    /// Returns a copy of a node's current data directory.
    pub fn backup(&self, name: &str) -> Backup {
        let disk = &self.disks[name];
        Backup { storage: disk.storage.duplicate(), starts: disk.starts }
    }

    /// Replaces a stopped node's data directory with `backup`.
    ///
    /// # Panics
    /// Panics if the node is running.
    pub fn restore(&mut self, name: &str, backup: Backup) {
        assert!(!self.running.contains_key(name), "{name} must not be running");
        let disk = self.disks.get_mut(name).expect("every node has a disk");
        (disk.storage, disk.starts) = (backup.storage, backup.starts);
        disk.is_copy.send_replace(true);
    }

    /// Returns whether a node's directory is a restored copy that its peers have not confirmed as current.
    pub fn is_copy(&self, name: &str) -> watch::Receiver<bool> {
        self.disks[name].is_copy.subscribe()
    }

    /// Returns the status of a node, or `None` if it has not started.
    pub fn status(&self, name: &str) -> Option<NodeReport> {
        self.running.get(name)?.with_service(|started| (started.service.status)())
    }

    /// Returns the names of all nodes, running or not, except those that were removed.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.nodes.keys().filter(|name| !self.removed.contains(*name)).map(String::as_str)
    }

    /// Returns the [names](Self::names) of the nodes that match `predicate`.
    pub fn names_where(&self, predicate: impl Fn(&Node) -> bool) -> Vec<String> {
        self.names().filter(|name| predicate(self.node(name))).map(str::to_owned).collect()
    }

    /// Returns the node with this name. Panics if there is none.
    pub fn node(&self, name: &str) -> &Node {
        &self.nodes[name]
    }

    /// Returns whether the node has been started and has not been crashed since.
    pub fn is_running(&self, name: &str) -> bool {
        self.running.contains_key(name)
    }

    /// Returns whether the cluster has a machine with this name, running or not.
    pub fn has(&self, name: &str) -> bool {
        self.nodes.contains_key(name) && !self.removed.contains(name)
    }

    /// Returns the incarnation counter of a node, or `None` if it is not running.
    pub fn incarnation_of(&self, node: NodeId) -> Option<u32> {
        let identity =
            |running: &RunningNode| (running.node.ctx.identity.node, running.node.ctx.identity.incarnation);
        self.running
            .values()
            .map(identity)
            .find(|(id, _)| *id == node)
            .map(|(_, incarnation)| incarnation.counter)
    }

    /// Returns a node's storage.
    pub fn disk(&self, name: &str) -> &MemoryStorage {
        &self.disks[name].storage
    }

    /// Returns the object stores. The stores use them only if the map has locations.
    pub fn objects(&self) -> &MemoryObjects {
        &self.objects
    }

    /// Replaces a node's storage, from its next start on.
    pub fn replace_disk(&mut self, name: &str, storage: MemoryStorage) {
        self.disks.get_mut(name).expect("every node has a disk").storage = storage;
    }

    /// Sets the incarnation counter of a node's last start.
    pub fn set_starts(&mut self, name: &str, starts: u32) {
        self.disks.get_mut(name).expect("every node has a disk").starts = starts;
    }

    /// Saves `map` on a node's disk, and gives it to the node if that is running. See [`Options::manual_maps`].
    pub fn give_map(&self, name: &str, map: &ClusterMap) {
        self.disks[name].map.set(map);
        self.running.get(name).inspect(|running| running.node.set_map(map));
    }

    /// Returns the current incarnation of a node. Panics if it is not running.
    pub fn running(&self, name: &str) -> &RunningNode {
        &self.running[name]
    }

    /// Gives a node a binary with other feature versions, from its next start on.
    pub fn install(&mut self, name: &str, supported: SupportedVersions) {
        self.disks.get_mut(name).expect("every node has a disk").supported = supported;
    }

    /// Starts a node from the data on its disk. If its service fails to start, the run fails. If its binary does not
    /// support the saved map, the node exits at once.
    ///
    /// # Panics
    /// Panics if the node is already running.
    pub fn start_node(&mut self, name: &str) {
        assert!(!self.running.contains_key(name), "{name} is already running");
        let (node, clock_offset_ms) = (&self.nodes[name], self.clock_offset_ms(name));
        let disk = self.disks.get_mut(name).expect("every node has a disk");
        disk.starts += 1;
        self.world.log(format_args!("{name} starts, {}", disk.starts));
        let storage = disk.storage.reopen();
        let mut started = SimulatedNode::start(&self.world.network, &disk.map.get(), node, disk.starts);
        self.machine.iter().for_each(|machine| machine.host(&mut started));
        started.process.set_clock_offset_ms(clock_offset_ms);
        storage.crash_with(&started.process, disk.random.clone());
        let mut ctx = started.ctx.clone();
        ctx.network = self.world.network.network_as(&started.process, roles::authentication(node.role));
        ctx.identity = Arc::new(Identity { supported: disk.supported, ..(*ctx.identity).clone() });
        if let Err(error) = disk.supported.check(ctx.map().features) {
            ctx.process.refuse(&error.to_string());
        }
        let newest = self.map.borrow().clone();
        let cache =
            MapCache::publishing_to(started.map_sender(), name, &newest.name).with_store(disk.map.clone());
        let has_role = ctx.map().should_run(ctx.identity.node, ctx.identity.role);
        let (version, stats) = (String::new(), Arc::new(BTreeMap::<String, f64>::new));
        let production =
            trunkline_node::Node::new(ctx, Arc::new(cache), Some(Arc::new(storage)), version, stats);
        // A node with a role refuses connections until its service has started, like one that opens its database.
        if !has_role {
            self.world.network.listen_while_starting(&started.process, &node.address, production.routes());
        }
        let service = Arc::new(Mutex::new(None));
        let host = SimulatedHost {
            node: production.clone(),
            process: started.process.clone(),
            listener: started.listener(),
            hooks: self.hooks.clone(),
            options: self.options.clone(),
            objects: self.objects.clone(),
            map: disk.map.clone(),
            is_copy: disk.is_copy.clone(),
            gateways: self.gateways.clone(),
            started: service.clone(),
        };
        let voters = newest.members_of(Role::MessageId).map(|node| node.address.clone());
        let seeds = voters.chain(self.seeds.iter().cloned()).collect();
        let stage = production.start(self.options.for_node(seeds), Arc::new(host));
        if !self.options.allows_failed_starts {
            started.ctx.process.spawn("check start", panic_if_failed(name.to_owned(), stage));
        }
        self.running.insert(name.to_owned(), RunningNode { node: started, service });
    }

    /// Adds and starts another push or pop server.
    pub fn add_server(&mut self, node: Node) {
        let name = node.name.clone();
        self.add_machine(node, &self.map());
        self.start_node(&name);
    }

    /// Adds a stopped node whose disk has only `map`. An earlier node with its name keeps running outside the cluster.
    pub fn add_machine(&mut self, node: Node, map: &ClusterMap) {
        self.running.remove(&node.name);
        let map = StoredMap::new(map.clone(), self.map.clone());
        self.disks.insert(node.name.clone(), Disk::new(&self.world, &node.name, map));
        self.nodes.insert(node.name.clone(), node);
    }

    /// Starts a node with an empty disk, which waits until a committed map lists it. If its name was in use before, the
    /// node gets a new ID. Returns the node.
    ///
    /// # Panics
    /// Panics if the cluster already has a node with this name.
    pub fn add_node(&mut self, node: Node) -> Node {
        let name = node.name.clone();
        assert!(!self.has(&name), "{name} exists already");
        if !self.removed.remove(&name) {
            self.add_machine(node, &ClusterMap::default());
        }
        self.start_node(&name);
        self.nodes[&name].clone()
    }

    /// Starts the nodes of `wanted` that the cluster does not have yet, including the push and pop servers.
    pub fn start_new_nodes(&mut self, wanted: &ClusterMap) {
        self.world.network.apply_map(wanted);
        for node in all_nodes(wanted) {
            if !self.has(&node.name) {
                self.add_node(node);
            }
        }
    }

    /// Stops a node if it is running, and deletes its directory.
    pub fn remove_node(&mut self, name: &str) {
        if self.is_running(name) {
            self.crash(name);
        }
        self.lose_disk(name);
        self.removed.insert(name.to_owned());
    }

    /// Delays the maps from `version` on at one node, until this is called with `None`.
    pub fn delay_maps(&self, name: &str, version: Option<u64>) {
        self.disks[name].map.delay_from(version);
    }

    /// Waits until every running node reports that it is ready.
    pub async fn wait_until_ready(&self) {
        for (name, running) in &self.running {
            let ready = async || running.is_ready().then_some(());
            eventually(START_TIMEOUT, &format!("{name} to be ready"), ready).await;
        }
        self.world.log("all nodes are ready");
    }

    /// Crashes a node's machine. Unsynced writes may be lost.
    ///
    /// # Panics
    /// Panics if the node is not running.
    pub fn crash(&mut self, name: &str) {
        let running = self.running.remove(name).unwrap_or_else(|| panic!("{name} is not running"));
        running.node.process.crash();
        self.world.log(format_args!("{name} crashes"));
    }

    /// Crashes all nodes that match `predicate`, which must be running. Returns their names.
    pub fn crash_where(&mut self, predicate: impl Fn(&Node) -> bool) -> Vec<String> {
        let names = self.names_where(predicate);
        names.iter().for_each(|name| self.crash(name));
        names
    }

    /// Returns the process of a running node, for example to pause it.
    pub fn process(&self, name: &str) -> Option<&SimulatedProcess> {
        self.running.get(name).map(|running| &running.node.process)
    }

    /// Sets the error of a machine's wall clock, which also applies after a restart.
    pub fn set_clock_offset_ms(&mut self, name: &str, offset_ms: i64) {
        self.clock_offsets_ms.insert(name.to_owned(), offset_ms);
        self.process(name).inspect(|process| process.set_clock_offset_ms(offset_ms));
    }

    /// Returns the error that [`Cluster::set_clock_offset_ms`] has set, or 0.
    pub fn clock_offset_ms(&self, name: &str) -> i64 {
        self.clock_offsets_ms.get(name).copied().unwrap_or(0)
    }

    /// Asserts that no running node has exited on its own.
    ///
    /// # Panics
    /// Panics if one has.
    pub fn assert_alive(&self) {
        for (name, running) in &self.running {
            assert_eq!(running.node.process.exit_reason(), None, "{name} exited unexpectedly");
        }
    }

    /// Cuts all links between `datacenter` and the other datacenters, including those to their locations.
    pub fn cut_off(&self, datacenter: &str) {
        self.world.network.cut(&Side::datacenter(datacenter), &Side::Others);
        self.objects.cut_off(datacenter);
        self.world.log(format_args!("{datacenter} is cut off"));
    }

    /// Removes all network faults.
    pub fn heal(&self) {
        self.world.network.heal_all();
        self.objects.reconnect();
        self.world.log("healed");
    }

    /// Returns the process in which client tasks run.
    pub fn clients(&self) -> &SimulatedProcess {
        &self.clients
    }

    /// Returns the Kafka gateways.
    pub fn gateways(&self) -> &Gateways {
        &self.gateways
    }

    /// Returns one client per datacenter, in map order. Each runs in the same datacenter as its servers, so
    /// cuts between datacenters do not affect its connections.
    pub fn clients_everywhere(&self) -> Vec<Client> {
        let client = |datacenter: &DatacenterName| self.client(datacenter, datacenter);
        self.map().datacenters.iter().map(|datacenter| client(&datacenter.name)).collect()
    }

    /// Returns a client that runs in datacenter `from` and calls the servers of datacenter `to`.
    pub fn client(&self, from: &DatacenterName, to: &DatacenterName) -> Client {
        let process = self.world.network.process(&format!("{from}-client"), from);
        let address = |role| fixture::node(role, to, 1).address;
        let network = self.world.network.network(&process);
        Client::new(&to.0, network, &address(Role::Push), &address(Role::Pop))
    }

    /// Returns the names of the running nodes.
    pub fn live(&self) -> BTreeSet<&str> {
        self.running.keys().map(String::as_str).collect()
    }
}
