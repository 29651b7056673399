//! This node's member of one Raft group.

mod election;
mod leadership;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use trunkline_placement::required_voters;
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{ConsensusError, Leadership, NodeContext, StateMachine, Storage};
use trunkline_types::{ByteSizeExt as _, DatacenterName, GroupId, MutexExt as _, NodeId};
use trunkline_wire::internal::{AppliedHash, RaftLogId};

use crate::balance::LeaderPlacement;
use crate::convert;
use crate::hashes::AppliedHashes;
use crate::log::RaftLog;
use crate::machine::{MachineAdapter, MachineContext};
use crate::network::NetworkFactory;
use crate::notices::DurabilityNotices;
use crate::options::Options;
use crate::peers::PeerLinks;
use crate::proposals::ForwardedProposals;
use crate::raft::{Raft, RaftInstant as _, ServerState, WatchReceiver as _};
use crate::read_quorum::ReadQuorum;
use crate::route::{Route, RouteProgress, route};
use crate::snapshot::SnapshotStore;
use crate::stats::{Counters, GroupStats};
use crate::timing::Timing;
use crate::writer::Writer;

use election::ElectionTimer;
use leadership::LeadershipMonitor;

/// Bytes per admission permit. Every proposal takes at least one permit, because it has overhead beyond its
/// payload.
const PERMIT_BYTES: usize = 256;
/// Maximum number of entries that a voter may lag and still count as caught up. It receives them before it
/// takes over.
const LAG_ENTRIES_MAX: u64 = 64;
/// The pause after each step of [`Member::purge_log`]. Followers normally receive the entries in this time, so they need
/// no snapshot.
const PURGE_STEP_PAUSE: Duration = Duration::from_millis(500);

/// Resources that all group members of a node share.
#[derive(Clone)]
pub(crate) struct NodeResources {
    pub(crate) ctx: NodeContext,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) writer: Writer,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) options: Arc<Options>,
    pub(crate) stopped: CancellationToken,
    pub(crate) groups_diverged: Gauge,
}

/// This node's voter or learner in one Raft group: the openraft instance with its log, snapshots and links.
pub(crate) struct Member {
    id: GroupId,
    node_id: NodeId,
    ctx: NodeContext,
    raft: Raft<MachineAdapter>,
    log: RaftLog,
    snapshots: SnapshotStore,
    peers: Arc<PeerLinks>,
    timing: Timing,
    counters: Arc<Counters>,
    hashes: AppliedHashes,
    read_quorum: Arc<ReadQuorum>,
    notices: Arc<DurabilityNotices>,
    leadership: watch::Receiver<Leadership>,
    /// When the last append or heartbeat from a leader was accepted. After a failure timeout without one, the leader is
    /// reported as unknown.
    leader_contact: watch::Sender<Instant>,
    election: Mutex<ElectionTimer>,
    /// Whether this voter leads, and a quorum has acknowledged it within the short timeout.
    has_prompt_quorum: AtomicBool,
    /// The last term in which this voter has started a leadership transfer, or 0.
    transferred_in_term: AtomicU64,
    freshness: Mutex<Freshness>,
    applied: watch::Receiver<u64>,
    /// Limits the bytes of in-flight proposals, in units of [`PERMIT_BYTES`].
    admission: Semaphore,
    proposals: ForwardedProposals,
    /// Held while the leader decides on a membership change and appends it.
    membership_lock: tokio::sync::Mutex<()>,
    /// The datacenter whose voter should lead, if it is not that of the first-ranked voter.
    preferred_datacenter: Mutex<Option<DatacenterName>>,
    validate: EntryValidator,
    diverged: AtomicBool,
    groups_diverged: Gauge,
    stopped: CancellationToken,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Member").field(&self.id).finish()
    }
}

