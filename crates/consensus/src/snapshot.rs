//! Stores snapshots on disk in chunks.
//!
//! A new snapshot is written alongside the current one, and becomes current in one atomic write. An old
//! snapshot is deleted once it has no readers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use trunkline_ports::{Batch, ScanLimit, Storage, StorageError};
use trunkline_types::{GroupId, MutexExt as _, hash64};
use trunkline_wire::internal as wire;

use crate::convert;
use crate::keys;
use crate::raft::SnapshotMeta;

/// Size of a snapshot chunk, on disk and on the wire.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of a received snapshot. A snapshot is restored from a single buffer in memory.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = 8 << 30;

/// The snapshots of one group on disk. Clones share the state.
#[derive(Clone)]
pub(crate) struct SnapshotStore(Arc<Shared>);

struct Shared {
    group: GroupId,
    storage: Arc<dyn Storage>,
    inner: Mutex<Inner>,
    /// Serializes changes of the current snapshot, because a local snapshot can race with one from the
    /// leader.
    making_current: tokio::sync::Mutex<()>,
}

struct Inner {
    current: Option<(StoredSnapshot, SnapshotMeta)>,
    /// The snapshots that have chunks on disk, by number. One that is neither referenced nor current can be
    /// deleted.
    stored: BTreeMap<u64, Weak<()>>,
    /// Number of the next snapshot.
    next: u64,
}

/// A complete snapshot on disk. Its chunks are not deleted while a clone of this value exists.
#[derive(Clone, Debug)]
pub(crate) struct StoredSnapshot {
    /// Identifies the snapshot among those of its group on this node.
    pub(crate) number: u64,
    /// Total size in bytes.
    pub(crate) size: u64,
    /// Number of chunks.
    pub(crate) chunks: u32,
    /// Hash of the concatenated hashes of the chunks.
    pub(crate) checksum: u64,
    pin: Arc<()>,
}

impl fmt::Debug for SnapshotStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SnapshotStore").field(&self.0.group).finish()
    }
}

impl SnapshotStore {
    /// Loads the description of the current snapshot, and deletes all other chunks, such as those left by a
    /// crash.
    pub(crate) async fn open(group: GroupId, storage: Arc<dyn Storage>) -> Result<Self, StorageError> {
        let row = storage.get(keys::STATE, keys::state(group, keys::StateKey::Snapshot)).await?;
        let current = row.map(decode).transpose()?;
        let number = current.as_ref().map(|(snapshot, _)| snapshot.number);
        let stored =
            current.iter().map(|(snapshot, _)| (snapshot.number, Arc::downgrade(&snapshot.pin))).collect();
        let inner = Inner { current, stored, next: number.unwrap_or(0) + 1 };
        let snapshots = Self(Arc::new(Shared {
            group,
            storage,
            inner: Mutex::new(inner),
            making_current: tokio::sync::Mutex::default(),
        }));
        snapshots.delete_others(number).await?;
        Ok(snapshots)
    }

    async fn delete_others(&self, current: Option<u64>) -> Result<(), StorageError> {
        let group = self.0.group;
        let all = (keys::chunk(group, 0, 0), keys::chunk(group, u64::MAX, 0));
        let ranges = match current {
            None => vec![all],
            Some(number) => {
                let (own, after) = (keys::chunk(group, number, 0), keys::chunk(group, number + 1, 0));
                vec![(all.0, own), (after, all.1)]
            }
        };
        let mut batch = Batch::new();
        for (from, to) in ranges {
            let rows =
                self.0.storage.scan(keys::SNAPSHOTS, from.clone(), to.clone(), ScanLimit::rows(1)).await?;
            if !rows.is_empty() {
                batch.delete_range(keys::SNAPSHOTS, from, to);
            }
        }
        if batch.is_empty() { Ok(()) } else { self.0.storage.write(batch).await }
    }

    pub(crate) fn current(&self) -> Option<(StoredSnapshot, SnapshotMeta)> {
        self.0.inner.locked().current.clone()
    }

    /// Starts writing a new snapshot. It has no effect until [`SnapshotStore::make_current`] is called.
    pub(crate) fn begin(&self) -> SnapshotWriter {
        let mut inner = self.0.inner.locked();
        let (number, pin) = (inner.next, Arc::new(()));
        inner.next += 1;
        inner.stored.insert(number, Arc::downgrade(&pin));
        SnapshotWriter {
            snapshots: self.clone(),
            written: StoredSnapshot { number, size: 0, chunks: 0, checksum: 0, pin },
            pending: BytesMut::new(),
            checksums: Vec::new(),
        }
    }

