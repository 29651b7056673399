//! The warnings about compacted topics that the CLI and the console share.

use trunkline_api::v1::TopicOptions;

/// The consequence of turning compaction on.
pub const COMPACTION_WARNING: &str = "Compaction permanently deletes all but the newest message of each key, even if they \
    have not been read. Pushes without a key then fail. A key whose tombstone has expired can return from another partition.";

/// The consequence of adding partitions to a compacted topic.
pub const MOVED_KEYS_WARNING: &str = "The topic is compacted. A key that moves leaves its old value in its earlier \
    partition, until it is deleted by a tombstone that names no partition. Kafka's tombstones only hide that value.";

/// Returns a warning if the topic is compacted, but its pushes are not conditional.
pub fn unconditional_warning(options: &TopicOptions) -> Option<&'static str> {
    (options.is_compacted() && !options.has_conditional_pushes()).then_some(
        "A write that was stranded in a lost datacenter can overwrite a newer value when that datacenter returns. To \
         prevent this, set the default ack level to ordered, and turn Kafka's local acks off.",
    )
}
