//! Injects random faults one after another. Several injectors can run on one cluster at the same time.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_testkit::Random;
use trunkline_types::{ClusterMap, MutexExt as _, Node, Role};

use super::FaultKind;
use crate::cluster::{Admin, Cluster};
use crate::oracle::{Fault, Oracle, StoreIndex};
use crate::plan::{Plan, Topology};
use crate::rare::RareStates;
use crate::simulation::World;

/// Maximum pause between two faults of one injector, in milliseconds.
const GAP_MS: u64 = 3_000;

/// Injects faults into a cluster and records them in the oracle.
#[derive(Clone, Debug)]
pub struct Injector {
    pub(super) world: World,
    pub(super) cluster: Arc<Mutex<Cluster>>,
    pub(super) admin: Admin,
    pub(super) oracle: Oracle,
    pub(super) rare: RareStates,
    pub(super) random: Random,
    pub(super) plan: Arc<Plan>,
    /// Nodes that a fault is currently using.
    pub(super) busy: Arc<Mutex<BTreeSet<String>>>,
    /// Whether a lost disk is still being replaced.
    pub(super) disk_is_lost: Arc<AtomicBool>,
    /// Each fault holds a read lock, so a fault that needs a healthy cluster takes the write lock.
    pub(super) healthy: Arc<RwLock<()>>,
}

/// An active fault, identified by its index in the record.
#[derive(Debug)]
pub(super) struct ActiveFault(usize);

impl Injector {
    /// Creates an injector for the fault kinds in `plan`.
    pub fn new(
        world: &World,
        cluster: &Arc<Mutex<Cluster>>,
        oracle: &Oracle,
        rare: &RareStates,
        plan: &Arc<Plan>,
    ) -> Self {
        Self {
            world: world.clone(),
            cluster: cluster.clone(),
            admin: cluster.locked().admin(),
            oracle: oracle.clone(),
            rare: rare.clone(),
            random: world.random.fork("injector"),
            plan: plan.clone(),
            busy: Arc::default(),
            disk_is_lost: Arc::default(),
            healthy: Arc::default(),
        }
    }

    /// Returns another injector for the same cluster, with its own random sequence derived from `name`.
    #[must_use]
    pub fn fork(&self, name: &str) -> Self {
        Self { random: self.world.random.fork(name), ..self.clone() }
    }

    /// Injects one fault after another until `until`. All of them have been undone when this returns.
    pub async fn run(&self, until: Instant) {
        loop {
            self.sleep_random(500, GAP_MS).await;
            if Instant::now() >= until {
                return;
            }
            if let Some(kind) = self.random.pick(&self.plan.kinds).copied() {
                self.inject(kind).await;
            }
        }
    }

    /// Like [`Self::run`], but starts its faults right after a change has entered a new phase. Most phases are so short
    /// that a fault at a random time would miss them.
    pub async fn run_at_transitions(&self, until: Instant) {
        let mut maps = self.cluster().maps();
        loop {
            let cutover = maps.borrow_and_update().cutover;
            let has_moved = timeout_at(until, maps.wait_for(|map| map.cutover > cutover))
                .await
                .is_ok_and(|map| map.is_ok());
            if !has_moved {
                return;
            }
            if let Some(kind) = self.random.pick(&self.plan.kinds).copied().filter(|_| self.random.one_in(3))
            {
                self.sleep_random(0, 200).await;
                self.inject(kind).await;
            }
        }
    }

