//! The table of a database's segments, with the live bytes of each.
//!
//! *Log segments* have even numbers, and are written by commits. *Sorted segments* have odd numbers, and are written
//! by the cleaner. Each segment has up to three rows in RocksDB, so that the log and the cleaner never write the same row:
//! [`Written`], the number of its payload bytes that are dead, and the time since which it has had deleted data.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rocksdb::{DB, IteratorMode, WriteBatch, WriteOptions};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use trunkline_ports::ColumnFamily;
use trunkline_types::{MutexExt as _, hash64};

/// (segment, [`WRITTEN`], [`DEAD`] or [`UNERASED`]) → a part of the segment's state.
pub(super) const SEGMENTS: ColumnFamily = ColumnFamily::new("storage-segments");
/// Frame index → the [`Deletions`] of that commit, until the cleaner has applied them.
pub(super) const DELETIONS: ColumnFamily = ColumnFamily::new("storage-deletions");
const WRITTEN: u8 = 0;
const DEAD: u8 = 1;
const UNERASED: u8 = 2;

/// The deletions of payloads in one commit.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Deletions {
    /// The wall-clock time of the commit in milliseconds. It is in the log, so a crash does not postpone the erasure.
    pub(super) at_ms: u64,
    pub(super) ranges: Vec<Deletion>,
}

/// A range of payloads to delete.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Deletion {
    pub(super) tag: u8,
    pub(super) from: Vec<u8>,
    /// Exclusive.
    pub(super) to: Vec<u8>,
}

/// The counters of the data that has been appended to a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Written {
    /// The size of the file, without preallocated zeros.
    pub(super) bytes: u32,
    /// The part of `bytes` that is payloads and their entries.
    pub(super) payload_bytes: u64,
    pub(super) payloads: u64,
    /// The number of seeks that sorting the segment would save a reader of all its payloads in key order.
    pub(super) seeks: u64,
    /// The index of the log's latest frame, in this segment or an earlier one. 0 in a sorted segment.
    pub(super) last_frame: u64,
}

/// The state of one segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segment {
    pub(super) written: Written,
    /// The part of [`Written::payload_bytes`] that was deleted or moved. A payload that was replaced by a repair is
    /// not counted, so this is a lower bound.
    pub(super) dead_bytes: u64,
    /// The wall-clock time in milliseconds since which the file has had a dead or corrupt payload.
    pub(super) unerased_since_ms: Option<u64>,
    /// Some frames are unreadable, so the segment should be rewritten. Not persisted.
    pub(super) is_damaged: bool,
    /// Set if the segment has corrupt payloads, which the cleaner cannot move: when to try again, and the delay
    /// that led to that time. Not persisted.
    pub(super) retry: Option<(Instant, Duration)>,
}

impl Segment {
    /// Returns an upper bound of the bytes that are in use.
    pub(super) fn live_bytes(&self) -> u64 {
        self.written.payload_bytes.checked_sub(self.dead_bytes).expect("a payload dies only once")
    }
}

/// The segments of a database by number. A segment leaves the table before its file is deleted.
#[derive(Debug, Default)]
pub(super) struct SegmentTable(Mutex<BTreeMap<u32, Segment>>);

