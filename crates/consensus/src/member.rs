//! This node's member of one Raft group, and the [`Group`] handle through which services use it.

mod balance;
mod confirm;
mod freshness;
mod hand_over;
mod initialize;
mod leadership;
pub(crate) mod membership;
mod propose;
mod route;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trunkline_ports::consensus::EntryValidator;
use trunkline_ports::{
    Committed, ConsensusError, Group, Leadership, NodeContext, ProposeError, StateMachine, Storage,
};
use trunkline_types::limits::FRAME_BYTES_MAX;
use trunkline_types::{GroupId, NodeId};
use trunkline_wire::internal::{AppliedHash, RaftLogId};

use crate::convert;
use crate::hashes::AppliedHashes;
use crate::log::RaftLog;
use crate::machine::{MachineAdapter, MachineContext};
use crate::network::NetworkFactory;
use crate::options::Options;
use crate::peers::PeerLinks;
use crate::raft::{Raft, WatchReceiver as _};
use crate::snapshot::SnapshotStore;
use crate::stats::{Counters, GroupStats};
use crate::timing::Timing;
use crate::writer::Writer;

pub(crate) use balance::LeaderBalancer;
use freshness::Freshness;
use leadership::LeadershipMonitor;

/// Bytes per admission permit. Every proposal takes at least one permit, because it has overhead beyond its
/// payload.
const PERMIT_BYTES: usize = 256;
/// Maximum size of a proposed entry. It leaves enough room in a transport frame for the other entries of a
/// batch.
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// Delay before retrying an attempt that is known to have had no effect.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

