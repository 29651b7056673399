//! An ordered key-value store that applies writes in order and acknowledges them after fsync.

use bytes::Bytes;
use futures::future::BoxFuture;
use thiserror::Error;

/// A named keyspace, which is a column family in RocksDB.
///
/// Each service declares its own column families, and all of them are created when the database is first opened.
/// Two values are equal if their names are. The other fields select how the data is stored.
#[derive(Clone, Copy, Debug)]
pub struct ColumnFamily {
    /// The name on disk.
    pub name: &'static str,
    /// Whether the values are payloads. They are written once to blob files, and the storage does not cache
    /// them.
    pub blobs: bool,
    /// The length in bytes of the key prefix that groups related rows, or 0 for none. A scan within one
    /// prefix skips the files that have no key with that prefix.
    pub prefix: u8,
    /// Whether the values are chunks of large payloads, which are stored in files outside the database.
    ///
    /// A key is the payload's number (`u64`, big-endian) followed by the chunk's identifier. Chunks are read
    /// individually with [`Storage::get`]. All chunks of a payload are deleted by one range deletion, after
    /// which the payload must not be written again. See [`Storage`] for the ordering of these writes.
    pub chunks: bool,
    /// The expected access pattern.
    pub access: AccessPattern,
}

/// The access pattern that a column family is optimized for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessPattern {
    /// No particular pattern.
    Any,
    /// Keys with the same prefix are mostly written in ascending order.
    Appended {
        /// The length of the prefix in bytes.
        prefix: u8,
    },
    /// Written continuously, but read only at start-up. Later reads are slow, and reverse scans are not
    /// supported.
    ReadAtStart,
}

impl ColumnFamily {
    /// Returns a column family for small values.
    pub const fn new(name: &'static str) -> Self {
        Self { name, blobs: false, prefix: 0, chunks: false, access: AccessPattern::Any }
    }

    /// Returns a column family for message payloads. Its values are written once to blob files and are not cached.
    pub const fn for_payloads(name: &'static str) -> Self {
        Self { blobs: true, ..Self::new(name) }
    }

    /// Returns a column family for the chunks of large payloads, which are stored in files outside the database.
    /// See [`ColumnFamily::chunks`] for the format of its keys.
    pub const fn for_chunks(name: &'static str) -> Self {
        Self { chunks: true, ..Self::for_payloads(name) }
    }

    /// Declares that related rows share the first `bytes` bytes of their key. A scan within one such prefix can
    /// then skip the files that do not contain it.
    #[must_use]
    pub const fn with_prefix(self, bytes: u8) -> Self {
        Self { prefix: bytes, ..self }
    }

    /// Sets the expected access pattern.
    #[must_use]
    pub const fn with_access(self, access: AccessPattern) -> Self {
        Self { access, ..self }
    }
}

impl PartialEq for ColumnFamily {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for ColumnFamily {}

/// One operation of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key (the second field) to a value (the third).
    Put(ColumnFamily, Bytes, Bytes),
    /// Deletes a key.
    Delete(ColumnFamily, Bytes),
    /// Deletes the keys in `[from, to)`.
    DeleteRange(ColumnFamily, Bytes, Bytes),
}

/// Changes that are applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The changes, in the order in which they are applied.
    pub changes: Vec<Change>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, family: ColumnFamily, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes.push(Change::Put(family, key.into(), value.into()));
    }

    /// Deletes `key`.
    pub fn delete(&mut self, family: ColumnFamily, key: impl Into<Bytes>) {
        self.changes.push(Change::Delete(family, key.into()));
    }

    /// Deletes the keys in `[from, to)`.
    pub fn delete_range(&mut self, family: ColumnFamily, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        self.changes.push(Change::DeleteRange(family, from.into(), to.into()));
    }
}

/// The maximum size of a scan's result. The first row is returned even if it exceeds `bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanLimit {
    /// The maximum number of rows.
    pub rows: usize,
    /// The maximum total size of keys and values.
    pub bytes: usize,
}

