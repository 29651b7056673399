//! Numbers the messages of all partitions as one log.
//!
//! A message gets its *merged ID* when the dispatcher first learns of it. The messages of one partition keep their order.
//! Merged IDs exist only in one dispatcher's memory, so tokens, commits and reads have [packed](super::pack) IDs.
//!
//! ```text
//! merged ID        1 2 3 4 5 6
//! partition 0      7 8       9
//! partition 1          3 5 6        Message 4 was acknowledged before the acquisition.
//! ```
//!
//! A *segment* is a range of IDs that is consecutive in both forms. The example has four.
//!
//! **Invariant** (I5): each partition has a cursor. Every ID below it either is in a segment, or has a committed
//! acknowledgement. No ID from the cursor on is acknowledged.
//!
//! With one partition, each message's merged ID is its own ID, and there are no segments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trunkline_position::AckSummary;
use trunkline_types::limits::UNACKNOWLEDGED_MAX;
use trunkline_types::{IntervalSet, MessageId, Partition, PartitionCount, PartitionedId};

use super::effect::Ownership;
use super::packed::{pack, unpack};
use super::per_partition::PerPartition;

/// The merged ID that stands for each [`Place::Finished`] message. It is below the start of the log, and so acknowledged.
const FINISHED: MessageId = MessageId(0);
/// The merged ID that stands for each [`Place::Unmerged`] message. It is beyond every delivery window.
const UNMERGED: MessageId = MessageId(1 << 62);

/// The number of the newest segments that a sweep keeps even if they are finished, for repeated acks and redriven copies.
pub(super) const SEGMENTS_KEPT: usize = 4_096;
/// The number of segments at which nothing more is merged. Skipped messages can reach it while commits fail.
pub(super) const SEGMENTS_MAX: u64 = 3 * UNACKNOWLEDGED_MAX;

/// Maps the first ID of each segment to the segment's IDs in the other form.
type Segments = BTreeMap<MessageId, Range<MessageId>>;

/// The state of the first IDs of a range of packed IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// They have these merged IDs.
    Merged(Range<MessageId>),
    /// This many have a committed acknowledgement, and no segment.
    Finished(u64),
    /// They are at or beyond their partition's cursor, or the partition is unknown.
    Unmerged,
}

/// The state of one partition, in packed IDs.
#[derive(Clone, Debug)]
struct Source {
    /// The IDs from the first one that was unacknowledged at the acquisition up to the cursor.
    ids: Range<MessageId>,
    /// All lower IDs are known to be removed by retention.
    earliest: MessageId,
    /// The ID after the highest one that this dispatcher has acknowledged as expired, lost or compacted, or 0.
    expired_end: MessageId,
}

impl Source {
    fn new(partition: Partition, ids: Range<MessageId>) -> Self {
        Self { ids, earliest: pack(partition, MessageId(0)), expired_end: MessageId(0) }
    }
}

/// Translates between packed and merged IDs. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct Merge {
    partition_count: usize,
    /// Each partition's first own ID that was unacknowledged at the acquisition.
    starts: PerPartition<MessageId>,
    /// The partitions whose state does not follow from `starts`, in ascending order. One without messages has no entry.
    sources: Vec<Source>,
    by_merged: Segments,
    by_packed: Segments,
    /// The next merged ID. With one partition, every ID counts as merged.
    end: MessageId,
    /// No merged ID from this one on is trimmed.
    trimmed_end: MessageId,
    /// The number of segments from which a sweep is worth its cost.
    sweep_at: u64,
}

impl Merge {
    /// Merges the messages that the committed state refers to: the gaps between acknowledged IDs, and all messages up to the
    /// last one with attempt counts. They count toward the delivery window, which so bounds the position group's state.
    pub(super) fn new(ownership: &Ownership) -> Self {
        let mut merge = Self {
            partition_count: 0,
            starts: PerPartition::new(MessageId::FIRST),
            sources: Vec::new(),
            by_merged: Segments::new(),
            by_packed: Segments::new(),
            end: MessageId::FIRST,
            trimmed_end: MessageId(0),
            sweep_at: 2 * SEGMENTS_KEPT as u64,
        };
        if ownership.further_partitions.is_empty() {
            merge.sources = vec![Source::new(Partition::FIRST, MessageId::FIRST..MessageId::MAX)];
            (merge.partition_count, merge.end) = (1, MessageId::MAX);
            return merge;
        }
        merge.add_partition(ownership.start_id, &ownership.acknowledged);
        for further in &ownership.further_partitions {
            merge.add_partition(further.start_id, &further.acknowledged);
        }
        ownership.counts.keys().for_each(|&packed| merge.extend(packed + 1));
        merge
    }

