//! Finds out which payloads are live, for the cleaner and for verification. All functions block.

use std::io;

use bytes::Bytes;
use rocksdb::ReadOptions;
use thiserror::Error;
use trunkline_ports::{KeyRange, ScanLimit, StorageError};

use super::reader::{self, AccessTier, Range};
use super::segments::{handle, tag};
use super::shared::{Shared, Stopped};
use crate::segment::{Entry, is_damage};

/// The reason why background work was interrupted.
#[derive(Debug, Error)]
pub(super) enum ScanError {
    #[error("the store is closed")]
    Stopped,
    #[error(transparent)]
    Segment(#[from] io::Error),
    #[error(transparent)]
    Database(#[from] StorageError),
}

impl From<Stopped> for ScanError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

/// Passes the payloads with keys in `ranges` to `visit`, in key order, in pages of 1 to `page_size` entries. Each page
/// takes one iterator. The ranges must be in ascending order, and must not overlap.
pub(super) fn scan(
    shared: &Shared,
    tag: u8,
    ranges: &[Range],
    page_size: usize,
    mut visit: impl FnMut(Vec<Entry>) -> Result<(), ScanError>,
) -> Result<(), ScanError> {
    let (family, limit) = (shared.family(tag), ScanLimit::rows(page_size));
    let part = |range: &Range| KeyRange { from: range.from.clone(), to: range.to.clone(), rows: page_size };
    let mut parts = Vec::from_iter(ranges.iter().map(part));
    loop {
        shared.check_running()?;
        let page = shared.read(|database| {
            let rows = reader::parts(database, family, &parts, limit, AccessTier::Bulk)?;
            let entry =
                |(key, row): (Bytes, Bytes)| Ok(Entry { tag, key, location: reader::location(&row)? });
            rows.into_iter().map(entry).collect::<Result<Vec<_>, _>>()
        })?;
        let Some(last) = page.last() else { return Ok(()) };
        parts.drain(..parts.partition_point(|part| part.to <= last.key));
        parts[0].from = reader::successor(&last.key);
        let is_last = page.len() < page_size;
        visit(page)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Returns the live payloads of a segment whose frames are unreadable. This reads every location in the database.
pub(super) fn find_in_segment(shared: &Shared, segment: u32) -> Result<Vec<Entry>, ScanError> {
    let mut entries = Vec::new();
    for family in shared.families.iter().filter(|family| family.has_payloads) {
        scan(shared, tag(*family), &[Range::all()], 16_384, |page| {
            entries.extend(page.into_iter().filter(|entry| entry.location.segment == segment));
            Ok(())
        })?;
    }
    Ok(entries)
}

/// Returns those of `entries` that their keys still refer to.
pub(super) fn retain_live(shared: &Shared, mut entries: Vec<Entry>) -> Result<Vec<Entry>, ScanError> {
    entries.sort_by(|a, b| (a.tag, &a.key).cmp(&(b.tag, &b.key)));
    let mut live = Vec::new();
    for entries in entries.chunk_by(|a, b| a.tag == b.tag) {
        shared.read(|database| {
            let mut options = ReadOptions::default();
            options.set_total_order_seek(true);
            options.fill_cache(false);
            let mut cursor =
                database.raw_iterator_cf_opt(handle(database, shared.family(entries[0].tag)), options);
            cursor.seek(&entries[0].key);
            for entry in entries {
                // Most keys are consecutive, and a step is much cheaper than a seek.
                if cursor.key().is_some_and(|key| *key < entry.key) {
                    cursor.next();
                }
                if cursor.key().is_some_and(|key| *key < entry.key) {
                    cursor.seek(&entry.key);
                }
                if cursor.item() == Some((&entry.key[..], &entry.location.encode()[..])) {
                    live.push(entry.clone());
                }
            }
            Ok(cursor.status()?)
        })?;
    }
    Ok(live)
}

/// Reads the value of each entry, or `None` if it is corrupt or missing.
pub(super) fn read_each(shared: &Shared, entries: &[Entry]) -> io::Result<Vec<Option<Bytes>>> {
    let locations: Vec<_> = entries.iter().map(|entry| entry.location).collect();
    match shared.folder.read(&locations) {
        Ok(read) => Ok(read.values.into_iter().map(Some).collect()),
        Err(error) if !is_damage(&error) => Err(error),
        Err(_) if entries.len() == 1 => Ok(vec![None]),
        Err(_) => {
            let values = entries.chunks(1).map(|entry| Ok(read_each(shared, entry)?.remove(0)));
            values.collect()
        }
    }
}
