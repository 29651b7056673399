//! Group 0, the Raft group that stores the cluster map. Each entry is a complete map as JSON, and takes
//! effect only if its version is newer than the current one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{Backoff, Group, NodeContext, Process, StateMachine};
use trunkline_runtime::Shutdown;
use trunkline_types::ClusterMap;

use crate::error::MapError;

/// The committed cluster map, or `None` until group 0 has one.
pub(super) type CommittedMap = Option<Arc<ClusterMap>>;

/// Timeout of a proposal that no caller is waiting for.
pub(super) const PROPOSAL_DEADLINE: Duration = Duration::from_secs(5);
/// Number of attempts at a map change, which can lose a race against another change.
const CHANGE_ATTEMPTS: usize = 5;

/// A handle to group 0 on one of its voters.
#[derive(Clone)]
pub(crate) struct MapGroup {
    raft: Arc<dyn Group>,
    committed_map: watch::Receiver<CommittedMap>,
}

impl MapGroup {
    /// `committed_map` comes from the [`MapMachine`] that `raft` runs.
    pub(crate) fn new(raft: Arc<dyn Group>, committed_map: watch::Receiver<CommittedMap>) -> Self {
        Self { raft, committed_map }
    }

    pub(crate) fn raft(&self) -> &dyn Group {
        self.raft.as_ref()
    }

    pub(super) fn watch(&self) -> watch::Receiver<CommittedMap> {
        self.committed_map.clone()
    }

    /// Returns the latest map that this voter has applied.
    pub(super) fn map(&self) -> Option<Arc<ClusterMap>> {
        self.committed_map.borrow().clone()
    }

    /// Updates the cluster map by compare-and-swap. `next` derives the new map from the current one, or
    /// returns `None` if no change is needed.
    ///
    /// Returns the resulting map, and whether this call changed it.
    pub(super) async fn change(
        &self,
        deadline: Instant,
        next: impl Fn(&ClusterMap) -> Result<Option<ClusterMap>, MapError>,
    ) -> Result<(Arc<ClusterMap>, bool), MapError> {
        for _ in 0..CHANGE_ATTEMPTS {
            self.raft.confirm(deadline).await?;
            let map = self.map().ok_or(MapError::NoMap)?;
            let Some(newer) = next(&map)? else { return Ok((map, false)) };
            if self.commit(&newer, deadline).await? {
                return Ok((Arc::new(newer), true));
            }
        }
        Err(MapError::Conflict)
    }

    /// Commits `next`. Returns `false` if it had no effect because another map was committed first.
    pub(super) async fn commit(&self, next: &ClusterMap, deadline: Instant) -> Result<bool, MapError> {
        let entry = serde_json::to_vec(next).expect("a cluster map always serializes");
        let committed = self.raft.propose(entry.into(), deadline).await?;
        Ok(committed.result[..] == [1])
    }

    /// Proposes the map that this node was started with, whenever this node leads group 0, until the group has a
    /// map.
    pub(crate) async fn seed(self, ctx: NodeContext, shutdown: Shutdown) {
        let Self { raft, mut committed_map } = self;
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut leadership = raft.leadership();
        let seeding = async {
            loop {
                if leadership.wait_for(|leadership| leadership.is_leader).await.is_err() {
                    return;
                }
                let map = serde_json::to_vec(ctx.map().as_ref()).expect("a cluster map always serializes");
                if raft.propose(map.into(), Instant::now() + PROPOSAL_DEADLINE).await.is_ok() {
                    return;
                }
                backoff.wait(&ctx.process).await;
            }
        };
        let seeded = committed_map.wait_for(Option::is_some);
        tokio::select! {
            biased;
            () = shutdown.stopped() => {}
            _ = seeded => {}
            () = seeding => {}
        }
    }
}

/// Checks that `map` belongs to the cluster with the ID `expected`.
pub(super) fn check_cluster(map: &ClusterMap, expected: u64) -> Result<(), MapError> {
    if map.cluster.0 == expected { Ok(()) } else { Err(MapError::WrongCluster(map.cluster)) }
}

/// The Raft state machine of group 0.
pub(crate) struct MapMachine {
    map: watch::Sender<CommittedMap>,
    process: Process,
}

impl MapMachine {
    pub(crate) fn new(process: Process) -> (Self, watch::Receiver<CommittedMap>) {
        let (map, committed_map) = watch::channel(None);
        (Self { map, process }, committed_map)
    }

