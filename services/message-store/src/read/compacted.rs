//! Reads of compacted partitions (ADR 41).
//!
//! [`log`] finds messages in a compacted log, and [`spans`] remembers the IDs that its batches cover. This file gives the
//! store's own tasks a view of a partition that includes its compacted part.

mod log;

use trunkline_ordering::store::TopicIndex;
use trunkline_types::compaction::Compaction;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::ReadRequest;

pub(crate) use self::log::CompactedLog;
use crate::error::StoreError;
use crate::mailbox::input::{CompactedPartition, ExpiryInput, PartitionView, ReadInput, SizeInput};
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

impl RpcContext {
    /// Returns `None` if the partition is unknown or deleted, or if this store is not one of its replicas.
    pub(crate) async fn partition(&self, topic: TopicId) -> Result<Option<PartitionView>, StoreError> {
        Ok(self.handle.request(|reply| ReadInput::Partition { topic, reply }).await?)
    }

    /// Returns the latest compaction of [`Self::partition`].
    pub(crate) async fn compaction(&self, topic: TopicId) -> Result<Option<Compaction>, StoreError> {
        Ok(self.partition(topic).await?.and_then(|view| view.compaction))
    }

    /// Lists the partitions whose policy includes compaction, and of which this store is a replica. Omits those that are
    /// being restored.
    pub(crate) async fn compacted_partitions(&self) -> Result<Vec<CompactedPartition>, StoreError> {
        Ok(self.handle.request(|reply| ReadInput::CompactedPartitions { reply }).await?)
    }

    /// Returns the size that [`SizeInput`] describes.
    pub(crate) async fn bytes_from(&self, topic: TopicId, from: MessageId) -> Result<u64, StoreError> {
        Ok(self.handle.request(|reply| SizeInput { topic, from, reply }).await?)
    }

    /// Sends an [`ExpiryInput`].
    pub(crate) async fn permit_expiry(&self, topic: TopicId, below: MessageId) -> Result<(), StoreError> {
        Ok(self.handle.request(|reply| ExpiryInput { topic, below, reply }).await?)
    }

    /// Rejects a read that is invalid, or whose ordering group has diverged.
    pub(crate) fn check_read(&self, request: &ReadRequest) -> Result<(), StoreError> {
        if request.from == 0 {
            return Err(StoreError::Invalid("from", "must be at least 1"));
        }
        self.diverged.check(TopicId(request.topic_id).bucket())?;
        Ok(())
    }
}

/// Handles [`ReadInput::Partition`].
pub(super) fn view(store: &StoreState, id: TopicId) -> Option<PartitionView> {
    let topic = served(store, id)?;
    Some(PartitionView {
        earliest: topic.first_unexpired(),
        readable_end: topic.stable_end(),
        held_end: topic.held_from().map(|_| topic.watermark() + 1),
        aborted_below: topic.transactions.aborted_below,
        compaction: topic.compaction,
        archive: topic.archive_snapshot(),
        options: topic.options().clone(),
    })
}

fn served(store: &StoreState, id: TopicId) -> Option<&TopicIndex> {
    store.catalog.topic(id).filter(|topic| !topic.deleted && store.layout.is_replica(id.bucket()))
}

/// The partitions whose options ask for compaction. It saves a scan of all topics at each poll.
#[derive(Debug, Default)]
pub(super) struct CompactedTopics {
    /// The catalog's version of the options that `ids` reflects.
    version: Option<u64>,
    ids: Vec<TopicId>,
}

impl CompactedTopics {
    /// Handles [`ReadInput::CompactedPartitions`].
    pub(super) fn list(&mut self, store: &StoreState) -> Vec<CompactedPartition> {
        let topics = store.catalog.topics();
        if self.version != Some(topics.options_version()) {
            let compacted = topics.iter().filter(|(id, topic)| {
                let options = topic.options();
                !id.is_hidden() && options.is_compacted() && !options.is_restoring()
            });
            self.ids = compacted.map(|(id, _)| id).collect();
            self.version = Some(topics.options_version());
        }
        let describe = |&id: &TopicId| {
            served(store, id)
                .map(|topic| (id, topic.stable_end(), topic.compaction, topics.options_version()))
        };
        self.ids.iter().filter_map(describe).collect()
    }
}
