//! A [`Storage`] that writes one row per commit for the column families that change with every batch of records.
//!
//! With many topics, nearly every message is a batch of its own, and adds a row to each of the [`TABLES`]. The database
//! would index, flush and compact all of them. Instead, a row takes three steps:
//!
//! 1. The changes of one write become one row of [`keys::JOURNAL`], which is atomic with the rest of that write.
//! 2. Once they are durable, they are applied to a sorted [`Layer`] in memory. Reads merge it with the rows on disk.
//! 3. When the journal is full, a background task *packs* the layer into [`pages`], and then deletes the journal's rows.
//!
//! A start applies the journal to a new layer. The size of the journal thus bounds both the memory and the start time.
//!
//! **Invariant** (I3, I4, I6): the pages with the journal applied to them are the rows of all durable writes. No change
//! depends on the rows that it replaces, so this also holds if a crash has left a part of the journal packed.

mod layer;
mod pack;
mod pages;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::sync::Notify;
use trunkline_ports::storage::Row;
use trunkline_ports::{
    Batch, ColumnFamily, DiskFill, FreeSpace, KeyRange, ScanLimit, Storage, StorageError, Verified,
};
use trunkline_types::MutexExt as _;

use self::layer::{Commit, Layer, Layers};
use self::pack::Packer;
use self::pages::{Key, TABLES, Table};
use crate::disk::keys;
use crate::disk::rows::{self, RowScanner};

/// The bytes by which the journal can exceed its size while it is being packed. Writes then wait for the packing.
const HEADROOM_BYTES: usize = 16 << 20;
/// A journal that does not fill up is packed after this time, which frees its memory and the space of deleted rows.
const PACK_INTERVAL: Duration = Duration::from_secs(300);
/// The pause between two steps of packing. It spreads the CPU time, so that pushes do not wait behind it.
const PACK_PAUSE: Duration = Duration::from_millis(25);
/// The initial capacity of a row of the journal, which is enough for the index of about 15 batches.
const COMMIT_BYTES_MIN: usize = 4 << 10;

type Written = Shared<BoxFuture<'static, Result<(), StorageError>>>;

/// A write whose changes are not in a layer yet.
struct PendingWrite {
    number: u64,
    commit: Commit,
    written: Written,
}

/// The row of the journal for a [`Batch`] that is still growing. It takes rows without allocating their keys and values.
#[derive(Default)]
pub(crate) struct JournalRow {
    encoded: Vec<u8>,
    /// The number of leading changes of the batch that are known to belong to none of the [`TABLES`].
    checked: usize,
}

impl JournalRow {
    /// Has the effect of [`Batch::put`] on `batch`. `family` must be one of the [`TABLES`].
    pub(crate) fn put(&mut self, batch: &mut Batch, family: ColumnFamily, key: &[u8], value: &[u8]) {
        if self.encoded.is_empty() {
            self.encoded.reserve(COMMIT_BYTES_MIN);
        }
        self.take_from(batch);
        let table = Table::of(family).expect("the column family is journaled");
        layer::encode_put(&mut self.encoded, table, key, value);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// Moves the changes of the [`TABLES`] out of `batch`, so that they keep their order with those of [`Self::put`].
    fn take_from(&mut self, batch: &mut Batch) {
        let moved = batch.changes.extract_if(self.checked.., |change| {
            let Some(table) = Table::of(change.family()) else { return false };
            layer::encode(&mut self.encoded, table, change);
            true
        });
        moved.for_each(drop);
        self.checked = batch.changes.len();
    }
}

#[derive(Default)]
struct State {
    layers: Layers,
    /// In the order of their numbers.
    pending: VecDeque<PendingWrite>,
    /// The number of the latest commit in `layers`.
    applied: u64,
    is_pack_requested: bool,
}

struct Journal {
    disk: Arc<dyn Storage>,
    /// The size of the journal at which it is packed.
    max_bytes: usize,
    state: Mutex<State>,
    pack_due: Notify,
    packed: Notify,
}

/// The rows of a message store, as its components read and write them. Cheap to clone.
///
/// The storage below keeps the index in a journal and in pages, so it must not be read directly.
#[derive(Clone)]
pub struct JournaledStorage(Arc<Journal>);

impl fmt::Debug for JournaledStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JournaledStorage").field("max_bytes", &self.0.max_bytes).finish_non_exhaustive()
    }
}

