//! The topic options that the change feed carries.

use trunkline_api::v1::TopicOptions;
use trunkline_types::TopicId;
use trunkline_types::limits::RETENTION_AGE_MAX;

use crate::internal::MetadataChange;

impl MetadataChange {
    /// Returns the change that gives `topic` these options at the Raft index `index`.
    pub fn of_options(index: u64, topic: TopicId, options: &TopicOptions) -> Self {
        Self {
            index,
            topic_id: topic.0,
            default_ack_level: options.default_ack_level,
            message_bytes_max: options.message_bytes_max,
            default_ttl: options.default_ttl,
            // It only limits delays.
            retention_age: if options.retain_forever {
                RETENTION_AGE_MAX.try_into().ok()
            } else {
                options.retention_age
            },
            compression: options.compression,
            partitions: options.partitions,
            cleanup_policy: options.cleanup_policy,
            kafka_local_acks: options.kafka_local_acks,
            ..Self::default()
        }
    }

    /// Returns the options of a topic update. Those that push and pop servers do not need are unset.
    pub fn options(&self) -> TopicOptions {
        TopicOptions {
            default_ack_level: self.default_ack_level,
            message_bytes_max: self.message_bytes_max,
            default_ttl: self.default_ttl,
            retention_age: self.retention_age,
            compression: self.compression,
            partitions: self.partitions,
            cleanup_policy: self.cleanup_policy,
            kafka_local_acks: self.kafka_local_acks,
            ..TopicOptions::default()
        }
    }
}
