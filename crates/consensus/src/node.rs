//! The entry point of the crate: runs all Raft groups of a node on one shared log.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use prometheus_client::collector::Collector;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use trunkline_cluster::metrics::collector;
use trunkline_ports::{
    Batch, Committed, Consensus, ConsensusError, Group, Leadership, NodeContext, ProposeError, StateMachine,
    Storage, StorageError,
};
use trunkline_rpc::Router;
use trunkline_rpc::peer_timer::STALL_MIN;
use trunkline_rpc::process::next_multiple;
use trunkline_types::{DatacenterName, GroupId, NodeId};

use crate::balance::{LeaderBalancer, LeaderPlacement, is_under_pressure};
use crate::confirm::{confirm, send_heartbeats};
use crate::early_commit;
use crate::initialize::keep_initializing;
use crate::keys;
use crate::member::{Member, NodeResources};
use crate::members::MemberRegistry;
use crate::membership::reconcile_membership;
use crate::options::Options;
use crate::peers::PeerLinks;
use crate::propose::propose;
use crate::recovery;
use crate::rollback::RollbackGuard;
use crate::serve;
use crate::stats::GroupStats;
use crate::timing::Timing;
use crate::writer::Writer;

/// Maximum time that a drain waits for its leadership transfers. It does not exceed the time after which a
/// new leader's balancer would transfer leadership back.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which each group's voters are compared with the cluster map. The checks start with the first
/// change of the placement.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_millis(250);

/// A tick that is this late makes the node measure the pressure on its CPU, for the status and the metrics.
const LATE_TICK_MIN: Duration = Duration::from_millis(10);

/// Runs all Raft groups of one node, and implements [`Consensus`]. Clones share the state.
#[derive(Clone, Debug)]
pub struct RaftNode {
    shared: Arc<NodeResources>,
    members: Arc<MemberRegistry>,
    guard: Arc<RollbackGuard>,
}

impl std::fmt::Debug for NodeResources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NodeResources")
    }
}

/// Opens the node's Raft log on `storage`, which must have the [`COLUMN_FAMILIES`](crate::COLUMN_FAMILIES).
///
/// Returns the node and the router that serves RPCs from other voters. Start each group with
/// [`Consensus::start`]. All groups stop when `stopped` resolves.
///
/// # Errors
/// - [`ConsensusError::Storage`] if the log cannot be read or written.
/// - [`ConsensusError::Failed`] if the log has an unsupported format, an option is invalid, or a peer has
///   shown that this voter has lost state.
pub async fn open(
    ctx: NodeContext,
    storage: Arc<dyn Storage>,
    options: Options,
    stopped: impl Future<Output = ()> + Send + 'static,
) -> Result<(Arc<RaftNode>, Router), ConsensusError> {
    options.validate().map_err(ConsensusError::Failed)?;
    check_format(storage.as_ref()).await?;
    let token = CancellationToken::new();
    let writer = Writer::start(
        storage.clone(),
        &ctx.process,
        ctx.identity.incarnation,
        ctx.batching.clone(),
        ctx.load.disk().clone(),
    );
    let guard = Arc::new(RollbackGuard::open(ctx.clone(), storage.clone(), writer.clone()).await?);
    let shared = NodeResources {
        writer,
        peers: Arc::new(PeerLinks::new(ctx.clone(), guard.clone())),
        options: Arc::new(options),
        stopped: token.clone(),
        groups_diverged: Gauge::default(),
        storage,
        ctx: ctx.clone(),
    };
    let members = Arc::new(MemberRegistry::default());
    let router = serve::router(&ctx, &members, &guard).merge(recovery::router(&ctx, &members));
    let node = RaftNode { shared: Arc::new(shared), members, guard: guard.clone() };
    ctx.process.spawn("raft-progress", async move { guard.keep_saving().await });
    ctx.process.spawn("raft-tick", node.clone().tick_members());
    ctx.process.spawn("raft-balance", node.clone().balance_leaders());
    ctx.process.spawn("raft-membership", node.clone().reconcile_memberships());
    ctx.process.spawn("raft-stop", node.clone().stop(stopped));
    Ok((Arc::new(node), router))
}

