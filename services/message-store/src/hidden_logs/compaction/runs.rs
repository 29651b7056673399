//! The sorted, immutable runs of a key index, in the column family [`keys::KEY_BLOCKS`].
//!
//! ```text
//! key    run number, last entry of the block (`Entry::MAX` in the last block)
//! value  checksum of the rest, last entry of the previous block (`Entry::MIN` in the first block), entries
//! ```
//!
//! Every read detects a missing block, because a compaction that sees a tombstone but not the earlier messages of its key
//! would make them current again.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::task::yield_now;
use trunkline_ports::storage::Row;
use trunkline_ports::{Batch, KeyRange, ScanLimit, Storage, StorageError};
use trunkline_types::{Incarnation, MutexExt as _, checksum};

use crate::disk::{keys, rows};
use crate::hidden_logs::compaction::budget::is_paced;
use crate::hidden_logs::compaction::entry::{Entry, KeyHash};

const BLOCK_ENTRIES: usize = 256;
/// The number of blocks per read of a whole run.
const READ_BLOCKS: usize = 16;
/// The number of blocks per write.
const WRITE_BLOCKS: usize = 128;
/// The same within the budget. Pushes wait for the fsync of such a write.
const PACED_WRITE_BLOCKS: usize = 16;
/// About this many entries are sorted or merged before other tasks run.
pub(super) const SLICE_ENTRIES: usize = 2_048;

/// The runs of all indexes of a store.
pub(super) struct RunStore {
    pub(super) storage: Arc<dyn Storage>,
    /// The first run number of this incarnation. The key of a payload must never be used again.
    first_number: u128,
    created: AtomicU64,
    /// The numbers of the runs that have been dropped, and are still on disk.
    unused: Mutex<Vec<u128>>,
}

impl RunStore {
    pub(super) fn new(storage: Arc<dyn Storage>, incarnation: Incarnation) -> Arc<Self> {
        let first_number = u128::from(incarnation.counter) << 64;
        Arc::new(Self { storage, first_number, created: AtomicU64::new(0), unused: Mutex::default() })
    }

    /// Returns a run that is on disk already.
    pub(super) fn open(self: &Arc<Self>, number: u128, entries: u64) -> Run {
        Run { store: self.clone(), number, entries, is_corrupt: AtomicBool::new(false) }
    }

    /// Starts a new run.
    pub(super) fn create(self: &Arc<Self>) -> RunWriter {
        let number = self.first_number + u128::from(self.created.fetch_add(1, Ordering::Relaxed));
        RunWriter { run: self.open(number, 0), previous: Entry::MIN, block: Vec::new(), batch: Batch::new() }
    }

    /// Adds the deletion of the dropped runs to `batch`.
    pub(super) fn delete_unused(&self, batch: &mut Batch) {
        for number in self.unused.locked().drain(..) {
            batch.delete_range(keys::KEY_BLOCKS, run_key(number), run_key(number + 1));
        }
    }

    /// Deletes the runs of earlier incarnations, except those in `listed`.
    pub(super) async fn delete_unlisted(&self, mut listed: Vec<u128>) -> Result<(), StorageError> {
        listed.retain(|number| *number < self.first_number);
        listed.push(self.first_number);
        listed.sort_unstable();
        let (mut batch, mut next) = (Batch::new(), 0);
        for number in listed {
            if next < number {
                let (from, to) = (run_key(next), run_key(number));
                let found =
                    self.storage.scan(keys::KEY_BLOCKS, from.clone(), to.clone(), ScanLimit::rows(1)).await;
                if !found.is_ok_and(|blocks| blocks.is_empty()) {
                    batch.delete_range(keys::KEY_BLOCKS, from, to);
                }
            }
            next = number + 1;
        }
        if batch.is_empty() { Ok(()) } else { self.storage.write(batch).await }
    }
}

fn run_key(number: u128) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

/// A run, whose blocks are deleted some time after this value is dropped.
pub(super) struct Run {
    store: Arc<RunStore>,
    pub(super) number: u128,
    pub(super) entries: u64,
    is_corrupt: AtomicBool,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.store.unused.locked().push(self.number);
    }
}

struct Block {
    previous: Entry,
    entries: Vec<Entry>,
    last: Entry,
}

impl Block {
    fn decode((key, value): &Row) -> Option<Self> {
        let last = Entry::decode(key.last_chunk()?);
        let (sum, content) = value.split_first_chunk()?;
        let (previous, entries) = content.as_chunks::<{ Entry::BYTES }>().0.split_first()?;
        let entries = Vec::from_iter(entries.iter().map(Entry::decode));
        let is_intact = u64::from_be_bytes(*sum) == checksum(content)
            && (last == Entry::MAX || entries.last() == Some(&last));
        is_intact.then(|| Self { previous: Entry::decode(previous), entries, last })
    }
}