impl Member {
    /// Recovers the group's state from disk and starts it. Must be called from a task of the `Process`.
    pub(crate) async fn start(
        id: GroupId,
        machine: Box<dyn StateMachine>,
        resources: NodeResources,
    ) -> Result<Arc<Self>, ConsensusError> {
        let NodeResources { ctx, storage, writer, peers, options, stopped, groups_diverged } = resources;
        let map = ctx.map();
        let (node_id, timing) = (ctx.identity.node, Timing::new(map.round_trip_worst(), &options));
        let log = RaftLog::open(id, storage.clone(), writer, options.log_cache_bytes.as_usize()).await?;
        let snapshots = SnapshotStore::open(id, storage).await?;
        let (counters, hashes) = (Arc::new(Counters::default()), AppliedHashes::default());
        let ((applied_sender, applied), snapshot_due) = (watch::channel(0), Arc::new(Notify::new()));
        let context = MachineContext {
            process: ctx.process.clone(),
            counters: counters.clone(),
            hashes: hashes.clone(),
            proposals: ForwardedProposals::default(),
            applied: applied_sender,
            snapshot_due: snapshot_due.clone(),
            snapshot_bytes: options.snapshot_bytes.as_u64(),
        };
        let (validate, proposals) = (machine.validator(), context.proposals.clone());
        let machine = MachineAdapter::new(machine, snapshots.clone(), context);
        let network = NetworkFactory {
            group: id,
            ctx: ctx.clone(),
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            log: log.clone(),
            hashes: hashes.clone(),
            followers: Arc::default(),
            read_quorum: Arc::default(),
            notices: Arc::default(),
            timing,
            metrics: Arc::default(),
        };
        let config = Arc::new(timing.config(&options).validate().map_err(failed)?);
        // Connect to the other voters now, so that an election does not have to wait for connections.
        let others = required_voters(&map, id).into_iter().filter(|voter| voter.id != node_id);
        others.for_each(|voter| drop(peers.link(voter.id)));
        let raft = Raft::new(node_id, config, network.clone(), log.clone(), machine).await.map_err(failed)?;
        let _first = network.metrics.set(raft.metrics());
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        ctx.process.spawn("raft-snapshots", take_snapshots(raft.clone(), snapshot_due, stopped.clone()));
        let member = Arc::new(Self {
            id,
            node_id,
            ctx,
            raft,
            log,
            snapshots,
            peers,
            timing,
            counters,
            hashes,
            read_quorum: network.read_quorum,
            notices: network.notices,
            leadership,
            leader_contact: watch::Sender::new(Instant::now()),
            election: Mutex::new(ElectionTimer::new(timing)),
            has_prompt_quorum: AtomicBool::new(false),
            transferred_in_term: AtomicU64::new(0),
            freshness: Mutex::default(),
            applied,
            admission: Semaphore::new(options.proposals_bytes_max.as_usize() / PERMIT_BYTES),
            proposals,
            membership_lock: tokio::sync::Mutex::default(),
            preferred_datacenter: Mutex::default(),
            validate,
            diverged: AtomicBool::new(false),
            groups_diverged,
            stopped,
        });
        let monitor = LeadershipMonitor { member: member.clone(), leadership: leadership_sender };
        member.ctx.process.spawn("raft-leadership", monitor.run());
        member.ctx.process.spawn("raft-election", election::run(member.clone()));
        Ok(member)
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    pub(crate) fn raft(&self) -> &Raft<MachineAdapter> {
        &self.raft
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn ctx(&self) -> &NodeContext {
        &self.ctx
    }

    pub(crate) fn log(&self) -> &RaftLog {
        &self.log
    }

    pub(crate) fn peers(&self) -> &PeerLinks {
        &self.peers
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    pub(crate) fn hashes(&self) -> &AppliedHashes {
        &self.hashes
    }

    pub(crate) fn read_quorum(&self) -> &ReadQuorum {
        &self.read_quorum
    }

    pub(crate) fn notices(&self) -> &DurabilityNotices {
        &self.notices
    }

    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(crate) fn proposals(&self) -> &ForwardedProposals {
        &self.proposals
    }

    pub(crate) fn membership_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.membership_lock
    }

    pub(crate) fn stopped(&self) -> &CancellationToken {
        &self.stopped
    }

    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leadership.borrow().is_leader
    }

    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Returns whether this voter leads and its quorum responds promptly, or has applied a commit index that arrived
    /// within two heartbeats.
    pub(crate) fn is_current(&self) -> bool {
        let (is_leader, applied) = (self.has_prompt_quorum.load(Ordering::Relaxed), *self.applied.borrow());
        is_leader || self.freshness.locked().is_within(2 * self.timing.heartbeat, applied, Instant::now())
    }

    /// Checks that the state machine can decode `entry`. The error describes the fault.
    pub(crate) fn validate(&self, entry: &[u8]) -> Result<(), String> {
        (self.validate)(entry)
    }

    /// Reserves capacity for a proposal of `bytes`. Returns `None` if too many bytes are in flight.
    pub(crate) fn admit(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let permits = u32::try_from(bytes / PERMIT_BYTES + 1).unwrap_or(u32::MAX);
        self.admission.try_acquire_many(permits).ok().inspect(|_| self.counters.record_proposal())
    }

    /// Records that an append or a heartbeat from the current leader was accepted, with its commit index if it has one.
    pub(crate) fn record_leader_contact(&self, committed: Option<u64>) {
        let (now, applied) = (Instant::now(), *self.applied.borrow());
        self.leader_contact.send_replace(now);
        if let Some(committed) = committed {
            self.freshness.locked().record(committed, applied, now);
        }
    }

    pub(crate) fn election(&self) -> MutexGuard<'_, ElectionTimer> {
        self.election.locked()
    }

