//! An in-memory storage port that simulates fsync latency and loses unsynced writes in a crash.

mod checksums;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;
use trunkline_ports::storage::{Change, Row, Verified};
use trunkline_ports::{Batch, ColumnFamily, DiskFill, ScanLimit, Storage, StorageError};
use trunkline_types::MutexExt as _;

use crate::bandwidth::Bandwidth;
use crate::process::SimulatedProcess;
use crate::random::Random;
use checksums::Checksums;
use rows::{Rows, Undo, apply, between, flipped, revert, take};

/// When a written batch becomes visible to reads. The port's contract allows both options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// As soon as `write` is called.
    #[default]
    AtOnce,
    /// Once the batch is durable.
    AtSync,
}

/// The kind of corruption to inject into a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The last bit of the value is flipped, and the storage layer does not detect it.
    Flipped,
    /// Reads that include the row fail with a corruption error.
    Unreadable,
    /// The row disappears.
    Lost,
}

/// A callback for each change that becomes durable.
type Watcher = Arc<dyn Fn(&Change) + Send + Sync>;

/// A handle to a simulated disk, valid for one incarnation of its process. Cheap to clone.
///
/// After [`MemoryStorage::crash`], this handle and its clones fail. [`MemoryStorage::reopen`] returns a
/// working one.
#[derive(Clone, Debug)]
pub struct MemoryStorage {
    disk: Arc<Mutex<Disk>>,
    generation: u64,
}

/// A batch that is written but not yet durable.
struct Pending {
    on_disk_at: Instant,
    batch: Batch,
    /// Reverts the batch if it is already visible to reads.
    undo: Vec<Undo>,
}

struct Disk {
    /// The rows visible to reads. With [`Visibility::AtOnce`], they include pending batches.
    rows: Rows,
    unreadable: BTreeSet<(&'static str, Bytes)>,
    checksums: Checksums,
    /// Batches that are not yet durable, in write order.
    pending: VecDeque<Pending>,
    visibility: Visibility,
    sync_latency: Duration,
    /// The bandwidths for writes and for reads of payloads, or `None` if they are unlimited.
    writes: Option<Bandwidth>,
    reads: Option<Bandwidth>,
    sync_starts: Option<Instant>,
    sync_ends: Option<Instant>,
    generation: u64,
    has_room: bool,
    fails_writes: bool,
    /// Number of calls of `reclaim_space`.
    reclaims: u64,
    /// The sum of the calls of `charge_replay`.
    charged_bytes: usize,
    fill: Option<DiskFill>,
    syncs: u64,
    watcher: Option<Watcher>,
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk")
            .field("opened", &self.generation)
            .field("syncs", &self.syncs)
            .finish_non_exhaustive()
    }
}

impl Default for MemoryStorage {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStorage {
    /// Creates an empty disk with no fsync latency.
    pub fn new() -> Self {
        let disk = Disk {
            rows: Rows::default(),
            unreadable: BTreeSet::new(),
            checksums: Checksums::default(),
            pending: VecDeque::new(),
            visibility: Visibility::AtOnce,
            sync_latency: Duration::ZERO,
            writes: None,
            reads: None,
            sync_starts: None,
            sync_ends: None,
            generation: 0,
            has_room: true,
            fails_writes: false,
            reclaims: 0,
            charged_bytes: 0,
            fill: None,
            syncs: 0,
            watcher: None,
        };
        Self { disk: Arc::new(Mutex::new(disk)), generation: 0 }
    }

    /// Sets the duration of an fsync. Writes that arrive during one fsync share the next. Tokio's clock has a
    /// resolution of 1 ms.
    #[must_use]
    pub fn with_sync_latency(self, latency: Duration) -> Self {
        self.disk.locked().sync_latency = latency;
        self
    }

