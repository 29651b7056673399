//! Finds the old tombstones of a partition that hide no value in another one.
//!
//! **Invariant** (I10): only these are removed. Lookups and table views merge the partitions, so the removal of any other
//! would bring its key back. A message whose TTL has ended counts as a tombstone.

use bytes::Bytes;
use roaring::RoaringTreemap;
use tokio::time::Instant;
use trunkline_api::tombstones::COPY_ATTRIBUTE;
use trunkline_cluster::keys::{KEYS_PER_CALL_MAX, ValueSearch};
use trunkline_types::MessageId;
use trunkline_types::limits::DEADLINE_DEFAULT;

use crate::compaction::context::CompactionError;
use crate::compaction::partition::Partition;
use crate::compaction::source;

/// Adds those of the `old` tombstones to `removable`. After an error, it has the ones that were found until then.
pub(super) async fn find_removable(
    partition: &Partition,
    old: &RoaringTreemap,
    commit_time_ms: u64,
    removable: &mut RoaringTreemap,
) -> Result<(), CompactionError> {
    let (context, topic) = (&partition.context, partition.topic);
    let search = ValueSearch::confirmed(&context.peers, topic, Instant::now() + DEADLINE_DEFAULT).await?;
    let mut next = old.min();
    while let Some(from) = next {
        let page = source::read(&context.rpc, topic, MessageId(from), false).await?;
        next = old.select(old.rank(page.next.0.saturating_sub(1).max(from)));
        let (mut ids, mut keys) = (Vec::new(), Vec::new());
        for batch in &page.batches {
            for (offset, kept) in batch.messages.iter().filter(|(_, kept)| old.contains(kept.id.0)) {
                let record = batch.opened.records().get(*offset);
                if record.value.is_none() && record.attribute(COPY_ATTRIBUTE).is_some() {
                    removable.insert(kept.id.0);
                } else {
                    ids.push(kept.id.0);
                    keys.push(Bytes::copy_from_slice(record.key.unwrap_or_default()));
                }
            }
        }
        for (ids, keys) in ids.chunks(KEYS_PER_CALL_MAX).zip(keys.chunks(KEYS_PER_CALL_MAX)) {
            let values = search.find(keys, commit_time_ms, Instant::now() + DEADLINE_DEFAULT).await?;
            removable.extend(ids.iter().copied());
            for (index, _) in values.into_iter().filter(|(_, other)| *other != topic.partition()) {
                removable.remove(ids[index]);
            }
        }
    }
    Ok(())
}
