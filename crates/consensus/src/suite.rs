//! Runs openraft's storage test suite against this crate's log and state machine, and tests restarts, which
//! the suite does not cover.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt as _;
use tokio::sync::{Notify, watch};
use trunkline_ports::StateMachine;
use trunkline_rpc::Process;
use trunkline_testkit::{MemoryStorage, SimulatedProcess, Visibility};
use trunkline_types::{GroupId, NodeId};

use crate::log::RaftLog;
use crate::machine::{MachineAdapter, MachineContext, SnapshotBuilder};
use crate::raft::{
    Command, Entry, EntryPayload, EntryResponder, Flushed, LeaderId, LogId, OptionalSend, RaftLogReader as _,
    RaftLogStorage as _, RaftSnapshotBuilder, RaftStateMachine, Snapshot, SnapshotMeta, StoredMembership,
    Types, Vote,
};
use crate::snapshot::{SnapshotStore, StoredSnapshot};
use crate::stats::Counters;
use crate::writer::Writer;

const GROUP: GroupId = GroupId::ordering(1);

/// A state machine whose state is the concatenation of all applied entries.
#[derive(Default)]
struct ConcatMachine(Vec<u8>);

impl StateMachine for ConcatMachine {
    fn apply(&mut self, _index: u64, entry: &[u8]) -> Bytes {
        self.0.extend_from_slice(entry);
        Bytes::copy_from_slice(entry)
    }

    fn snapshot(&self) -> Bytes {
        self.0.clone().into()
    }

