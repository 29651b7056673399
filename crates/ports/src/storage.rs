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
    /// Whether the values are payloads, which are stored in segment files outside the database and are not cached.
    /// [`Storage`] lists the rules for them.
    pub has_payloads: bool,
    /// Whether writing a value turns on the rate limit of [`Storage::replay`].
    pub limits_replays: bool,
    /// Whether a [`Storage::replay`] yields as soon as work waits for a core, and not only when the node is congested.
    pub yields_early: bool,
    /// The length in bytes of the key prefix that groups related rows, or 0 for none. A scan within one
    /// prefix skips the files that have no key with that prefix.
    pub prefix: u8,
    /// Whether every key is in a Bloom filter, which speeds up [`Storage::get`] and takes 10 bits of memory per row.
    pub has_filter: bool,
    /// The expected access pattern.
    pub access: AccessPattern,
}

/// The access pattern that a column family is optimized for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessPattern {
    /// No particular pattern.
    Any,
    /// Keys with the same prefix are mostly written in ascending order. Payloads with the same prefix are read
    /// together, so the storage keeps them close on disk.
    Appended {
        /// The length of the prefix in bytes.
        prefix: u8,
    },
}

impl ColumnFamily {
    /// Returns a column family for small values.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            has_payloads: false,
            limits_replays: false,
            yields_early: false,
            prefix: 0,
            has_filter: false,
            access: AccessPattern::Any,
        }
    }

    /// Returns a column family for large, immutable values, such as the payloads of messages.
    ///
    /// Unlike other values, these are written to append-only segment files outside the database, are not cached, and
    /// are deleted in the background. A key has at most 255 bytes, and must always have the same value.
    pub const fn for_payloads(name: &'static str) -> Self {
        Self { has_payloads: true, limits_replays: true, ..Self::new(name) }
    }

    /// Declares that no client waits for these payloads, so writing them does not limit the rate of replays.
    #[must_use]
    pub const fn in_background(self) -> Self {
        Self { limits_replays: false, ..self }
    }

    /// Declares that a replay of this family restores no redundancy, so it can [yield early](Self::yields_early).
    #[must_use]
    pub const fn yielding_early(self) -> Self {
        Self { yields_early: true, ..self }
    }

    /// Adds a Bloom filter. It helps only if [`Storage::get`] is called often; scans do not use it.
    #[must_use]
    pub const fn with_filter(self) -> Self {
        Self { has_filter: true, ..self }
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
    /// Like [`Self::Put`], with the concatenation of the parts as the value. The parts of a payload are written without
    /// being copied.
    PutParts(ColumnFamily, Bytes, Vec<Bytes>),
    /// Deletes a key.
    Delete(ColumnFamily, Bytes),
    /// Deletes the keys in `[from, to)`.
    DeleteRange(ColumnFamily, Bytes, Bytes),
}

impl Change {
    /// Returns the column family that is changed.
    pub fn family(&self) -> ColumnFamily {
        let (Self::Put(family, ..)
        | Self::PutParts(family, ..)
        | Self::Delete(family, _)
        | Self::DeleteRange(family, ..)) = self;
        *family
    }

    /// Returns the size of the keys and the value.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put(_, key, other) | Self::DeleteRange(_, key, other) => key.len() + other.len(),
            Self::PutParts(_, key, parts) => key.len() + parts.iter().map(Bytes::len).sum::<usize>(),
            Self::Delete(_, key) => key.len(),
        }
    }

    /// Returns whether the change sets a key.
    pub fn is_put(&self) -> bool {
        matches!(self, Self::Put(..) | Self::PutParts(..))
    }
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

    /// Sets `key` to the concatenation of `parts`.
    pub fn put_parts(&mut self, family: ColumnFamily, key: impl Into<Bytes>, parts: Vec<Bytes>) {
        self.changes.push(Change::PutParts(family, key.into(), parts));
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

/// A range of keys, with a limit on its rows, for [`Storage::scan_ranges`] and [`Storage::replay`].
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

/// The result of one call of [`Storage::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of bytes that were read.
    pub bytes: u64,
    /// The keys of payloads that are corrupt or unreadable. Writing such a key again repairs it.
    pub corrupt: Vec<(ColumnFamily, Bytes)>,
    /// An estimate of the bytes that the rest of the pass will read.
    pub remaining_bytes: u64,
    /// Where the pass continues, or `None` if it is complete. The cursor stays valid across restarts.
    pub next: Option<Bytes>,
}