    /// Limits the bandwidth of writes, and separately that of scans of payloads. Both are unlimited by default. Call this
    /// at most once.
    pub fn limit_bandwidth(&self, bytes_per_second: u64) {
        let mut disk = self.disk.locked();
        disk.writes = Some(Bandwidth::new(bytes_per_second));
        disk.reads = Some(Bandwidth::new(bytes_per_second));
    }

    /// Sets when written batches become visible to reads.
    #[must_use]
    pub fn with_visibility(self, visibility: Visibility) -> Self {
        self.disk.locked().visibility = visibility;
        self
    }

    /// Calls `watcher` for each change that becomes durable, at the latest during the next
    /// [`MemoryStorage::settle`]. The callback must not access this storage.
    pub fn watch_disk(&self, watcher: impl Fn(&Change) + Send + Sync + 'static) {
        self.disk.locked().watcher = Some(Arc::new(watcher));
    }

    /// Marks the batches whose fsync has completed by now as durable.
    pub fn settle(&self) {
        self.disk.locked().settle(Instant::now());
    }

    /// Sets whether the disk reports free space. Writes succeed either way.
    pub fn set_has_room(&self, has_room: bool) {
        self.disk.locked().has_room = has_room;
    }

    /// Makes all later writes fail, like those of a dead disk.
    pub fn fail_writes(&self) {
        self.disk.locked().fails_writes = true;
    }

    /// Sets the result of [`Storage::disk_fill`], which is initially unknown. A disk without room reports itself as full.
    pub fn set_fill(&self, fill: DiskFill) {
        self.disk.locked().fill = Some(fill);
    }

    /// Returns how often the storage was asked to reclaim the space of deleted payloads.
    pub fn reclaims(&self) -> u64 {
        self.disk.locked().reclaims
    }

    /// Returns the bytes from elsewhere that were counted toward the limit of replays. This storage has no such limit.
    pub fn charged_bytes(&self) -> usize {
        self.disk.locked().charged_bytes
    }

    /// Makes the storage crash when `process` stops.
    pub fn crash_with(&self, process: &SimulatedProcess, random: Random) {
        let storage = self.clone();
        process.on_end(move || storage.crash(&random));
    }

    /// Simulates a crash. Keeps all durable batches and a random prefix of the pending ones.
    pub fn crash(&self, random: &Random) {
        let mut disk = self.disk.locked();
        if disk.generation != self.generation {
            return;
        }
        disk.settle(Instant::now());
        let kept = usize::try_from(random.below(disk.pending.len() as u64 + 1)).unwrap_or(0);
        let mut batches = VecDeque::new();
        while let Some(pending) = disk.pending.pop_back() {
            revert(&mut disk.rows, &pending.batch, pending.undo);
            batches.push_front(pending.batch);
        }
        for batch in batches.into_iter().take(kept) {
            if disk.visibility == Visibility::AtOnce {
                apply(&mut disk.rows, &batch);
            }
            disk.mark_durable(batch);
        }
        (disk.sync_starts, disk.sync_ends) = (None, None);
        disk.generation += 1;
    }

    /// Returns a handle to the surviving data, for the next incarnation of the process.
    #[must_use]
    pub fn reopen(&self) -> Self {
        let generation = self.disk.locked().generation;
        Self { disk: self.disk.clone(), generation }
    }

    /// Returns an independent disk with a copy of the currently durable data, like a backup.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let mut disk = self.disk.locked();
        disk.settle(Instant::now());
        let other = Self::new().with_sync_latency(disk.sync_latency).with_visibility(disk.visibility);
        let mut rows = disk.rows.clone();
        for pending in disk.pending.iter().rev() {
            revert(&mut rows, &pending.batch, pending.undo.clone());
        }
        other.disk.locked().rows = rows;
        other.disk.locked().checksums = disk.checksums.clone();
        other
    }