impl ScanLimit {
    /// Returns a limit on the number of rows only.
    pub const fn rows(rows: usize) -> Self {
        Self { rows, bytes: usize::MAX }
    }
}

/// A range of keys, with a limit on its rows, for the bulk read [`Storage::replay`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key, inclusive.
    pub from: Bytes,
    /// The last key, exclusive.
    pub to: Bytes,
    /// The maximum number of rows to return from the start of this range.
    pub rows: usize,
}

/// The error of a [`Storage`] operation.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StorageError {
    /// The free disk space is below the reserve. Nothing was written.
    #[error("the disk is full: {0}")]
    Full(String),
    /// A write or fsync failed, and the state on disk is unknown. The process is stopping; do not retry.
    #[error("the disk failed: {0}")]
    Failed(String),
    /// Data on disk does not match its checksum.
    #[error("corrupt: {0}")]
    Corrupt(String),
}

/// A key and its value.
pub type Row = (Bytes, Bytes);

/// The persistent key-value store of one node.
///
/// - Batches are atomic, and are applied in the order of the calls to `write`.
/// - The future of `write` resolves when the batch and all earlier batches are fsynced. Concurrent batches share
///   one fsync. Dropping the future does not cancel the write.
/// - A read sees every batch whose `write` has resolved, and possibly later ones.
/// - After a crash, the store contains a prefix of the batches that includes all resolved ones.
///
/// There is one exception to this order, so that small writes do not wait for large ones. A batch that writes
/// chunks of a large payload may be overtaken by any later batch, except one that deletes those chunks. If such a
/// batch also writes ordinary rows, wait for it to resolve before writing the same rows again.
pub trait Storage: Send + Sync + 'static {
    /// Writes a batch, and resolves when it is fsynced.
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>>;

    /// Returns the value of `key`, or `None` if there is none.
    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>>;

    /// Returns the rows with keys in `[from, to)`, in ascending order.
    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>>;

    /// Returns the rows with keys in `[from, to)`, in descending order.
    ///
    /// # Panics
    /// Panics for a column family with [`AccessPattern::ReadAtStart`], because RocksDB would silently omit
    /// its unflushed rows.
    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>>;

    /// Frees the disk space of deleted rows in the given `[from, to)` ranges if that is worth the cost, and
    /// returns the number of bytes freed. This can take long, but does not block reads or writes.
    fn reclaim(
        &self,
        _family: ColumnFamily,
        _ranges: Vec<(Bytes, Bytes)>,
    ) -> BoxFuture<'static, Result<u64, StorageError>> {
        Box::pin(async { Ok(0) })
    }

    /// Returns the rows of several key ranges, in the order of the ranges, until `limit` is reached.
    ///
    /// This is meant for bulk reads of old data. Replays queue behind each other, do not delay other
    /// operations, and bypass the caches.
    fn replay(
        &self,
        family: ColumnFamily,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        let scan = |range: KeyRange| {
            let rows = range.rows.min(limit.rows);
            self.scan(family, range.from, range.to, ScanLimit { rows, ..limit })
        };
        let scans: Vec<_> = ranges.into_iter().map(scan).collect();
        Box::pin(async move {
            let (mut rows, mut bytes) = (Vec::new(), 0_usize);
            for scan in scans {
                for (key, value) in scan.await? {
                    bytes = bytes.saturating_add(key.len() + value.len());
                    let is_full = rows.len() >= limit.rows || bytes > limit.bytes;
                    if is_full && !rows.is_empty() {
                        return Ok(rows);
                    }
                    rows.push((key, value));
                }
            }
            Ok(rows)
        })
    }

    /// Returns whether the free disk space is above the reserve. If not, new pushes are rejected, while
    /// replication and Raft continue to use the reserve.
    fn has_free_space(&self) -> bool;
}
