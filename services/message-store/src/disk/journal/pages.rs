//! Pages, each of which stores consecutive rows of a table as one row of the database.
//!
//! A page's key is the key of its last row and a zero byte. Pages never overlap, so the first page from a key on is the only
//! one that can have that row. Its value has, for each row, the key without the group's bytes, the size of the value, and the value.
//!
//! Format 11 stored each row by itself. Such a row has a key without the zero byte, and is read as a page of one row.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use trunkline_ports::storage::Row;
use trunkline_ports::{Batch, ColumnFamily, KeyRange, ScanLimit, Storage, StorageError};

use crate::disk::{keys, rows};

/// The size of the longest key of a table.
const KEY_BYTES_MAX: usize = 40;
/// The approximate maximum size of a page. A lookup decodes two pages, and a change rewrites one.
const PAGE_BYTES: usize = 2 << 10;
/// Precedes a size that does not fit into one byte.
const LONG_VALUE: u8 = u8::MAX;

/// The key of a row, padded with zeros. It is stored inline, so a search in memory follows no pointers to keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Key([u8; KEY_BYTES_MAX]);

const _: () = assert!(KEY_BYTES_MAX.is_multiple_of(8), "keys are compared in whole words");

impl Ord for Key {
    /// Returns the order of the bytes. Most keys differ in their first two words, which take less time than a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        for (left, right) in self.0.as_chunks::<8>().0.iter().zip(other.0.as_chunks::<8>().0) {
            if left != right {
                return u64::from_be_bytes(*left).cmp(&u64::from_be_bytes(*right));
            }
        }
        Ordering::Equal
    }
}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Key {
    pub(super) const START: Self = Self([0; KEY_BYTES_MAX]);
    /// The exclusive upper bound of all keys.
    pub(super) const END: Self = Self([u8::MAX; KEY_BYTES_MAX]);

    pub(super) fn new(bytes: &[u8]) -> Self {
        let mut key = Self::START;
        key.0[..bytes.len()].copy_from_slice(bytes);
        key
    }

    /// Returns the lowest key that follows all keys with the same first `prefix` bytes.
    fn after(self, prefix: usize) -> Self {
        let Some(at) = self.0[..prefix].iter().rposition(|byte| *byte < u8::MAX) else { return Self::END };
        let mut next = Self::new(&self.0[..=at]);
        next.0[at] += 1;
        next
    }
}

/// A column family that is stored in the journal and in pages. All its keys have the same size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table {
    /// The position in [`TABLES`], which identifies the table in the journal.
    pub(super) number: u8,
    pub(super) family: ColumnFamily,
    pub(super) key_bytes: usize,
    /// The size of the key prefix that all rows of a page share. Such a *group* is a topic or a log. Rows that are
    /// appended to a group start a new page, so no page is rewritten for them. Tables whose rows are mostly
    /// replaced have one group.
    group_bytes: usize,
}

pub(super) const TABLES: [Table; 10] = [
    Table { number: 0, family: keys::RUNS, key_bytes: 12, group_bytes: 4 },
    Table { number: 1, family: keys::ORDERS, key_bytes: 12, group_bytes: 4 },
    Table { number: 2, family: keys::INDEX, key_bytes: 16, group_bytes: 8 },
    Table { number: 3, family: keys::TIMES, key_bytes: 16, group_bytes: 8 },
    Table { number: 4, family: keys::SEQUENCES, key_bytes: 40, group_bytes: 8 },
    Table { number: 5, family: keys::SEQUENCE_IDS, key_bytes: 16, group_bytes: 8 },
    Table { number: 6, family: keys::MARKS, key_bytes: 8, group_bytes: 0 },
    Table { number: 7, family: keys::PRODUCERS, key_bytes: 24, group_bytes: 0 },
    Table { number: 8, family: keys::SIZES, key_bytes: 16, group_bytes: 0 },
    Table { number: 9, family: keys::TRIMS, key_bytes: 8, group_bytes: 0 },
];

impl Table {
    pub(super) fn of(family: ColumnFamily) -> Option<Self> {
        TABLES.iter().find(|table| table.family == family).copied()
    }

    /// Returns the lowest key that is not below `bound`, which can have any size.
    pub(super) fn bound(self, bound: &[u8]) -> Key {
        let key = Key::new(&bound[..bound.len().min(self.key_bytes)]);
        if bound.len() > self.key_bytes { self.next(key) } else { key }
    }

    /// Returns the keys in `from..to`. The end is never below the start.
    pub(super) fn keys(self, from: &[u8], to: &[u8]) -> Range<Key> {
        let start = self.bound(from);
        start..self.bound(to).max(start)
    }

    pub(super) fn next(self, key: Key) -> Key {
        key.after(self.key_bytes)
    }

    pub(super) fn bytes(self, key: Key) -> Bytes {
        Bytes::copy_from_slice(&key.0[..self.key_bytes])
    }

    pub(super) fn put_key(self, out: &mut Vec<u8>, key: Key) {
        out.extend_from_slice(&key.0[..self.key_bytes]);
    }

    pub(super) fn group_end(self, key: Key) -> Key {
        key.after(self.group_bytes)
    }

