//! The contents of a table view, and its progress in each partition. This module performs no I/O.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use indexmap::IndexSet;
use tokio::sync::broadcast;
use trunkline_api::batch::{BatchError, RecordBatch};
use trunkline_api::convert::timestamp::to_ms;
use trunkline_api::tombstones::AgeLimit;
use trunkline_api::v1::{PartitionInfo, ReadResponse, ReceivedMessage, TopicOptions};
use trunkline_types::Partition;

/// The number of changes by which a receiver can be behind. It exceeds the messages of one response.
const CHANGES_MAX: usize = 16_384;

/// The newest message of a key in one partition. Versions are compared and hashed by their keys.
struct Version {
    content: Content,
    partition: Partition,
    id: u64,
    /// 0 for the copy of a tombstone, so that it hides no other version.
    push_ms: u64,
    /// The end of the TTL, or `u64::MAX`.
    expire_ms: u64,
}

impl Version {
    /// Returns when the value reaches `limit` or the end of its TTL.
    fn end_ms(&self, limit: &AgeLimit) -> u64 {
        self.expire_ms.min(limit.end_ms(self.partition.get(), self.id, self.push_ms))
    }

    fn value_at(&self, now_ms: u64) -> Option<Bytes> {
        self.content.value().filter(|_| now_ms < self.expire_ms)
    }
}

impl Borrow<[u8]> for Version {
    fn borrow(&self) -> &[u8] {
        self.content.key()
    }
}

impl Hash for Version {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.content.key().hash(hasher);
    }
}

impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.content.key() == other.content.key()
    }
}

impl Eq for Version {}

/// A copy of a key and its value in one allocation. A tombstone has no value, and neither has a message after its TTL.
struct Content {
    bytes: Bytes,
    key_bytes: u32,
    has_value: bool,
}

impl Content {
    fn new(key: &[u8], value: Option<&[u8]>) -> Self {
        Self {
            bytes: [key, value.unwrap_or_default()].concat().into(),
            key_bytes: u32::try_from(key.len()).expect("a response is smaller than 4 GiB"),
            has_value: value.is_some(),
        }
    }

    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_bytes as usize]
    }

    fn value(&self) -> Option<Bytes> {
        self.has_value.then(|| self.bytes.slice(self.key_bytes as usize..))
    }
}

#[derive(Default)]
struct Progress {
    /// The next ID to read, or 0 before the first response of a load.
    next: u64,
    /// The ID that `next` must reach before no key is missing.
    goal: u64,
    /// The lowest `compacted_below` in the responses of the load. A store that is behind returns values that others have removed.
    lowest_compacted_below: u64,
    earliest: u64,
    tombstones_removed_below: u64,
    reload: Option<Reload>,
}

/// A repeated load, which finds the keys whose tombstones were missed. The view keeps its values meanwhile.
struct Reload {
    /// The messages below this ID have been applied before.
    below: u64,
    /// The ascending IDs of those that still exist.
    found: Vec<u64>,
}

impl Progress {
    /// Applies the rule of `ReadResponse.tombstones_removed_below`.
    fn has_missed_tombstones(&self, response: &ReadResponse) -> bool {
        self.next > 0 && response.tombstones_removed_below > self.next.max(self.lowest_compacted_below)
    }

    fn next_after(&self, response: &ReadResponse) -> u64 {
        if self.has_missed_tombstones(response) { 0 } else { response.next.max(self.next).max(1) }
    }

    fn is_loaded(&self) -> bool {
        self.next >= self.goal.max(1)
    }
}

pub(super) struct State {
    age_limit: AgeLimit,
    /// The version that counts for each key: that with the latest push time, and then the highest partition.
    ///
    /// The set stores the hashes, so it grows without reading the keys. Its hash is random, because publishers choose them.
    current: IndexSet<Version>,
    /// The other versions of the keys that are in several partitions.
    shadowed: BTreeMap<Box<[u8]>, Vec<Version>>,
    /// The number of values in `current`.
    len: usize,
    partitions: Vec<Progress>,
    /// The time from which a sweep can find something to remove, in milliseconds since the Unix epoch.
    sweep_ms: u64,
    /// Created for the first receiver.
    changes: Option<broadcast::Sender<Bytes>>,
    is_closed: bool,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("len", &self.len).finish_non_exhaustive()
    }
}

impl State {
    /// `ends` has the ID after the last message of each partition.
    pub(super) fn new(ends: &[u64]) -> Self {
        Self {
            age_limit: AgeLimit::default(),
            current: IndexSet::new(),
            shadowed: BTreeMap::new(),
            len: 0,
            partitions: ends.iter().map(|&goal| Progress { goal, ..Progress::default() }).collect(),
            sweep_ms: u64::MAX,
            changes: None,
            is_closed: false,
        }
    }

