//! The rows of the journal, and their sorted form in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use trunkline_ports::storage::Change;

use super::pages::{Key, TABLES, Table, put_value, take_value};

const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_RANGE: u8 = 2;
/// A layer sorts its latest commits when they reach this size, or before a read. The nodes of its maps then stay in the
/// CPU's cache for many insertions, and the worker pauses only briefly.
const UNSORTED_BYTES_MAX: usize = 64 << 10;

/// A row's key, and its new value. `None` deletes the row.
pub(super) type RowChange<'a> = (Key, Option<&'a [u8]>);

enum Edit<'a> {
    Row(RowChange<'a>),
    DeleteRange(Range<Key>),
}

/// Appends `change` to a row of the journal: the table's number, the kind of change, the key, and then the value or the
/// end of the range.
pub(super) fn encode(out: &mut Vec<u8>, table: Table, change: &Change) {
    match change {
        Change::Put(_, key, value) => encode_put(out, table, key, value),
        Change::PutParts(_, key, parts) => encode_put(out, table, key, &parts.concat()),
        Change::Delete(_, key) => start_edit(out, table, DELETE, key),
        Change::DeleteRange(_, from, to) => {
            let keys = table.keys(from, to);
            out.extend([table.number, DELETE_RANGE]);
            table.put_key(out, keys.start);
            table.put_key(out, keys.end);
        }
    }
}

/// Like [`encode`], for a change that sets a row.
pub(super) fn encode_put(out: &mut Vec<u8>, table: Table, key: &[u8], value: &[u8]) {
    start_edit(out, table, PUT, key);
    put_value(out, value);
}

fn start_edit(out: &mut Vec<u8>, table: Table, kind: u8, key: &[u8]) {
    assert_eq!(key.len(), table.key_bytes, "the size of a key of {}", table.family.name);
    out.extend([table.number, kind]);
    out.extend_from_slice(key);
}

fn take_edit<'a>(input: &mut &'a [u8]) -> Option<(Table, Edit<'a>)> {
    let table = *TABLES.get(usize::from(*input.split_off_first()?))?;
    let kind = *input.split_off_first()?;
    let key = Key::new(input.split_off(..table.key_bytes)?);
    let edit = match kind {
        PUT => Edit::Row((key, Some(take_value(input)?))),
        DELETE => Edit::Row((key, None)),
        DELETE_RANGE => Edit::DeleteRange(key..Key::new(input.split_off(..table.key_bytes)?)),
        _ => return None,
    };
    Some((table, edit))
}

/// A valid row of the journal, which has the changes of one write in their order.
pub(super) struct Commit(Bytes);

impl Commit {
    /// Takes the output of [`encode`].
    pub(super) fn new(encoded: Vec<u8>) -> Self {
        Self(encoded.into())
    }

    pub(super) fn decode(value: Bytes) -> Option<Self> {
        let mut rest = &value[..];
        take_edit(&mut rest)?;
        while !rest.is_empty() {
            take_edit(&mut rest)?;
        }
        Some(Self(value))
    }

    pub(super) fn value(&self) -> Bytes {
        self.0.clone()
    }

    /// Returns whether the commit changes a key of `table` in one of `ranges`.
    pub(super) fn changes_any(&self, table: Table, ranges: &[Range<Key>]) -> bool {
        self.edits().filter(|(changed, _)| changed.number == table.number).any(|(_, edit)| {
            ranges.iter().any(|keys| match &edit {
                Edit::Row((key, _)) => keys.contains(key),
                Edit::DeleteRange(deleted) => deleted.start < keys.end && keys.start < deleted.end,
            })
        })
    }

    fn edits(&self) -> impl Iterator<Item = (Table, Edit<'_>)> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || take_edit(&mut rest))
    }
}

/// The combined effect of consecutive commits on one table.
#[derive(Default)]
pub(super) struct Changes {
    /// The place of each new value in `values`, or `None` for a deleted row. These changes are later than those of `deleted`.
    rows: BTreeMap<Key, Option<Range<u32>>>,
    values: Vec<u8>,
    /// The end of each deleted range, by its start. No two ranges overlap or touch.
    deleted: BTreeMap<Key, Key>,
}

impl Changes {
    fn set(&mut self, (key, value): RowChange<'_>) {
        let offset = |values: &[u8]| u32::try_from(values.len()).expect("the journal is smaller than 4 GiB");
        let place = value.map(|value| {
            let start = offset(&self.values);
            self.values.extend_from_slice(value);
            start..offset(&self.values)
        });
        self.rows.insert(key, place);
    }

    fn delete_range(&mut self, mut keys: Range<Key>) {
        if keys.is_empty() {
            return;
        }
        self.rows.extract_if(keys.clone(), |_, _| true).for_each(drop);
        while let Some((&start, &end)) = self.deleted.range(..=keys.end).next_back()
            && end >= keys.start
        {
            self.deleted.remove(&start);
            keys = keys.start.min(start)..keys.end.max(end);
        }
        self.deleted.insert(keys.start, keys.end);
    }