    /// Returns the exclusive upper bound of the pages that can have rows below `end`.
    pub(super) fn pages_end(self, end: Key) -> Key {
        if end == Key::new(&end.0[..self.group_bytes]) { end } else { self.group_end(end) }
    }

    /// Reads, for each of `ranges`, the first `count` pages whose last rows are in it.
    pub(super) async fn read(
        self,
        disk: &dyn Storage,
        ranges: &[Range<Key>],
        count: usize,
    ) -> Result<Vec<Vec<Page>>, StorageError> {
        let parts = Vec::from_iter(ranges.iter().map(|keys| KeyRange {
            from: self.bytes(keys.start),
            to: self.bytes(keys.end),
            rows: count,
        }));
        let read = match &parts[..] {
            // Only a single scan can skip files by their prefix filter.
            [part] => disk.scan(self.family, part.from.clone(), part.to.clone(), ScanLimit::rows(count)),
            _ => disk.scan_ranges(self.family, parts.clone(), ScanLimit::rows(usize::MAX)),
        };
        let mut stored = read.await?.into_iter().peekable();
        let mut found = Vec::with_capacity(parts.len());
        for part in &parts {
            let mut pages: Vec<Page> = Vec::new();
            // The results of the ranges are concatenated. If two overlap, the second starts with a key that is not higher.
            while pages.len() < count
                && let Some(row) = stored.next_if(|(key, _)| {
                    *key >= part.from && *key < part.to && pages.last().is_none_or(|last| last.key < *key)
                })
            {
                pages.push(self.decode(row).ok_or_else(|| rows::corrupt(self.family.name))?);
            }
            found.push(pages);
        }
        Ok(found)
    }

    fn decode(self, (page_key, value): Row) -> Option<Page> {
        let last = Key::new(page_key.get(..self.key_bytes)?);
        if page_key.len() == self.key_bytes {
            return Some(Page { key: page_key, rows: vec![(last, value)] });
        }
        let (mut rows, mut rest) = (Vec::new(), &value[..]);
        while !rest.is_empty() {
            let mut key = last;
            let suffix = rest.split_off(..self.key_bytes - self.group_bytes)?;
            key.0[self.group_bytes..self.key_bytes].copy_from_slice(suffix);
            rows.push((key, value.slice_ref(take_value(&mut rest)?)));
        }
        let is_valid = page_key[self.key_bytes..] == [0]
            && rows.last()?.0 == last
            && rows.is_sorted_by(|a, b| a.0 < b.0);
        is_valid.then_some(Page { key: page_key, rows })
    }

    /// Replaces the pages `old` with pages of `rows`, which must be ascending and of one group. No other page may lie between
    /// the first and the last row.
    pub(super) fn replace(self, batch: &mut Batch, old: &[&Page], rows: &[(Key, &[u8])]) {
        let row_bytes = self.key_bytes - self.group_bytes + 1;
        let total: usize = rows.iter().map(|(_, value)| row_bytes + value.len()).sum();
        // With equal sizes, a page that keeps growing does not leave a tiny page behind at each split.
        let page_bytes = total.div_ceil(total.div_ceil(PAGE_BYTES).max(1));
        let (mut new, mut page) = (Vec::new(), Vec::with_capacity(page_bytes));
        for (index, (key, value)) in rows.iter().enumerate() {
            page.extend_from_slice(&key.0[self.group_bytes..self.key_bytes]);
            put_value(&mut page, value);
            if page.len() >= page_bytes || index + 1 == rows.len() {
                let page_key = Bytes::from([&key.0[..self.key_bytes], &[0]].concat());
                batch.put(self.family, page_key.clone(), std::mem::take(&mut page));
                new.push(page_key);
            }
        }
        for page in old.iter().filter(|page| new.binary_search(&page.key).is_err()) {
            batch.delete(self.family, page.key.clone());
        }
    }
}

/// A decoded page.
#[derive(Debug)]
pub(super) struct Page {
    /// The key in the database.
    key: Bytes,
    /// Ascending, and not empty.
    rows: Vec<(Key, Bytes)>,
}

impl Page {
    pub(super) fn first(&self) -> Key {
        self.rows[0].0
    }

    pub(super) fn last(&self) -> Key {
        self.rows[self.rows.len() - 1].0
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (Key, &[u8])> {
        self.rows.iter().map(|(key, value)| (*key, &value[..]))
    }

    pub(super) fn into_rows(self) -> Vec<(Key, Bytes)> {
        self.rows
    }
}

/// Appends the size of `value`, and then `value`.
pub(super) fn put_value(out: &mut Vec<u8>, value: &[u8]) {
    match u8::try_from(value.len()) {
        Ok(size) if size < LONG_VALUE => out.push(size),
        _ => {
            out.push(LONG_VALUE);
            out.extend(u32::try_from(value.len()).expect("a row is smaller than 4 GiB").to_be_bytes());
        }
    }
    out.extend_from_slice(value);
}

/// Reads what [`put_value`] has written.
pub(super) fn take_value<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = match *input.split_off_first()? {
        LONG_VALUE => u32::from_be_bytes(input.split_off(..4)?.try_into().ok()?) as usize,
        size => usize::from(size),
    };
    input.split_off(..size)
}
