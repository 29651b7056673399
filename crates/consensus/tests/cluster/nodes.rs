//! The test fixture: voters on a simulated network, with disks that survive a crash.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_consensus::{Options, RaftNode};
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{Consensus as _, Group, StateMachine, Storage};
use trunkline_testkit::network::Side;
use trunkline_testkit::{MapBuilder, MemoryStorage, Random, SimulatedNetwork, SimulatedNode};
use trunkline_types::{ClusterMap, GroupId, NodeId, Role};
use trunkline_wire::internal::map_service::CONFIRM_MAP;
use trunkline_wire::internal::{ConfirmMapRequest, ConfirmMapResponse};

pub(crate) const GROUP: GroupId = GroupId::ordering(0);

/// A state machine that exposes the applied entries by index. It is kept only in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedEntries(Arc<Mutex<BTreeMap<u64, Vec<u8>>>>);

impl AppliedEntries {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<u8>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn all(&self) -> BTreeMap<u64, Vec<u8>> {
        self.entries().clone()
    }
}

impl StateMachine for AppliedEntries {
    fn validator(&self) -> EntryValidator {
        Box::new(|entry| if entry == b"malformed" { Err("malformed".to_owned()) } else { Ok(()) })
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let mut entries = self.entries();
        assert!(
            entries.keys().next_back().is_none_or(|last| *last < index),
            "entries must be applied once and in order"
        );
        entries.insert(index, entry.to_vec());
        Bytes::copy_from_slice(entry)
    }

    fn snapshot(&self) -> Bytes {
        let mut bytes = Vec::new();
        for (index, entry) in self.entries().iter() {
            bytes.extend(index.to_be_bytes());
            bytes.extend((entry.len() as u64).to_be_bytes());
            bytes.extend(entry);
        }
        bytes.into()
    }

    fn restore(&mut self, _index: u64, mut snapshot: &[u8]) -> Result<(), String> {
        let mut entries = BTreeMap::new();
        while let Some((head, rest)) = snapshot.split_at_checked(16) {
            let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().expect("eight bytes"));
            let length = usize::try_from(number(&head[8..])).map_err(|error| error.to_string())?;
            let (entry, rest) = rest.split_at_checked(length).ok_or("truncated snapshot")?;
            entries.insert(number(&head[..8]), entry.to_vec());
            snapshot = rest;
        }
        *self.entries() = entries;
        Ok(())
    }
}

/// A running voter.
pub(crate) struct Voter {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) node: SimulatedNode,
    pub(crate) consensus: Arc<RaftNode>,
    pub(crate) group: Arc<dyn Group>,
    pub(crate) applied: AppliedEntries,
    stop: watch::Sender<bool>,
}

impl Voter {
    /// Stops its groups, as in a graceful shutdown.
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }
}

/// The network, the cluster map and the disks, which outlive the voters' processes.
pub(crate) struct Cluster {
    pub(crate) network: SimulatedNetwork,
    pub(crate) map: ClusterMap,
    pub(crate) random: Random,
    pub(crate) disks: BTreeMap<NodeId, MemoryStorage>,
    /// Voters whose next start is on a directory that is known to be a copy.
    pub(crate) copies: Vec<NodeId>,
    /// The map version that the voters confirm in place of group 0.
    pub(crate) committed_version: watch::Sender<u64>,
    starts: u32,
    options: Options,
}

impl Cluster {
    pub(crate) fn new(map: MapBuilder, options: Options) -> Self {
        let map = map.build();
        let random = Random::new(1);
        let network = SimulatedNetwork::new(&random);
        network.apply_map(&map);
        let disk = || MemoryStorage::new().with_sync_latency(Duration::from_millis(1));
        let disks = map.nodes_of(Role::MessageId).map(|node| (node.id, disk())).collect();
        let committed_version = watch::Sender::new(map.version);
        Self { network, map, random, disks, copies: Vec::new(), committed_version, starts: 0, options }
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        trunkline_placement::voters(&self.map, GROUP).into_iter().map(|node| node.id).collect()
    }

    /// Starts a voter on `storage`, or on its own disk if that is `None`.
    pub(crate) async fn start_on(&mut self, id: NodeId, storage: Option<Arc<dyn Storage>>) -> Voter {
        self.starts += 1;
        let member = self.map.member(id).expect("a node of the map");
        let node = SimulatedNode::start(&self.network, &self.map, member, self.starts);
        let storage = storage.unwrap_or_else(|| {
            let disk = self.disks[&id].reopen();
            disk.crash_with(&node.process, self.random.clone());
            Arc::new(disk)
        });
        let (stop, mut stop_receiver) = watch::channel(false);
        let stopped = async move { drop(stop_receiver.wait_for(|stop| *stop).await) };
        let opened = trunkline_consensus::open(node.ctx.clone(), storage, self.options.clone(), stopped);
        let (consensus, router) = opened.await.expect("the log opens");
        if self.copies.contains(&id) {
            node.ctx.process.spawn("quarantine", consensus.quarantine());
        }
        let committed = self.committed_version.subscribe();
        node.listen(router.unary(CONFIRM_MAP, move |_, _: ConfirmMapRequest| {
            std::future::ready(Ok(ConfirmMapResponse { map_version: *committed.borrow() }))
        }));
        let applied = AppliedEntries::default();
        let group = consensus.start(GROUP, Box::new(applied.clone())).await.expect("the group starts");
        Voter { id, name: member.name.clone(), node, consensus, group, applied, stop }
    }

    pub(crate) async fn start(&mut self, id: NodeId) -> Voter {
        self.start_on(id, None).await
    }

    /// Starts all voters and waits for a leader. Returns them in rank order, so the first one has initialized
    /// the group.
    pub(crate) async fn start_all(&mut self) -> Vec<Voter> {
        let mut voters = Vec::new();
        for id in self.ids() {
            voters.push(self.start(id).await);
        }
        leader(&voters).await;
        voters
    }

    pub(crate) fn isolate(&self, voter: &Voter) {
        self.network.cut(&Side::node(&voter.name), &Side::Others);
    }

    pub(crate) fn cut(&self, a: &Voter, b: &Voter) {
        self.network.cut(&Side::node(&a.name), &Side::node(&b.name));
    }
}

/// Returns a deadline that is `millis` milliseconds from now.
pub(crate) fn within(millis: u64) -> Instant {
    Instant::now() + Duration::from_millis(millis)
}

/// Waits until exactly one of `voters` leads, and returns its index.
pub(crate) async fn leader(voters: &[Voter]) -> usize {
    let deadline = within(60_000);
    loop {
        let leaders: Vec<usize> =
            (0..voters.len()).filter(|&index| voters[index].group.leadership().borrow().is_leader).collect();
        if let [leader] = leaders[..] {
            return leader;
        }
        assert!(Instant::now() < deadline, "no leader");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Waits until all `voters` have applied the same entries, at least up to `index`, and returns those entries.
pub(crate) async fn converge(voters: &[&Voter], index: u64) -> BTreeMap<u64, Vec<u8>> {
    let deadline = within(60_000);
    loop {
        let states: Vec<_> = voters.iter().map(|voter| voter.applied.all()).collect();
        let reached = voters.iter().all(|voter| *voter.group.applied().borrow() >= index);
        if reached && states.iter().all(|applied| *applied == states[0]) {
            return states[0].clone();
        }
        assert!(Instant::now() < deadline, "the voters did not converge");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
