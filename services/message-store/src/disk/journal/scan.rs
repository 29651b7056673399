//! Reads the rows of a table, by applying the layers in memory to its pages.
//!
//! A scan reads the pages first, and the layers afterward. Meanwhile, the pages change only in rows that the frozen layer
//! replaces anyway. The result is thus a snapshot as of the last step. If that layer is dropped in between, the scan starts again.

use std::ops::Range;

use bytes::Bytes;
use trunkline_ports::storage::Row;
use trunkline_ports::{ScanLimit, Storage, StorageError};

use super::layer::Layers;
use super::pages::{Key, Page, Table};

/// The number of pages in the first read of a range. It is enough for a lookup.
const FIRST_PAGES: usize = 2;
/// The factor by which each further read of a scan grows.
const GROWTH: usize = 4;

/// The pages and the layers that a scan combines.
pub(super) trait Source: Sync {
    fn disk(&self) -> &dyn Storage;

    fn with_layers<T>(&self, read: impl FnOnce(&Layers) -> T) -> T;
}

/// The progress of the scan of one range.
struct RangeScan {
    keys: Range<Key>,
    rows_max: usize,
    /// The first key whose page has not been read.
    next: Key,
    /// The rows of the pages in `keys.start..next`, except for some in deleted ranges.
    stored: Vec<(Key, Bytes)>,
    result: Option<Vec<Row>>,
}

impl RangeScan {
    fn new((keys, rows_max): &(Range<Key>, usize)) -> Self {
        Self { keys: keys.clone(), rows_max: *rows_max, next: keys.start, stored: Vec::new(), result: None }
    }

    /// Returns the range of the pages to read next. It skips deleted ranges, which can have millions of pages.
    fn next_pages(&mut self, table: Table, layers: &Layers) -> Range<Key> {
        while let Some(end) =
            layers.changes(table).iter().find_map(|changes| changes.deleted_until(self.next))
        {
            self.next = end;
        }
        self.next = self.next.min(self.keys.end);
        self.next..table.pages_end(self.keys.end)
    }

    /// Adds the result of a read of at most `count` pages, and completes the scan if it has enough rows.
    fn add(&mut self, table: Table, layers: &Layers, pages: Vec<Page>, count: usize) {
        let unread = self.next..self.keys.end;
        self.next = pages.get(count - 1).map_or(unread.end, |page| table.next(page.last()).min(unread.end));
        self.stored
            .extend(pages.into_iter().flat_map(Page::into_rows).filter(|(key, _)| unread.contains(key)));

        let ([frozen, active], known) = (layers.changes(table), self.keys.start..self.next);
        let stored = self.stored.iter().map(|(key, value)| (*key, &value[..]));
        let rows = active.apply_to(known.clone(), frozen.apply_to(known, stored)).take(self.rows_max);
        let rows = Vec::from_iter(rows);
        if rows.len() == self.rows_max || self.next == self.keys.end {
            let owned =
                rows.into_iter().map(|(key, value)| (table.bytes(key), Bytes::copy_from_slice(value)));
            self.result = Some(owned.collect());
        }
    }
}

/// Returns the first rows of each range, up to its number, in the order of the ranges.
pub(super) async fn forward(
    source: &impl Source,
    table: Table,
    ranges: &[(Range<Key>, usize)],
) -> Result<Vec<Row>, StorageError> {
    'restart: loop {
        let generation = source.with_layers(Layers::generation);
        let (mut scans, mut count) = (Vec::from_iter(ranges.iter().map(RangeScan::new)), FIRST_PAGES);
        loop {
            let mut open = Vec::from_iter(scans.iter_mut().filter(|scan| scan.result.is_none()));
            if open.is_empty() {
                return Ok(scans.into_iter().filter_map(|scan| scan.result).flatten().collect());
            }
            let wanted: Vec<Range<Key>> = source
                .with_layers(|layers| open.iter_mut().map(|scan| scan.next_pages(table, layers)).collect());
            let found = table.read(source.disk(), &wanted, count).await?;
            let is_current = source.with_layers(|layers| {
                if layers.generation() != generation {
                    return false;
                }
                for (scan, pages) in open.into_iter().zip(found) {
                    scan.add(table, layers, pages, count);
                }
                true
            });
            if !is_current {
                continue 'restart;
            }
            count = count.saturating_mul(GROWTH);
        }
    }
}

/// Returns the last `rows_max` rows in `keys`, in descending order.
///
/// The page of the last row can have a key beyond the range, so a reverse scan of the pages would miss it. Such a scan only
/// suggests where to start reading forward. If that finds too few rows, the start moves further back.
pub(super) async fn backward(
    source: &impl Source,
    table: Table,
    keys: Range<Key>,
    rows_max: usize,
) -> Result<Vec<Row>, StorageError> {
    let (mut start, mut step) = (keys.end, rows_max.max(1));
    loop {
        let (in_memory, pages_end) =
            source.with_layers(|layers| step_back(layers, table, keys.start..start, step));
        let (from, to) = (table.bytes(keys.start), table.bytes(pages_end));
        let pages = source.disk().scan_reverse(table.family, from, to, ScanLimit::rows(step)).await?;
        let last_row = |(key, _): &Row| Key::new(&key[..key.len().min(table.key_bytes)]);
        start = pages.get(step - 1).map_or(in_memory, |page| last_row(page).max(in_memory));

        let mut rows = forward(source, table, &[(start..keys.end, usize::MAX)]).await?;
        if rows.len() >= rows_max || start == keys.start {
            rows.reverse();
            rows.truncate(rows_max);
            return Ok(rows);
        }
        step = step.saturating_mul(GROWTH);
    }
}

/// Returns the highest key from which on a layer has `step` rows in `keys`, and the end of the pages in `keys` that are
/// not known to be deleted. Neither is below `keys.start`.
fn step_back(layers: &Layers, table: Table, keys: Range<Key>, step: usize) -> (Key, Key) {
    let (mut start, mut pages_end) = (keys.start, keys.end);
    for changes in layers.changes(table) {
        let nth = changes.rows(keys.clone()).rev().filter(|(_, value)| value.is_some()).nth(step - 1);
        start = nth.map_or(start, |(key, _)| key.max(start));
    }
    while let Some(since) = layers.changes(table).iter().find_map(|changes| changes.deleted_since(pages_end))
    {
        pages_end = since;
    }
    (start, pages_end.max(keys.start))
}
