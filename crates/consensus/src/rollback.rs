//! Keeps a voter that has lost state out of Raft.
//!
//! Raft is safe only if a voter remembers its votes and the entries that it has acknowledged. A voter that
//! was restored from an older copy cannot detect that it has lost some, so its peers track its progress:
//!
//! - Each voter counts its log writes per incarnation, and stores the count with each write.
//! - Each response carries the count, and the caller stores the latest one.
//! - A stream starts with each side sending the other's recorded progress. A voter whose disk lacks that
//!   progress exchanges no frames.
//!
//! Only responses are recorded or can stop this node, because they come from an address in the cluster map,
//! while anyone can open a stream and claim to be a voter.
//!
//! The peer that has the evidence may be down. A voter that knows that its directory is a copy is therefore
//! *quarantined*: it exchanges no frames until every peer has responded.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message as _;
use tokio::sync::watch;
use trunkline_api::Status;
use trunkline_ports::{Batch, ConsensusError, NodeContext, ScanLimit, Storage, StorageError};
use trunkline_types::{DatacenterName, Incarnation, NodeId};
use trunkline_wire::internal::{RaftFrames, RaftProgress};

use crate::keys;
use crate::writer::Writer;

/// How long the peers' progress waits for a write of the log, before it gets an fsync of its own.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// A short quarantine is a normal part of restoring a backup. It becomes a warning when it makes no progress for this long.
const WARN_INTERVAL: Duration = Duration::from_secs(30);
const QUARANTINE_MESSAGE: &str = "the data directory is a copy; refusing to vote until all other voters confirm that it \
                                  is current (docs/operations/damaged-state.md)";

/// This voter's side of the protocol described in the module documentation.
pub(crate) struct RollbackGuard {
    ctx: NodeContext,
    storage: Arc<dyn Storage>,
    writer: Writer,
    /// The latest known progress of each peer.
    peers: watch::Sender<BTreeMap<NodeId, RaftProgress>>,
    /// Peers that have responded in this incarnation without evidence against this voter.
    confirmed_by: watch::Sender<BTreeSet<NodeId>>,
    /// 1 during the quarantine, otherwise 0.
    pub(crate) quarantined: Gauge,
}

impl fmt::Debug for RollbackGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RollbackGuard").field("quarantined", &self.quarantined).finish_non_exhaustive()
    }
}

impl RollbackGuard {
    /// Loads the peers' progress and records this incarnation.
    ///
    /// # Errors
    /// [`ConsensusError::Failed`] if an earlier incarnation was found to have lost state, or a storage error.
    pub(crate) async fn open(
        ctx: NodeContext,
        storage: Arc<dyn Storage>,
        writer: Writer,
    ) -> Result<Self, ConsensusError> {
        if let Some(reason) = storage.get(keys::STATE, keys::ROLLED_BACK).await? {
            return Err(ConsensusError::Failed(String::from_utf8_lossy(&reason).into_owned()));
        }
        let (from, to) = (keys::peer_progress(NodeId(0)), keys::peer_progress(NodeId(u64::MAX)));
        let mut peers = BTreeMap::new();
        for (key, value) in storage.scan(keys::STATE, from, to, ScanLimit::rows(usize::MAX)).await? {
            let row = keys::peer_of(&key).zip(RaftProgress::decode(value).ok());
            let (peer, progress) =
                row.ok_or_else(|| StorageError::Corrupt("a peer's progress".to_owned()))?;
            peers.insert(peer, progress);
        }
        // With this write, a handshake is enough for a peer to recognize any copy from before this
        // incarnation.
        writer.write(Batch::new()).await;
        let (peers, confirmed_by) = (watch::Sender::new(peers), watch::Sender::default());
        Ok(Self { ctx, storage, writer, peers, confirmed_by, quarantined: Gauge::default() })
    }

    /// Returns the number of log writes that this incarnation has fsynced.
    pub(crate) fn writes(&self) -> u64 {
        self.writer.writes()
    }

    /// Returns the first message of a stream to or from `peer`.
    pub(crate) fn hello(&self, peer: NodeId) -> RaftFrames {
        RaftFrames {
            hello: Some(self.ctx.envelope()),
            writes: self.writes(),
            receiver_progress: self.peers.borrow().get(&peer).copied(),
            quarantined: self.quarantined.get() > 0,
            ..RaftFrames::default()
        }
    }

