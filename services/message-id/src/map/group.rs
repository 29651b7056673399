//! Group 0, the Raft group that stores the cluster map. Its entries are JSON, and of two kinds:
//!
//! - A complete map. It takes effect only if its version is newer than the current one, and keeps the current access
//!   policy. Only the group's first map and that of a recovery bring their own policy.
//! - A [`PolicyEntry`], which changes only the access policy.
//!
//! A change of the nodes and a concurrent change of the policy therefore cannot undo or delay each other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};
use trunkline_cluster::Shutdown;
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{Group, NodeContext, StateMachine};
use trunkline_rpc::{Backoff, Process};
use trunkline_types::ClusterMap;
use trunkline_types::access::{AccessPolicy, PolicyAuthor, PolicyChange};
use trunkline_types::recovery::SKIPPED_VERSIONS;

use crate::error::MapError;

/// The committed cluster map, or `None` until group 0 has one.
pub(super) type CommittedMap = Option<Arc<ClusterMap>>;

/// Timeout of a proposal that no caller is waiting for.
pub(super) const PROPOSAL_DEADLINE: Duration = Duration::from_secs(5);
/// Number of attempts at a map change, which can lose a race against another change.
pub(super) const CHANGE_ATTEMPTS: usize = 5;

/// A Raft entry that changes the access policy. It holds the change and not the result, so that the log does not grow
/// by the size of the whole policy with each grant.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct PolicyEntry {
    /// The entry has no effect unless the policy has this version. The proposer has checked the limits against that
    /// version, and a delayed entry must not undo a later change.
    policy_version: u64,
    change: PolicyChange,
}

/// A handle to group 0 on one of its voters.
#[derive(Clone)]
pub(crate) struct MapGroup {
    raft: Arc<dyn Group>,
    committed_map: watch::Receiver<CommittedMap>,
    /// Held during a change of the policy, so that the changes on this voter do not conflict with each other.
    policy_lock: Arc<Mutex<()>>,
}