impl JournaledStorage {
    /// Reads the journal of `disk`, which is full at `max_bytes`. Writes nothing.
    ///
    /// # Errors
    /// Returns a [`StorageError`] if the journal is unreadable.
    pub async fn open(disk: Arc<dyn Storage>, max_bytes: usize) -> Result<Self, StorageError> {
        let (mut state, mut journal) = (State::default(), RowScanner::new(keys::JOURNAL));
        while let Some((key, value)) = journal.next(&*disk).await? {
            // A missing commit would silently leave outdated rows.
            let is_next = |number: &u64| state.applied == 0 || *number == state.applied + 1;
            let row = keys::decode_journal_key(&key).filter(is_next).zip(Commit::decode(value));
            let (number, commit) = row.ok_or_else(|| rows::corrupt(keys::JOURNAL.name))?;
            state.layers.active.apply(&commit);
            state.applied = number;
        }
        let (pack_due, packed) = (Notify::new(), Notify::new());
        Ok(Self(Arc::new(Journal { disk, max_bytes, state: Mutex::new(state), pack_due, packed })))
    }

    /// Like [`Storage::write`], for a batch of which `row` has a part.
    pub(crate) fn write_with(
        &self,
        mut batch: Batch,
        mut row: JournalRow,
    ) -> BoxFuture<'static, Result<(), StorageError>> {
        row.take_from(&mut batch);
        if row.is_empty() {
            return self.0.disk.write(batch);
        }
        let (number, written) = self.0.start_write(batch, Commit::new(row.encoded));
        let journal = self.0.clone();
        Box::pin(async move {
            journal.finish_write(number, written).await?;
            journal.wait_for_headroom().await;
            Ok(())
        })
    }

    /// Packs the journal whenever that is due. Returns only if the storage fails.
    pub(crate) async fn keep_packing(&self) -> StorageError {
        loop {
            let _ = tokio::time::timeout(PACK_INTERVAL, self.0.wait_until_pack_due()).await;
            if let Err(error) = self.0.pack().await {
                return error;
            }
        }
    }
}

impl Journal {
    /// Starts the write of `batch` with `commit` as its row of the journal. Returns the number of that row.
    fn start_write(&self, mut batch: Batch, commit: Commit) -> (u64, Written) {
        // The lock keeps the numbers in the order of the writes.
        let mut state = self.state.locked();
        let number = state.applied + state.pending.len() as u64 + 1;
        batch.put(keys::JOURNAL, keys::journal_key(number), commit.value());
        let written = self.disk.write(batch).shared();
        state.pending.push_back(PendingWrite { number, commit, written: written.clone() });
        (number, written)
    }

    /// Waits until the commit `number` is durable, and makes it and all earlier ones visible to reads.
    async fn finish_write(&self, number: u64, written: Written) -> Result<(), StorageError> {
        written.await?;
        let mut state = self.state.locked();
        while let Some(write) = state.pending.pop_front_if(|write| write.number <= number) {
            state.layers.active.apply(&write.commit);
            state.applied = write.number;
        }
        if state.layers.active.bytes() >= self.max_bytes {
            self.pack_due.notify_one();
        }
        Ok(())
    }

    /// Waits for the writes in flight that change any of `ranges` and are already visible on disk. The caller may have read
    /// their rows in another column family, and relies on batches being atomic. Other writes must not block it, because they
    /// can wait for disk space.
    async fn finish_writes_to(&self, table: Table, ranges: &[Range<Key>]) -> Result<(), StorageError> {
        let mut writes: Vec<(u64, Written)> = {
            let state = self.state.locked();
            let writes = state.pending.iter().filter(|write| write.commit.changes_any(table, ranges));
            writes.map(|write| (write.number, write.written.clone())).collect()
        };
        while let Some((number, written)) = writes.pop() {
            if self.disk.get(keys::JOURNAL, keys::journal_key(number)).await?.is_some() {
                return self.finish_write(number, written).await;
            }
        }
        Ok(())
    }

    async fn wait_for_headroom(&self) {
        loop {
            let packed = self.packed.notified();
            if self.state.locked().layers.bytes() <= self.max_bytes.saturating_add(HEADROOM_BYTES) {
                return;
            }
            packed.await;
        }
    }

    async fn wait_until_pack_due(&self) {
        while !self.is_pack_due() {
            self.pack_due.notified().await;
        }
    }

    fn is_pack_due(&self) -> bool {
        let state = self.state.locked();
        state.is_pack_requested || state.layers.active.bytes() >= self.max_bytes
    }