/// How full the file system of a [`Storage`] is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskFill {
    /// The bytes in use, including the data of other programs.
    pub used_bytes: u64,
    /// The used bytes plus those that this process can still write.
    pub capacity_bytes: u64,
}

/// The free space of the file system of a [`Storage`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// The free bytes, including the reserve.
    pub bytes: u64,
    /// The bytes that callers must not fill with messages, because indexing and deleting them needs space too.
    pub reserve: u64,
}

/// The persistent key-value store of one node.
///
/// - Batches are atomic, and are applied in the order of the calls to `write`.
/// - The future of `write` resolves when the batch and all earlier batches are fsynced. Concurrent batches share
///   one fsync. Dropping the future does not cancel the write.
/// - A read sees every batch whose `write` has resolved, and possibly later ones.
/// - After a crash, the store contains a prefix of the batches that includes all resolved ones.
///
/// Payloads ([`ColumnFamily::for_payloads`]) have two more rules, which let the storage move and delete them in the
/// background:
///
/// - A key always has the same value. It is written again only to repair it.
/// - A deletion is durable with its batch, but reads may return the deleted payloads for some time. A payload that is
///   written to a deleted key may be deleted too, even much later.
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
    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>>;

    /// Reads the next few megabytes of the stored data from disk, and checks them against their checksums.
    ///
    /// A *pass* starts with the cursor `None` and continues with [`Verified::next`]. It covers all data that existed
    /// when it started. The caller sets the pace. A cursor that the storage does not understand starts a new pass.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] if a row that is not a payload is corrupt, which cannot be repaired in place.
    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>>;

    /// Like [`Self::scan_ranges`], for bulk reads of old data. Replays queue behind each other, yield to other
    /// operations, and bypass the caches.
    fn replay(
        &self,
        family: ColumnFamily,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        self.scan_ranges(family, ranges, limit)
    }

    /// Waits like a [`Self::replay`], for one that reads from an object store instead. Returns the number of bytes that it may
    /// read. The caller then calls [`Self::charge_replay`].
    fn admit_replay(&self) -> BoxFuture<'static, Result<usize, StorageError>> {
        Box::pin(async { Ok(usize::MAX) })
    }

    /// Counts the bytes of an [admitted](Self::admit_replay) replay toward the limit that all replays share.
    fn charge_replay(&self, _bytes: usize) {}

    /// Returns the rows of several key ranges, in the order of the ranges, until `limit` is reached. This costs much less
    /// than a scan of each range, above all if they are in ascending order.
    fn scan_ranges(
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

    /// Returns whether the free disk space is above the reserve. Writes also succeed below it, and wait if the disk has
    /// no space at all.
    fn has_free_space(&self) -> bool;

    /// Returns the free space after all writes that have resolved.
    fn free_space(&self) -> FreeSpace {
        FreeSpace { bytes: if self.has_free_space() { u64::MAX } else { 0 }, reserve: 0 }
    }

    /// Returns the result of the latest check of the file system, or `None` if the storage has none.
    fn disk_fill(&self) -> Option<DiskFill> {
        None
    }

    /// Starts to give the space of the payloads that have been deleted so far back to the file system, even if it is too
    /// little for the storage to reclaim by itself. The work runs in the background, and ends early at a restart.
    fn reclaim_space(&self) {}

    /// Lets the storage keep more deleted payloads than usual while the disk is less than `below_percent` full, so that it copies
    /// fewer of the others. Use it if most payloads are deleted soon, but at different times. 0, the default, never does.
    fn relax_reclaiming(&self, _below_percent: u8) {}
}