/// Verifies the stored format version, or writes it if the storage is new.
async fn check_format(storage: &dyn Storage) -> Result<(), ConsensusError> {
    let found = storage.get(keys::STATE, keys::format()).await?;
    match found.as_deref().map(<[u8; 4]>::try_from) {
        Some(Ok(format)) if u32::from_be_bytes(format) == keys::FORMAT_VERSION => Ok(()),
        Some(Ok(format)) => {
            let format = u32::from_be_bytes(format);
            Err(ConsensusError::Failed(format!(
                "the Raft log has format {format}; this version knows {}. Restore a backup into a new cluster, or run the \
                 version that wrote this data directory",
                keys::FORMAT_VERSION
            )))
        }
        Some(Err(_)) => Err(StorageError::Corrupt("the Raft log's format".to_owned()).into()),
        None => {
            let mut batch = Batch::new();
            batch.put(
                keys::STATE,
                keys::format(),
                Bytes::copy_from_slice(&keys::FORMAT_VERSION.to_be_bytes()),
            );
            Ok(storage.write(batch).await?)
        }
    }
}

impl RaftNode {
    /// Keeps this voter out of Raft until every other voter has confirmed that it is up to date, which means that
    /// none of them has seen a newer state of this voter.
    ///
    /// Call this method if the data directory was restored or moved, because a voter that has forgotten votes or
    /// entries would make Raft unsafe. Call it before starting a group or serving Raft RPCs.
    ///
    /// The returned future must be polled. It resolves when all other voters have confirmed. If one of them has
    /// seen a newer state, the process stops instead.
    pub fn quarantine(&self) -> impl Future<Output = ()> + Send + use<> {
        let peers = self.shared.peers.clone();
        self.guard.clone().quarantine(move |peer| drop(peers.link(peer)))
    }

    /// Adds the leader, term and leader changes of each group to `registry`, and two more gauges:
    /// - `groups_diverged` counts the Raft groups whose history on this node differs from another node's.
    /// - `voter_quarantined` is 1 while this voter stays out of Raft because its data directory was restored or moved,
    ///   and the other voters have not all confirmed that it is current. See [`RaftNode::quarantine`].
    pub fn register(&self, registry: &mut Registry) {
        let help =
            "Raft groups that this node no longer serves, because its history conflicts with another node's";
        registry.register("groups_diverged", help, self.shared.groups_diverged.clone());
        let help = "1 while this voter is inactive because its data directory was restored or moved, until \
                    all other voters confirm that the data is current";
        registry.register("voter_quarantined", help, self.guard.quarantined.clone());
        registry.register_collector(group_metrics(self.members.clone()));
    }

    /// Returns the statistics of each group, counted since it was started on this node.
    pub fn stats(&self) -> BTreeMap<GroupId, GroupStats> {
        self.members.all().into_iter().map(|member| (member.id(), member.stats())).collect()
    }

    /// Deletes the applied entries and the earlier snapshots of all groups, so that the storage has only their current
    /// state. Resolves when that is durable. A voter that lacks one of these entries then needs a snapshot.
    pub async fn purge_logs(&self) {
        let members = self.members.all();
        join_all(members.iter().map(|member| member.purge_log())).await;
        self.shared.writer.write(Batch::new()).await;
    }

    /// Returns a handle to every group that runs on this node.
    pub fn groups(&self) -> Vec<Arc<dyn Group>> {
        self.members.all().into_iter().map(|member| Arc::new(GroupHandle(member)) as Arc<dyn Group>).collect()
    }

    /// Runs the periodic work of all groups at the same instant, once per heartbeat interval. One message to each
    /// peer then carries the heartbeats of all groups that this node leads.
    async fn tick_members(self) {
        let NodeResources { ctx, options, stopped, .. } = self.shared.as_ref();
        let mut lateness = Duration::ZERO;
        loop {
            let members = self.members.all();
            let interval = members.iter().map(|member| member.timing().heartbeat).min();
            let interval =
                interval.unwrap_or_else(|| Timing::new(ctx.map().round_trip_worst(), options).heartbeat);
            let next_at = next_multiple(interval);
            self.shared.peers.compare_disks(lateness);
            if ctx.load.disk().is_slow() {
                members.iter().for_each(|member| leave_slow_disk(member));
            }
            let has_stalled = lateness >= STALL_MIN;
            // A group whose queue is full must not delay the heartbeats of the others.
            let _late =
                timeout_at(next_at, join_all(members.iter().map(|member| member.tick(has_stalled)))).await;
            drop(members);
            tokio::select! {
                biased;
                () = stopped.cancelled() => return,
                () = tokio::time::sleep_until(next_at) => {}
            }
            lateness = next_at.elapsed();
            if lateness >= LATE_TICK_MIN {
                // A voter has no other use for the pressure, which is measured only while it is read.
                ctx.load.pressure_on(trunkline_ports::Resource::Cpu);
            }
        }
    }