    /// Corrupts the rows of `family` whose values contain `part`, until they are rewritten. Returns the
    /// number of affected rows. [`Storage::verify`] reports the payloads among them, unless they are [`Damage::Lost`].
    pub fn damage(&self, family: ColumnFamily, part: &[u8], damage: Damage) -> usize {
        let mut disk = self.disk.locked();
        disk.settle(Instant::now());
        let has = |value: &Bytes| value.windows(part.len()).any(|window| window == part);
        let rows = disk.rows.get(family.name).into_iter().flatten();
        let keys: Vec<Bytes> = rows.filter(|(_, value)| has(value)).map(|(key, _)| key.clone()).collect();
        for key in &keys {
            let Disk { rows, unreadable, checksums, .. } = &mut *disk;
            checksums.damage(family, key, damage);
            let rows = rows.entry(family.name).or_default();
            match damage {
                Damage::Flipped => drop(rows.get_mut(key).map(|value| *value = flipped(value))),
                Damage::Lost => drop(rows.remove(key)),
                Damage::Unreadable => drop(unreadable.insert((family.name, key.clone()))),
            }
        }
        keys.len()
    }

    /// Returns the number of payloads that [`MemoryStorage::damage`] has corrupted, and that were neither rewritten
    /// nor deleted since.
    pub fn damaged_payloads(&self) -> usize {
        let mut disk = self.disk.locked();
        disk.settle(Instant::now());
        disk.checksums.damaged()
    }

    /// Returns the number of fsyncs started so far.
    pub fn syncs(&self) -> u64 {
        self.disk.locked().syncs
    }

    /// Returns the number of rows in `family` that are visible to reads.
    pub fn len(&self, family: ColumnFamily) -> usize {
        let mut disk = self.disk.locked();
        disk.settle(Instant::now());
        disk.rows.get(family.name).map_or(0, BTreeMap::len)
    }

    /// Returns whether `family` has no rows that are visible to reads.
    pub fn is_empty(&self, family: ColumnFamily) -> bool {
        self.len(family) == 0
    }

    /// Returns `rows`, or a corruption error if one of them is unreadable.
    fn check_readable(&self, family: ColumnFamily, rows: Vec<Row>) -> Result<Vec<Row>, StorageError> {
        let unreadable = &self.disk.locked().unreadable;
        if unreadable.is_empty() {
            return Ok(rows);
        }
        match rows.iter().find(|(key, _)| unreadable.contains(&(family.name, key.clone()))) {
            Some((key, _)) => Err(StorageError::Corrupt(format!("{} {key:x}", family.name))),
            None => Ok(rows),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Rows) -> T) -> Result<T, StorageError> {
        let mut disk = self.disk.locked();
        if disk.generation != self.generation {
            return Err(crashed());
        }
        disk.settle(Instant::now());
        Ok(read(&disk.rows))
    }
}

impl Disk {
    /// Returns when a batch written now becomes durable: at the end of the first fsync that has not started
    /// yet.
    fn on_disk_at(&mut self, now: Instant) -> Instant {
        match (self.sync_starts, self.sync_ends) {
            (Some(starts), Some(ends)) if starts >= now && self.syncs > 0 => ends,
            (_, last) => {
                let starts = last.map_or(now, |last| last.max(now));
                let ends = starts + self.sync_latency;
                (self.sync_starts, self.sync_ends) = (Some(starts), Some(ends));
                self.syncs += 1;
                ends
            }
        }
    }

    fn settle(&mut self, now: Instant) {
        while self.pending.front().is_some_and(|pending| pending.on_disk_at <= now) {
            if let Some(pending) = self.pending.pop_front() {
                self.mark_durable(pending.batch);
            }
        }
    }

    fn mark_durable(&mut self, batch: Batch) {
        self.checksums.apply(&batch);
        if let Some(watcher) = &self.watcher {
            batch.changes.iter().for_each(|change| watcher(change));
        }
        if self.visibility == Visibility::AtSync {
            apply(&mut self.rows, &batch);
        }
    }
}

fn crashed() -> StorageError {
    StorageError::Failed("the process has crashed".to_owned())
}

