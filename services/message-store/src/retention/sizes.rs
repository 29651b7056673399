//! Measures the size of every topic, for its retention size limit and for [`TopicUsage`].
//!
//! Messages are counted once a second and a batch at a time, from the cache or else from disk. The sizes are saved,
//! so that a restart has little to count again.
//!
//! A topic with a limit is counted exactly, because the result deletes messages. The others are measured only for
//! statistics, which must not compete with readers for the disk. They therefore take turns to read, and a long run of
//! uncached messages is estimated from samples. A topic under a quota of stored bytes takes turns too, but is never estimated.
//!
//! Archived messages are not measured, because the rows of their objects have their sizes. They count toward size limits, quotas
//! and statistics, but not toward the size of a bucket on disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use rustc_hash::FxHashMap;
use trunkline_api::v1::TopicStats;
use trunkline_ordering::store::{ArchiveIndex, SizeChunk, SizeTracker, TopicIndex};
use trunkline_types::access::AccessPolicy;
use trunkline_types::recovery::without_skipped_ids;
use trunkline_types::{Bucket, MessageId, TopicId};
use trunkline_wire::internal::{BucketSize, MeasureStorageResponse};

use crate::disk::keys;
use crate::disk::write_batcher::WriteBatcher;
use crate::error::StoreError;
use crate::retention::usage::{Retained, TopicUsage, Volume};
use crate::state::{Effect, StoreState};
use crate::write::large::LargePayloads;

/// The maximum number of cached batches of one topic that are counted at a time.
const COUNTED_MAX: usize = 200_000;
/// With more topics than this, those without a limit take turns to be counted, one turn per second.
const TOPICS_PER_TURN: u64 = 2_000;
/// With more turns, new batches could leave the cache before they are counted.
const TURNS_MAX: u64 = 3;
/// The number of seconds between two saves of the sizes.
const SAVE_EVERY: u64 = 10;
/// The maximum number of concurrent disk reads for topics without a limit.
const BACKGROUND_READS_MAX: usize = 2;
/// The number of messages after which such a read ends with its current batch.
const SAMPLE_MESSAGES: u64 = 64;
/// While a topic without a limit has more uncounted and uncached messages than this, each read without an outlier is
/// extrapolated to a quarter of them. Measuring a million messages then reads about 2,500.
const EXACT_MESSAGES_MAX: u64 = 1_024;

/// The measurement of one topic.
#[derive(Debug)]
struct TopicSize {
    sizes: SizeTracker,
    /// False until the saved chunks have been read. `sizes` is a placeholder until then.
    is_loaded: bool,
    /// Whether a disk read is queued or in flight.
    is_reading: bool,
    /// Whether the topic counts toward a quota of stored bytes. An estimate could miss rare large messages.
    has_quota: bool,
    /// The estimate that a count for the quota is replacing. `retained_bytes` stays at least this until the count ends.
    replaced_estimate: u64,
    /// The readable IDs of the topic's own log at the last update.
    ids: Range<MessageId>,
    /// The size of those messages.
    retained_bytes: u64,
    /// The archived messages at the last update.
    archived: Volume,
    /// The result of [`TopicSizes::excess_below`] at the last update.
    excess: (MessageId, u64),
    /// Limits `excess` if the partition can share keys with others.
    expirable_below: MessageId,
    /// Messages below this ID are not new traffic, because they precede the store's start or were counted before.
    new_from: MessageId,
    /// The new traffic that has not been passed to [`TopicUsage`] yet.
    traffic: Volume,
}

impl TopicSize {
    fn new(is_loaded: bool, new_from: MessageId) -> Self {
        Self {
            sizes: SizeTracker::new(0, MessageId::FIRST),
            is_loaded,
            is_reading: false,
            has_quota: false,
            replaced_estimate: 0,
            ids: MessageId::FIRST..MessageId::FIRST,
            retained_bytes: 0,
            archived: Volume::default(),
            excess: (MessageId::FIRST, 0),
            expirable_below: MessageId::FIRST,
            new_from,
            traffic: Volume::default(),
        }
    }