    /// Writes all durable commits to pages, and deletes them from the journal. Only one call may run at a time.
    async fn pack(&self) -> Result<(), StorageError> {
        let (layer, last): (Arc<Layer>, u64) = {
            let mut state = self.state.locked();
            state.is_pack_requested = false;
            (state.layers.freeze(), state.applied)
        };
        if layer.bytes() == 0 {
            return Ok(());
        }
        for table in TABLES {
            let mut packer = Packer::new(&*self.disk, table, layer.changes(table));
            while packer.step().await? {
                let may_pause = self.state.locked().layers.active.bytes() < self.max_bytes / 4;
                if may_pause {
                    tokio::time::sleep(PACK_PAUSE).await;
                }
            }
        }
        let mut batch = Batch::new();
        batch.delete_range(keys::JOURNAL, keys::journal_key(0), keys::journal_key(last + 1));
        self.disk.write(batch).await?;
        self.state.locked().layers.drop_frozen();
        self.packed.notify_waiters();
        Ok(())
    }

    async fn scan(
        self: Arc<Self>,
        table: Table,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> Result<Vec<Row>, StorageError> {
        let keys = Vec::from_iter(ranges.iter().map(|range| table.keys(&range.from, &range.to)));
        self.finish_writes_to(table, &keys).await?;
        let rows_max = Vec::from_iter(ranges.iter().map(|range| range.rows.min(limit.rows)));
        let ranges = Vec::from_iter(keys.into_iter().zip(rows_max));
        Ok(within(scan::forward(&*self, table, &ranges).await?, limit))
    }

    async fn scan_reverse(
        self: Arc<Self>,
        table: Table,
        keys: Range<Key>,
        limit: ScanLimit,
    ) -> Result<Vec<Row>, StorageError> {
        self.finish_writes_to(table, std::slice::from_ref(&keys)).await?;
        Ok(within(scan::backward(&*self, table, keys, limit.rows).await?, limit))
    }
}

impl scan::Source for Journal {
    fn disk(&self) -> &dyn Storage {
        &*self.disk
    }

    fn with_layers<T>(&self, read: impl FnOnce(&Layers) -> T) -> T {
        let mut state = self.state.locked();
        state.layers.active.sort();
        read(&state.layers)
    }
}

/// Returns the leading rows that fit into `limit`.
fn within(mut rows: Vec<Row>, limit: ScanLimit) -> Vec<Row> {
    let mut bytes = 0;
    let excess = rows.iter().position(|(key, value)| {
        bytes += key.len() + value.len();
        bytes > limit.bytes
    });
    rows.truncate(excess.map_or(limit.rows, |excess| excess.max(1).min(limit.rows)));
    rows
}

impl Storage for JournaledStorage {
    fn write(&self, batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        self.write_with(batch, JournalRow::default())
    }

    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        if Table::of(family).is_none() {
            return self.0.disk.get(family, key);
        }
        let after = Bytes::from([&key[..], &[0]].concat());
        let rows = self.scan(family, key, after, ScanLimit::rows(1));
        rows.map_ok(|mut rows| rows.pop().map(|(_, value)| value)).boxed()
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match Table::of(family) {
            Some(_) => self.scan_ranges(family, vec![KeyRange { from, to, rows: limit.rows }], limit),
            None => self.0.disk.scan(family, from, to, limit),
        }
    }

    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match Table::of(family) {
            Some(table) => self.0.clone().scan_reverse(table, table.keys(&from, &to), limit).boxed(),
            None => self.0.disk.scan_reverse(family, from, to, limit),
        }
    }

    fn scan_ranges(
        &self,
        family: ColumnFamily,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match Table::of(family) {
            Some(table) => self.0.clone().scan(table, ranges, limit).boxed(),
            None => self.0.disk.scan_ranges(family, ranges, limit),
        }
    }

    fn replay(
        &self,
        family: ColumnFamily,
        ranges: Vec<KeyRange>,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        match Table::of(family) {
            Some(_) => self.scan_ranges(family, ranges, limit),
            None => self.0.disk.replay(family, ranges, limit),
        }
    }

    fn admit_replay(&self) -> BoxFuture<'static, Result<usize, StorageError>> {
        self.0.disk.admit_replay()
    }

    fn charge_replay(&self, bytes: usize) {
        self.0.disk.charge_replay(bytes);
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        self.0.disk.verify(cursor)
    }

    fn has_free_space(&self) -> bool {
        self.0.disk.has_free_space()
    }

    fn free_space(&self) -> FreeSpace {
        self.0.disk.free_space()
    }

    fn disk_fill(&self) -> Option<DiskFill> {
        self.0.disk.disk_fill()
    }

    fn reclaim_space(&self) {
        self.0.state.locked().is_pack_requested = true;
        self.0.pack_due.notify_one();
        self.0.disk.reclaim_space();
    }

    fn relax_reclaiming(&self, below_percent: u8) {
        self.0.disk.relax_reclaiming(below_percent);
    }
}
