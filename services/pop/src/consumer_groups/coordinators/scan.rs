//! Acquires the consumer groups that have members and no live group coordinator, so that dead members expire without any call.
//!
//! Every pop server scans by itself. If several find the same consumer group, its fencing token lets one of them win.
//!
//! The scan also acquires a *contested* consumer group: one that servers in other datacenters keep taking from each other,
//! because the link between them is down. Both can then forward their calls to this server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::{Instant, sleep};
use trunkline_api::{Status, v1};
use trunkline_cluster::datacenter::is_in_service;
use trunkline_types::{ConsumerGroupName, GroupId, hash64};
use trunkline_wire::internal::forward_member_call_request::Call;
use trunkline_wire::internal::{Dispatcher, ScanConsumerGroupsRequest, StoredConsumerGroup};

use super::calls::MemberCall;
use super::ownership::Acquisition;
use super::registry::TaskRegistry;
use crate::subscriptions::routing::liveness::PeerMonitor;

const INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for one page, and for the acquisitions in it.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_SIZE: u32 = 1_000;
const ACQUISITIONS_MAX: usize = 64;
/// How long a server refrains from taking the same consumer group from a server that stays unreachable. Two servers that reach
/// the voters but not each other would otherwise restart all sessions at every scan.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);
/// A consumer group is contested if this many consecutive scans find a new fencing token. A failover changes it only once.
const CONTESTED_AFTER: u32 = 2;

/// The node ID of an unreachable group coordinator (`None` if the consumer group was contested), and the hash of the consumer
/// group's name.
type Takeover = (Option<u64>, u64);

/// The last seen fencing token of a consumer group that another datacenter coordinates. Used to detect a contested one.
#[derive(Clone, Copy)]
struct Observation {
    token: u64,
    /// The number of consecutive scans that have found a new token.
    changes: u32,
}

pub(super) struct Scanner {
    tasks: Arc<TaskRegistry>,
    peers: PeerMonitor,
    /// Whether the servers that were pinged in this scan have responded, by node ID.
    responds: BTreeMap<u64, bool>,
    takeovers: BTreeMap<Takeover, Instant>,
    /// The observations of this scan and of the previous one, by the hash of the name.
    observed: BTreeMap<u64, Observation>,
    observed_before: BTreeMap<u64, Observation>,
}

impl Scanner {
    pub(super) fn new(tasks: Arc<TaskRegistry>, peers: PeerMonitor) -> Self {
        let (responds, takeovers, observed, observed_before) = Default::default();
        Self { tasks, peers, responds, takeovers, observed, observed_before }
    }

    /// Scans until the server drains.
    pub(super) async fn run(mut self) {
        let ctx = self.tasks.context().ctx.clone();
        while !self.tasks.context().shutdown.is_draining() {
            sleep(INTERVAL).await;
            self.responds.clear();
            self.observed_before = std::mem::take(&mut self.observed);
            self.takeovers.retain(|_, at| at.elapsed() < TAKEOVER_PAUSE);
            let count = if is_in_service(&ctx) { ctx.map().position_groups } else { 0 };
            for group in (0..count).map(GroupId::position) {
                if let Err(error) = self.scan(group).await {
                    tracing::debug!(%group, %error, "cannot scan the consumer groups");
                }
            }
        }
    }

    async fn scan(&mut self, group: GroupId) -> Result<(), Status> {
        let mut after = String::new();
        loop {
            let query = ScanConsumerGroupsRequest {
                after,
                limit: PAGE_SIZE,
                with_members_only: true,
                ..Default::default()
            };
            let page = self.tasks.context().offsets.scan(group, query, Instant::now() + STEP_TIMEOUT).await?;
            self.acquire_orphans(page.consumer_groups).await;
            after = page.next_after;
            if after.is_empty() {
                return Ok(());
            }
        }
    }

    async fn acquire_orphans(&mut self, listed: Vec<StoredConsumerGroup>) {
        let mut orphans = Vec::new();
        for stored in listed {
            let Ok(name) = ConsumerGroupName::new(stored.summary.unwrap_or_default().name) else { continue };
            let Some(previous) = stored.coordinator else { continue };
            let key = hash64(name.as_str().as_bytes());
            let mut takeover = (Some(previous.node), key);
            if self.tasks.is_running(&name) {
                continue;
            }
            if self.is_live_peer(&previous).await {
                self.takeovers.remove(&takeover);
                if !self.observe(key, &previous, stored.fencing_token) {
                    continue;
                }
                takeover = (None, key);
            }
            if !self.takeovers.contains_key(&takeover) {
                let acquisition =
                    Acquisition { token_seen: stored.fencing_token, create: false, owner: stored.owner };
                orphans.push((name, acquisition, takeover));
            }
        }
        let (deadline, mut calls) = (Instant::now() + STEP_TIMEOUT, Vec::new());
        for (name, acquisition, _) in &orphans {
            calls.push(acquire(&self.tasks, name, *acquisition, deadline));
        }
        let results: Vec<bool> = futures::stream::iter(calls).buffered(ACQUISITIONS_MAX).collect().await;
        for ((_, _, takeover), is_acquired) in orphans.into_iter().zip(results) {
            if is_acquired && takeover.0 != Some(self.tasks.context().ctx.identity.node.0) {
                self.takeovers.insert(takeover, Instant::now());
            }
        }
    }

    /// Records the fencing token of a live group coordinator, and returns whether its consumer group is contested.
    fn observe(&mut self, key: u64, coordinator: &Dispatcher, token: u64) -> bool {
        // This server has the same links as the others in its datacenter.
        if coordinator.datacenter == self.tasks.context().ctx.identity.datacenter.0 {
            return false;
        }
        let before = self.observed_before.get(&key).filter(|before| before.token != token);
        let changes = before.map_or(0, |before| before.changes.saturating_add(1));
        self.observed.insert(key, Observation { token, changes });
        changes >= CONTESTED_AFTER
    }

    /// A server whose datacenter was removed still responds, but has stopped its group coordinators.
    async fn is_live_peer(&mut self, to: &Dispatcher) -> bool {
        let ctx = &self.tasks.context().ctx;
        if to.node == ctx.identity.node.0 || ctx.map().datacenter(&to.datacenter.as_str().into()).is_none() {
            return false;
        }
        if let Some(&responds) = self.responds.get(&to.node) {
            return responds;
        }
        let responds = self.peers.responds(to).await;
        self.responds.insert(to.node, responds);
        responds
    }
}

/// Tries to make this server the group coordinator, and returns whether it is.
async fn acquire(
    tasks: &Arc<TaskRegistry>,
    name: &ConsumerGroupName,
    acquisition: Acquisition,
    deadline: Instant,
) -> bool {
    // A heartbeat without a member changes nothing, and is answered when the acquisition has succeeded.
    let request = Call::Heartbeat(v1::HeartbeatConsumerGroupRequest::default());
    let call = MemberCall { request, principal_tag: acquisition.owner, payer: None, deadline };
    Instant::now() < deadline && tasks.call(name, call, Some(acquisition)).await.is_ok()
}
