//! The compacted partitions and the key lookups of a [`FakeStore`].

use trunkline_api::Status;
use trunkline_api::v1::Compression;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::convert::{KeptId, KeptIds, StoredMessage};
use trunkline_wire::internal::{
    FindKeyRequest, FindKeyResponse, FoundKey, KeyPartition, ReadRequest, ReadResponse, SelectedBatch,
    StoredBatch, TopicDescription, TopicQuery,
};

use super::FakeStore;

/// The number of messages in a batch of a compacted log.
const BATCH_MESSAGES: usize = 4;

/// The result of a partition's compaction.
#[derive(Debug)]
pub(super) struct Compacted {
    tombstones_below: u64,
    below: u64,
    /// Each batch, with its IDs.
    batches: Vec<(Vec<u64>, StoredBatch)>,
}

impl Compacted {
    /// Replaces the batches of `response` if it starts in the compacted part.
    pub(super) fn apply(&self, request: &ReadRequest, response: &mut ReadResponse) {
        response.compacted_below = self.below;
        response.tombstones_removed_below = self.tombstones_below;
        if response.first_id >= self.below || response.lost {
            return;
        }
        response.batches.clear();
        for (ids, batch) in &self.batches {
            let start =
                u32::try_from(ids.partition_point(|id| *id < response.first_id)).expect("a small number");
            if start < batch.count && response.count() < u64::from(request.max_messages) {
                response
                    .batches
                    .push(SelectedBatch { batch: Some(batch.clone()), ranges: vec![start, batch.count] });
                response.next_id = ids[ids.len() - 1] + 1;
            }
        }
    }

    pub(super) fn describe(&self, query: &TopicQuery, found: &mut TopicDescription) {
        let from = query.message_id.max(found.earliest);
        let kept = self.batches.iter().flat_map(|(ids, _)| ids).filter(|id| **id >= from).count();
        (found.compacted_below, found.compacted_after) =
            (self.below, self.below.saturating_sub(from) - kept as u64);
    }
}

impl FakeStore {
    /// Compacts the partition `topic` at this store. Of the IDs below `below`, only those in `kept` remain. They must ascend,
    /// and end with `below - 1`. Each batch has four messages.
    pub fn compact(&self, topic: TopicId, below: u64, kept: &[u64]) {
        assert_eq!(kept.last(), Some(&(below - 1)), "a compaction keeps its last message");
        let (mut from, mut batches) = (MessageId::FIRST, Vec::new());
        for ids in kept.chunks(BATCH_MESSAGES) {
            let kept = Vec::from_iter(ids.iter().map(|id| KeptId { id: MessageId(*id), commit_time_ms: 1 }));
            let from = std::mem::replace(&mut from, MessageId(ids[ids.len() - 1] + 1));
            let messages = Vec::from_iter(ids.iter().map(|id| self.original(topic, *id)));
            let (log, covered) = (topic.compacted_log(), KeptIds { from, kept });
            batches.push((
                ids.to_vec(),
                StoredBatch::encode_compacted(log, &covered, &messages, Compression::Unspecified),
            ));
        }
        self.state().compacted.insert(topic, Compacted { tombstones_below: 0, below, batches });
    }

    /// Reports that the latest compaction of the partition `topic` may have removed tombstones below this ID.
    pub fn remove_tombstones(&self, topic: TopicId, below: u64) {
        self.state().compacted.get_mut(&topic).expect("the partition is compacted").tombstones_below = below;
    }

    /// Returns message `id`, even if this store has removed it.
    fn original(&self, topic: TopicId, id: u64) -> StoredMessage {
        let response = self.topics.read(&read_one(topic.0, id), u64::MAX);
        response.batches[0].messages().expect("a valid batch").swap_remove(0)
    }

    /// Scans each partition from its end. Fails at once if the store is behind.
    pub(super) fn find_key(&self, request: &FindKeyRequest) -> Result<FindKeyResponse, Status> {
        let find = |&KeyPartition { topic_id, at_least }: &KeyPartition| {
            let bounds = self.read(&ReadRequest { max_messages: 0, ..read_one(topic_id, 1) });
            let indexed_below = bounds.watermark + 1;
            if bounds.unknown_topic || indexed_below < at_least {
                return Err(Status::unavailable("the key index is behind"));
            }
            let content = |id: u64| self.original(TopicId(topic_id), id).content;
            let newest = |key: &[u8]| {
                (bounds.earliest..indexed_below).rfind(|id| content(*id).key_bytes() == Some(key))
            };
            let has_value = |key: &[u8]| newest(key).is_some_and(|id| !content(id).null_payload);
            let values = (0_u32..).zip(&request.keys).filter(|(_, key)| has_value(key));
            let (id, with_values) = (newest(&request.key), values.map(|(index, _)| index).collect());
            let read = id.map(|id| self.read(&read_one(topic_id, id)));
            Ok(FoundKey { indexed_below, message_id: id.unwrap_or(0), read, with_values })
        };
        Ok(FindKeyResponse { results: request.partitions.iter().map(find).collect::<Result<_, _>>()? })
    }
}

fn read_one(topic_id: u64, from: u64) -> ReadRequest {
    ReadRequest { topic_id, from, max_messages: 1, ..ReadRequest::default() }
}