    /// Makes room for the compacted messages of `partitions`, whose keys are distinct. Later messages may all have one key.
    ///
    /// A set that grows step by step writes to more than twice as much new memory, and page faults dominate a large load.
    pub(super) fn reserve(&mut self, partitions: &[PartitionInfo]) {
        let compacted = partitions.iter().map(|info| {
            let later = info.watermark.saturating_add(1).saturating_sub(info.compacted_below);
            info.stats.as_ref().map_or(0, |stats| stats.retained_messages.saturating_sub(later))
        });
        // After a failure, the set grows as the keys arrive.
        let _ = self.current.try_reserve(compacted.fold(0, u64::saturating_add).try_into().unwrap_or(0));
    }

    pub(super) fn get(&self, key: &[u8], now_ms: u64) -> Option<Bytes> {
        self.current.get(key)?.value_at(now_ms)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the keys and their values, in any order.
    pub(super) fn entries(&self, now_ms: u64) -> Vec<(Bytes, Bytes)> {
        let all = self.current.iter();
        all.filter_map(|version| {
            version.value_at(now_ms).map(|value| (Bytes::copy_from_slice(version.content.key()), value))
        })
        .collect()
    }

    pub(super) fn changes(&mut self) -> broadcast::Receiver<Bytes> {
        if self.is_closed {
            return broadcast::channel(1).1;
        }
        self.changes.get_or_insert_with(|| broadcast::Sender::new(CHANGES_MAX)).subscribe()
    }

    /// Closes the channel of changes.
    pub(super) fn close(&mut self) {
        (self.changes, self.is_closed) = (None, true);
    }

    pub(super) fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.partitions.iter().all(Progress::is_loaded)
    }

    /// Applies the topic's current retention age.
    pub(super) fn set_options(&mut self, options: &TopicOptions) {
        let limit = AgeLimit::new(options);
        if limit != self.age_limit {
            (self.age_limit, self.sweep_ms) = (limit, 0);
        }
    }

    /// Records the lowest ID of `partition` that has not expired. Adds the partition if it is new.
    pub(super) fn set_earliest(&mut self, partition: Partition, earliest: u64) {
        self.partitions.resize_with(self.partitions.len().max(partition.index() + 1), Progress::default);
        let progress = &mut self.partitions[partition.index()];
        if earliest > progress.earliest {
            (progress.earliest, self.sweep_ms) = (earliest, 0);
        }
    }

    /// Returns the `from` of the read that follows `response`, and whether no message is known to be there. Call it before
    /// [`Self::apply`].
    pub(super) fn next_read(&self, partition: Partition, response: &ReadResponse) -> (u64, bool) {
        let progress = &self.partitions[partition.index()];
        let from = progress.next_after(response);
        (from, from > response.watermark && from >= progress.goal)
    }

    /// Applies the next response of `partition`.
    pub(super) fn apply(
        &mut self,
        partition: Partition,
        response: &ReadResponse,
        now_ms: u64,
    ) -> Result<(), BatchError> {
        let progress = &mut self.partitions[partition.index()];
        let next = progress.next_after(response);
        // A skipped message has its replacement below this ID.
        progress.goal = progress.goal.max(response.compacted_below);
        if next == 0 {
            let below = progress.next.max(progress.reload.as_ref().map_or(0, |reload| reload.below));
            progress.reload = Some(Reload { below, found: Vec::new() });
            (progress.next, progress.goal) = (0, progress.goal.max(below));
            return Ok(());
        }
        if progress.next == 0 || response.compacted_below < progress.lowest_compacted_below {
            progress.lowest_compacted_below = response.compacted_below;
        }
        if response.tombstones_removed_below > progress.tombstones_removed_below {
            (progress.tombstones_removed_below, self.sweep_ms) = (response.tombstones_removed_below, 0);
        }
        if response.messages.first().is_some_and(|first| first.message_id < progress.earliest) {
            self.sweep_ms = 0;
        }
        for received in &response.messages {
            self.apply_entry(partition, received, now_ms)?;
        }
        let progress = &mut self.partitions[partition.index()];
        progress.next = next;
        if progress.is_loaded()
            && let Some(Reload { below, found }) = progress.reload.take()
        {
            self.remove(|version| {
                version.partition == partition
                    && version.id < below
                    && found.binary_search(&version.id).is_err()
            });
        }
        Ok(())
    }

    /// Applies one message, or the messages of a batch.
    fn apply_entry(
        &mut self,
        partition: Partition,
        received: &ReceivedMessage,
        now_ms: u64,
    ) -> Result<(), BatchError> {
        let push_ms = received.push_time.as_ref().and_then(to_ms).unwrap_or(0);
        let expire_ms = received.expire_time.as_ref().and_then(to_ms).unwrap_or(u64::MAX);
        let version = |offset: usize, key: &[u8], value: Option<&[u8]>, is_copy: bool| Version {
            // A slice would keep the whole response in memory.
            content: Content::new(key, value),
            partition,
            id: received.message_ids.get(offset).copied().unwrap_or(received.message_id + offset as u64),
            push_ms: if is_copy { 0 } else { received.push_times_ms.get(offset).copied().unwrap_or(push_ms) },
            expire_ms,
        };
        if let Some(message) = &received.message {
            if let Some(key) = message.key_bytes() {
                let value = (!message.null_payload).then_some(&message.payload[..]);
                self.put(key, version(0, key, value, message.is_tombstone_copy()), now_ms);
            }
            return Ok(());
        }
        let records = RecordBatch::parse(received.records.clone())?.open()?;
        for (offset, record) in records.iter().enumerate() {
            if let Some(key) = record.key {
                self.put(key, version(offset, key, record.value, record.is_tombstone_copy()), now_ms);
            }
        }
        Ok(())
    }