    async fn inject(&self, kind: FaultKind) {
        let shared = self.healthy.read().await;
        if !kind.is_possible_in(&self.topology()) {
            return;
        }
        match kind {
            FaultKind::Crash => self.crash().await,
            FaultKind::Pause => self.pause().await,
            FaultKind::VoterAway => self.long_crash(Role::MessageId, kind).await,
            FaultKind::StoreAway => self.long_crash(Role::MessageStore, kind).await,
            FaultKind::RelaySwitch => self.relay_switch().await,
            FaultKind::LeaderChange => self.leader_change().await,
            FaultKind::ClockJump => self.clock().await,
            FaultKind::DiskFull => self.disk_full().await,
            FaultKind::DiskLost => self.disk_lost().await,
            FaultKind::DirectoryRestored => self.directory_restored().await,
            FaultKind::OnlyRemoteReplicaLost => self.remote_replica_lost().await,
            FaultKind::VoterRestored => {
                drop(shared);
                self.voter_restored().await;
            }
            FaultKind::CutNodes => self.cut_nodes().await,
            FaultKind::CutDatacenters => self.cut_datacenters().await,
            FaultKind::OneWay => self.one_way().await,
            FaultKind::SlowLink => self.slow().await,
            FaultKind::MessageLoss => self.lost().await,
            FaultKind::Bridge => self.bridge().await,
            FaultKind::Outage => self.outage().await,
            FaultKind::OutageTwice => self.outage_twice().await,
            FaultKind::OutageInCatchUp => self.outage_in_catch_up().await,
            FaultKind::StaleMap => self.stale_map().await,
            FaultKind::DatacenterLost => unreachable!("no plan has this kind"),
        }
    }

    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.locked()
    }

    /// Returns the newest cluster map.
    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.admin.map()
    }

    /// Returns the shape on which a fault can rely. During a change, that is what both placements have.
    pub(super) fn topology(&self) -> Topology {
        let map = self.map();
        let other = map.other().unwrap_or(map.placement());
        let mut datacenters = self.datacenters();
        datacenters
            .retain(|&name| map.datacenter(&name.into()).and(other.datacenter(&name.into())).is_some());
        let stores = map.nodes_of(Role::MessageStore).count().div_ceil(map.datacenters.len());
        Topology {
            datacenters,
            stores: u16::try_from(stores).unwrap_or(u16::MAX),
            replicas: map.replicas_per_datacenter.min(other.replicas_per_datacenter),
            voters: map.voters_per_datacenter.min(other.voters_per_datacenter),
            ..self.plan.topology.clone()
        }
    }

    /// Returns the datacenters of both placements.
    pub(super) fn datacenters(&self) -> Vec<&'static str> {
        let map = self.map();
        self.plan
            .datacenters()
            .iter()
            .copied()
            .filter(|&name| map.any_datacenter(&name.into()).is_some())
            .collect()
    }

    /// Returns the oracle's index of `node`, or `None` if it is not a store.
    pub(super) fn store_index(&self, node: &Node) -> Option<StoreIndex> {
        self.oracle.with(|record| record.deployment.store_index(node))
    }

    /// Makes the oracle observe the disk that a node has now, instead of its previous one.
    pub(super) fn disk_changed(&self, name: &str) {
        let (node, disk) = {
            let cluster = self.cluster();
            (cluster.node(name).clone(), cluster.disk(name).clone())
        };
        if let Some(store) = self.store_index(&node) {
            self.oracle.disks().watch(store, disk);
        }
    }

    /// Stops a node for good, and deletes its directory.
    pub(super) fn remove_node(&self, name: &str) {
        self.cluster().remove_node(name);
        self.disk_changed(name);
    }

    pub(super) fn busy(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.busy.locked()
    }

    /// Sleeps for a random number of milliseconds in `min_ms..max_ms`.
    pub(super) async fn sleep_random(&self, min_ms: u64, max_ms: u64) {
        sleep(Duration::from_millis(min_ms + self.random.below(max_ms - min_ms))).await;
    }

    pub(super) fn record_start(
        &self,
        kind: FaultKind,
        nodes: impl IntoIterator<Item = String>,
        datacenters: impl IntoIterator<Item = String>,
        description: &str,
    ) -> ActiveFault {
        let (nodes, datacenters) = (nodes.into_iter().collect(), datacenters.into_iter().collect());
        self.world.log(format_args!("{kind}: {description}"));
        let fault = Fault { kind, from: self.oracle.now(), until: None, nodes, datacenters };
        self.oracle.with(|record| {
            record.faults.push(fault);
            ActiveFault(record.faults.len() - 1)
        })
    }

    pub(super) fn record_end(&self, ActiveFault(at): ActiveFault) {
        let now = self.oracle.now();
        let kind = self.oracle.with(|record| {
            record.faults[at].until = Some(now);
            record.faults[at].kind
        });
        self.world.log(format_args!("{kind} is over"));
    }

    /// Picks a random running node that is not busy and matches `predicate`.
    pub(super) fn any_node(&self, predicate: impl Fn(&Node) -> bool) -> Option<String> {
        let cluster = self.cluster();
        let busy = self.busy();
        let live = cluster.live().into_iter().filter(|name| !busy.contains(*name));
        let candidates: Vec<&str> = live.filter(|name| predicate(cluster.node(name))).collect();
        self.random.pick(&candidates).map(|name| (*name).to_owned())
    }

    pub(super) fn any_datacenter(&self) -> &'static str {
        self.random.pick(&self.datacenters()).copied().expect("a topology has at least one datacenter")
    }

    /// Picks two different datacenters at random.
    pub(super) fn two_datacenters(&self) -> (&'static str, &'static str) {
        let all = self.datacenters();
        let one = crate::plan::index(&self.random, all.len());
        let other = (one + 1 + crate::plan::index(&self.random, all.len() - 1)) % all.len();
        (all[one], all[other])
    }

    /// Crashes a running node and marks it as busy.
    pub(super) fn take_down(&self, name: &str) {
        self.cluster().crash(name);
        self.busy().insert(name.to_owned());
    }

    /// Restarts a node after [`Self::take_down`], unless its datacenter was destroyed meanwhile.
    pub(super) fn bring_up(&self, name: &str) {
        let mut cluster = self.cluster();
        if cluster.has(name) {
            cluster.start_node(name);
        }
        self.busy().remove(name);
    }
}
