//! Gives the uploader's tasks the worker's state of the partitions.

use trunkline_ordering::store::{ArchiveIndex, SizeTracker, TopicIndex};
use trunkline_types::TopicId;

use crate::error::StoreError;
use crate::mailbox::input::{ArchiveInput, LocalPartition, LocalPartitions};
use crate::retention::sizes::TopicSizes;
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// The number of topics that one page covers. It bounds the time that a scan takes from the worker in one step.
const PAGE_TOPICS: usize = 512;

/// Returns the state of a partition.
///
/// # Errors
/// Fails if the partition is deleted, if this store is not one of its replicas, or if its index is unreliable.
pub(super) async fn get(rpc: &RpcContext, topic: TopicId) -> Result<LocalPartition, StoreError> {
    rpc.diverged.check(topic.bucket())?;
    rpc.handle.request(|reply| ArchiveInput::Get { topic, reply }).await?.ok_or(StoreError::NotReplica)
}

/// Returns the page of partitions that starts at the ID `from`.
pub(super) async fn list(rpc: &RpcContext, from: TopicId) -> Result<LocalPartitions, StoreError> {
    Ok(rpc.handle.request(|reply| ArchiveInput::List { from, reply }).await?)
}

/// Runs on the worker. `is_copying` returns whether the index of an ordering group is being copied to this store.
pub(crate) fn on_input(
    store: &StoreState,
    sizes: &TopicSizes,
    is_copying: impl Fn(u16) -> bool,
    input: ArchiveInput,
) {
    let find = |id: TopicId| {
        let is_served = !id.is_hidden() && store.layout.is_replica(id.bucket());
        let topic = store.catalog.topic(id).filter(|topic| is_served && !topic.deleted)?;
        Some(describe(id, topic, sizes))
    };
    match input {
        ArchiveInput::List { from, reply } => {
            let mut ids = store.catalog.topics().ids_from(from);
            let partitions = ids.by_ref().take(PAGE_TOPICS).filter_map(find).collect();
            let received_bytes = store.received.total();
            let _ = reply.send(LocalPartitions { partitions, next: ids.next(), received_bytes });
        }
        ArchiveInput::Get { topic, reply } => {
            // During a copy, the rows of commit times, holds and aborted ranges can be missing.
            let has_rows = !is_copying(store.catalog.groups().group_of(topic.bucket()));
            let _ = reply.send(find(topic).filter(|_| has_rows));
        }
    }
}

fn describe(id: TopicId, topic: &TopicIndex, sizes: &TopicSizes) -> LocalPartition {
    let (archive, earliest) = (topic.archive(), topic.earliest());
    let objects = archive.map(ArchiveIndex::objects);
    LocalPartition {
        topic: id,
        ids: earliest..topic.stable_end().max(earliest),
        sizes: sizes.local(id).cloned().unwrap_or_else(|| SizeTracker::new(0, earliest)),
        options: topic.options().clone(),
        has_compacted_part: topic.compaction.is_some(),
        aborted_below: topic.transactions.aborted_below,
        next_serial: archive.map_or(0, |archive| archive.state().next_serial),
        first_object: objects.and_then(|objects| objects.front().copied()),
        last_object: objects.and_then(|objects| objects.back().copied()),
        objects: objects.map_or(0, |objects| objects.len() as u64),
        object_bytes: archive.map_or(0, ArchiveIndex::object_bytes),
    }
}
