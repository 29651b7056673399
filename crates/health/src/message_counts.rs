//! Counts the messages that a deletion would destroy, for the confirmations of the CLI and the console.

use trunkline_api::v1::GetTopicResponse;
use trunkline_types::recovery::without_skipped_ids;

/// Returns the number of a partition's retained messages whose IDs are below `end`.
pub fn messages_below(topic: &GetTopicResponse, partition: usize, end: u64) -> u64 {
    let (earliest, watermark) = match topic.partitions.get(partition) {
        Some(info) => (info.earliest, info.watermark),
        None if partition == 0 => (topic.earliest, topic.watermark),
        None => return 0,
    };
    without_skipped_ids(end.min(watermark + 1).saturating_sub(earliest.max(1)))
}

/// Returns the prefix for a number of messages that was computed from IDs, which compaction leaves unused.
pub fn at_most(topic: &GetTopicResponse) -> &'static str {
    if topic.partitions.iter().any(|info| info.compacted_below > 0) { "at most " } else { "" }
}

/// Returns the number of the retained messages of all partitions. It is an upper bound if [`at_most`] is not empty.
pub fn retained_messages(topic: &GetTopicResponse) -> u64 {
    let partitions = 0..topic.partitions.len().max(1);
    let readable: u64 = partitions.map(|partition| messages_below(topic, partition, u64::MAX)).sum();
    // The statistics can lag, and the readable IDs end before an open transaction.
    readable.max(topic.stats.map_or(0, |stats| stats.retained_messages))
}
