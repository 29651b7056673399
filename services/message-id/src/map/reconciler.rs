//! The task that moves a change of the placement through its phases.
//!
//! It keeps no state that matters for the change, so a new leader of group 0 resumes from the committed map.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_cluster::Shutdown;
use trunkline_cluster::metrics::computed_gauge;
use trunkline_types::{ClusterMap, Phase};

use super::group::{CommittedMap, MapGroup, PROPOSAL_DEADLINE};
use super::location_check::check_joining_stores;
use super::poll::Poller;
use super::progress::{Participants, ProgressDetector, copied_bytes, unmet_conditions};

/// The pause between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The gauges that only the leader of group 0 sets, and only during a change.
#[derive(Debug, Default)]
pub(crate) struct ChangeMetrics {
    copied_bytes: Gauge,
    waiting_for: Gauge,
    stalled_seconds: Gauge,
}

impl ChangeMetrics {
    /// Creates the gauges, and adds them and those that are computed from the committed `map` to `registry`.
    pub(crate) fn register(registry: &mut Registry, map: &watch::Receiver<CommittedMap>) -> Self {
        let (metrics, registry) = (Self::default(), registry.sub_registry_with_prefix("message_id"));
        let mut register = |name: &str, help: &str, read: fn(&ClusterMap) -> u64| {
            let map = map.clone();
            registry.register(name, help, computed_gauge(move || map.borrow().as_deref().map_or(0, read)));
        };
        let help = "The phase of the running change of the placement: 0 none, 1 copy, 2 vote, 3 drain, 4 verify, 5 cancel";
        register("change_phase", help, |map| match map.phase() {
            None => 0,
            Some(Phase::Copy) => 1,
            Some(Phase::Vote) => 2,
            Some(Phase::Drain) => 3,
            Some(Phase::Verify) => 4,
            Some(Phase::Cancel) => 5,
        });
        register("change_planned_bytes", "Bytes that the running change is expected to copy", |map| {
            map.change.as_ref().map_or(0, |change| change.bytes)
        });
        for (name, help, gauge) in [
            (
                "change_copied_bytes",
                "Bytes that stores have copied for the running change",
                &metrics.copied_bytes,
            ),
            (
                "change_waiting_for",
                "Nodes and Raft groups that delay the running change",
                &metrics.waiting_for,
            ),
            (
                "change_stalled_seconds",
                "Time since the running change last made progress",
                &metrics.stalled_seconds,
            ),
        ] {
            registry.register(
                name,
                format!("{help}. Only the leader of the map group reports it"),
                gauge.clone(),
            );
        }
        metrics
    }

    fn set(&self, copied_bytes: u64, waiting_for: usize, stalled: Duration) {
        self.copied_bytes.set(copied_bytes.try_into().unwrap_or(i64::MAX));
        self.waiting_for.set(waiting_for.try_into().unwrap_or(i64::MAX));
        self.stalled_seconds.set(stalled.as_secs().try_into().unwrap_or(i64::MAX));
    }
}

/// Commits the next phase of the running change whenever this node leads group 0 and the current phase is complete.
pub(crate) struct Reconciler {
    group: MapGroup,
    poller: Poller,
    metrics: ChangeMetrics,
}

impl Reconciler {
    pub(crate) fn new(group: MapGroup, poller: Poller, metrics: ChangeMetrics) -> Self {
        Self { group, poller, metrics }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(self, shutdown: Shutdown) {
        let reconciling = async {
            while let Some(map) = self.wait_for_change().await {
                self.complete_phase(&map).await;
                self.metrics.set(0, 0, Duration::ZERO);
            }
        };
        tokio::select! {
            biased;
            () = shutdown.stopped() => {}
            () = reconciling => {}
        }
    }

    /// Returns the committed map once it has a change and this node leads. Returns `None` if the group has stopped.
    async fn wait_for_change(&self) -> Option<Arc<ClusterMap>> {
        let is_changing = |map: &CommittedMap| map.as_ref().is_some_and(|map| map.change.is_some());
        let (mut committed, mut leadership) = (self.group.watch(), self.group.raft().leadership());
        loop {
            committed.wait_for(is_changing).await.ok()?;
            leadership.wait_for(|leadership| leadership.is_leader).await.ok()?;
            if let Some(map) = self.group.map().filter(|map| map.change.is_some()) {
                return Some(map);
            }
        }
    }

    /// Polls until a version after `map` is committed, or until this node no longer leads.
    async fn complete_phase(&self, map: &ClusterMap) {
        let (participants, leadership) = (Participants::of(map), self.group.raft().leadership());
        let is_current = || self.group.map().is_some_and(|committed| committed.version == map.version);
        let (mut copied, mut detector, mut progressed_at) = (0, ProgressDetector::default(), Instant::now());
        loop {
            // The first pause lets the nodes receive the map.
            sleep(POLL_INTERVAL).await;
            if !is_current() || !leadership.borrow().is_leader {
                return;
            }
            let responses = self.poller.progress(map).await;
            let mut unmet = unmet_conditions(map, &participants, &responses);
            // Filling a location can take days, and one that fails has its own alert.
            let is_only_filling = !unmet.is_empty() && unmet.len() == map.locations_delaying_change().count();
            if unmet.is_empty() {
                unmet = check_joining_stores(&self.poller, map).await;
            }
            copied = copied_bytes(map, &responses).max(copied);
            if detector.record(&responses, unmet.len()) || is_only_filling {
                progressed_at = Instant::now();
            }
            self.metrics.set(copied, unmet.len(), progressed_at.elapsed());
            if unmet.is_empty() {
                self.advance(map).await;
            }
            if !is_current() {
                return;
            }
        }
    }

    /// Commits the version after `map`. This has no effect if another one was committed since the poll.
    async fn advance(&self, map: &ClusterMap) {
        let (Some(change), Some(next)) = (&map.change, map.advance()) else { return };
        let (id, version) = (change.id, next.version);
        match (self.group.commit(&next, Instant::now() + PROPOSAL_DEADLINE).await, next.phase()) {
            (Ok(true), Some(phase)) => {
                tracing::info!(change = id, version, %phase, "the change has entered a new phase")
            }
            (Ok(true), None) => {
                tracing::info!(
                    change = id,
                    version,
                    cancelled = change.phase == Phase::Cancel,
                    "the change has ended"
                );
            }
            (Ok(false), _) => {}
            (Err(error), _) => tracing::debug!(%error, "the map proposal failed or its outcome is unknown"),
        }
    }
}