    /// Periodically transfers the leadership of each group to its preferred voter.
    async fn balance_leaders(self) {
        let interval = self.shared.options.balance_interval;
        if interval.is_zero() {
            return;
        }
        let mut balancers: BTreeMap<GroupId, LeaderBalancer> = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                () = self.shared.stopped.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
            let is_misplaced = |member: &Arc<Member>| member.leader_placement() != LeaderPlacement::Balanced;
            if self.members.all().iter().any(is_misplaced) && is_under_pressure(&self.shared.ctx.load).await {
                balancers.values_mut().for_each(LeaderBalancer::postpone);
                continue;
            }
            for member in self.members.all() {
                let balancer = balancers.entry(member.id()).or_default();
                if let Some(to) = balancer.check(member.leader_placement(), Instant::now()) {
                    tracing::debug!(group = %member.id(), %to, "transferring leadership to the preferred voter");
                    member.transfer(to);
                }
            }
        }
    }

    /// Keeps the voters of each group that this node leads in line with the cluster map.
    async fn reconcile_memberships(self) {
        let mut map = self.shared.ctx.map.clone();
        loop {
            tokio::select! {
                biased;
                () = self.shared.stopped.cancelled() => return,
                changed = map.wait_for(|map| map.cutover > 0) => if changed.is_err() { return },
            }
            join_all(self.members.all().into_iter().map(reconcile_membership)).await;
            self.shared.peers.retain_members(&map.borrow().clone());
            tokio::select! {
                biased;
                () = self.shared.stopped.cancelled() => return,
                () = tokio::time::sleep(MEMBERSHIP_INTERVAL) => {}
            }
        }
    }

    async fn stop(self, stopped: impl Future<Output = ()> + Send) {
        stopped.await;
        self.shared.stopped.cancel();
        for member in self.members.all() {
            let _ended = member.raft().shutdown().await;
        }
        self.members.clear();
        self.shared.peers.close();
    }

    async fn start_member(
        self,
        group: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> Result<Arc<dyn Group>, ConsensusError> {
        if self.members.get(group).is_some() {
            return Err(ConsensusError::Failed(format!("{group} was started already")));
        }
        // A child token lets one group stop without stopping the others.
        let shared =
            NodeResources { stopped: self.shared.stopped.child_token(), ..self.shared.as_ref().clone() };
        let member = Member::start(group, machine, shared).await?;
        self.members.insert(member.clone());
        self.shared.ctx.process.spawn("raft-early-commit", early_commit::run(member.clone()));
        self.shared.ctx.process.spawn("raft-reads", send_heartbeats(member.clone()));
        if !member.is_initialized() {
            self.shared.ctx.process.spawn("raft-initialize", keep_initializing(member.clone()));
        }
        Ok(Arc::new(GroupHandle(member)))
    }
}

impl Consensus for RaftNode {
    fn start(
        &self,
        group: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'static, Result<Arc<dyn Group>, ConsensusError>> {
        let node = self.clone();
        let process = self.shared.ctx.process.clone();
        Box::pin(async move {
            // Start the group in a task of the `Process`, so that the tasks that openraft spawns belong to it
            // too.
            let (sender, started) = oneshot::channel();
            process.spawn(
                "raft-start",
                async move { drop(sender.send(node.start_member(group, machine).await)) },
            );
            let process_ended = || Err(ConsensusError::Failed("the process has ended".to_owned()));
            started.await.unwrap_or_else(|_| process_ended())
        })
    }

    fn transfer_all(&self) -> BoxFuture<'static, ()> {
        let members = self.members.clone();
        Box::pin(async move {
            let all = join_all(members.all().into_iter().map(hand_over));
            if timeout(HAND_OVER_TIMEOUT, all).await.is_err() {
                tracing::debug!("timed out waiting for leadership transfers");
            }
        })
    }
}

// The [`Group`] handle through which services use a Raft group.