    fn restore(&mut self, _index: u64, snapshot: &[u8]) -> Result<(), String> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

async fn machine(storage: &MemoryStorage, process: &Process) -> (MachineAdapter, SnapshotStore) {
    let snapshots = SnapshotStore::open(GROUP, Arc::new(storage.clone())).await.unwrap();
    let context = MachineContext {
        process: process.clone(),
        counters: Arc::new(Counters::default()),
        hashes: crate::hashes::AppliedHashes::default(),
        proposals: crate::proposals::ForwardedProposals::default(),
        applied: watch::Sender::new(0),
        snapshot_due: Arc::new(Notify::new()),
        snapshot_bytes: u64::MAX,
    };
    (MachineAdapter::new(Box::new(ConcatMachine::default()), snapshots.clone(), context), snapshots)
}

async fn log(storage: &MemoryStorage, process: &Process, tail_bytes_max: usize) -> RaftLog {
    let storage = Arc::new(storage.clone());
    let writer = Writer::start(
        storage.clone(),
        process,
        trunkline_types::Incarnation::default(),
        trunkline_ports::Batching::default(),
        trunkline_ports::DiskHealth::default(),
    );
    RaftLog::open(GROUP, storage, writer, tail_bytes_max).await.unwrap()
}

/// A snapshot with the store that contains its chunks. The suite does not model the transfer between voters.
struct PortableSnapshot {
    snapshot: StoredSnapshot,
    from: SnapshotStore,
}

/// A state machine that copies a snapshot's chunks into its own store before it installs the snapshot.
struct CopyingMachine {
    machine: MachineAdapter,
    snapshots: SnapshotStore,
}

struct PortableBuilder(SnapshotBuilder, SnapshotStore);

impl RaftSnapshotBuilder<Types> for PortableBuilder {
    type SnapshotData = PortableSnapshot;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<PortableSnapshot>> {
        let Snapshot { meta, snapshot } = self.0.build_snapshot().await?;
        Ok(Snapshot { meta, snapshot: PortableSnapshot { snapshot, from: self.1.clone() } })
    }
}

impl RaftStateMachine<Types> for CopyingMachine {
    type SnapshotData = PortableSnapshot;
    type SnapshotBuilder = PortableBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        self.machine.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> PortableBuilder {
        PortableBuilder(self.machine.get_snapshot_builder().await, self.snapshots.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, portable: PortableSnapshot) -> io::Result<()> {
        let bytes = portable.from.read(&portable.snapshot).await.map_err(io::Error::other)?;
        let mut writer = self.snapshots.begin();
        writer.push(&bytes).await.map_err(io::Error::other)?;
        let snapshot = writer.finish().await.map_err(io::Error::other)?;
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<PortableSnapshot>>> {
        let current = self.machine.get_current_snapshot().await?;
        Ok(current.map(|Snapshot { meta, snapshot }| Snapshot {
            meta,
            snapshot: PortableSnapshot { snapshot, from: self.snapshots.clone() },
        }))
    }
}

/// Builds each log and state machine on separate storage.
struct StoreFactory {
    process: Process,
    tail_bytes_max: usize,
    visibility: Visibility,
}

impl StoreBuilder<Types, RaftLog, CopyingMachine> for StoreFactory {
    async fn build(&self) -> Result<((), RaftLog, CopyingMachine), StorageError<Types>> {
        let storage = MemoryStorage::new().with_visibility(self.visibility);
        let log = log(&storage, &self.process, self.tail_bytes_max).await;
        let (machine, snapshots) = machine(&storage, &self.process).await;
        Ok(((), log, CopyingMachine { machine, snapshots }))
    }
}

#[tokio::test(start_paused = true)]
async fn openraft_storage_suite_passes() {
    for (tail_bytes_max, visibility) in [(1 << 20, Visibility::AtOnce), (0, Visibility::AtSync)] {
        let process = SimulatedProcess::standalone(1).process();
        Suite::test_all(StoreFactory { process, tail_bytes_max, visibility }).await.unwrap();
    }
}

fn entry(term: u64, index: u64) -> Entry {
    let leader = LeaderId { term, node_id: NodeId(term) };
    let content = [index.to_be_bytes(), term.to_be_bytes()].concat();
    Entry {
        log_id: LogId::new(leader, index),
        payload: EntryPayload::Normal(crate::entry::command(&content, None)),
    }
}

async fn append(log: &mut RaftLog, entries: Vec<Entry>) {
    let (on_disk, done) = Types::oneshot();
    log.append(entries, Flushed::signal(on_disk)).await.unwrap();
    done.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn log_survives_restart() {
    let storage = MemoryStorage::new();
    let process = SimulatedProcess::standalone(1).process();
    let mut before = log(&storage, &process, 100).await;
    append(&mut before, (0..50).map(|index| entry(1, index)).collect()).await;
    before.purge(entry(1, 9).log_id).await.unwrap();
    before.truncate_after(Some(entry(1, 29).log_id)).await.unwrap();
    append(&mut before, (30..60).map(|index| entry(3, index)).collect()).await;
    let vote = Vote::new_committed(3, NodeId(3));
    before.save_vote(&vote).await.unwrap();
    let mut after = log(&storage, &process, 100).await;
    for log in [&mut before, &mut after] {
        let read = log.try_get_log_entries(..).await.unwrap();
        let expected: Vec<Entry> =
            (10..60).map(|index| entry(if index < 30 { 1 } else { 3 }, index)).collect();
        assert_eq!(read, expected);
        assert_eq!(log.read_vote().await.unwrap(), Some(vote));
        let state = log.get_log_state().await.unwrap();
        let ends = (state.last_purged_log_id, state.last_log_id);
        assert_eq!(ends, (Some(entry(1, 9).log_id), Some(entry(3, 59).log_id)));
        let part: Vec<u64> = log
            .limited_get_log_entries(25, 35)
            .await
            .unwrap()
            .iter()
            .map(|entry| entry.log_id.index())
            .collect();
        assert_eq!(part, (25..35).collect::<Vec<_>>());
    }
    assert!(matches!(entry(1, 1).payload, EntryPayload::Normal(Command(_))));
}

#[tokio::test(start_paused = true)]
async fn entry_is_durable_in_term_between_its_fsync_and_the_next_vote() {
    let process = SimulatedProcess::standalone(1).process();
    let mut log = log(&MemoryStorage::new(), &process, 100).await;
    log.save_vote(&Vote::new_committed(2, NodeId(2))).await.unwrap();
    append(&mut log, vec![entry(1, 0)]).await;
    assert_eq!(log.durable_in_term(), None, "an earlier leader appended the entry");
    let (mut changes, (on_disk, _done)) = (log.durable_changes(), Types::oneshot());
    log.append([entry(2, 1)], Flushed::signal(on_disk)).await.unwrap();
    assert_eq!(log.durable_in_term(), None, "the writer has not run yet");
    changes.changed().await.unwrap();
    assert_eq!(log.durable_in_term(), Some(entry(2, 1).log_id));
    log.save_vote(&Vote::new(3, NodeId(3))).await.unwrap();
    assert_eq!(log.durable_in_term(), None);
}

#[tokio::test(start_paused = true)]
async fn only_unreferenced_snapshots_are_deleted() {
    let storage = MemoryStorage::new();
    let process = SimulatedProcess::standalone(1).process();
    let (_, snapshots) = machine(&storage, &process).await;
    let content = |byte: u8| vec![byte; 700_000];
    let meta = |index| SnapshotMeta { last_log_id: Some(entry(1, index).log_id), ..SnapshotMeta::default() };
    let write = async |byte, index| {
        let mut writer = snapshots.begin();
        writer.push(&content(byte)).await.unwrap();
        let stored = writer.finish().await.unwrap();
        snapshots.make_current(stored.clone(), meta(index)).await.unwrap();
        stored
    };
    let first = write(1, 10).await;
    let second = write(2, 20).await;
    assert_eq!(storage.len(crate::keys::SNAPSHOTS), 6, "the first snapshot is still referenced");
    assert_eq!(snapshots.read(&first).await.unwrap(), content(1));
    drop(first);
    let third = write(3, 15).await;
    assert_eq!(
        snapshots.current().map(|(current, _)| current.number),
        Some(second.number),
        "the newer snapshot stays current"
    );
    drop(third);
    let mut partial = snapshots.begin();
    partial.push(&content(4)).await.unwrap();
    let (_, reopened) = machine(&storage, &process).await;
    assert_eq!(storage.len(crate::keys::SNAPSHOTS), 3);
    let (current, current_meta) = reopened.current().unwrap();
    assert_eq!((reopened.read(&current).await.unwrap().to_vec(), current_meta), (content(2), meta(20)));
}

#[tokio::test(start_paused = true)]
async fn log_with_a_stray_key_is_corrupt() {
    let storage = MemoryStorage::new();
    let process = SimulatedProcess::standalone(1).process();
    append(&mut log(&storage, &process, 100).await, vec![entry(1, 0), entry(1, 1), entry(1, 1 << 40)]).await;
    let writer = Writer::start(
        Arc::new(storage.clone()),
        &process,
        trunkline_types::Incarnation::default(),
        trunkline_ports::Batching::default(),
        trunkline_ports::DiskHealth::default(),
    );
    let opened = RaftLog::open(GROUP, Arc::new(storage), writer, 100).await;
    assert!(opened.unwrap_err().to_string().contains("entries have a gap"));
}

#[tokio::test(start_paused = true)]
async fn snapshot_with_an_absurd_size_is_corrupt() {
    let (_, snapshots) = machine(&MemoryStorage::new(), &SimulatedProcess::standalone(1).process()).await;
    let mut stored = snapshots.begin().finish().await.unwrap();
    stored.size = u64::MAX;
    assert!(matches!(snapshots.read(&stored).await, Err(trunkline_ports::StorageError::Corrupt(_))));
}