    /// Durably makes `snapshot` the one that is sent and restored. Does nothing if a newer one is already
    /// current.
    pub(crate) async fn make_current(
        &self,
        snapshot: StoredSnapshot,
        meta: SnapshotMeta,
    ) -> Result<(), StorageError> {
        let _guard = self.0.making_current.lock().await;
        let is_newer = |(current, current_meta): &(StoredSnapshot, SnapshotMeta)| {
            current.number == snapshot.number || current_meta.last_log_id > meta.last_log_id
        };
        if self.0.inner.locked().current.as_ref().is_some_and(is_newer) {
            return Ok(());
        }
        let mut batch = Batch::new();
        batch.put(keys::STATE, keys::state(self.0.group, keys::StateKey::Snapshot), encode(&snapshot, &meta));
        self.0.storage.write(batch).await?;
        self.0.inner.locked().current = Some((snapshot, meta));
        self.sweep().await
    }

    /// Deletes the snapshots that are neither current nor referenced.
    async fn sweep(&self) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        {
            let mut inner = self.0.inner.locked();
            let current = inner.current.as_ref().map(|(snapshot, _)| snapshot.number);
            inner.stored.retain(|&number, pin| {
                let keep = Some(number) == current || pin.strong_count() > 0;
                if !keep {
                    let (from, to) =
                        (keys::chunk(self.0.group, number, 0), keys::chunk(self.0.group, number + 1, 0));
                    batch.delete_range(keys::SNAPSHOTS, from, to);
                }
                keep
            });
        }
        if batch.is_empty() { Ok(()) } else { self.0.storage.write(batch).await }
    }

    /// Reads one chunk. Returns `None` if it does not exist.
    pub(crate) async fn chunk(
        &self,
        snapshot: &StoredSnapshot,
        chunk: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        let key = keys::chunk(self.0.group, snapshot.number, chunk);
        self.0.storage.get(keys::SNAPSHOTS, key).await
    }

    /// Reads the whole snapshot, and verifies its size and checksum.
    pub(crate) async fn read(&self, snapshot: &StoredSnapshot) -> Result<Bytes, StorageError> {
        let corrupt =
            |problem: &str| StorageError::Corrupt(format!("snapshot {}: {problem}", snapshot.number));
        // The size is not trusted until the chunks have confirmed it.
        let mut bytes = BytesMut::with_capacity(snapshot.size.min(64 << 20).try_into().unwrap_or(0));
        let mut checksums = Vec::new();
        for number in 0..snapshot.chunks {
            let chunk = self.chunk(snapshot, number).await?.ok_or_else(|| corrupt("a chunk is missing"))?;
            checksums.extend(hash64(&chunk).to_be_bytes());
            bytes.extend_from_slice(&chunk);
        }
        if bytes.len() as u64 != snapshot.size || hash64(&checksums) != snapshot.checksum {
            return Err(corrupt("size or checksum mismatch"));
        }
        Ok(bytes.freeze())
    }
}

/// Writes one snapshot, a chunk at a time.
pub(crate) struct SnapshotWriter {
    snapshots: SnapshotStore,
    written: StoredSnapshot,
    pending: BytesMut,
    checksums: Vec<u8>,
}

impl SnapshotWriter {
    /// Appends `bytes`, and resolves when all full chunks are on disk.
    pub(crate) async fn push(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        for part in bytes.chunks(CHUNK_BYTES) {
            self.pending.extend_from_slice(part);
            while self.pending.len() >= CHUNK_BYTES {
                let chunk = self.pending.split_to(CHUNK_BYTES).freeze();
                self.write(chunk).await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, chunk: Bytes) -> Result<(), StorageError> {
        self.checksums.extend(hash64(&chunk).to_be_bytes());
        self.written.size += chunk.len() as u64;
        let key = keys::chunk(self.snapshots.0.group, self.written.number, self.written.chunks);
        self.written.chunks += 1;
        let mut batch = Batch::new();
        batch.put(keys::SNAPSHOTS, key, chunk);
        self.snapshots.0.storage.write(batch).await
    }

    /// Writes the last chunk, and returns the complete snapshot.
    pub(crate) async fn finish(mut self) -> Result<StoredSnapshot, StorageError> {
        let rest = self.pending.split().freeze();
        if !rest.is_empty() {
            self.write(rest).await?;
        }
        self.written.checksum = hash64(&self.checksums);
        Ok(self.written)
    }
}

fn encode(snapshot: &StoredSnapshot, meta: &SnapshotMeta) -> Vec<u8> {
    let message = wire::RaftSnapshot {
        size: snapshot.size,
        checksum: snapshot.checksum,
        chunks: snapshot.chunks,
        number: snapshot.number,
        ..convert::from_snapshot_meta(meta)
    };
    message.encode_to_vec()
}

fn decode(row: Bytes) -> Result<(StoredSnapshot, SnapshotMeta), StorageError> {
    let corrupt = || StorageError::Corrupt("the description of a snapshot".to_owned());
    let message = wire::RaftSnapshot::decode(row).map_err(|_| corrupt())?;
    let meta = convert::to_snapshot_meta(&message).map_err(|_| corrupt())?;
    let snapshot = StoredSnapshot {
        number: trunkline_wire::convert::number(message.number, "number").map_err(|_| corrupt())?,
        size: message.size,
        chunks: message.chunks,
        checksum: message.checksum,
        pin: Arc::new(()),
    };
    Ok((snapshot, meta))
}
