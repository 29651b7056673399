//! Acquires the consumer groups that have members and no live group coordinator, so that dead members expire without any call.
//!
//! Every pop server scans by itself. If several find the same consumer group, its fencing token lets one of them win.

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
use crate::routing::liveness::PeerMonitor;

const INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for one page, and for the acquisitions in it.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_SIZE: u32 = 1_000;
const ACQUISITIONS_MAX: usize = 64;
/// How long a server refrains from taking the same consumer group from a server that stays unreachable. Two servers that reach
/// the voters but not each other would otherwise restart all sessions at every scan.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(300);

/// The node ID of a group coordinator, and the hash of its consumer group's name.
type Takeover = (u64, u64);

pub(super) struct Scanner {
    tasks: Arc<TaskRegistry>,
    peers: PeerMonitor,
    /// Whether the servers that were pinged in this scan have responded, by node ID.
    responds: BTreeMap<u64, bool>,
    takeovers: BTreeMap<Takeover, Instant>,
}

impl Scanner {
    pub(super) fn new(tasks: Arc<TaskRegistry>, peers: PeerMonitor) -> Self {
        Self { tasks, peers, responds: BTreeMap::new(), takeovers: BTreeMap::new() }
    }

    /// Scans until the server drains.
    pub(super) async fn run(mut self) {
        let ctx = self.tasks.context().ctx.clone();
        while !self.tasks.context().shutdown.is_draining() {
            sleep(INTERVAL).await;
            self.responds.clear();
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
            let takeover = (previous.node, hash64(name.as_str().as_bytes()));
            if self.tasks.is_running(&name) {
                continue;
            }
            if self.is_live_peer(&previous).await {
                self.takeovers.remove(&takeover);
            } else if !self.takeovers.contains_key(&takeover) {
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
            if is_acquired && takeover.0 != self.tasks.context().ctx.identity.node.0 {
                self.takeovers.insert(takeover, Instant::now());
            }
        }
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
    let call = MemberCall { request, principal_tag: acquisition.owner, deadline };
    Instant::now() < deadline && tasks.call(name, call, Some(acquisition)).await.is_ok()
}