impl Run {
    pub(super) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Relaxed)
    }

    /// Marks the run as corrupt if the block with `key` belongs to it.
    pub(super) fn on_corrupt_block(&self, key: &[u8]) {
        self.is_corrupt.fetch_or(key.starts_with(&self.number.to_be_bytes()), Ordering::Relaxed);
    }

    /// Returns the entry of `hash` with the highest ID. Reads one block.
    pub(super) async fn find(&self, hash: KeyHash) -> Result<Option<Entry>, StorageError> {
        let bound = hash.lower_bound();
        let (from, to) = (self.block_key(bound), run_key(self.number + 1));
        let read = self.store.storage.scan(keys::KEY_BLOCKS, from, to, ScanLimit::rows(1)).await;
        let block = self.decode(read)?.pop().filter(|block| block.previous <= bound);
        let entries = block.ok_or_else(|| self.corrupt())?.entries;
        let first = entries.get(entries.partition_point(|entry| *entry < bound));
        Ok(first.copied().filter(|entry| entry.hash() == hash))
    }

    /// Reads the blocks that follow the one that ends with `previous`. Returns their entries, and the end of the last one.
    async fn read_after(&self, mut previous: Entry) -> Result<(Vec<Entry>, Entry), StorageError> {
        let from = [&self.block_key(previous)[..], &[0]].concat().into();
        let range = KeyRange { from, to: run_key(self.number + 1), rows: READ_BLOCKS };
        let read =
            self.store.storage.replay(keys::KEY_BLOCKS, vec![range], ScanLimit::rows(READ_BLOCKS)).await;
        let mut entries = Vec::new();
        for block in self.decode(read)? {
            if block.previous != previous {
                return Err(self.corrupt());
            }
            previous = block.last;
            entries.extend(block.entries);
        }
        Ok((entries, previous))
    }

    /// Returns at least one block.
    fn decode(&self, read: Result<Vec<Row>, StorageError>) -> Result<Vec<Block>, StorageError> {
        let blocks: Option<Vec<Block>> = match read {
            Ok(rows) => rows.iter().map(Block::decode).collect(),
            Err(StorageError::Corrupt(_)) => None,
            Err(error) => return Err(error),
        };
        blocks.filter(|blocks| !blocks.is_empty()).ok_or_else(|| self.corrupt())
    }

    fn corrupt(&self) -> StorageError {
        self.is_corrupt.store(true, Ordering::Relaxed);
        rows::corrupt(keys::KEY_BLOCKS.name)
    }

    fn block_key(&self, last: Entry) -> Bytes {
        let mut key = self.number.to_be_bytes().to_vec();
        last.encode(&mut key);
        key.into()
    }
}

/// Writes a run. Dropping it deletes what it has written.
pub(super) struct RunWriter {
    run: Run,
    previous: Entry,
    block: Vec<Entry>,
    batch: Batch,
}

impl RunWriter {
    /// Appends ascending entries.
    pub(super) async fn append(&mut self, entries: &[Entry]) -> Result<(), StorageError> {
        let write_blocks = if is_paced() { PACED_WRITE_BLOCKS } else { WRITE_BLOCKS };
        for &entry in entries {
            self.block.push(entry);
            if self.block.len() == BLOCK_ENTRIES {
                self.end_block(entry);
            }
            if self.batch.changes.len() >= write_blocks {
                self.run.store.storage.write(std::mem::take(&mut self.batch)).await?;
            }
        }
        Ok(())
    }

    /// Returns the run once it is durable.
    pub(super) async fn finish(mut self) -> Result<Arc<Run>, StorageError> {
        self.end_block(Entry::MAX);
        self.run.store.storage.write(self.batch).await?;
        Ok(Arc::new(self.run))
    }

    fn end_block(&mut self, last: Entry) {
        self.run.entries += self.block.len() as u64;
        let mut value = Vec::with_capacity(8 + (self.block.len() + 1) * Entry::BYTES);
        value.extend_from_slice(&[0; 8]);
        std::mem::replace(&mut self.previous, last).encode(&mut value);
        self.block.drain(..).for_each(|entry| entry.encode(&mut value));
        let sum = checksum(&value[8..]);
        value[..8].copy_from_slice(&sum.to_be_bytes());
        self.batch.put(keys::KEY_BLOCKS, self.run.block_key(last), value);
    }
}

/// The part of a run that has been read, and not yet returned.
struct Cursor {
    /// `None` for entries that were in memory from the start.
    run: Option<Arc<Run>>,
    entries: VecDeque<Entry>,
    /// The end of the last block that was read, or `Entry::MAX` without a run.
    last: Entry,
}

/// Reads the entries of several runs in ascending order, with a few blocks of each in memory.
pub(super) struct Merge {
    cursors: Vec<Cursor>,
}

impl Merge {
    pub(super) fn new(runs: &[Arc<Run>]) -> Self {
        let cursor =
            |run: &Arc<Run>| Cursor { run: Some(run.clone()), entries: VecDeque::new(), last: Entry::MIN };
        Self { cursors: runs.iter().map(cursor).collect() }
    }

    /// Adds up to [`SLICE_ENTRIES`] entries in any order. Call it before [`Self::next`] has returned any.
    pub(super) async fn add(&mut self, mut part: Vec<Entry>) {
        part.sort_unstable();
        self.cursors.push(Cursor { run: None, entries: part.into(), last: Entry::MAX });
        yield_now().await;
    }

    /// Returns the next few thousand entries, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>, StorageError> {
        let (mut entries, share) = (Vec::new(), SLICE_ENTRIES / self.cursors.len().max(1));
        while entries.len() < SLICE_ENTRIES {
            let (start, mut bound) = (entries.len(), Entry::MAX);
            for cursor in &mut self.cursors {
                if let Some(run) = &cursor.run
                    && cursor.entries.is_empty()
                    && cursor.last != Entry::MAX
                {
                    let (read, last) = run.read_after(cursor.last).await?;
                    (cursor.entries, cursor.last) = (read.into(), last);
                }
                bound = bound.min(cursor.entries.get(share).copied().unwrap_or(cursor.last));
            }
            for cursor in &mut self.cursors {
                let count = cursor.entries.partition_point(|entry| *entry <= bound);
                entries.extend(cursor.entries.drain(..count));
            }
            // The stable sort merges the parts that are sorted already.
            entries[start..].sort();
            if bound == Entry::MAX {
                break;
            }
        }
        if entries.is_empty() {
            return Ok(None);
        }
        yield_now().await;
        Ok(Some(entries))
    }
}