    fn is_current(&self, topic: &TopicIndex) -> bool {
        let is_counted = self.ids == readable_ids(topic) && self.sizes.next() >= self.ids.end;
        is_counted && self.archived == archived(topic) && self.excess.1 == limit(topic)
    }

    fn must_be_exact(&self) -> bool {
        self.sizes.limit() > 0 || self.has_quota
    }

    fn add(&mut self, messages: u64, bytes: u64) {
        if self.sizes.next() >= self.new_from {
            self.traffic += Volume { messages: without_skipped_ids(messages), bytes };
        }
        self.sizes.add(messages, bytes);
        self.new_from = self.new_from.max(self.sizes.next());
    }

    /// Applies the topic's limit and its trims, and deletes the saved chunks that are no longer valid.
    fn apply_retention(&mut self, batcher: &mut WriteBatcher, id: TopicId, topic: &TopicIndex) {
        self.sizes.set_limit(limit(topic));
        let replaces_estimate = self.has_quota && self.sizes.limit() == 0 && self.sizes.has_estimates();
        if replaces_estimate {
            self.replaced_estimate = self.retained_bytes;
        }
        if self.sizes.needs_recount() || replaces_estimate {
            self.sizes = SizeTracker::new(self.sizes.limit(), topic.earliest());
            delete_chunks(batcher, id, MessageId::MAX);
        }
        let first = self.sizes.first();
        self.sizes.trim(topic.earliest());
        if self.sizes.first() != first {
            delete_chunks(batcher, id, self.sizes.first().unwrap_or(self.sizes.next()));
        }
    }

    /// Counts the readable messages that are in the cache. Returns `false` if it stopped at one that is not.
    fn count_cached(&mut self, store: &StoreState, topic: &TopicIndex) -> bool {
        let (end, find) = (readable_ids(topic).end, |id: MessageId| topic.find(id));
        for _ in 0..COUNTED_MAX {
            let from = self.sizes.next();
            if from >= end {
                break;
            }
            let Some(selection) = store.select_cached(topic, from) else { return false };
            self.add(selection.end() - from, selection.stored_bytes(find));
        }
        true
    }
}

/// The measured sizes of all topics.
#[derive(Debug)]
pub(crate) struct TopicSizes {
    topics: FxHashMap<TopicId, TopicSize>,
    /// The topics that may have changed, each with the value of `seconds` at which it is updated.
    scheduled: BTreeSet<(u64, TopicId)>,
    /// The catalog's version of the options when all topics were last checked.
    checked_version: Option<u64>,
    /// The topics without a limit that wait for their turn to read.
    queued: VecDeque<TopicId>,
    /// The topics without a limit whose read is in flight.
    reading: BTreeSet<TopicId>,
    /// The topics whose sizes may have changed since the last save.
    unsaved: BTreeSet<TopicId>,
    seconds: u64,
    usage: TopicUsage,
}

impl TopicSizes {
    /// Starts to load the saved sizes of the topics that the store has recovered.
    pub(crate) fn new(store: &mut StoreState, usage: TopicUsage) -> Self {
        let recovered = store.catalog.topics().iter();
        let topics = recovered.map(|(id, topic)| (id, TopicSize::new(false, topic.next_id()))).collect();
        let (scheduled, queued, reading, unsaved) = Default::default();
        let mut sizes =
            Self { topics, scheduled, checked_version: None, queued, reading, unsaved, seconds: 0, usage };
        for id in Vec::from_iter(store.catalog.topics().ids_from(TopicId(0))) {
            sizes.update(store, id);
        }
        sizes
    }

    /// Returns the ID below which messages exceed the topic's size limit, and that limit in bytes. Returns
    /// `(1, 0)` if the topic has no limit, or is not measured yet.
    pub(crate) fn excess_below(&self, topic: TopicId) -> (MessageId, u64) {
        self.topics.get(&topic).map_or((MessageId::FIRST, 0), |state| state.excess)
    }