impl SegmentTable {
    /// Reads the table from its rows. Returns `None` if a row is malformed.
    pub(super) fn load(database: &DB) -> Result<Option<Self>, rocksdb::Error> {
        let mut segments = BTreeMap::<u32, Segment>::new();
        for row in database.iterator_cf(handle(database, SEGMENTS), IteratorMode::Start) {
            let (key, value) = row?;
            let decoded = key.split_first_chunk().and_then(|(number, kind)| {
                let segment = segments.entry(u32::from_be_bytes(*number)).or_default();
                match kind {
                    [WRITTEN] => postcard::from_bytes(&value).map(|written| segment.written = written).ok(),
                    [DEAD] => postcard::from_bytes(&value).map(|bytes| segment.dead_bytes = bytes).ok(),
                    [UNERASED] => {
                        postcard::from_bytes(&value).map(|ms| segment.unerased_since_ms = Some(ms)).ok()
                    }
                    _ => None,
                }
            });
            if decoded.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(Self(Mutex::new(segments))))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, Segment>> {
        self.0.locked()
    }

    /// Writes `batch` together with the segment's new state. The table changes first, so that it contains every
    /// segment that a location refers to.
    pub(super) fn write_appended(
        &self,
        database: &DB,
        mut batch: WriteBatch,
        segment: u32,
        written: Written,
    ) -> Result<(), rocksdb::Error> {
        self.lock().entry(segment).or_default().written = written;
        batch.put_cf(handle(database, SEGMENTS), key(segment, WRITTEN), encode(&written));
        write(database, batch)
    }

    /// Adds a sorted segment that no location refers to yet.
    pub(super) fn insert_unused(
        &self,
        database: &DB,
        segment: u32,
        written: Written,
        now_ms: u64,
    ) -> Result<(), rocksdb::Error> {
        let (mut batch, dead_bytes) = (WriteBatch::new(), written.payload_bytes);
        batch.put_cf(handle(database, SEGMENTS), key(segment, DEAD), encode(&dead_bytes));
        batch.put_cf(handle(database, SEGMENTS), key(segment, UNERASED), encode(&now_ms));
        let unused = Segment { written, dead_bytes, unerased_since_ms: Some(now_ms), ..Segment::default() };
        self.lock().insert(segment, unused);
        self.write_appended(database, batch, segment, written)
    }

    /// Writes `batch` together with the given changes of dead bytes, which happened at `at_ms`.
    pub(super) fn write_dead(
        &self,
        database: &DB,
        mut batch: WriteBatch,
        changes: BTreeMap<u32, i64>,
        at_ms: u64,
    ) -> Result<(), rocksdb::Error> {
        for (number, change) in changes {
            if let Some(segment) = self.lock().get_mut(&number) {
                segment.dead_bytes = segment.dead_bytes.strict_add_signed(change);
                batch.put_cf(handle(database, SEGMENTS), key(number, DEAD), encode(&segment.dead_bytes));
                let since_ms = segment.unerased_since_ms.unwrap_or(at_ms).min(at_ms);
                segment.unerased_since_ms = (segment.dead_bytes > 0).then_some(since_ms);
                if segment.dead_bytes > 0 {
                    batch.put_cf(handle(database, SEGMENTS), key(number, UNERASED), encode(&since_ms));
                } else {
                    batch.delete_cf(handle(database, SEGMENTS), key(number, UNERASED));
                }
            }
        }
        write(database, batch)
    }

    /// Sets [`Segment::unerased_since_ms`], unless it is set or the segment has been removed. Any thread may call this.
    pub(super) fn mark_unerased(
        &self,
        database: &DB,
        number: u32,
        now_ms: u64,
    ) -> Result<(), rocksdb::Error> {
        // The lock is held during the write, so that the row cannot follow the removal of the segment.
        let mut segments = self.lock();
        let Some(segment) = segments.get_mut(&number).filter(|segment| segment.unerased_since_ms.is_none())
        else {
            return Ok(());
        };
        segment.unerased_since_ms = Some(now_ms);
        let mut batch = WriteBatch::new();
        batch.put_cf(handle(database, SEGMENTS), key(number, UNERASED), encode(&now_ms));
        write(database, batch)
    }

    /// Removes a segment and its rows. Its file may be deleted after the next checkpoint.
    pub(super) fn remove(&self, database: &DB, segment: u32) -> Result<(), rocksdb::Error> {
        self.lock().remove(&segment);
        let mut batch = WriteBatch::new();
        for kind in [WRITTEN, DEAD, UNERASED] {
            batch.delete_cf(handle(database, SEGMENTS), key(segment, kind));
        }
        write(database, batch)
    }
}

pub(super) fn is_log(segment: u32) -> bool {
    segment.is_multiple_of(2)
}

/// Returns the number of the log segment that commits append to.
pub(super) fn active(segments: &BTreeMap<u32, Segment>) -> Option<u32> {
    segments.keys().copied().rfind(|&segment| is_log(segment))
}

/// Returns the byte that identifies a column family in segment files. It does not depend on the other families.
pub(super) fn tag(family: ColumnFamily) -> u8 {
    hash64(family.name.as_bytes()).to_be_bytes()[0]
}

pub(super) fn handle(database: &DB, family: ColumnFamily) -> &rocksdb::ColumnFamily {
    database.cf_handle(family.name).expect("every column family is open")
}

/// Writes to RocksDB's memtables only. The batch becomes durable with the next checkpoint.
pub(super) fn write(database: &DB, batch: WriteBatch) -> Result<(), rocksdb::Error> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    database.write_opt(batch, &options)
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("encoding into a vector cannot fail")
}

fn key(segment: u32, kind: u8) -> [u8; 5] {
    let [a, b, c, d] = segment.to_be_bytes();
    [a, b, c, d, kind]
}
