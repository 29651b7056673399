//! Writes the changes of a layer to the pages of a table.
//!
//! Each step is one write, which replaces whole pages. It changes no row that the layer does not change.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_ports::{Batch, Storage, StorageError};

use super::layer::{Changes, RowChange, merge};
use super::pages::{Key, Page, Table};

/// The maximum number of deleted ranges in a step.
const STEP_RANGES: usize = 256;
/// The maximum number of changed rows in a step.
const STEP_ROWS: usize = 2_048;
/// The maximum number of consecutive pages of a group in one read.
const READ_PAGES_MAX: usize = 16;

/// The progress in packing one table.
pub(super) struct Packer<'a> {
    disk: &'a dyn Storage,
    table: Table,
    changes: &'a Changes,
    /// The first key from which deleted ranges are not packed yet.
    next_range: Key,
    /// The first key from which changed rows are not packed yet.
    next_row: Key,
}

impl<'a> Packer<'a> {
    pub(super) fn new(disk: &'a dyn Storage, table: Table, changes: &'a Changes) -> Self {
        Self { disk, table, changes, next_range: Key::START, next_row: Key::START }
    }

    /// Makes the next changes durable. Returns `false` if none were left.
    pub(super) async fn step(&mut self) -> Result<bool, StorageError> {
        // The deleted ranges go first, because the changed rows are later.
        let ranges = Vec::from_iter(self.changes.deleted_from(self.next_range).take(STEP_RANGES));
        let batch = if let Some(last) = ranges.last() {
            self.next_range = last.end;
            self.delete_ranges(&ranges).await?
        } else {
            let rows = Vec::from_iter(self.changes.rows(self.next_row..Key::END).take(STEP_ROWS));
            let Some(&(last, _)) = rows.last() else { return Ok(false) };
            self.next_row = self.table.next(last);
            self.change_rows(&rows).await?
        };
        if !batch.is_empty() {
            self.disk.write(batch).await?;
        }
        Ok(true)
    }

    /// Deletes the pages that end in `ranges`. Only the first page from each bound on can also have other rows.
    async fn delete_ranges(&self, ranges: &[Range<Key>]) -> Result<Batch, StorageError> {
        let table = self.table;
        let from_start = Vec::from_iter(ranges.iter().cloned());
        let from_end = Vec::from_iter(ranges.iter().map(|keys| keys.end..table.pages_end(keys.end)));
        let firsts = table.read(self.disk, &from_start, 1).await?;
        let lasts = table.read(self.disk, &from_end, 1).await?;
        let mut batch = Batch::new();
        // A range tombstone slows down later reads, so a range without pages gets none.
        for (keys, _) in ranges.iter().zip(&firsts).filter(|(_, first)| !first.is_empty()) {
            batch.delete_range(table.family, table.bytes(keys.start), table.bytes(keys.end));
        }
        let edges =
            BTreeMap::from_iter(firsts.iter().chain(&lasts).flatten().map(|page| (page.last(), page)));
        for page in edges.into_values() {
            let kept =
                Vec::from_iter(page.rows().filter(|(key, _)| self.changes.deleted_until(*key).is_none()));
            if kept.len() < page.rows().count() {
                table.replace(&mut batch, &[page], &kept);
            }
        }
        Ok(batch)
    }

    /// Applies `rows`, which are ascending. Each round reads the next pages of all groups at once. One round is enough for
    /// rows that are appended to their groups.
    async fn change_rows(&self, rows: &[RowChange<'a>]) -> Result<Batch, StorageError> {
        let table = self.table;
        let mut groups = Vec::from_iter(rows.chunk_by(|a, b| table.group_end(a.0) == table.group_end(b.0)));
        let (mut batch, mut count) = (Batch::new(), 1);
        while !groups.is_empty() {
            let ranges = Vec::from_iter(groups.iter().map(|rows| rows[0].0..table.group_end(rows[0].0)));
            let found = table.read(self.disk, &ranges, count).await?;
            for (rows, pages) in groups.iter_mut().zip(&found) {
                let all: &[RowChange<'a>] = rows;
                let known = pages.get(count - 1).map_or(all.len(), |last| count_through(all, last.last()));
                rewrite(&mut batch, table, pages, &all[..known]);
                *rows = &all[known..];
            }
            groups.retain(|rows| !rows.is_empty());
            count = (count * 4).min(READ_PAGES_MAX);
        }
        Ok(batch)
    }
}

/// Returns the number of `rows` with keys up to `last`.
fn count_through(rows: &[RowChange<'_>], last: Key) -> usize {
    rows.partition_point(|(key, _)| *key <= last)
}

/// Applies `changes` to consecutive `pages` of a group. No other page may lie between the first and the last change.
///
/// A page is rewritten only if a change lies between its first and its last row. Adjacent rewritten pages are merged.
fn rewrite<'a>(batch: &mut Batch, table: Table, pages: &'a [Page], mut changes: &[RowChange<'a>]) {
    let new_rows =
        |changes: &[RowChange<'a>]| Vec::from_iter(merge(std::iter::empty(), changes.iter().copied()));
    let (mut replaced, mut rows) = (Vec::new(), Vec::new());
    for page in pages {
        let (before, rest) = changes.split_at(changes.partition_point(|(key, _)| *key < page.first()));
        let (inside, after) = rest.split_at(count_through(rest, page.last()));
        changes = after;
        rows.extend(new_rows(before));
        if inside.is_empty() {
            table.replace(batch, &std::mem::take(&mut replaced), &std::mem::take(&mut rows));
        } else {
            replaced.push(page);
            rows.extend(merge(page.rows(), inside.iter().copied()));
        }
    }
    rows.extend(new_rows(changes));
    table.replace(batch, &replaced, &rows);
}