    /// Returns the changes of single rows, in ascending order.
    pub(super) fn rows(&self, keys: Range<Key>) -> impl DoubleEndedIterator<Item = RowChange<'_>> {
        self.rows.range(keys).map(|(key, place)| {
            (*key, place.as_ref().map(|place| &self.values[place.start as usize..place.end as usize]))
        })
    }

    /// Returns the deleted ranges that start at `from` or later, in ascending order.
    pub(super) fn deleted_from(&self, from: Key) -> impl Iterator<Item = Range<Key>> {
        self.deleted.range(from..).map(|(start, end)| *start..*end)
    }

    /// Returns the end of the deleted range that contains `key`.
    pub(super) fn deleted_until(&self, key: Key) -> Option<Key> {
        self.deleted.range(..=key).next_back().map(|(_, end)| *end).filter(|end| key < *end)
    }

    /// Returns the start of the deleted range that contains the key before `key`.
    pub(super) fn deleted_since(&self, key: Key) -> Option<Key> {
        self.deleted.range(..key).next_back().filter(|(_, end)| key <= **end).map(|(start, _)| *start)
    }

    /// Returns the rows in `keys` after the changes. `old` are the rows in `keys` before them, in ascending order.
    pub(super) fn apply_to<'a>(
        &'a self,
        keys: Range<Key>,
        old: impl Iterator<Item = (Key, &'a [u8])>,
    ) -> impl Iterator<Item = (Key, &'a [u8])> {
        merge(old.filter(move |(key, _)| self.deleted_until(*key).is_none()), self.rows(keys))
    }
}

/// Applies `changes` to the rows `old`. Both must be in ascending order.
pub(super) fn merge<'a>(
    old: impl Iterator<Item = (Key, &'a [u8])>,
    changes: impl Iterator<Item = RowChange<'a>>,
) -> impl Iterator<Item = (Key, &'a [u8])> {
    let (mut old, mut changes) = (old.peekable(), changes.peekable());
    std::iter::from_fn(move || {
        loop {
            let is_next = |(key, _): &RowChange<'a>| old.peek().is_none_or(|(old_key, _)| key <= old_key);
            let Some((key, value)) = changes.next_if(is_next) else { return old.next() };
            old.next_if(|(old_key, _)| *old_key == key);
            if let Some(value) = value {
                return Some((key, value));
            }
        }
    })
}

/// The combined effect of consecutive commits on all tables.
#[derive(Default)]
pub(super) struct Layer {
    tables: [Changes; TABLES.len()],
    /// The concatenation of the latest commits, which are not in `tables` yet.
    unsorted: Vec<u8>,
    /// The size of the commits in the journal.
    bytes: usize,
}

impl Layer {
    pub(super) fn apply(&mut self, commit: &Commit) {
        self.bytes += commit.0.len();
        self.unsorted.extend_from_slice(&commit.0);
        if self.unsorted.len() >= UNSORTED_BYTES_MAX {
            self.sort();
        }
    }

    /// Makes all applied commits readable.
    pub(super) fn sort(&mut self) {
        let mut rest = &self.unsorted[..];
        while let Some((table, edit)) = take_edit(&mut rest) {
            let changes = &mut self.tables[usize::from(table.number)];
            match edit {
                Edit::Row(row) => changes.set(row),
                Edit::DeleteRange(keys) => changes.delete_range(keys),
            }
        }
        self.unsorted.clear();
        self.unsorted.shrink_to(2 * UNSORTED_BYTES_MAX);
    }

    pub(super) fn changes(&self, table: Table) -> &Changes {
        assert!(self.unsorted.is_empty(), "a layer is sorted before it is read");
        &self.tables[usize::from(table.number)]
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// All durable commits of the journal.
#[derive(Default)]
pub(super) struct Layers {
    /// The commits that are being packed. The pages can have any part of them.
    frozen: Arc<Layer>,
    /// The later commits.
    pub(super) active: Layer,
    /// The number of frozen layers that have been dropped.
    generation: u64,
}

impl Layers {
    /// Starts a new active layer, and returns the previous one, which the caller must pack.
    pub(super) fn freeze(&mut self) -> Arc<Layer> {
        assert_eq!(self.frozen.bytes, 0, "only one layer is packed at a time");
        self.active.sort();
        self.frozen = Arc::new(std::mem::take(&mut self.active));
        self.frozen.clone()
    }

    /// Drops the frozen layer, which must be fully packed.
    pub(super) fn drop_frozen(&mut self) {
        self.frozen = Arc::default();
        self.generation += 1;
    }

    /// Returns a number that changes when pages that were read earlier can no longer be combined with the layers.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the changes of a table, oldest first.
    pub(super) fn changes(&self, table: Table) -> [&Changes; 2] {
        [self.frozen.changes(table), self.active.changes(table)]
    }

    pub(super) fn bytes(&self) -> usize {
        self.frozen.bytes + self.active.bytes
    }
}