    /// Adds the next partition, and merges its unacknowledged IDs from `start_id` up to the last acknowledged one. Returns
    /// that partition.
    pub(super) fn add_partition(&mut self, start_id: MessageId, acknowledged: &IntervalSet) -> Partition {
        let partition = PartitionCount::MAX.partitions().nth(self.partition_count).expect("within the limit");
        let packed =
            |ids: Range<u64>| MessageId::range(PartitionedId::pack_range(partition, MessageId::range(ids)));
        let first = acknowledged.first_missing(start_id.0.max(1));
        let cursor = acknowledged.last().map_or(first, |last| first.max(last + 1));
        acknowledged.gaps(first..cursor).for_each(|gap| self.append(packed(gap)));
        self.partition_count += 1;
        self.starts.set_from(partition, MessageId(first));
        if first < cursor {
            self.sources.push(Source::new(partition, packed(first..cursor)));
        }
        partition
    }

    /// Returns whether there is one partition, so that merged IDs and packed IDs are the same.
    pub(crate) fn is_identity(&self) -> bool {
        self.end == MessageId::MAX
    }

    pub(crate) fn partition_count(&self) -> usize {
        self.partition_count
    }

    /// Returns the ID after the last merged one.
    pub(crate) fn end(&self) -> MessageId {
        self.end
    }

    /// Returns whether a sweep must drop segments before more messages are merged.
    pub(crate) fn is_full(&self) -> bool {
        self.by_merged.len() as u64 >= SEGMENTS_MAX
    }

    /// Returns the cursor of the partition of `packed`, or `None` if that partition is unknown.
    pub(crate) fn cursor(&self, packed: MessageId) -> Option<MessageId> {
        self.source_of(packed).map(|source| source.ids.end)
    }

    /// Merges the IDs from the cursor of a partition up to `packed_end`, exclusive. Those messages must exist, or have
    /// expired.
    pub(crate) fn extend(&mut self, packed_end: MessageId) {
        if let Some(source) = self.source_of_mut(packed_end).filter(|source| source.ids.end < packed_end) {
            let cursor = std::mem::replace(&mut source.ids.end, packed_end);
            self.append(cursor..packed_end);
        }
    }

    fn append(&mut self, packed: Range<MessageId>) {
        // A sweep keeps the newest segment, so that one ends at `self.end`.
        let (start, packed_start) = match self.by_merged.last_key_value() {
            Some((&start, last)) if last.end == packed.start => (start, last.start),
            _ => (self.end, packed.start),
        };
        self.end += packed.end - packed.start;
        self.by_merged.insert(start, packed_start..packed.end);
        self.by_packed.insert(packed_start, start..self.end);
    }

    /// Returns the state of the first IDs of `packed`, which must not be empty. The result covers at least one ID.
    pub(crate) fn locate(&self, packed: Range<MessageId>) -> Place {
        if self.is_identity() {
            return Place::Merged(packed);
        }
        if let Some(merged) = translate_start(&self.by_packed, packed.start) {
            return Place::Merged(merged.start..merged.end.min(merged.start + (packed.end - packed.start)));
        }
        let Some(cursor) = self.cursor(packed.start).filter(|cursor| packed.start < *cursor) else {
            return Place::Unmerged;
        };
        let end = packed.end.min(cursor);
        let next_segment = self.by_packed.range(packed.start..end).next();
        Place::Finished(next_segment.map_or(end, |(&start, _)| start) - packed.start)
    }

    /// Like [`Self::locate`], but returns a stand-in for the first ID if that has no segment. The stand-in is acknowledged if
    /// the message is, and otherwise beyond the delivery window.
    pub(crate) fn merged_run(&self, packed: Range<MessageId>) -> Range<MessageId> {
        match self.locate(packed) {
            Place::Merged(merged) => merged,
            Place::Finished(_) => FINISHED..FINISHED + 1,
            Place::Unmerged => UNMERGED..UNMERGED + 1,
        }
    }

    /// Like [`Self::merged_run`], for one ID.
    pub(crate) fn merged(&self, packed: MessageId) -> MessageId {
        self.merged_run(packed..packed.saturating_add(1)).start
    }

