//! Measures the topics that have a retention size limit.
//!
//! Messages are counted as they become readable, from the cache or else from disk. Full size chunks are
//! saved, so that a restart has little to count again.

use std::collections::BTreeMap;

use trunkline_ordering::store::{SizeChunk, SizeTracker, TopicIndex};
use trunkline_types::{Lane, MessageId, TopicId};
use trunkline_wire::Message as _;
use trunkline_wire::v1::TopicOptions;

use crate::disk::keys;
use crate::state::{Effect, StoreState};

/// The maximum number of cached messages counted per topic and second.
const COUNTED_MAX: u64 = 100_000;

#[derive(Debug)]
enum SizeState {
    /// The saved size chunks are being read.
    Loading,
    Counting {
        sizes: SizeTracker,
        /// Messages that are not in the cache are being read.
        reading: bool,
    },
}

/// The measured sizes of all topics that have a size limit.
#[derive(Debug, Default)]
pub(crate) struct TopicSizes(BTreeMap<TopicId, SizeState>);

impl TopicSizes {
    /// Returns the ID below which messages exceed the topic's size limit, and that limit in bytes. Returns
    /// `(1, 0)` if the topic is not measured.
    pub(crate) fn excess_below(&self, topic: TopicId) -> (MessageId, u64) {
        match self.0.get(&topic) {
            Some(SizeState::Counting { sizes, .. }) => (sizes.excess_below(), sizes.limit()),
            Some(SizeState::Loading) | None => (MessageId::FIRST, 0),
        }
    }

    pub(crate) fn forget(&mut self, topic: TopicId) {
        self.0.remove(&topic);
    }

    /// Tracks changed limits and counts newly readable messages. Called once a second.
    pub(crate) fn each_second(&mut self, store: &mut StoreState) {
        let limited = |(id, topic): (TopicId, &TopicIndex)| {
            let limit = if topic.options.is_empty() { 0 } else { limit(topic) };
            (limit > 0).then_some((id, limit))
        };
        let limits: BTreeMap<TopicId, u64> = store.catalog.topics().iter().filter_map(limited).collect();
        let unlimited: Vec<TopicId> =
            self.0.keys().copied().filter(|topic| !limits.contains_key(topic)).collect();
        for topic in unlimited {
            self.forget(topic);
            let (from, to) = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
            store.batcher.edit_batch(|batch| batch.delete_range(keys::SIZES, from, to));
        }
        for (topic, limit) in limits {
            match self.0.get_mut(&topic) {
                None => {
                    self.0.insert(topic, SizeState::Loading);
                    store.loader.size_chunks(topic);
                }
                Some(SizeState::Loading) => {}
                Some(SizeState::Counting { sizes, .. }) => {
                    if sizes.limit() != limit {
                        sizes.set_limit(limit);
                        store.emit(Effect::TopicSizeChanged(topic));
                    }
                    self.count_topic(store, topic);
                }
            }
        }
    }

    pub(crate) fn on_chunks_loaded(&mut self, store: &mut StoreState, id: TopicId, chunks: Vec<SizeChunk>) {
        let Some(topic) = store.catalog.topic(id) else { return self.forget(id) };
        let limit = limit(topic);
        if limit == 0 {
            return self.forget(id);
        }
        let sizes = SizeTracker::recover(limit, topic.earliest(), chunks);
        self.0.insert(id, SizeState::Counting { sizes, reading: false });
        store.emit(Effect::TopicSizeChanged(id));
        self.count_topic(store, id);
    }

    pub(crate) fn on_sizes_loaded(
        &mut self,
        store: &mut StoreState,
        topic: TopicId,
        from: MessageId,
        bytes: &[u64],
    ) {
        let Some(SizeState::Counting { sizes, reading }) = self.0.get_mut(&topic) else { return };
        *reading = false;
        if sizes.next() == from {
            let full: Vec<SizeChunk> = bytes.iter().filter_map(|bytes| sizes.add(*bytes)).collect();
            write_chunks(store, topic, &full);
        }
        // If nothing was read, the index rows may not be durable yet. The next periodic count retries.
        if !bytes.is_empty() {
            self.count_topic(store, topic);
        }
    }

    /// Counts newly readable messages from the cache, and starts a disk read at the first one that is not
    /// cached.
    fn count_topic(&mut self, store: &mut StoreState, id: TopicId) {
        let Some(topic) = store.catalog.topic(id) else { return };
        let Some(SizeState::Counting { sizes, reading }) = self.0.get_mut(&id) else { return };
        let before = sizes.excess_below();
        sizes.trim(topic.earliest());
        let (mut full, end) = (Vec::new(), topic.watermark() + 1);
        let stop = end.min(sizes.next() + COUNTED_MAX);
        while !*reading && sizes.next() < stop {
            // The size of a large message must be read from disk.
            let is_small =
                |log| store.catalog.logs().get(log).is_some_and(|log| log.log_id.lane != Lane::LARGE);
            let found = topic.find(sizes.next()).filter(|run| is_small(run.log));
            let record = found.and_then(|run| store.recent.get(run.log, run.seq_of(sizes.next())));
            match record {
                Some(record) => full.extend(sizes.add(record.body.len() as u64)),
                None => {
                    *reading = true;
                    store.loader.sizes(id, sizes.next(), end);
                }
            }
        }
        let (changed, first) = (sizes.excess_below() != before, sizes.first());

        if changed {
            store.emit(Effect::TopicSizeChanged(id));
        }
        write_chunks(store, id, &full);
        if changed && let Some(first) = first {
            let (from, to) = (keys::id_key(id, MessageId(0)), keys::id_key(id, first));
            store.batcher.edit_batch(|batch| batch.delete_range(keys::SIZES, from, to));
        }
    }
}

/// Returns a topic's retention size limit in bytes, or 0 if it has none.
fn limit(topic: &TopicIndex) -> u64 {
    if topic.deleted { 0 } else { TopicOptions::decode(&topic.options[..]).map_or(0, |o| o.retention_bytes) }
}

fn write_chunks(store: &mut StoreState, topic: TopicId, full: &[SizeChunk]) {
    for chunk in full {
        let value = keys::pair_value(chunk.end.0, chunk.bytes);
        store.batcher.edit_batch(|batch| batch.put(keys::SIZES, keys::id_key(topic, chunk.first), value));
    }
}