impl Storage for MemoryStorage {
    fn write(&self, mut batch: Batch) -> BoxFuture<'static, Result<(), StorageError>> {
        for change in &mut batch.changes {
            if let Change::PutParts(family, key, parts) = change {
                *change = Change::Put(*family, key.clone(), parts.concat().into());
            }
        }
        let now = Instant::now();
        let mut disk = self.disk.locked();
        if disk.generation != self.generation {
            return std::future::ready(Err(crashed())).boxed();
        }
        if disk.fails_writes {
            return std::future::ready(Err(StorageError::Failed("fsync failed".to_owned()))).boxed();
        }
        disk.settle(now);
        let mut at = disk.on_disk_at(now);
        if let Some(writes) = &disk.writes {
            at = at.max(writes.reserve(batch.changes.iter().map(Change::bytes).sum()) + disk.sync_latency);
        }
        if !disk.unreadable.is_empty() {
            for change in &batch.changes {
                if let Change::Put(family, key, _) = change {
                    disk.unreadable.remove(&(family.name, key.clone()));
                }
            }
        }
        let undo = match disk.visibility {
            Visibility::AtOnce => apply(&mut disk.rows, &batch),
            Visibility::AtSync => Vec::new(),
        };
        if at <= now && disk.pending.is_empty() {
            disk.mark_durable(batch);
            return std::future::ready(Ok(())).boxed();
        }
        disk.pending.push_back(Pending { on_disk_at: at, batch, undo });
        drop(disk);
        let storage = self.clone();
        async move {
            tokio::time::sleep_until(at).await;
            storage.read(|_| ())
        }
        .boxed()
    }

    fn get(
        &self,
        family: ColumnFamily,
        key: Bytes,
    ) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        let row = |rows: &Rows| Some((key.clone(), rows.get(family.name)?.get(&key)?.clone()));
        let found =
            self.read(|rows| Vec::from_iter(row(rows))).and_then(|rows| self.check_readable(family, rows));
        std::future::ready(found.map(|rows| rows.into_iter().next().map(|(_, value)| value))).boxed()
    }

    fn scan(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        let found = self.read(|rows| {
            rows.get(family.name).map(|rows| take(between(rows, &from, &to), limit)).unwrap_or_default()
        });
        let found = found.and_then(|rows| self.check_readable(family, rows));
        let reads = if family.has_payloads { self.disk.locked().reads.clone() } else { None };
        async move {
            let rows = found?;
            let timer = reads.and_then(|reads| reads.timer(rows.iter().map(|(_, value)| value.len()).sum()));
            if let Some(timer) = timer {
                timer.await;
            }
            Ok(rows)
        }
        .boxed()
    }

    fn scan_reverse(
        &self,
        family: ColumnFamily,
        from: Bytes,
        to: Bytes,
        limit: ScanLimit,
    ) -> BoxFuture<'static, Result<Vec<Row>, StorageError>> {
        let found = self.read(|rows| {
            rows.get(family.name).map(|rows| take(between(rows, &from, &to).rev(), limit)).unwrap_or_default()
        });
        std::future::ready(found.and_then(|rows| self.check_readable(family, rows))).boxed()
    }

    fn verify(&self, cursor: Option<Bytes>) -> BoxFuture<'static, Result<Verified, StorageError>> {
        let verified = self.read(|_| ()).map(|()| self.disk.locked().checksums.verify(cursor.as_deref()));
        std::future::ready(verified).boxed()
    }

    fn charge_replay(&self, bytes: usize) {
        self.disk.locked().charged_bytes += bytes;
    }

    fn has_free_space(&self) -> bool {
        self.disk.locked().has_room
    }

    fn disk_fill(&self) -> Option<DiskFill> {
        let disk = self.disk.locked();
        let fill = disk.fill?;
        Some(if disk.has_room { fill } else { DiskFill { used_bytes: fill.capacity_bytes, ..fill } })
    }

    fn reclaim_space(&self) {
        self.disk.locked().reclaims += 1;
    }
}