    fn put(&mut self, key: &[u8], mut new: Version, now_ms: u64) {
        match new.end_ms(&self.age_limit) {
            end_ms if now_ms < end_ms => self.sweep_ms = self.sweep_ms.min(end_ms),
            _ => new.content = Content::new(key, None),
        }
        if let Some(reload) = &mut self.partitions[new.partition.index()].reload
            && new.id < reload.below
        {
            reload.found.push(new.id);
            return;
        }
        let (partition, has_value) = (new.partition, new.content.has_value);
        match self.current.replace(new) {
            None => self.record_change(key, false, has_value),
            Some(old) if old.partition == partition && !self.shadowed.contains_key(key) => {
                self.record_change(key, old.content.has_value, has_value);
            }
            // The key is in several partitions, so the new version may not be the one that counts.
            Some(old) => {
                let new = self.current.replace(old);
                self.edit(key, |versions| {
                    versions.retain(|version| version.partition != partition);
                    versions.extend(new);
                });
            }
        }
    }

    /// Lets `change` edit all versions of `key`, and selects the one that counts.
    fn edit(&mut self, key: &[u8], change: impl FnOnce(&mut Vec<Version>)) {
        let mut versions = self.shadowed.remove(key).unwrap_or_default();
        versions.extend(self.current.swap_take(key));
        let value = |versions: &[Version]| versions.last().and_then(|version| version.content.value());
        let before = value(&versions);
        change(&mut versions);
        versions.sort_by_key(|version| (version.push_ms, version.partition.get()));
        let after = value(&versions);
        self.current.extend(versions.pop());
        if !versions.is_empty() {
            self.shadowed.insert(key.into(), versions);
        }
        if before != after {
            self.record_change(key, before.is_some(), after.is_some());
        }
    }

    fn record_change(&mut self, key: &[u8], had_value: bool, has_value: bool) {
        self.len = self.len + usize::from(has_value) - usize::from(had_value);
        if let Some(changes) = self.changes.as_ref().filter(|_| had_value || has_value) {
            // There may be no receiver.
            let _ = changes.send(Bytes::copy_from_slice(key));
        }
    }

    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.current.iter().chain(self.shadowed.values().flatten())
    }

    /// Returns the sorted keys that have a matching version.
    fn keys_with(&self, matches: impl Fn(&Version) -> bool) -> Vec<Vec<u8>> {
        let mut keys = Vec::from_iter(
            self.versions().filter(|version| matches(version)).map(|version| version.content.key().to_vec()),
        );
        keys.sort_unstable();
        keys
    }

    fn remove(&mut self, matches: impl Fn(&Version) -> bool) {
        for key in self.keys_with(&matches) {
            self.edit(&key, |versions| versions.retain(|version| !matches(version)));
        }
    }

    /// Removes the values that are past their TTL or beyond retention, and the old tombstones that hide no value.
    pub(super) fn sweep(&mut self, now_ms: u64) {
        // A load can still find the value that a tombstone hides.
        if now_ms < self.sweep_ms || !self.is_caught_up() {
            return;
        }
        let limit = self.age_limit.clone();
        let has_ended = |version: &Version| version.content.has_value && version.end_ms(&limit) <= now_ms;
        for key in self.keys_with(has_ended) {
            self.edit(&key, |versions| {
                for version in versions.iter_mut().filter(|version| has_ended(version)) {
                    version.content = Content::new(&key, None);
                }
            });
        }
        let bounds =
            Vec::from_iter(self.partitions.iter().map(|one| (one.earliest, one.tombstones_removed_below)));
        let hidden = self.shadowed.values().flatten().filter(|version| version.content.has_value);
        let hidden = BTreeSet::from_iter(hidden.map(|version| version.content.key().to_vec()));
        self.remove(|version| {
            let (earliest, tombstones_removed_below) = bounds[version.partition.index()];
            version.id < earliest
                || (!version.content.has_value
                    && version.id < tombstones_removed_below
                    && !hidden.contains(version.content.key()))
        });
        let values = self.versions().filter(|version| version.content.has_value);
        let next_expiry_ms = values.map(|version| version.end_ms(&limit)).min();
        self.sweep_ms = next_expiry_ms.unwrap_or(u64::MAX);
    }
}

#[cfg(test)]
mod tests;