    /// Returns the merged IDs of those in `packed` that have a segment, in ascending order.
    pub(crate) fn merged_ranges(
        &self,
        packed: Range<MessageId>,
    ) -> impl Iterator<Item = Range<MessageId>> + '_ {
        self.is_identity().then(|| packed.clone()).into_iter().chain(translate(&self.by_packed, packed))
    }

    /// Returns the packed ID of a merged one, or `None` if it has no segment. Every unfinished message has one.
    pub(crate) fn packed(&self, merged: MessageId) -> Option<MessageId> {
        if self.is_identity() {
            return Some(merged);
        }
        translate_start(&self.by_merged, merged).map(|packed| packed.start)
    }

    /// Like [`Self::packed`], with the partition and the ID separated.
    pub(crate) fn partitioned(&self, merged: MessageId) -> Option<PartitionedId> {
        if self.is_identity() {
            return Some(PartitionedId { partition: Partition::FIRST, id: merged });
        }
        self.packed(merged).map(unpack)
    }

    /// Returns the packed IDs of those in `merged` that have a segment, in merged order.
    pub(crate) fn packed_ranges(
        &self,
        merged: Range<MessageId>,
    ) -> impl Iterator<Item = Range<MessageId>> + '_ {
        self.is_identity().then(|| merged.clone()).into_iter().chain(translate(&self.by_merged, merged))
    }

    /// Like [`Self::packed_ranges`], for a set.
    pub(crate) fn packed_set(&self, merged: &IntervalSet) -> IntervalSet {
        let packed = merged.iter().flat_map(|ids| self.packed_ranges(MessageId::range(ids)));
        packed.map(|ids| MessageId::raw_range(&ids)).collect()
    }

    /// Returns the partitions that have messages from the merged ID `from` on.
    pub(crate) fn partitions_from(&self, from: MessageId) -> BTreeSet<Partition> {
        self.packed_ranges(from..self.end).map(|packed| unpack(packed.start).partition).collect()
    }

    /// Returns the ID below which the partition of `packed` is known to be trimmed, or `None` if that partition is unknown.
    pub(crate) fn earliest(&self, packed: MessageId) -> Option<MessageId> {
        self.source_of(packed).map(|source| source.earliest)
    }

    /// Records that retention has removed the IDs of a partition below `earliest`. Those that were not known to be removed
    /// have no merged ID from `merged_end` on.
    pub(super) fn trim(&mut self, earliest: MessageId, merged_end: MessageId) {
        if let Some(source) = self.source_of_mut(earliest) {
            source.earliest = source.earliest.max(earliest);
        }
        self.trimmed_end = self.trimmed_end.max(merged_end);
    }

    /// Returns whether retention is known to have removed the message.
    pub(crate) fn is_trimmed(&self, merged: MessageId) -> bool {
        merged < self.trimmed_end
            && self.packed(merged).is_some_and(|packed| Some(packed) < self.earliest(packed))
    }

    /// Returns the merged IDs of the trimmed messages in the partition of `packed`, as ranges in descending order.
    pub(crate) fn trimmed(&self, packed: MessageId) -> impl Iterator<Item = Range<MessageId>> + '_ {
        let ids = self.source_of(packed).map(|source| source.ids.start..source.earliest).unwrap_or_default();
        self.is_identity().then(|| ids.clone()).into_iter().chain(translate(&self.by_packed, ids).rev())
    }

    /// Returns the ID after the highest one in the partition of `packed` that was acknowledged as expired or lost, or 0.
    pub(crate) fn expired_end(&self, packed: MessageId) -> MessageId {
        self.source_of(packed).map_or(MessageId(0), |source| source.expired_end)
    }

    /// Returns [`Self::expired_end`] for each partition that has one.
    pub(crate) fn expired_ends(&self) -> impl Iterator<Item = MessageId> + '_ {
        self.sources.iter().map(|source| source.expired_end).filter(|end| *end > MessageId(0))
    }

    /// Records the acknowledgement of an expired range or a gap that ends before `packed_end`.
    pub(super) fn record_expired_end(&mut self, packed_end: MessageId) {
        if let Some(source) = self.source_of_mut(packed_end) {
            source.expired_end = source.expired_end.max(packed_end);
        }
    }

    /// Returns the packed IDs that are acknowledged if exactly the merged IDs in `unacknowledged` are not. It omits each
    /// partition's IDs up to its position at the acquisition. There must be several partitions.
    pub(crate) fn acknowledged(&self, unacknowledged: impl Iterator<Item = Range<MessageId>>) -> IntervalSet {
        let mut acknowledged: IntervalSet =
            self.sources.iter().map(|source| MessageId::raw_range(&source.ids)).collect();
        for packed in unacknowledged.flat_map(|merged| self.packed_ranges(merged)) {
            acknowledged.remove(MessageId::raw_range(&packed));
        }
        acknowledged
    }

    /// Returns each partition's position and summary in its own IDs, given the result of [`Self::acknowledged`].
    pub(crate) fn progress(&self, acknowledged: &IntervalSet) -> Vec<(MessageId, AckSummary)> {
        let progress = |partition| {
            let ids = self.source(partition).ids;
            let mut gaps = acknowledged.missing(MessageId::raw_range(&ids));
            let first_missing = gaps.first().map_or(ids.end, |gap| MessageId(gap.start));
            let end = gaps.pop_if(|gap| gap.end == ids.end.0).map_or(ids.end, |gap| MessageId(gap.start));
            let unacknowledged = gaps.iter().map(|gap| gap.end - gap.start).sum();
            (unpack(first_missing).id - 1, AckSummary { end: unpack(end).id, unacknowledged })
        };
        PartitionCount::MAX.partitions().take(self.partition_count).map(progress).collect()
    }

    /// Returns whether enough segments have been added for [`Self::sweep`].
    pub(super) fn should_sweep(&self) -> bool {
        self.by_merged.len() as u64 >= self.sweep_at
    }

    /// Drops the older segments that have none of the merged IDs in `needed`. That set must contain every ID without a
    /// committed acknowledgement.
    pub(super) fn sweep(&mut self, needed: &IntervalSet) {
        let kept_from = self.by_merged.keys().nth_back(SEGMENTS_KEPT - 1).copied().unwrap_or_default();
        let finished = self.by_merged.extract_if(..kept_from, |start, packed| {
            let merged = start.0..start.0 + (packed.end - packed.start);
            needed.gaps(merged.clone()).next() == Some(merged)
        });
        for (_, packed) in finished {
            self.by_packed.remove(&packed.start);
        }
        self.sweep_at = (2 * self.by_merged.len().max(SEGMENTS_KEPT) as u64).min(SEGMENTS_MAX);
    }

    /// Returns the partition of `packed`, unless it is unknown.
    fn partition_of(&self, packed: MessageId) -> Option<Partition> {
        if self.is_identity() {
            return Some(Partition::FIRST);
        }
        let partition = PartitionedId::unpack(packed.0)?.partition;
        (partition.index() < self.partition_count).then_some(partition)
    }

    /// Returns the index of `partition` in `sources`, or else the index at which it belongs.
    fn find(&self, partition: Partition) -> Result<usize, usize> {
        if self.is_identity() {
            return Ok(0);
        }
        self.sources.binary_search_by_key(&partition, |source| unpack(source.earliest).partition)
    }

    fn source(&self, partition: Partition) -> Source {
        if let Ok(index) = self.find(partition) {
            return self.sources[index].clone();
        }
        let start = pack(partition, *self.starts.get(partition));
        Source::new(partition, start..start)
    }

    fn source_of(&self, packed: MessageId) -> Option<Source> {
        self.partition_of(packed).map(|partition| self.source(partition))
    }

    fn source_of_mut(&mut self, packed: MessageId) -> Option<&mut Source> {
        let partition = self.partition_of(packed)?;
        let index = self.find(partition).unwrap_or_else(|index| {
            self.sources.insert(index, self.source(partition));
            index
        });
        Some(&mut self.sources[index])
    }
}