    /// Returns the sizes of the messages in the topic's own log, as of the last count.
    pub(crate) fn local(&self, topic: TopicId) -> Option<&SizeTracker> {
        self.topics.get(&topic).map(|state| &state.sizes)
    }

    /// Returns the topic's current size and rates, or `None` if its saved sizes are still being loaded.
    pub(crate) fn stats(&mut self, store: &mut StoreState, id: TopicId) -> Option<TopicStats> {
        self.refresh(store, id);
        self.usage.stats(id)
    }

    /// Returns the current size of the topic's local and archived messages and of its records that have no ID yet, or `None` if its
    /// saved sizes are still being loaded.
    pub(crate) fn stored_bytes(&mut self, store: &mut StoreState, id: TopicId) -> Option<u64> {
        let ids = store.catalog.topic(id).map(readable_ids);
        if ids.as_ref() != self.topics.get(&id).map(|state| &state.ids) {
            self.update(store, id);
        }
        let retained =
            self.topics.get(&id).map_or(Some(0), |state| state.is_loaded.then_some(state.retained_bytes));
        if !id.is_hidden() && self.topics.get(&id.compacted_log()).is_some_and(|log| !log.is_loaded) {
            return None;
        }
        let archived = store.catalog.topic(id).map_or(0, |topic| archived(topic).bytes);
        Some(retained? + archived + self.compacted(store, id).bytes + store.uncounted.bytes(id))
    }

    /// Notes that the topic and its hidden logs count toward a quota of stored bytes, and replaces their estimates.
    fn add_to_quota(&mut self, store: &mut StoreState, topic: TopicId) {
        for id in [topic.delay_log(), topic.compacted_log(), topic] {
            if let Some(state) = self.topics.get_mut(&id).filter(|state| !state.has_quota) {
                state.has_quota = true;
                self.update(store, id);
            }
        }
    }

    /// Handles [`SizeInput`](crate::mailbox::input::SizeInput).
    pub(crate) fn bytes_from(&mut self, store: &mut StoreState, id: TopicId, from: MessageId) -> u64 {
        self.refresh(store, id);
        let Some((state, topic)) = self.topics.get(&id).zip(store.catalog.topic(id)) else { return 0 };
        let compacted = if from < topic.earliest() { self.compacted(store, id).bytes } else { 0 };
        let archived = topic.archive().map_or(0, |archive| archive.message_bytes_from(from));
        compacted + archived + state.sizes.bytes_from(from.max(topic.earliest()))
    }

    /// Handles [`ExpiryInput`](crate::mailbox::input::ExpiryInput).
    pub(crate) fn permit_expiry(&mut self, store: &mut StoreState, id: TopicId, below: MessageId) {
        if let Some(state) = self.topics.get_mut(&id) {
            state.expirable_below = below;
            self.update(store, id);
        }
    }

    fn refresh(&mut self, store: &mut StoreState, id: TopicId) {
        for id in [id.compacted_log(), id] {
            if store.catalog.topic(id).is_some_and(|topic| self.needs_update(id, topic)) {
                self.update(store, id);
            }
        }
    }

    /// Returns the size of the readable messages and the largest topic of each bucket that has topics. Archived messages do not
    /// count, because they take no disk space and a resize does not copy them.
    pub(crate) fn by_bucket(&self, store: &StoreState) -> BTreeMap<Bucket, BucketSize> {
        let mut buckets = BTreeMap::new();
        for id in store.catalog.topics().ids_from(TopicId(0)) {
            let Some(state) = self.topics.get(&id) else { continue };
            let empty = || BucketSize { bucket: id.bucket().0.into(), ..BucketSize::default() };
            let size = buckets.entry(id.bucket()).or_insert_with(empty);
            size.bytes += state.retained_bytes;
            if state.retained_bytes > size.largest_topic_bytes {
                size.largest_topic_bytes = state.retained_bytes;
                size.largest_topic =
                    store.catalog.topic(id.base()).map(|topic| topic.name.clone()).unwrap_or_default();
            }
        }
        buckets
    }

    pub(crate) fn forget(&mut self, topic: TopicId) {
        self.topics.remove(&topic);
        self.usage.forget(topic);
    }

