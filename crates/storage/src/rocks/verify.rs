//! Verifies stored data against its checksums, a few megabytes at a time.
//!
//! A pass reads the segments in file order, which a hard disk does without seeking, and then all rows. Segments that
//! are created during a pass are not part of it. The cleaner verifies each payload that it moves to one.

use bytes::Bytes;
use rocksdb::properties::TOTAL_SST_FILES_SIZE;
use serde::{Deserialize, Serialize};
use trunkline_ports::{ScanLimit, Verified};

use super::locations::{self, ScanError};
use super::reader::{self, AccessTier, Direction, Range};
use super::segments::{self, handle, is_log};
use super::shared::Shared;
use crate::segment::{Entry, is_damage};

const STEP_BYTES: u32 = 4 << 20;
const ROWS_PER_STEP: ScanLimit = ScanLimit::rows(4_096);

/// The position of a pass.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Cursor {
    /// The highest numbers of a log segment and of a sorted segment when the pass began.
    last_log: u32,
    last_sorted: u32,
    segment: u32,
    offset: u32,
    /// The index of the column family whose rows are next, and the first key.
    family: usize,
    key: Vec<u8>,
}

impl Cursor {
    fn start(shared: &Shared) -> Self {
        let table = shared.segments.lock();
        let last_sorted = table.keys().copied().rfind(|&segment| !is_log(segment)).unwrap_or(0);
        Self { last_log: segments::active(&table).unwrap_or(0), last_sorted, ..Self::default() }
    }

    /// Returns each segment that is still to be read, with the range of its bytes.
    fn segments(&self, shared: &Shared) -> Vec<(u32, std::ops::Range<u32>)> {
        let table = shared.segments.lock();
        let unread = table.range(self.segment..).filter_map(|(&number, segment)| {
            let bytes = if number == self.segment { self.offset } else { 0 }..segment.written.bytes;
            let last = if is_log(number) { self.last_log } else { self.last_sorted };
            (number <= last && !bytes.is_empty()).then_some((number, bytes))
        });
        unread.collect()
    }
}

/// Implements [`trunkline_ports::Storage::verify`]. Blocks.
pub(super) fn step(shared: &Shared, cursor: Option<&[u8]>) -> Result<Verified, ScanError> {
    let cursor = cursor.and_then(|cursor| postcard::from_bytes(cursor).ok());
    let mut cursor = cursor.unwrap_or_else(|| Cursor::start(shared));
    let mut verified = Verified::default();
    if let Some((segment, bytes)) = cursor.segments(shared).into_iter().next() {
        let (offset, corrupt) = verify_frames(shared, segment, bytes.clone())?;
        verified.bytes = (offset - bytes.start).into();
        verified.corrupt = corrupt.into_iter().map(|entry| (shared.family(entry.tag), entry.key)).collect();
        // The active segment keeps growing, so the pass moves on when it has reached its end once.
        (cursor.segment, cursor.offset) =
            if offset < bytes.end { (segment, offset) } else { (segment + 1, 0) };
    } else if let Some(&family) = shared.families.get(cursor.family) {
        let range = Range { from: std::mem::take(&mut cursor.key).into(), ..Range::all() };
        let rows = shared.read(|database| {
            reader::rows(database, family, &range, ROWS_PER_STEP, Direction::Ascending, AccessTier::Bulk)
        })?;
        verified.bytes = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        match rows.last().filter(|_| rows.len() == ROWS_PER_STEP.rows) {
            Some((last, _)) => cursor.key = reader::successor(last).to_vec(),
            None => cursor.family += 1,
        }
    }
    let families = shared.families.get(cursor.family..).unwrap_or_default();
    let table_bytes = shared.with_db(|database| {
        let bytes =
            |family| database.property_int_value_cf(handle(database, family), TOTAL_SST_FILES_SIZE).ok()?;
        families.iter().copied().filter_map(bytes).sum::<u64>()
    })?;
    let segment_bytes: u64 = cursor.segments(shared).iter().map(|(_, bytes)| bytes.len() as u64).sum();
    verified.remaining_bytes = segment_bytes + table_bytes;
    verified.next = (!families.is_empty()).then(|| Bytes::from(segments::encode(&cursor)));
    Ok(verified)
}

/// Verifies the first frames in `bytes`. Returns the offset after them, and their live payloads that are corrupt.
fn verify_frames(
    shared: &Shared,
    segment: u32,
    bytes: std::ops::Range<u32>,
) -> Result<(u32, Vec<Entry>), ScanError> {
    // Check the disk, not the page cache.
    shared.folder.evict(segment, bytes.start, STEP_BYTES.into());
    let mut corrupt = Vec::new();
    let read = shared.folder.frames(segment, bytes.start).and_then(|mut frames| {
        while frames.offset() < bytes.end.min(bytes.start + STEP_BYTES) {
            corrupt.extend(frames.next()?.corrupt);
        }
        Ok(frames.offset())
    });
    shared.folder.evict(segment, bytes.start, STEP_BYTES.into());
    if !corrupt.is_empty() {
        shared.mark_corrupt(segment)?;
    }
    match read {
        Ok(offset) => return Ok((offset, locations::retain_live(shared, corrupt)?)),
        Err(error) if !is_damage(&error) => return Err(error.into()),
        Err(_) => {}
    }
    match shared.segments.lock().get_mut(&segment) {
        Some(segment) => segment.is_damaged = true,
        // The cleaner has deleted it in the meantime.
        None => return Ok((bytes.end, Vec::new())),
    }
    let mut entries = locations::find_in_segment(shared, segment)?;
    entries.retain(|entry| entry.location.offset >= bytes.start);
    entries.sort_by_key(|entry| entry.location);
    let mut corrupt = Vec::new();
    for entry in entries {
        if locations::read_each(shared, std::slice::from_ref(&entry))? == [None] {
            corrupt.push(entry);
        }
    }
    Ok((bytes.end, locations::retain_live(shared, corrupt)?))
}
