//! The calls of schedulers to the ordering groups, and what their responses show about the groups and other stores.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_cluster::peers::PeerSelector;
use trunkline_ports::{NodeContext, Pacer};
use trunkline_types::limits::DEADLINE_DEFAULT;
use trunkline_types::releases::{Releases, Round};
use trunkline_types::{GroupId, MutexExt as _, NodeId, TopicId};
use trunkline_wire::internal::order_service::{GET_RELEASES, RELEASE};
use trunkline_wire::internal::{GetReleasesRequest, GetReleasesResponse, ReleaseRequest};

use crate::hidden_logs::copies::{CopyError, rank};

/// How often a group's commit time and leader are read while messages are waiting.
pub(super) const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum rate of a store's reads.
const READS_PER_SECOND_MAX: u64 = 2_000;
/// The maximum number of a store's rounds in flight.
const PROPOSALS_MAX: usize = 128;

/// The latest report about an ordering group.
#[derive(Clone, Copy)]
struct GroupView {
    commit_ms: u64,
    received_at: Instant,
    /// When the group's state must be read again.
    sync_at: Instant,
    /// The last leader that was reported, or 0.
    leader: NodeId,
}

#[derive(Default)]
struct Observed {
    groups: BTreeMap<GroupId, GroupView>,
    /// When each store was last seen to release a message.
    releases: BTreeMap<NodeId, Instant>,
}

/// A store's client for the release of delayed messages. Each method takes the ID of a delay log.
pub(super) struct Voters {
    peers: PeerSelector,
    observed: Mutex<Observed>,
    reads: Pacer,
    proposals: Semaphore,
}

impl Voters {
    pub(super) fn new(ctx: NodeContext) -> Self {
        let (peers, proposals) = (PeerSelector::new(ctx), Semaphore::new(PROPOSALS_MAX));
        Self { peers, observed: Mutex::default(), reads: Pacer::new(READS_PER_SECOND_MAX), proposals }
    }

    /// Returns the log's state according to the nearest voter. The read is linearizable if `confirmed` is set.
    pub(super) async fn releases(&self, log: TopicId, confirmed: bool) -> Result<Releases, Status> {
        self.reads.admit(1).await;
        let request =
            GetReleasesRequest { envelope: Some(self.peers.ctx().envelope()), topic_id: log.0, confirmed };
        let deadline = Instant::now() + DEADLINE_DEFAULT;
        let response = self.peers.call_voters(self.group(log), GET_RELEASES, &request, deadline).await?;
        self.observe(log, response)
    }

    /// Sends a round to the group's leader. Returns whether it was accepted, and the resulting state.
    pub(super) async fn propose(&self, log: TopicId, round: &Round) -> Result<(bool, Releases), CopyError> {
        let _permit = self.proposals.acquire().await.expect("the semaphore is never closed");
        let (ctx, leader) = (self.peers.ctx(), self.view(log).map(|view| view.leader));
        let voters = self.peers.voters(self.group(log));
        let leader = voters.iter().find(|voter| Some(voter.node) == leader).ok_or(CopyError::NoLeader)?;
        let request = ReleaseRequest::new(ctx.envelope(), log, round);
        let deadline = Instant::now() + ctx.process.failure_timeout() + ctx.map().round_trip_worst() * 2;
        let response = self.peers.call(std::slice::from_ref(leader), RELEASE, &request, deadline).await?;
        Ok((response.accepted, self.observe(log, response.state.unwrap_or_default())?))
    }

    /// Estimates the group's commit time in milliseconds since the Unix epoch. Returns 0 before the first response.
    pub(super) fn now_ms(&self, log: TopicId) -> u64 {
        self.view(log).map_or(0, |view| {
            view.commit_ms
                .saturating_add(u64::try_from(view.received_at.elapsed().as_millis()).unwrap_or(u64::MAX))
        })
    }

    /// Returns `true` if the caller should read its state, to keep the group's time and leader current for all
    /// schedulers. Does so for one caller per [`SYNC_INTERVAL`].
    pub(super) fn claim_sync(&self, log: TopicId) -> bool {
        let (group, now) = (self.group(log), Instant::now());
        let mut observed = self.observed.locked();
        let due = observed.groups.get_mut(&group).filter(|view| view.sync_at <= now);
        due.map(|view| view.sync_at = now + SYNC_INTERVAL).is_some()
    }

    /// Returns this store's [`rank`] by the last known leader of the log's group.
    pub(super) fn rank(&self, log: TopicId) -> (usize, usize) {
        rank(self.peers.ctx(), log, self.view(log).map(|view| view.leader))
    }

    /// Notes that a message has got its ID while the other store `owner` was the owner of its delay log.
    pub(super) fn record_release(&self, owner: NodeId) {
        self.observed.locked().releases.insert(owner, Instant::now());
    }

    /// Returns the time since the last [`Self::record_release`] for `owner`.
    pub(super) fn idle_time(&self, owner: NodeId) -> Duration {
        self.observed.locked().releases.get(&owner).map_or(Duration::MAX, Instant::elapsed)
    }

    fn observe(&self, log: TopicId, response: GetReleasesResponse) -> Result<Releases, Status> {
        let (group, now) = (self.group(log), Instant::now());
        let reported = Some(NodeId(response.leader)).filter(|leader| leader.0 != 0);
        let leader = reported.or(self.view(log).map(|view| view.leader)).unwrap_or_default();
        let view = GroupView {
            commit_ms: response.commit_time_ms,
            received_at: now,
            sync_at: now + SYNC_INTERVAL,
            leader,
        };
        self.observed.locked().groups.insert(group, view);
        Ok(response.releases.unwrap_or_default().try_into()?)
    }

    fn view(&self, log: TopicId) -> Option<GroupView> {
        let group = self.group(log);
        self.observed.locked().groups.get(&group).copied()
    }

    fn group(&self, log: TopicId) -> GroupId {
        self.peers.ctx().map.borrow().ordering_group(log.bucket())
    }
}