    /// Schedules an update of a topic whose readable messages may have changed.
    pub(crate) fn schedule(&mut self, store: &StoreState, id: TopicId) {
        let has_limit = store.catalog.topic(id).is_some_and(|topic| limit(topic) > 0);
        let turns = if has_limit {
            1
        } else {
            (self.topics.len() as u64).div_ceil(TOPICS_PER_TURN).clamp(1, TURNS_MAX)
        };
        let wait = (id.0 % turns + turns - self.seconds % turns) % turns;
        self.scheduled.insert((self.seconds + wait, id));
    }

    /// Tracks changed limits and counts newly readable messages. Called once a second.
    pub(crate) fn each_second(&mut self, store: &mut StoreState) {
        let version = store.catalog.topics().options_version();
        if self.checked_version.replace(version) != Some(version) {
            for (id, topic) in store.catalog.topics().iter() {
                if self.needs_update(id, topic) {
                    self.schedule(store, id);
                }
            }
        }
        self.seconds += 1;
        let later = self.scheduled.split_off(&(self.seconds, TopicId(0)));
        for (_, id) in std::mem::replace(&mut self.scheduled, later) {
            if store.catalog.topic(id).is_some_and(|topic| self.needs_update(id, topic)) {
                self.update(store, id);
            }
        }
        // A discarded record leaves the uncounted bytes without changing its topic.
        for id in store.uncounted.topics() {
            self.update(store, id);
        }
        if self.seconds.is_multiple_of(SAVE_EVERY) {
            self.save(&mut store.batcher);
        }
    }

    pub(crate) fn on_chunks_loaded(&mut self, store: &mut StoreState, id: TopicId, chunks: Vec<SizeChunk>) {
        if let Some((state, topic)) = self.topics.get_mut(&id).zip(store.catalog.topic(id)) {
            state.sizes = SizeTracker::recover(limit(topic), topic.earliest(), chunks);
            (state.is_loaded, state.is_reading) = (true, false);
        }
        self.reading.remove(&id);
        self.update(store, id);
        self.start_queued_reads(store);
    }

    pub(crate) fn on_sizes_loaded(
        &mut self,
        store: &mut StoreState,
        id: TopicId,
        from: MessageId,
        sizes: &[(u64, u64)],
    ) {
        if let Some((state, topic)) = self.topics.get_mut(&id).zip(store.catalog.topic(id)) {
            state.is_reading = false;
            if state.sizes.next() == from && !sizes.is_empty() {
                let mut sample = Volume::default();
                for &(messages, bytes) in sizes {
                    state.add(messages, bytes);
                    sample += Volume { messages, bytes };
                }
                let uncounted =
                    without_skipped_ids(readable_ids(topic).end.saturating_since(state.sizes.next()));
                let is_cached = store.select_cached(topic, state.sizes.next()).is_some();
                let may_estimate = !state.must_be_exact() && uncounted > EXACT_MESSAGES_MAX && !is_cached;
                if may_estimate && !has_outlier(sizes, sample) {
                    let (skipped, mean) = (uncounted / 4, sample.bytes / sample.messages);
                    let first = state.sizes.next();
                    state.add(skipped, skipped.saturating_mul(mean));
                    state.sizes.mark_estimated(first);
                }
            }
        }
        self.reading.remove(&id);
        // If nothing was read, the index rows may not be durable yet. The next periodic count retries.
        if !sizes.is_empty() {
            self.update(store, id);
        }
        self.start_queued_reads(store);
    }

    fn needs_update(&self, id: TopicId, topic: &TopicIndex) -> bool {
        self.topics.get(&id).map_or(!topic.deleted, |state| topic.deleted || !state.is_current(topic))
    }