/// The implementation of [`Group`] that services receive.
#[derive(Clone, Debug)]
pub(crate) struct GroupHandle(pub(crate) Arc<Member>);

impl Group for GroupHandle {
    fn id(&self) -> GroupId {
        self.0.id()
    }

    fn propose(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Committed, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { propose(&member, entry, deadline).await })
    }

    fn confirm(&self, deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { confirm(&member, deadline).await })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    fn is_current(&self) -> bool {
        self.0.is_current()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.0.applied()
    }

    fn applied_hash(&self, index: u64) -> Option<u64> {
        self.0.hashes().at(index)
    }

    fn is_behind(&self) -> bool {
        self.0.hashes().is_behind() || self.0.has_slow_disk(self.0.node_id())
    }

    fn has_diverged(&self) -> bool {
        self.0.has_diverged()
    }

    fn transfer(&self, to: NodeId) {
        self.0.transfer(to);
    }

    fn prefer_datacenter(&self, datacenter: Option<DatacenterName>) {
        self.0.prefer_datacenter(datacenter);
    }

    fn voters(&self) -> Vec<NodeId> {
        self.0.voters()
    }
}

// Transfers leadership to the best-ranked ready voter when this node drains.

/// Transfers leadership away, and resolves once this voter no longer leads. Returns early if no other
/// voter is reachable.
pub(crate) async fn hand_over(member: Arc<Member>) {
    let mut leadership = member.leadership();
    while leadership.borrow().is_leader {
        let ranked = other_voters_ranked(&member);
        if !ranked.iter().any(|voter| member.peers().is_up(*voter)) {
            return;
        }
        let mut wait_max = member.timing().heartbeat;
        if let Some(to) = ranked.into_iter().find(|voter| member.is_ready(*voter)) {
            tracing::debug!(group = %member.id(), %to, "transferring leadership before shutdown");
            member.transfer(to);
            wait_max = 2 * member.timing().short_timeout;
        }
        let transferred =
            leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != member.node_id()));
        if matches!(timeout(wait_max, transferred).await, Ok(Ok(_) | Err(_))) {
            return;
        }
    }
}

/// Transfers leadership to the best-ranked ready voter, because every commit would wait for this voter's disk.
fn leave_slow_disk(member: &Member) {
    if member.is_leader()
        && !member.has_transferred(member.leadership().borrow().term)
        && let Some(to) = other_voters_ranked(member).into_iter().find(|voter| member.is_ready(*voter))
    {
        tracing::warn!(group = %member.id(), %to, "transferring leadership, because this voter's disk is slow");
        member.transfer(to);
    }
}

/// Returns the other voters, ordered by their rank in the group. Voters that are being removed come last.
fn other_voters_ranked(member: &Member) -> Vec<NodeId> {
    let map = member.ctx().map();
    let mut voters = member.voters();
    let required = trunkline_placement::required_voters(&map, member.id());
    voters.retain(|voter| *voter != member.node_id());
    voters.sort_by_key(|voter| required.iter().position(|node| node.id == *voter).unwrap_or(usize::MAX));
    voters
}

// The metrics of each Raft group, which are read when the registry is encoded.

/// Returns the metrics of each group of a node, with the label `group`.
pub(crate) fn group_metrics(members: Arc<MemberRegistry>) -> Box<dyn Collector> {
    collector(move |writer| {
        let members = members.all();
        let series = |read: fn(&Member) -> u64| {
            members.iter().map(move |member| ([("group", member.id().to_string())], read(member)))
        };
        writer.gauges(
            "raft_is_leader",
            "1 if this voter leads the group and has a quorum.",
            series(|member| member.leadership().borrow().is_leader.into()),
        )?;
        writer.gauges(
            "raft_has_leader",
            "1 if this voter is in contact with a leader.",
            series(|member| member.leadership().borrow().leader.is_some().into()),
        )?;
        writer.gauges(
            "raft_term",
            "The group's current Raft term on this voter.",
            series(|member| member.leadership().borrow().term),
        )?;
        writer.counters(
            "raft_early_commits",
            "Times that this voter has committed entries as a follower without waiting for the leader's commit index.",
            series(|member| member.stats().early_commits),
        )?;
        writer.counters(
            "raft_leader_changes",
            "Elections and leadership transfers that this voter has seen. The first leader after its start counts too.",
            series(|member| member.stats().leader_changes),
        )
    })
}
