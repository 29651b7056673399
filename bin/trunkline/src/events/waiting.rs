//! Logs what a node is waiting for while it is not ready, and when it has become ready.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::admin_v1::NodeReport;
use trunkline_ports::Identity;
use trunkline_types::{ClusterMap, GroupId, Role};

use super::{list, seconds};

/// Shorter waits are part of a normal start or election, and are not logged.
const DELAY: Duration = Duration::from_secs(5);
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a node is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Map,
    Admission,
    /// The node or its datacenter is joining or leaving the cluster.
    Change,
    Quorum,
    RaftEntries,
    Store,
    CatchUp,
    Loading,
}

impl Wait {
    /// Returns `None` if the node is ready.
    fn of(identity: &Identity, map: &ClusterMap, status: &NodeReport) -> Option<Self> {
        if map.version == 0 {
            Some(Self::Map)
        } else if !map.should_run(identity.node, identity.role)
            || map.any_datacenter(&identity.datacenter).is_none()
        {
            Some(Self::Admission)
        } else if is_changing(identity, map) {
            (!status.ready).then_some(Self::Change)
        } else if leaderless(status).next().is_some() {
            Some(Self::Quorum)
        } else if status.ready {
            None
        } else if !status.groups.is_empty() {
            Some(Self::RaftEntries)
        } else if status.store.is_some_and(|store| store.catching_up) {
            Some(Self::CatchUp)
        } else if identity.role == Role::Push {
            Some(Self::Store)
        } else {
            Some(Self::Loading)
        }
    }

    /// Returns how long the wait may last before it is logged. A wait for an operator is logged at once.
    fn delay(self) -> Duration {
        if matches!(self, Self::Map | Self::Admission) { Duration::ZERO } else { DELAY }
    }

    fn log(self, identity: &Identity, map: &ClusterMap, status: &NodeReport, waited: Duration) {
        let waited = seconds(waited);
        match self {
            Self::Map => tracing::info!(
                %waited,
                "waiting for the cluster map; run `trunkline cluster init` if the cluster is new, and otherwise check cluster.seeds"
            ),
            Self::Admission if map.any_datacenter(&identity.datacenter).is_none() => tracing::info!(
                id = %identity.node,
                datacenters = %list(map.all_datacenters().map(|datacenter| &datacenter.name)),
                %waited,
                "waiting to be added to the cluster map, which lacks this datacenter; check node.datacenter, or run `trunkline cluster add`"
            ),
            Self::Admission => tracing::info!(
                id = %identity.node,
                %waited,
                "waiting to be added to the cluster map; run `trunkline stores add`, `trunkline nodes replace` or `trunkline cluster apply`"
            ),
            Self::Change => tracing::info!(%waited, "waiting for the change of the cluster to end"),
            Self::Quorum => tracing::warn!(
                groups = %list(leaderless(status)),
                %waited,
                "waiting for a quorum; these Raft groups have no reachable leader"
            ),
            Self::RaftEntries => tracing::info!(%waited, "waiting to catch up with the Raft leaders"),
            Self::Store => tracing::warn!(%waited, "waiting for a store; none is reachable, so pushes fail"),
            Self::CatchUp => tracing::info!(%waited, "waiting to catch up with other stores"),
            Self::Loading => tracing::info!(%waited, "waiting for the service to load its state"),
        }
    }
}

/// Returns whether the node may have no leader or no store because of the running change.
fn is_changing(identity: &Identity, map: &ClusterMap) -> bool {
    if identity.role.is_stateful() {
        map.node(identity.node).is_none() || map.voter_placement().node(identity.node).is_none()
    } else {
        map.datacenter(&identity.datacenter).is_none()
    }
}

fn leaderless(status: &NodeReport) -> impl Iterator<Item = GroupId> {
    status.groups.iter().filter(|group| group.leader == 0).filter_map(|group| GroupId::from_u32(group.group))
}

/// One node's current wait.
#[derive(Debug)]
pub(super) struct WaitLog {
    /// The current wait, and when its next line is due.
    wait: Option<(Wait, Instant)>,
    /// When the node was last ready, or else when it started.
    ready_at: Instant,
    /// Whether the end of the wait will be logged.
    logs_ready: bool,
    logs_map: bool,
}

impl WaitLog {
    /// Without `logs_start`, the wait for the cluster map and the end of a short start-up are not logged.
    pub(super) fn new(now: Instant, logs_start: bool) -> Self {
        Self { wait: None, ready_at: now, logs_ready: logs_start, logs_map: logs_start }
    }

    /// Logs the line that is due for the node's current `status`, if any.
    pub(super) fn update(
        &mut self,
        now: Instant,
        identity: &Identity,
        map: &ClusterMap,
        status: &NodeReport,
    ) {
        let waited = now - self.ready_at;
        match Wait::of(identity, map, status) {
            Some(Wait::Map) if !self.logs_map => {}
            Some(wait) => {
                if self.is_due(now, wait) {
                    self.logs_ready = true;
                    wait.log(identity, map, status, waited);
                }
            }
            None => {
                (self.wait, self.ready_at) = (None, now);
                if std::mem::take(&mut self.logs_ready) {
                    tracing::info!(waited = %seconds(waited), "ready");
                }
            }
        }
    }

    fn is_due(&mut self, now: Instant, wait: Wait) -> bool {
        let continued = self.wait.filter(|(previous, _)| *previous == wait);
        let due_at = continued.map_or(now + wait.delay(), |(_, due_at)| due_at);
        let is_due = due_at <= now;
        self.wait = Some((wait, if is_due { now + REPEAT_INTERVAL } else { due_at }));
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_logged_after_its_delay_and_then_once_per_minute() {
        let start = Instant::now();
        let mut log = WaitLog::new(start, true);
        let wait_at = |second| if second < 70 { Wait::Map } else { Wait::Quorum };
        let due =
            (0..140).filter(|second| log.is_due(start + Duration::from_secs(*second), wait_at(*second)));
        assert_eq!(due.collect::<Vec<_>>(), [0, 60, 75, 135]);
    }
}