    /// Counts a topic's newly readable messages from the cache, and requests a disk read at the first one that is not
    /// cached. Publishes the result.
    fn update(&mut self, store: &mut StoreState, id: TopicId) {
        let Some(topic) = store.catalog.topic(id).filter(|topic| !topic.deleted) else {
            store.forget_counted(id);
            return self.forget(id);
        };
        let compacted = self.compacted(store, id);
        // A topic that was not recovered has no saved sizes.
        let state = self.topics.entry(id).or_insert_with(|| TopicSize::new(true, MessageId::FIRST));
        let (limit, excess_before) = (limit(topic), state.excess);
        let mut needs_read = !state.is_reading;
        if state.is_loaded {
            state.apply_retention(&mut store.batcher, id, topic);
            needs_read = needs_read && !state.count_cached(store, topic);
            let excess_below = match topic.archive() {
                Some(archive) => archive.excess_below(&state.sizes),
                None => state.sizes.excess_below(),
            };
            (state.ids, state.archived, state.excess) =
                (readable_ids(topic), archived(topic), (excess_below, limit));
            if topic.options().can_share_keys(id) {
                state.excess.0 = state.excess.0.min(state.expirable_below);
            }
            if state.sizes.next() >= state.ids.end {
                state.replaced_estimate = 0;
            }
            let mut retained = Volume {
                messages: without_skipped_ids(state.ids.end.saturating_since(state.ids.start)),
                bytes: state.sizes.retained_bytes(state.ids.clone()).max(state.replaced_estimate),
            };
            state.retained_bytes = retained.bytes;
            retained += compacted;
            let retained = Retained { local: retained, archived: state.archived };
            self.usage.record(id, &topic.name, retained, std::mem::take(&mut state.traffic));
            self.unsaved.insert(id);
        }
        let is_current = state.is_current(topic);
        if state.is_loaded && state.sizes.next() >= state.ids.end {
            store.forget_counted(id);
        }
        if state.excess != excess_before {
            store.emit(Effect::TopicSizeChanged(id));
        }
        if needs_read && limit > 0 {
            self.start_read(store, id);
        } else if needs_read {
            state.is_reading = true;
            self.queued.push_back(id);
            self.start_queued_reads(store);
        }
        if !is_current {
            self.schedule(store, id);
        }
        if id.is_compacted_log() {
            self.update(store, id.base());
        }
    }

    /// Returns the volume of the messages that the topic's latest compaction has kept. The records of other compactions do
    /// not count.
    fn compacted(&self, store: &StoreState, id: TopicId) -> Volume {
        let Some(compaction) = store.catalog.topic(id).and_then(|topic| topic.compaction) else {
            return Volume::default();
        };
        let messages = compaction.end_position - compaction.first_position;
        // All records of the log are assumed to have the same mean size.
        let bytes = self.topics.get(&id.compacted_log()).map_or(0, |log| {
            let readable = log.ids.end.saturating_since(log.ids.start);
            u128::from(log.retained_bytes) * u128::from(messages.min(readable)) / u128::from(readable.max(1))
        });
        Volume { messages, bytes: u64::try_from(bytes).expect("it is a part of the log's size") }
    }

    fn start_queued_reads(&mut self, store: &mut StoreState) {
        while self.reading.len() < BACKGROUND_READS_MAX
            && let Some(id) = self.queued.pop_front()
        {
            if self.start_read(store, id) {
                self.reading.insert(id);
            }
        }
    }

    /// Starts to read a topic's saved chunks, or the sizes of its next messages. Returns `false` if there is nothing
    /// to read.
    fn start_read(&mut self, store: &mut StoreState, id: TopicId) -> bool {
        let Some((state, topic)) = self.topics.get_mut(&id).zip(store.catalog.topic(id)) else {
            return false;
        };
        let (from, end) = (state.sizes.next(), readable_ids(topic).end);
        state.is_reading = !state.is_loaded || from < end;
        if !state.is_loaded {
            store.loader.size_chunks(id);
        } else if from < end {
            let until = if state.must_be_exact() { end } else { end.min(from + SAMPLE_MESSAGES) };
            store.loader.sizes(id, from..end, until);
        }
        state.is_reading
    }

