//! Gives the uploader's tasks the worker's state of the partitions.

use std::ops::Range;
use std::time::Duration;

use trunkline_api::v1::TopicOptions;
use trunkline_ordering::store::{ArchiveIndex, SizeTracker, TopicIndex};
use trunkline_types::{MessageId, TopicId};

use crate::error::StoreError;
use crate::mailbox::input::{ArchiveInput, LocalPartition, LocalPartitions, PartitionFilter};
use crate::retention::sizes::TopicSizes;
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// The number of topics that one page covers. It bounds the time that a scan takes from the worker in one step.
const PAGE_TOPICS: usize = 512;
/// A local retention of at least this time is long.
const LONG_RETENTION: Duration = Duration::from_secs(3_600);

/// Returns the state of a partition.
///
/// # Errors
/// Fails if the partition is deleted, if this store is not one of its replicas, or if its index is unreliable.
pub(super) async fn get(rpc: &RpcContext, topic: TopicId) -> Result<LocalPartition, StoreError> {
    rpc.diverged.check(topic.bucket())?;
    rpc.handle.request(|reply| ArchiveInput::Get { topic, reply }).await?.ok_or(StoreError::NotReplica)
}

/// Returns the page of partitions that starts at the ID `from`.
pub(super) async fn list(
    rpc: &RpcContext,
    from: TopicId,
    filter: PartitionFilter,
) -> Result<LocalPartitions, StoreError> {
    Ok(rpc.handle.request(|reply| ArchiveInput::List { from, filter, reply }).await?)
}

/// Runs on the worker. `is_copying` returns whether the index of an ordering group is being copied to this store.
pub(crate) fn on_input(
    store: &StoreState,
    sizes: &TopicSizes,
    is_copying: impl Fn(u16) -> bool,
    input: ArchiveInput,
) {
    match input {
        ArchiveInput::List { from, filter, reply } => {
            let _ = reply.send(read_page(store, sizes, from, filter));
        }
        ArchiveInput::Get { topic, reply } => {
            // During a copy, the rows of commit times, holds and aborted ranges can be missing.
            let has_rows = !is_copying(store.catalog.groups().group_of(topic.bucket()));
            let found = find(store, topic).filter(|_| has_rows);
            let _ = reply.send(found.map(|found| describe(topic, found, sizes)));
        }
    }
}

fn read_page(
    store: &StoreState,
    sizes: &TopicSizes,
    from: TopicId,
    filter: PartitionFilter,
) -> LocalPartitions {
    let mut page = LocalPartitions { received_bytes: store.received.total(), ..LocalPartitions::default() };
    let mut ids = store.catalog.topics().ids_from(from);
    for id in ids.by_ref().take(PAGE_TOPICS) {
        let Some(topic) = find(store, id) else { continue };
        let objects = topic.archive().map_or(0, |archive| archive.objects().len() as u64);
        let object_bytes = topic.archive().map_or(0, ArchiveIndex::object_bytes);
        page.count += 1;
        page.objects += objects;
        page.object_bytes = page.object_bytes.saturating_add(object_bytes);
        let local_bytes = || sizes.local(id).map_or(0, |sizes| sizes.bytes_in(stable_ids(topic)));
        if passes(filter, topic.options(), objects > 0, local_bytes) {
            page.partitions.push(describe(id, topic, sizes));
        }
    }
    page.next = ids.next();
    page
}

fn passes(
    filter: PartitionFilter,
    options: &TopicOptions,
    has_objects: bool,
    local_bytes: impl FnOnce() -> u64,
) -> bool {
    let has_long_retention =
        options.local_retention_bytes == 0 && options.local_retention_age_or_default() >= LONG_RETENTION;
    (filter.with_long_retention || !has_long_retention) && (has_objects || local_bytes() >= filter.bytes_min)
}

fn find(store: &StoreState, id: TopicId) -> Option<&TopicIndex> {
    let is_served = !id.is_hidden() && store.layout.is_replica(id.bucket());
    store.catalog.topic(id).filter(|topic| is_served && !topic.deleted)
}

/// Returns [`LocalPartition::ids`].
fn stable_ids(topic: &TopicIndex) -> Range<MessageId> {
    topic.earliest()..topic.stable_end().max(topic.earliest())
}

fn describe(id: TopicId, topic: &TopicIndex, sizes: &TopicSizes) -> LocalPartition {
    let (archive, earliest) = (topic.archive(), topic.earliest());
    let objects = archive.map(ArchiveIndex::objects);
    LocalPartition {
        topic: id,
        ids: stable_ids(topic),
        sizes: sizes.local(id).cloned().unwrap_or_else(|| SizeTracker::new(0, earliest)),
        options: topic.options().clone(),
        has_compacted_part: topic.compaction.is_some(),
        aborted_below: topic.transactions.aborted_below,
        next_serial: archive.map_or(0, |archive| archive.state().next_serial),
        first_object: objects.and_then(|objects| objects.front().copied()),
        last_object: objects.and_then(|objects| objects.back().copied()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: PartitionFilter = PartitionFilter { bytes_min: 100, with_long_retention: true };

    #[test]
    fn small_partition_is_described_only_if_it_has_objects() {
        let options = TopicOptions::default();
        assert!(!passes(FULL, &options, false, || 99));
        assert!(passes(FULL, &options, false, || 100));
        assert!(passes(FULL, &options, true, || 0));
    }

    #[test]
    fn quick_scan_describes_only_a_short_retention_or_a_local_size_limit() {
        let quick = PartitionFilter { with_long_retention: false, ..FULL };
        let with_age = |seconds| TopicOptions {
            local_retention_age: Duration::from_secs(seconds).try_into().ok(),
            ..TopicOptions::default()
        };
        let limited = TopicOptions { local_retention_bytes: 1, ..TopicOptions::default() };
        let all = [TopicOptions::default(), with_age(3_600), with_age(3_599), limited];
        assert_eq!(all.map(|options| passes(quick, &options, true, || 100)), [false, false, true, true]);
    }
}