    /// Returns whether this voter's disk contains the progress that a peer's hello reports for it.
    async fn has_progress(&self, hello: &RaftFrames) -> Result<bool, Status> {
        let Some(RaftProgress { incarnation: Some(incarnation), writes }) = hello.receiver_progress else {
            return Ok(true);
        };
        let row = self.storage.get(keys::STATE, keys::own_progress(incarnation.into())).await;
        let row = row.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(row.and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes) >= writes)
    }

    /// Checks the hello of a stream that a peer has opened.
    pub(crate) async fn check_request(&self, hello: &RaftFrames) -> Result<(), Status> {
        if self.has_progress(hello).await? {
            return Ok(());
        }
        Err(Status::failed_precondition("this voter lacks writes that the caller has recorded for it"))
    }

    /// Checks the hello with which `peer` responded. Frames may be sent only after `Ok`.
    ///
    /// If the hello proves that this voter has lost state, the process stops and cannot start on this storage again.
    pub(crate) async fn check_response(
        &self,
        peer: NodeId,
        incarnation: Incarnation,
        hello: &RaftFrames,
    ) -> Result<(), Status> {
        if !self.has_progress(hello).await? {
            let reason = format!(
                "the data directory was rolled back or copied: it lacks Raft log writes that voter {peer} has seen. \
                 Replace this node: start it with an empty data directory and run `trunkline nodes replace` \
                 (docs/operations/damaged-state.md)"
            );
            let mut batch = Batch::new();
            batch.put(keys::STATE, keys::ROLLED_BACK, reason.clone());
            // The process stops whether or not this succeeds.
            let _ = self.storage.write(batch).await;
            self.ctx.process.refuse(&reason);
            return Err(Status::failed_precondition(reason));
        }
        self.confirmed_by.send_if_modified(|peers| peers.insert(peer));
        if hello.quarantined || self.quarantined.get() > 0 {
            return Err(Status::unavailable("one of the two voters is quarantined"));
        }
        self.record(peer, incarnation, hello.writes);
        Ok(())
    }

    /// Records the progress in a response, on a stream that has passed [`Self::check_response`].
    pub(crate) fn record(&self, peer: NodeId, incarnation: Incarnation, writes: u64) {
        let progress = RaftProgress { incarnation: Some(incarnation.into()), writes };
        self.peers.send_if_modified(|peers| peers.insert(peer, progress) != Some(progress));
    }

    /// Returns whether this voter should ask `peer` for its progress in the current second.
    ///
    /// The voters of a datacenter take turns in asking each voter of another one. Every datacenter thus learns each count once
    /// per second. The clock affects only who asks.
    pub(crate) fn is_turn_to_ask(&self, peer: NodeId) -> bool {
        let (map, own) = (self.ctx.map(), &self.ctx.identity);
        let Some(peer) = map.member(peer).filter(|peer| peer.datacenter != own.datacenter) else {
            return true;
        };
        let rank = |id: NodeId, datacenter: &DatacenterName| {
            let neighbors = map.nodes_of(own.role).filter(|node| node.datacenter == *datacenter);
            neighbors.take_while(|node| node.id != id).count() as u64
        };
        // Aligned timers fire at whole and half seconds, so a turn begins between those.
        let second = self.ctx.process.wall_clock_ms().saturating_add(250) / 1_000;
        let turn = second + rank(own.node, &own.datacenter) + rank(peer.id, &peer.datacenter);
        turn.is_multiple_of(map.voters_per_datacenter.into())
    }

    /// Saves the peers' progress whenever it changes, if possible with the next write of the log.
    ///
    /// A write of its own bypasses the [`Writer`], because two idle voters would otherwise record each other's records forever.
    pub(crate) async fn keep_saving(&self) {
        let mut peers = self.peers.subscribe();
        peers.mark_changed();
        while peers.changed().await.is_ok() {
            let rows = progress_rows(&peers.borrow_and_update());
            rows.iter().for_each(|(key, value)| self.writer.write_lazily(key.clone(), value.clone()));
            tokio::time::sleep(SAVE_INTERVAL).await;
            let unwritten = rows.iter().filter(|(key, _)| self.writer.cancel_lazy_write(key)).count();
            if unwritten == 0 {
                continue;
            }
            let mut batch = Batch::new();
            for (key, value) in progress_rows(&peers.borrow_and_update()) {
                batch.put(keys::STATE, key, value);
            }
            if let Err(error) = self.storage.write(batch).await {
                return self.ctx.process.fail(&format!("the Raft log cannot be written: {error}"));
            }
        }
    }

    /// Starts the quarantine at once. The future ends it when every other node of this role has responded without
    /// evidence, and calls `connect` for the nodes that it still waits for.
    pub(crate) fn quarantine<F: Fn(NodeId)>(
        self: Arc<Self>,
        connect: F,
    ) -> impl Future<Output = ()> + use<F> {
        self.quarantined.set(1);
        async move {
            let (mut maps, mut confirmed_by) = (self.ctx.map.clone(), self.confirmed_by.subscribe());
            let identity = &self.ctx.identity;
            loop {
                let map = maps.borrow_and_update().clone();
                let confirmed = confirmed_by.borrow_and_update().clone();
                let is_missing = |id: NodeId| id != identity.node && !confirmed.contains(&id);
                let missing: Vec<_> = map
                    .voter_placement()
                    .nodes_of(identity.role)
                    .filter(|node| is_missing(node.id))
                    .collect();
                if missing.is_empty() {
                    break;
                }
                missing.iter().for_each(|node| connect(node.id));
                let (node, waiting_for) = (&identity.name, missing.iter().map(|node| node.name.as_str()));
                let waiting_for = waiting_for.collect::<Vec<_>>().join(", ");
                tracing::info!(%node, %waiting_for, "{QUARANTINE_MESSAGE}");
                tokio::select! {
                    biased;
                    Ok(()) = maps.changed() => {}
                    _ = confirmed_by.changed() => {}
                    () = tokio::time::sleep(WARN_INTERVAL) => tracing::warn!(%node, %waiting_for, "{QUARANTINE_MESSAGE}"),
                }
            }
            self.quarantined.set(0);
        }
    }
}

/// Returns the key and the value under which each peer's progress is stored.
fn progress_rows(peers: &BTreeMap<NodeId, RaftProgress>) -> Vec<(Bytes, Bytes)> {
    peers
        .iter()
        .map(|(peer, progress)| (keys::peer_progress(*peer), progress.encode_to_vec().into()))
        .collect()
}