const _: () = assert!(2 * ENTRY_BYTES_MAX < FRAME_BYTES_MAX);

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
    pub(crate) log: RaftLog,
    snapshots: SnapshotStore,
    peers: Arc<PeerLinks>,
    timing: Timing,
    counters: Arc<Counters>,
    hashes: AppliedHashes,
    leadership: watch::Receiver<Leadership>,
    /// When the last append or heartbeat from a leader was accepted.
    leader_contact: watch::Sender<Instant>,
    freshness: Mutex<Freshness>,
    applied: watch::Receiver<u64>,
    /// Limits the bytes of in-flight proposals, in units of [`PERMIT_BYTES`].
    admission: Arc<Semaphore>,
    pub(crate) validate: EntryValidator,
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
        let (node_id, timing) = (ctx.identity.node, Timing::new(ctx.map().round_trip_worst(), &options));
        let log = RaftLog::open(id, storage.clone(), writer, options.tail_bytes).await?;
        let snapshots = SnapshotStore::open(id, storage).await?;
        let (counters, hashes) = (Arc::new(Counters::default()), AppliedHashes::default());
        let ((applied_sender, applied), snapshot_due) = (watch::channel(0), Arc::new(Notify::new()));
        let context = MachineContext {
            process: ctx.process.clone(),
            counters: counters.clone(),
            hashes: hashes.clone(),
            applied: applied_sender,
            snapshot_due: snapshot_due.clone(),
            snapshot_bytes: options.snapshot_bytes,
        };
        let validate = machine.validator();
        let machine = MachineAdapter::new(machine, snapshots.clone(), context);
        let network = NetworkFactory {
            group: id,
            ctx: ctx.clone(),
            peers: peers.clone(),
            snapshots: snapshots.clone(),
            log: log.clone(),
            hashes: hashes.clone(),
            followers: Arc::default(),
            timing,
            metrics: Arc::default(),
        };
        let metrics = network.metrics.clone();
        let config = timing.config(&options).validate().map_err(failed)?;
        // Connect to the other voters now, so that an election does not have to wait for connections.
        let others = membership::desired_voters(&ctx.map(), id).into_iter().filter(|voter| *voter != node_id);
        others.for_each(|voter| drop(peers.link(voter)));
        let raft =
            Raft::new(node_id, Arc::new(config), network, log.clone(), machine).await.map_err(failed)?;
        let _first = metrics.set(raft.metrics());
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (leader_contact, leader_contact_receiver) = watch::channel(Instant::now());
        let monitor = LeadershipMonitor {
            raft: raft.clone(),
            me: node_id,
            process: ctx.process.clone(),
            peers: peers.clone(),
            lease: timing.election_max,
            leader_contact: leader_contact_receiver,
            leadership: leadership_sender,
            stopped: stopped.clone(),
        };
        ctx.process.spawn("raft-leadership", monitor.run());
        ctx.process.spawn("raft-snapshots", take_snapshots(raft.clone(), snapshot_due, stopped.clone()));
        Ok(Arc::new(Self {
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
            leadership,
            leader_contact,
            freshness: Mutex::default(),
            applied,
            admission: Arc::new(Semaphore::new(options.proposals_bytes_max / PERMIT_BYTES)),
            validate,
            diverged: AtomicBool::new(false),
            groups_diverged,
            stopped,
        }))
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    pub(crate) fn raft(&self) -> &Raft<MachineAdapter> {
        &self.raft
    }

    /// Records an append or a heartbeat from the current leader, whose commit index is `committed`.
    pub(crate) fn record_leader_contact(&self, committed: u64) {
        let (now, applied) = (Instant::now(), *self.applied.borrow());
        self.leader_contact.send_replace(now);
        self.freshness().record(committed, applied, now);
    }

    fn freshness(&self) -> MutexGuard<'_, Freshness> {
        self.freshness.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Returns the ID of this voter's last durable entry.
    pub(crate) fn last_durable(&self) -> Option<RaftLogId> {
        self.log.last_durable().as_ref().map(convert::from_log_id)
    }

    pub(crate) fn stats(&self) -> GroupStats {
        self.counters.stats()
    }

    fn voters(&self) -> Vec<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    }

    /// Returns the other voters, nearest first.
    fn other_voters(&self) -> Vec<NodeId> {
        let map = self.ctx.map();
        let near = trunkline_placement::voters_by_distance(&map, self.id, &self.ctx.identity.datacenter);
        let voters = self.voters();
        near.into_iter()
            .map(|node| node.id)
            .filter(|node| *node != self.node_id && voters.contains(node))
            .collect()
    }

    /// Waits for a leadership change or for [`RETRY_PAUSE`], whichever comes first. Returns `false` if
    /// `deadline` has passed.
    async fn wait_before_retry(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        deadline: Instant,
    ) -> bool {
        let until = deadline.min(Instant::now() + RETRY_PAUSE);
        let _changed = tokio::time::timeout_at(until, leadership.changed()).await;
        Instant::now() < deadline
    }

    /// Starts a leadership transfer to `to`. Does nothing unless this node leads and `to` is another voter.
    pub(crate) fn transfer(&self, to: NodeId) {
        if to == self.node_id || !self.leadership.borrow().is_leader || !self.voters().contains(&to) {
            return;
        }
        let raft = self.raft.clone();
        self.ctx.process.spawn("raft-transfer", async move {
            let _stopped = raft.trigger().transfer_leader(to).await;
        });
    }
}

/// The implementation of [`Group`] that services receive.
#[derive(Clone, Debug)]
pub(crate) struct GroupHandle(pub(crate) Arc<Member>);

impl Group for GroupHandle {
    fn id(&self) -> GroupId {
        self.0.id
    }

    fn propose(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Committed, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { member.propose(entry, deadline).await })
    }

    fn confirm(&self, deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>> {
        let member = self.0.clone();
        Box::pin(async move { member.confirm(deadline).await })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    fn is_current(&self) -> bool {
        let member = &self.0;
        let (is_leader, applied) = (member.leadership.borrow().is_leader, *member.applied.borrow());
        is_leader || member.freshness().is_within(2 * member.timing.heartbeat, applied, Instant::now())
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.0.applied.clone()
    }

    fn applied_hash(&self, index: u64) -> Option<u64> {
        self.0.hashes.at(index)
    }

    fn is_behind(&self) -> bool {
        self.0.hashes.is_behind()
    }

    fn has_diverged(&self) -> bool {
        self.0.has_diverged()
    }

    fn transfer(&self, to: NodeId) {
        self.0.transfer(to);
    }

    fn voters(&self) -> Vec<NodeId> {
        self.0.voters()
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