    /// Sends the heartbeats if this voter leads. Must be called once per heartbeat interval.
    ///
    /// A leader whose quorum is silent or whose disk is stuck sends none, so that its followers can elect another one.
    /// If this node `has_stalled`, the silence proves nothing.
    pub(crate) async fn tick(&self, has_stalled: bool) {
        let is_elected = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if !is_elected || self.stopped.is_cancelled() {
            return;
        }
        if self.is_leader() {
            self.wait_for_append().await;
        } else {
            self.peers.probe_all();
            if self.log.is_stuck() || !(has_stalled || self.reaches_quorum()) {
                return;
            }
        }
        let _stopped = self.raft.trigger().heartbeat().await;
    }

    /// Waits for the next append, so that a heartbeat shares its messages. The wait ends a heartbeat interval after the last
    /// append, which the followers count as a heartbeat.
    async fn wait_for_append(&self) {
        let mut appended_at = self.log.appended_at();
        let due = appended_at.borrow().map(|at| at + self.timing.heartbeat);
        if let Some(due) = due.filter(|due| *due > Instant::now()) {
            let _elapsed = timeout_at(due, appended_at.changed()).await;
        }
    }

    /// Returns whether this voter and those whose links are not silent are a quorum.
    fn reaches_quorum(&self) -> bool {
        let is_reached = |voter: &&NodeId| **voter == self.node_id || !self.peers.link(**voter).is_silent();
        self.voter_sets().iter().all(|voters| 2 * voters.iter().filter(is_reached).count() > voters.len())
    }

    pub(crate) fn has_transferred(&self, term: u64) -> bool {
        self.transferred_in_term.load(Ordering::Relaxed) == term
    }

    /// Leaves the group if this voter has applied different entries than `leader`. The node's other groups
    /// keep running.
    ///
    /// The divergence is not persisted, because the hash also differs at every later index, so a restarted
    /// voter leaves again.
    pub(crate) fn leave_if_diverged(&self, leader: NodeId, applied: AppliedHash) {
        let Some(index) = self.hashes.mismatch(applied) else { return };
        if self.diverged.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::error!(
            node = self.ctx.identity.name, group = %self.id, %leader, index,
            "the group has diverged: this voter and its leader have applied different entries. This voter no longer \
             serves the group (docs/operations/damaged-state.md)"
        );
        self.groups_diverged.inc();
        self.stopped.cancel();
        let raft = self.raft.clone();
        self.ctx.process.spawn("raft-leave", async move {
            let _ended = raft.shutdown().await;
        });
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.diverged.load(Ordering::Relaxed)
    }

    pub(crate) fn snapshots(&self) -> &SnapshotStore {
        &self.snapshots
    }