/// Translates a series of IDs in one direction, with one lookup per segment. No sweep may happen in between.
#[derive(Debug, Default)]
pub(crate) struct Translator {
    /// The first ID of the last lookup, and the other form of it and of the rest of its segment.
    last: (MessageId, Range<MessageId>),
}

impl Translator {
    /// See [`Merge::packed`].
    pub(crate) fn packed(&mut self, merge: &Merge, merged: MessageId) -> Option<MessageId> {
        if merge.is_identity() { Some(merged) } else { self.translate(&merge.by_merged, merged) }
    }

    /// See [`Merge::merged`].
    pub(crate) fn merged(&mut self, merge: &Merge, packed: MessageId) -> MessageId {
        self.translate(&merge.by_packed, packed).unwrap_or_else(|| merge.merged(packed))
    }

    fn translate(&mut self, segments: &Segments, id: MessageId) -> Option<MessageId> {
        let (start, other) = &self.last;
        if *start <= id && id - *start < other.end - other.start {
            return Some(other.start + (id - *start));
        }
        self.last = (id, translate_start(segments, id)?);
        Some(self.last.1.start)
    }
}

/// Returns the other form of `id` and of the rest of its segment, or `None` if it has no segment.
fn translate_start(segments: &Segments, id: MessageId) -> Option<Range<MessageId>> {
    let (&start, other) = segments.range(..=id).next_back()?;
    (id - start < other.end - other.start).then(|| other.start + (id - start)..other.end)
}

/// Returns the other form of those `ids` that have a segment.
fn translate(
    segments: &Segments,
    ids: Range<MessageId>,
) -> impl DoubleEndedIterator<Item = Range<MessageId>> + '_ {
    let first = segments.range(..=ids.start).next_back().map_or(ids.start, |(&start, _)| start);
    segments.range(first..ids.end.max(first)).filter_map(move |(&start, other)| {
        let (from, until) =
            (ids.start.saturating_since(start), (ids.end - start).min(other.end - other.start));
        (from < until).then(|| other.start + from..other.start + until)
    })
}
