//! Adapts a service's state machine to openraft: applies entries in order, and takes and restores snapshots.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use tokio::sync::{Notify, watch};
use trunkline_ports::{Committed, StateMachine, StorageError};
use trunkline_rpc::Process;
use trunkline_wire::internal::AppliedHash;

use crate::entry;
use crate::hashes::AppliedHashes;
use crate::proposals::ForwardedProposals;
use crate::raft::{
    Entry, EntryPayload, EntryResponder, LogId, OptionalSend, RaftSnapshotBuilder, RaftStateMachine,
    Snapshot, SnapshotMeta, StoredMembership, Types,
};
use crate::snapshot::{SnapshotStore, StoredSnapshot};
use crate::stats::Counters;

/// State that a [`MachineAdapter`] shares with the rest of its group member.
#[derive(Clone, Debug)]
pub(crate) struct MachineContext {
    pub(crate) process: Process,
    pub(crate) counters: Arc<Counters>,
    pub(crate) hashes: AppliedHashes,
    pub(crate) proposals: ForwardedProposals,
    /// Publishes the last applied index.
    pub(crate) applied: watch::Sender<u64>,
    /// Notified when `snapshot_bytes` of entries have been applied since the last snapshot.
    pub(crate) snapshot_due: Arc<Notify>,
    pub(crate) snapshot_bytes: u64,
}

/// Wraps a service's [`StateMachine`] in the interface that openraft expects.
pub(crate) struct MachineAdapter {
    /// Never locked, because it has a single owner. The mutex only makes the adapter `Sync`, which openraft
    /// requires.
    machine: Mutex<Box<dyn StateMachine>>,
    snapshots: SnapshotStore,
    context: MachineContext,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    bytes_since_snapshot: u64,
}

impl fmt::Debug for MachineAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MachineAdapter").field("last_applied", &self.last_applied).finish_non_exhaustive()
    }
}

impl MachineAdapter {
    /// Wraps an empty state machine. openraft then restores the current snapshot and replays the log after
    /// it.
    pub(crate) fn new(
        machine: Box<dyn StateMachine>,
        snapshots: SnapshotStore,
        context: MachineContext,
    ) -> Self {
        Self {
            machine: Mutex::new(machine),
            snapshots,
            context,
            last_applied: None,
            membership: StoredMembership::default(),
            bytes_since_snapshot: 0,
        }
    }

    fn machine(&mut self) -> &mut dyn StateMachine {
        self.machine.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut()
    }

    /// Applies one entry and returns its result. `proposed_here` is `true` if this voter proposed it as
    /// leader.
    fn apply_one(&mut self, entry: &Entry, proposed_here: bool) -> Bytes {
        let log_id = entry.log_id;
        self.context.hashes.push(log_id.index(), &entry::encode(entry));
        let result = match &entry.payload {
            EntryPayload::Blank => Bytes::new(),
            EntryPayload::Normal(command) => {
                self.bytes_since_snapshot += command.0.len() as u64;
                self.context.counters.record_applied(proposed_here.then_some(command.0.len()));
                self.machine().apply(log_id.index(), entry::content(command))
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(log_id), membership.clone());
                Bytes::new()
            }
        };
        self.last_applied = Some(log_id);
        result
    }

    /// Publishes the last applied index, and requests a snapshot if one is due.
    fn publish_applied(&mut self) {
        let Some(last) = self.last_applied.map(|last| last.index()) else { return };
        self.machine().applied(last);
        self.context.applied.send_replace(last);
        if self.bytes_since_snapshot >= self.context.snapshot_bytes {
            self.bytes_since_snapshot = 0;
            self.context.snapshot_due.notify_one();
        }
    }

    /// Stops the process because a snapshot cannot be restored. Continuing without it would diverge from the
    /// other voters.
    fn fail_restore(&self, reason: String) -> io::Error {
        self.context.process.refuse(&format!(
            "a snapshot cannot be restored: {reason}. Start the version that wrote it, or replace this node"
        ));
        io::Error::other(reason)
    }
}

impl RaftStateMachine<Types> for MachineAdapter {
    type SnapshotData = StoredSnapshot;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let (mut results, mut forwarded) = (Vec::new(), Vec::new());
        while let Some((entry, responder)) = entries.try_next().await? {
            let result = self.apply_one(&entry, responder.is_some());
            if let EntryPayload::Normal(command) = &entry.payload
                && let Some(proposer) = self.context.proposals.take(command)
            {
                forwarded.push((proposer, Committed { index: entry.log_id.index(), result: result.clone() }));
            }
            results.extend(responder.map(|responder| (responder, result)));
        }
        self.publish_applied();
        // Respond only after publishing, so that a proposer that has its result also sees the entry as
        // applied.
        results.into_iter().for_each(|(responder, result)| responder.send(result));
        forwarded.into_iter().for_each(|(proposer, committed)| drop(proposer.send(committed)));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.bytes_since_snapshot = 0;
        SnapshotBuilder {
            hash: self.context.hashes.last().map_or(0, |last| last.hash),
            state: self.machine().snapshot(),
            meta: SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() },
            snapshots: self.snapshots.clone(),
            process: self.context.process.clone(),
            counters: self.context.counters.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: StoredSnapshot) -> io::Result<()> {
        let bytes = self.snapshots.read(&snapshot).await.map_err(|error| match error {
            StorageError::Corrupt(reason) => self.fail_restore(reason),
            // An I/O error may be gone after a restart.
            other => {
                self.context.process.fail(&format!("a snapshot cannot be read: {other}"));
                io::Error::other(other)
            }
        })?;
        let index = meta.last_log_id.map_or(0, |last| last.index());
        let (hash, state) =
            bytes.split_first_chunk().ok_or_else(|| self.fail_restore("it has no hash".to_owned()))?;
        self.context.hashes.restore(AppliedHash { index, hash: u64::from_be_bytes(*hash) });
        if let Err(reason) = self.machine().restore(index, state) {
            return Err(self.fail_restore(reason));
        }
        let made_current = self.snapshots.make_current(snapshot, meta.clone()).await;
        made_current.map_err(|error| fail_write(&self.context.process, &error))?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.bytes_since_snapshot = 0;
        self.publish_applied();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<StoredSnapshot>>> {
        Ok(self.snapshots.current().map(|(snapshot, meta)| Snapshot { meta, snapshot }))
    }
}

/// A point-in-time copy of the state, which is written to disk as a snapshot.
pub(crate) struct SnapshotBuilder {
    /// The running hash of the applied entries. Stored in the first 8 bytes.
    hash: u64,
    state: Bytes,
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
    process: Process,
    counters: Arc<Counters>,
}

impl SnapshotBuilder {
    async fn store(&self) -> Result<StoredSnapshot, StorageError> {
        let mut writer = self.snapshots.begin();
        writer.push(&self.hash.to_be_bytes()).await?;
        writer.push(&self.state).await?;
        let snapshot = writer.finish().await?;
        self.snapshots.make_current(snapshot.clone(), self.meta.clone()).await?;
        Ok(snapshot)
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = StoredSnapshot;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<StoredSnapshot>> {
        let snapshot = self.store().await.map_err(|error| fail_write(&self.process, &error))?;
        self.counters.record_snapshot();
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}

/// Stops the process after a failed snapshot write, and returns the error for openraft.
fn fail_write(process: &Process, error: &StorageError) -> io::Error {
    tracing::error!(%error, "a snapshot cannot be written; stopping the process");
    process.fail(&format!("a snapshot cannot be written: {error}"));
    io::Error::other(error.to_string())
}