    /// Replaces the entries that are applied by now with a snapshot, and resolves when their deletion is queued. Never
    /// resolves if the group stops before that.
    pub(crate) async fn purge_log(&self) {
        let (applied, metrics) = (*self.applied.borrow(), self.raft.data_metrics());
        if applied == 0 {
            return;
        }
        let purged = || metrics.borrow_watched().purged.map_or(0, |last| last.index());
        let snapshot = || metrics.borrow_watched().snapshot.map_or(0, |last| last.index());
        // openraft ignores a trigger while it builds a snapshot, and postpones a purge while it sends the entries.
        loop {
            let _stopped = self.raft.trigger().snapshot().await;
            tokio::time::sleep(PURGE_STEP_PAUSE).await;
            let _stopped = self.raft.trigger().purge_log(snapshot()).await;
            tokio::time::sleep(PURGE_STEP_PAUSE).await;
            if purged() >= applied {
                return;
            }
        }
    }

    /// Returns the ID of this voter's last durable entry.
    pub(crate) fn last_durable(&self) -> Option<RaftLogId> {
        self.log.last_durable().as_ref().map(convert::from_log_id)
    }

    pub(crate) fn stats(&self) -> GroupStats {
        self.counters.stats()
    }

    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    }

    /// Returns the other voters, nearest first.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        let map = self.ctx.map();
        let near = trunkline_placement::voters_by_distance(&map, self.id, &self.ctx.identity.datacenter);
        let voters = self.voters();
        near.into_iter()
            .map(|node| node.id)
            .filter(|node| *node != self.node_id && voters.contains(node))
            .collect()
    }

    /// Sets the datacenter whose voter [`Member::leader_placement`] ranks first.
    pub(crate) fn prefer_datacenter(&self, datacenter: Option<DatacenterName>) {
        *self.preferred_datacenter.locked() = datacenter;
    }

    /// Checks whether this voter leads the group although another voter is preferred.
    pub(crate) fn leader_placement(&self) -> LeaderPlacement {
        if !self.is_leader() {
            return LeaderPlacement::Balanced;
        }
        let map = self.ctx.map();
        let voters = self.voters();
        let preferred = self.preferred_datacenter.locked().clone();
        let mut ranked = required_voters(&map, self.id);
        ranked.sort_by_key(|node| Some(&node.datacenter) != preferred.as_ref());
        match ranked.into_iter().map(|node| node.id).find(|node| voters.contains(node)) {
            Some(first) if first != self.node_id => {
                LeaderPlacement::Misplaced { to: first, is_ready: self.is_ready(first) }
            }
            _ => LeaderPlacement::Balanced,
        }
    }

    /// Returns whether `voter` is connected, has a healthy disk, has recently acknowledged a heartbeat, and lags by at most
    /// [`LAG_ENTRIES_MAX`] entries.
    pub(crate) fn is_ready(&self, voter: NodeId) -> bool {
        let acked_at = self
            .raft
            .data_metrics()
            .borrow_watched()
            .heartbeat
            .as_ref()
            .and_then(|acked| *acked.get(&voter)?);
        self.has_caught_up(voter)
            && acked_at.is_some_and(|at| at.elapsed() < self.timing.short_timeout)
            && self.peers.is_up(voter)
            && !self.has_slow_disk(voter)
    }

    /// Returns whether the disk of `voter`, which can be this one, is much slower than those of its peers.
    pub(crate) fn has_slow_disk(&self, voter: NodeId) -> bool {
        if voter == self.node_id {
            self.ctx.load.disk().is_slow()
        } else {
            self.peers.link(voter).is_disk_slow()
        }
    }

    /// Returns the latest voters in this node's log: one set, or two during joint consensus.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.get_joint_config().clone()
    }

    /// Returns whether `node` lags by at most [`LAG_ENTRIES_MAX`] entries. Only the leader knows.
    fn has_caught_up(&self, node: NodeId) -> bool {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let last = data.last_log.map_or(0, |last| last.index());
        let matched = data.replication.as_ref().and_then(|progress| *progress.get(&node)?);
        matched.is_some_and(|matched| matched.index() + LAG_ENTRIES_MAX >= last)
    }

    /// Returns whether this voter's log shows that the group is initialized.
    pub(crate) fn is_initialized(&self) -> bool {
        !self.log.is_pristine()
    }

    /// Returns the leader, if one is known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leadership.borrow().leader
    }

    /// Returns the next hop of a request to the leader.
    pub(crate) fn route(&self, progress: RouteProgress) -> Route {
        // A link on standby may have failed unnoticed, so a detour uses only voters that have responded recently.
        let others = || {
            self.peers.probe_all();
            self.other_voters().into_iter().filter(|voter| self.peers.link(*voter).is_responsive()).collect()
        };
        route(self.node_id, self.leader(), progress, others, |peer| self.peers.is_up(peer))
    }

    /// Starts a leadership transfer to `to`. Does nothing unless this node leads and `to` is another voter.
    pub(crate) fn transfer(&self, to: NodeId) {
        if to == self.node_id || !self.is_leader() || !self.voters().contains(&to) {
            return;
        }
        self.transferred_in_term.store(self.leadership.borrow().term, Ordering::Relaxed);
        let raft = self.raft.clone();
        self.ctx.process.spawn("raft-transfer", async move {
            let _stopped = raft.trigger().transfer_leader(to).await;
        });
    }
}