    fn save(&mut self, batcher: &mut WriteBatcher) {
        for id in std::mem::take(&mut self.unsaved) {
            for chunk in self.topics.get_mut(&id).into_iter().flat_map(|state| state.sizes.take_unsaved()) {
                let (key, value) = (keys::id_key(id, chunk.first), keys::size_chunk_value(&chunk));
                batcher.edit_batch(|batch| batch.put(keys::SIZES, key, value));
            }
        }
    }
}

/// Returns whether one of `batches`, each as (messages, bytes), has over a quarter of the bytes of their `sample` in at most
/// a sixteenth of its messages. Extrapolating such a sample would count one large message thousands of times.
fn has_outlier(batches: &[(u64, u64)], sample: Volume) -> bool {
    batches.iter().any(|&(messages, bytes)| bytes > sample.bytes / 4 && messages <= sample.messages / 16)
}

/// Returns a topic's retention size limit in bytes, or 0 if it has none.
fn limit(topic: &TopicIndex) -> u64 {
    topic.options().retention_bytes
}

fn readable_ids(topic: &TopicIndex) -> Range<MessageId> {
    topic.earliest()..topic.watermark() + 1
}

/// Returns the volume of a topic's unexpired archived messages.
fn archived(topic: &TopicIndex) -> Volume {
    let volume = |archive: &ArchiveIndex| {
        let ids = archive.state().ids();
        Volume { messages: without_skipped_ids(ids.end - ids.start), bytes: archive.message_bytes() }
    };
    topic.archive().map(volume).unwrap_or_default()
}

/// Deletes a topic's saved chunks that start below the ID `below`.
fn delete_chunks(batcher: &mut WriteBatcher, topic: TopicId, below: MessageId) {
    let (from, to) = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, below));
    batcher.edit_batch(|batch| batch.delete_range(keys::SIZES, from, to));
}

/// Measures the topics of `buckets` for the prefix quotas in `policy`. `is_copying` returns whether the index of an
/// ordering group is being copied to this store.
///
/// Serves `MeasureStorage`: the bytes that count toward the storage quotas of topic prefixes.
pub(crate) fn measure(
    store: &mut StoreState,
    sizes: &mut TopicSizes,
    payloads: &LargePayloads,
    is_copying: impl Fn(u16) -> bool,
    policy: &AccessPolicy,
    buckets: &BTreeSet<Bucket>,
) -> Result<MeasureStorageResponse, StoreError> {
    for &bucket in buckets {
        if !store.layout.is_replica(bucket) {
            return Err(StoreError::NotReplica);
        }
        if !store.catalog.is_indexed(bucket) || is_copying(store.catalog.groups().group_of(bucket)) {
            return Err(StoreError::CopyingIndex);
        }
        // A full store lacks the messages that the other replicas still accept.
        if store.is_full && !store.layout.is_only_replica(bucket) && !store.is_paused_elsewhere(bucket) {
            return Err(StoreError::DiskFull);
        }
    }
    let mut uploads: BTreeMap<TopicId, u64> = BTreeMap::new();
    for (topic, bytes) in payloads.uploading() {
        *uploads.entry(topic).or_default() += bytes;
    }
    let mut response = MeasureStorageResponse::default();
    for (prefix, quota) in &policy.prefix_quotas {
        let topics = store.catalog.topics().with_prefix(prefix.as_str());
        let topics: Vec<TopicId> = topics.filter(|topic| buckets.contains(&topic.bucket())).collect();
        let mut total = 0;
        for topic in topics {
            if quota.stored_bytes.is_some() {
                sizes.add_to_quota(store, topic);
            }
            let mut bytes_of = |id: TopicId| {
                let stored = sizes.stored_bytes(store, id).ok_or(StoreError::LoadingSizes);
                stored.map(|stored| stored + uploads.get(&id).copied().unwrap_or(0))
            };
            let delayed = bytes_of(topic.delay_log())?;
            total += bytes_of(topic)? + delayed;
            if delayed > 0 && quota.retention_bytes.is_some() {
                response.delay_logs.insert(topic.0, delayed);
            }
        }
        if total > 0 {
            response.prefixes.insert(prefix.to_string(), total);
        }
    }
    Ok(response)
}