impl MapGroup {
    /// `committed_map` comes from the [`MapMachine`] that `raft` runs.
    pub(crate) fn new(raft: Arc<dyn Group>, committed_map: watch::Receiver<CommittedMap>) -> Self {
        Self { raft, committed_map, policy_lock: Arc::default() }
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

    /// Like [`Self::map`], but waits until `deadline` for the first map, which a new cluster commits after its first
    /// election.
    pub(super) async fn wait_for_map(&self, deadline: Instant) -> Result<Arc<ClusterMap>, MapError> {
        let _ = timeout_at(deadline, self.watch().wait_for(Option::is_some)).await;
        self.map().ok_or(MapError::NoMap)
    }

    /// Returns a map that includes every change that was committed before the call. Needs a quorum.
    pub(super) async fn confirmed_map(&self, deadline: Instant) -> Result<Arc<ClusterMap>, MapError> {
        self.raft.confirm(deadline).await?;
        self.wait_for_map(deadline).await
    }

    /// Commits `change`, and retries until `deadline` while changes through other voters are committed first.
    ///
    /// Returns the resulting policy, and whether this call changed it. Fails if the latest policy does not let `author`
    /// make changes, unless `change` has no effect: it may be the retry of the change that has revoked its author. The same
    /// holds if the policy does not have the version `if_version`.
    pub(super) async fn change_policy(
        &self,
        change: &PolicyChange,
        author: Option<&PolicyAuthor>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> Result<(AccessPolicy, bool), MapError> {
        let _guard = timeout_at(deadline, self.policy_lock.lock()).await.map_err(|_| MapError::Conflict)?;
        // The first attempt saves a round trip by using this voter's state. If that is outdated, the entry has no
        // effect. A result without an entry is valid only for a confirmed state.
        let (mut map, mut is_confirmed) = (self.map().ok_or(MapError::NoMap)?, false);
        while Instant::now() < deadline {
            let mut policy = map.policy.clone();
            let is_changed = policy.apply(change);
            let validity = if is_changed && author.is_some_and(|author| !author.may_change(&map.policy)) {
                let problem =
                    "the caller's credential or admin permission has been revoked; use another credential";
                Err(MapError::NotAllowed(problem.to_owned()))
            } else if let Some(expected) = if_version.filter(|&one| is_changed && one != map.policy.version) {
                Err(MapError::PolicyChanged { actual: map.policy.version, expected })
            } else {
                policy.validate().map_err(MapError::from)
            };
            if is_changed && validity.is_ok() {
                let entry = PolicyEntry { policy_version: map.policy.version, change: change.clone() };
                if self.propose(&entry, deadline).await? {
                    return Ok((policy, true));
                }
            } else if is_confirmed {
                validity?;
                return Ok((policy, false));
            }
            (map, is_confirmed) = (self.confirmed_map(deadline).await?, true);
        }
        Err(MapError::Conflict)
    }

    /// Updates the cluster map, except its policy, by compare-and-swap. `next` derives the new map from the current one, or
    /// returns `None` if no change is needed.
    ///
    /// Returns the resulting map, and whether this call changed it.
    pub(super) async fn change(
        &self,
        deadline: Instant,
        next: impl Fn(&ClusterMap) -> Result<Option<ClusterMap>, MapError>,
    ) -> Result<(Arc<ClusterMap>, bool), MapError> {
        for _ in 0..CHANGE_ATTEMPTS {
            let map = self.confirmed_map(deadline).await?;
            let Some(newer) = next(&map)? else { return Ok((map, false)) };
            if self.commit(&newer, deadline).await? {
                return Ok((Arc::new(newer), true));
            }
        }
        Err(MapError::Conflict)
    }

    /// Commits `next`. Returns `false` if it had no effect because another map was committed first.
    pub(super) async fn commit(&self, next: &ClusterMap, deadline: Instant) -> Result<bool, MapError> {
        self.propose(&next.without_policy(), deadline).await
    }

    /// Commits `entry`, and returns whether it had an effect.
    async fn propose(&self, entry: &(impl Serialize + Sync), deadline: Instant) -> Result<bool, MapError> {
        let entry = serde_json::to_vec(entry).expect("an entry always serializes");
        let committed = self.raft.propose(entry.into(), deadline).await?;
        Ok(committed.result[..] == [1])
    }

    /// Proposes the map that this node was started with, whenever this node leads group 0, until the group has a
    /// map.
    pub(crate) async fn seed(self, ctx: NodeContext, shutdown: Shutdown) {
        let Self { raft, mut committed_map, .. } = self;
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
pub(crate) fn check_cluster(map: &ClusterMap, expected: u64) -> Result<(), MapError> {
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
    fn adopt(&mut self, mut newer: ClusterMap) -> bool {
        self.map.send_if_modified(|committed| {
            if let Some(current) = committed {
                if newer.recovery() > current.recovery() {
                    // This voter's log can have changes of the policy that no node's map had yet.
                    let version = newer.policy.version;
                    if version.saturating_sub(SKIPPED_VERSIONS) < current.policy.version {
                        newer.policy = AccessPolicy { version, ..current.policy.clone() };
                    }
                } else {
                    newer.policy = current.policy.clone();
                }
                if newer.cluster != current.cluster || !newer.is_newer_than(current.versions()) {
                    return false;
                }
            }
            *committed = Some(Arc::new(newer));
            true
        })
    }

    /// Applies `entry` if it was proposed for the current policy. Returns whether the policy has changed.
    fn change_policy(&mut self, entry: &PolicyEntry) -> bool {
        self.map.send_if_modified(|committed| {
            let current = committed.as_mut().filter(|map| map.policy.version == entry.policy_version);
            current.is_some_and(|map| Arc::make_mut(map).policy.apply(&entry.change))
        })
    }
}

impl StateMachine for MapMachine {
    fn validator(&self) -> EntryValidator {
        Box::new(|entry| {
            if let Ok(PolicyEntry { change, .. }) = serde_json::from_slice(entry) {
                return change.validate().map_err(|error| error.to_string());
            }
            let map: ClusterMap = serde_json::from_slice(entry).map_err(|error| error.to_string())?;
            map.validate().map_err(|error| error.to_string())
        })
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        if let Ok(entry) = serde_json::from_slice(entry) {
            return Bytes::copy_from_slice(&[u8::from(self.change_policy(&entry))]);
        }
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
    use trunkline_testkit::{MapBuilder, SimulatedProcess, fixture};
    use trunkline_types::ClusterId;
    use trunkline_types::access::Permission;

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
    async fn map_and_policy_changes_are_independent() {
        let process = SimulatedProcess::standalone(1);
        let (mut machine, committed_map) = MapMachine::new(process.process());
        let grant = |policy_version, name: &str| {
            let (name, grants) = fixture::policy(&[(name, Permission::Push, "")]).grants.pop_first().unwrap();
            serde_json::to_vec(&PolicyEntry { policy_version, change: PolicyChange::Grant(name, grants) })
                .unwrap()
        };
        let foreign = AccessPolicy { version: 9, ..fixture::policy(&[("eve", Permission::Admin, "")]) };
        let entries = [
            (grant(0, "before-the-first-map"), false),
            (serde_json::to_vec(&map(1, 7)).unwrap(), true),
            (grant(0, "alice"), true),
            (grant(0, "delayed"), false),
            (serde_json::to_vec(&map(2, 7)).unwrap(), true),
            (serde_json::to_vec(&ClusterMap { policy: foreign.clone(), ..map(2, 7) }).unwrap(), false),
            (serde_json::to_vec(&ClusterMap { policy: foreign, ..map(3, 7) }).unwrap(), true),
            (grant(1, "bob"), true),
        ];
        for (index, (entry, has_effect)) in (1..).zip(entries) {
            assert_eq!(machine.validator()(&entry), Ok(()));
            assert_eq!(machine.apply(index, &entry).as_ref(), [u8::from(has_effect)], "entry {index}");
        }
        let policy = fixture::policy(&[("alice", Permission::Push, ""), ("bob", Permission::Push, "")]);
        let expected = ClusterMap { policy: AccessPolicy { version: 2, ..policy }, ..map(3, 7) };
        assert_eq!(committed_map.borrow().as_deref(), Some(&expected));
    }

    #[tokio::test]
    async fn replacement_round_trips_through_json() {
        let process = SimulatedProcess::standalone(1);
        let (mut machine, committed_map) = MapMachine::new(process.process());
        let first = map(1, 7);
        let old = first.nodes[0].clone();
        let new = trunkline_types::Node { id: trunkline_types::NodeId(5), ..old.clone() };
        let started = first.replace(old.id, new).unwrap().unwrap();
        let phases = std::iter::successors(Some(started), ClusterMap::advance);
        for (index, map) in (1..).zip([first].into_iter().chain(phases)) {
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