/// Takes a snapshot whenever the byte threshold is reached. openraft itself handles the threshold on the
/// number of entries.
async fn take_snapshots(raft: Raft<MachineAdapter>, due: Arc<Notify>, stopped: CancellationToken) {
    loop {
        tokio::select! {
            biased;
            () = stopped.cancelled() => return,
            () = due.notified() => {}
        }
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}

fn failed(error: impl fmt::Display) -> ConsensusError {
    ConsensusError::Failed(error.to_string())
}

// Tracks how far a follower's state is behind its leader's, in time.

/// Compares the commit indexes in the leader's appends and heartbeats with the index that this follower has applied.
#[derive(Debug, Default)]
struct Freshness {
    /// When the latest commit index arrived that is known to be applied.
    caught_up_at: Option<Instant>,
    /// A later commit index, and when it arrived.
    pending: Option<(u64, Instant)>,
}

impl Freshness {
    /// Records that the leader's commit index was `committed` at `now`.
    fn record(&mut self, committed: u64, applied: u64, now: Instant) {
        self.advance(applied);
        // The oldest target is kept, because a follower under constant load never reaches the newest one.
        if self.pending.is_none() || committed <= applied {
            self.pending = Some((committed, now));
        }
    }

    /// Returns whether the follower has applied a commit index that arrived less than `age_max` ago.
    fn is_within(&mut self, age_max: Duration, applied: u64, now: Instant) -> bool {
        self.advance(applied);
        self.caught_up_at.is_some_and(|at| now < at + age_max)
    }

    fn advance(&mut self, applied: u64) {
        if let Some((_, at)) = self.pending.take_if(|(committed, _)| *committed <= applied) {
            self.caught_up_at = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freshness_follows_applied_commits() {
        // Heartbeats as (time in ms, committed, applied), the query as (time in ms, applied), and the result.
        type Row = (&'static str, &'static [(u64, u64, u64)], (u64, u64), bool);
        let table: &[Row] = &[
            ("no heartbeat yet", &[], (0, 5), false),
            ("idle", &[(0, 5, 5), (200, 5, 5)], (599, 5), true),
            ("leader is silent", &[(0, 5, 5), (200, 5, 5)], (600, 5), false),
            ("always one behind", &[(0, 5, 4), (200, 6, 5), (400, 7, 6)], (500, 6), true),
            ("cannot apply", &[(0, 5, 5), (200, 6, 5), (400, 6, 5)], (400, 5), false),
            ("still catching up", &[(0, 90, 5), (900, 99, 50)], (950, 90), false),
            ("caught up", &[(0, 90, 5), (900, 99, 90)], (950, 99), true),
        ];
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for (name, heartbeats, (ms, applied), expected) in table {
            let mut freshness = Freshness::default();
            for (ms, committed, applied) in *heartbeats {
                freshness.record(*committed, *applied, at(*ms));
            }
            let is_fresh = freshness.is_within(Duration::from_millis(400), *applied, at(*ms));
            assert_eq!(is_fresh, *expected, "{name}");
        }
    }
}