    /// Adopts `newer` if it is the first map, or a later version for the same cluster. Returns whether it
    /// did.
    fn adopt(&mut self, newer: ClusterMap) -> bool {
        let adopted = self
            .map
            .borrow()
            .as_ref()
            .is_none_or(|current| current.version < newer.version && current.cluster == newer.cluster);
        if adopted {
            self.map.send_replace(Some(Arc::new(newer)));
        }
        adopted
    }
}

impl StateMachine for MapMachine {
    fn validator(&self) -> EntryValidator {
        |entry| {
            let map: ClusterMap = serde_json::from_slice(entry).map_err(|error| error.to_string())?;
            map.validate().map_err(|error| error.to_string())
        }
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        let adopted = match serde_json::from_slice(entry) {
            Ok(map) => self.adopt(map),
            Err(error) => {
                self.process.refuse(&format!("entry {index} of the map group cannot be applied: {error}"));
                false
            }
        };
        Bytes::copy_from_slice(&[u8::from(adopted)])
    }

    fn snapshot(&self) -> Bytes {
        let map = self.map.borrow();
        Bytes::from(serde_json::to_vec(&map.as_deref()).expect("a cluster map always serializes"))
    }

    fn restore(&mut self, _index: u64, snapshot: &[u8]) -> Result<(), String> {
        let map: Option<ClusterMap> = serde_json::from_slice(snapshot).map_err(|error| error.to_string())?;
        self.map.send_replace(map.map(Arc::new));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::{MapBuilder, SimulatedProcess};
    use trunkline_types::ClusterId;

    use super::*;

    fn map(version: u64, cluster: u64) -> ClusterMap {
        ClusterMap { version, cluster: ClusterId(cluster), ..MapBuilder::three_datacenters().build() }
    }

    #[tokio::test]
    async fn adopts_only_newer_same_cluster_map() {
        let process = SimulatedProcess::standalone(1);
        let (mut machine, committed_map) = MapMachine::new(process.process());
        let cases = [(2, 7, true), (2, 7, false), (1, 7, false), (3, 8, false), (3, 7, true)];
        for (index, (version, cluster, adopted)) in (1..).zip(cases) {
            let entry = serde_json::to_vec(&map(version, cluster)).unwrap();
            assert_eq!(machine.apply(index, &entry).as_ref(), [u8::from(adopted)], "{version} of {cluster}");
        }
        assert_eq!(committed_map.borrow().as_deref(), Some(&map(3, 7)));
        let (mut restored, restored_map) = MapMachine::new(process.process());
        restored.restore(5, &machine.snapshot()).unwrap();
        assert_eq!(restored_map.borrow().as_deref(), Some(&map(3, 7)));
        assert!(restored.restore(6, b"{\"of\": \"a later version\"}").is_err());
    }

    #[tokio::test]
    async fn replacement_round_trips_through_json() {
        let process = SimulatedProcess::standalone(1);
        let (mut machine, committed_map) = MapMachine::new(process.process());
        let first = map(1, 7);
        let old = first.nodes[0].clone();
        let new = trunkline_types::Node { id: trunkline_types::NodeId(5), ..old.clone() };
        let started = first.replace(old.id, new).unwrap().unwrap();
        let done = started.finish_replacement().unwrap();
        for (index, map) in (1..).zip([first, started, done]) {
            machine.apply(index, &serde_json::to_vec(&map).unwrap());
            assert_eq!(committed_map.borrow().as_deref(), Some(&map));
        }
    }

    #[tokio::test]
    async fn validator_rejects_unusable_maps() {
        let validate = MapMachine::new(SimulatedProcess::standalone(1).process()).0.validator();
        let encode = |map: &ClusterMap| serde_json::to_vec(map).unwrap();
        assert_eq!(validate(&encode(&map(1, 7))), Ok(()));
        assert!(validate(&encode(&ClusterMap { datacenters: Vec::new(), ..map(1, 7) })).is_err());
        assert!(validate(b"\xff").is_err());
    }

    #[tokio::test]
    async fn undecodable_map_stops_the_process() {
        let process = SimulatedProcess::standalone(1);
        let (mut machine, committed_map) = MapMachine::new(process.process());
        machine.apply(1, b"{\"of\": \"a later version\"}");
        assert!(committed_map.borrow().is_none());
        assert!(process.exit_reason().is_some_and(|message| message.contains("entry 1 of the map group")));
    }
}
