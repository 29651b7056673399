//! The partition that a request names, and the options that apply to each partition.

use std::collections::BTreeMap;

use tonic::Status;
use trunkline_types::limits::PARTITIONS_MAX;
use trunkline_types::{MessageId, Partition, PartitionCount, PartitionedId, Partitioner};

use crate::status::{failed_precondition, invalid, not_stored, reason, with_metadata};
use crate::v1::{Message, ReceivedMessage, RestoredPartition, Topic, TopicOptions, TopicRestore};

/// Returns the partition that a request names in `field`, which may be unset only if the topic has one partition.
///
/// # Errors
/// `FAILED_PRECONDITION` with the reason `WRONG_PARTITION`, the number of partitions, and `stored = "no"`.
pub fn named(
    field: impl std::fmt::Display,
    number: Option<u32>,
    count: PartitionCount,
) -> Result<Partition, Status> {
    match number {
        None if count == PartitionCount::ONE => Ok(Partition::FIRST),
        None => Err(wrong_partition(
            format!("{field} must be set, because the topic has {count} partitions"),
            count,
        )),
        Some(number) => count.partition(number).ok_or_else(|| {
            wrong_partition(
                format!("{field} is {number}, but the topic's last partition is {}", count.get() - 1),
                count,
            )
        }),
    }
}

/// Returns the partition of a pushed message. `path` names the message in errors, such as `messages[3]`.
///
/// **Invariant** (I6): each partition deduplicates separately, so `partitioner` never chooses for a message with a producer
/// ID. Its choice could differ for a retry.
///
/// # Errors
/// As for [`named`].
pub fn of_message(
    path: impl std::fmt::Display,
    message: &Message,
    partitioner: Partitioner,
) -> Result<Partition, Status> {
    let count = partitioner.count();
    match message.partition {
        None if message.producer_id.is_empty() => Ok(partitioner.choose(message.key_bytes())),
        None if count > PartitionCount::ONE => {
            let problem = format!(
                "{path}.partition must be set, because the message has a producer ID and the topic has {count} partitions; \
                 number the messages of each partition separately, and retry a message that was first pushed without a \
                 partition in partition 0"
            );
            Err(wrong_partition(problem, count))
        }
        number => named(format_args!("{path}.partition"), number, count),
    }
}

/// Returns the error of [`named`] with another `message`. `count` is the number of the topic's partitions.
pub fn wrong_partition(message: String, count: PartitionCount) -> Status {
    let error = not_stored(&failed_precondition(reason::WRONG_PARTITION, message));
    with_metadata(&error, "partitions", count.to_string())
}

/// Checks the limit on partitions, and that the options refer only to partitions that the topic has.
pub(crate) fn check_options(options: &TopicOptions) -> Result<(), Status> {
    let Some(count) = PartitionCount::new(options.partitions) else {
        let problem = format!("is {}, at most {PARTITIONS_MAX} are allowed", options.partitions);
        return Err(invalid("options.partitions", problem));
    };
    // In an update, 0 keeps the current number. The voter checks the merged options.
    let end = if options.partitions == 0 { PARTITIONS_MAX } else { count.get() };
    match options.partitions_lost_below.keys().find(|number| !(1..end).contains(*number)) {
        Some(number) => {
            let problem = format!("has the key {number}, which is 0 or not a partition of the topic");
            Err(invalid("options.partitions_lost_below", problem))
        }
        None => Ok(()),
    }
}

impl ReceivedMessage {
    /// Returns the partition and the ID of a message that a server has returned.
    pub fn partitioned_id(&self) -> PartitionedId {
        PartitionedId {
            partition: Partition::new(self.partition).unwrap_or_default(),
            id: MessageId(self.message_id),
        }
    }
}

impl TopicOptions {
    /// Returns the number of partitions. The options must have passed [`check::topic_options`](crate::check::topic_options).
    pub fn partition_count(&self) -> PartitionCount {
        PartitionCount::new(self.partitions).unwrap_or(PartitionCount::MAX)
    }

    /// Returns the options that stores and ordering groups keep for each partition, in order.
    ///
    /// Partition 0 stands for the topic, and has its options unchanged. Each other partition has its own `restore` and
    /// `declared_lost_below`, and no labels, Kafka settings or fields that concern other partitions. Its options are
    /// therefore small. Adding partitions changes them only once, by setting `partitions_added`.
    pub fn per_partition(&self) -> Vec<Self> {
        let shared = Self {
            labels: BTreeMap::new(),
            kafka_settings: BTreeMap::new(),
            partitions: 0,
            partitions_lost_below: BTreeMap::new(),
            restored_partitions: Vec::new(),
            ..self.clone()
        };
        let further = self.partition_count().partitions().skip(1).map(|partition| {
            let restored = self.restore.zip(self.restored_partitions.get(partition.index() - 1).copied());
            Self {
                declared_lost_below: self.partitions_lost_below.get(&partition.get()).copied().unwrap_or(0),
                restore: restored.map(|(restore, RestoredPartition { first_id, last_id, gaps })| {
                    TopicRestore { first_id, last_id, gaps, ..restore }
                }),
                ..shared.clone()
            }
        });
        std::iter::once(self.clone()).chain(further).collect()
    }
}

impl Topic {
    /// Returns the number of partitions.
    pub fn partition_count(&self) -> PartitionCount {
        self.options.as_ref().map_or(PartitionCount::ONE, TopicOptions::partition_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cause::Cause;
    use crate::check::topic_options;
    use crate::status::is_not_stored;

    fn count(count: u32) -> PartitionCount {
        PartitionCount::new(count).unwrap()
    }

    #[test]
    fn only_messages_without_a_producer_are_partitioned_by_key() {
        // (partitions, named partition, has a producer ID, expected partition)
        for (partitions, partition, has_producer, expected) in [
            (1, None, true, Some(0)),
            (1, Some(1), false, None),
            (50, None, false, Some(16)),
            (50, None, true, None),
            (50, Some(49), true, Some(49)),
            (50, Some(0), false, Some(0)),
            (50, Some(50), true, None),
        ] {
            let producer_id = if has_producer { vec![1_u8; 16] } else { Vec::new() };
            let message = Message {
                key: "foobar".to_owned(),
                partition,
                producer_id: producer_id.into(),
                ..Message::default()
            };
            let result = of_message("messages[0]", &message, Partitioner::new(count(partitions), 0, 0));
            assert_eq!(result.as_ref().ok().map(|chosen| chosen.get()), expected, "{message:?}");
            if let Err(error) = result {
                assert_eq!(Cause::of(&error), Cause::WrongPartition(count(partitions)));
                assert!(is_not_stored(&error) && error.message().starts_with("messages[0].partition "));
            }
        }
    }

    #[test]
    fn empty_and_binary_keys_are_hashed() {
        let of_key = |key: &'static [u8], now_ms: u64| {
            let message = Message { binary_key: Some(key.into()), ..Message::default() };
            of_message("messages[0]", &message, Partitioner::new(count(50), 0, now_ms)).unwrap().get()
        };
        for now_ms in [0, 1_000] {
            assert_eq!((of_key(b"foobar", now_ms), of_key(b"", now_ms)), (16, 31));
        }
    }

    #[test]
    fn read_must_name_one_of_several_partitions() {
        assert_eq!(named("partition", None, count(1)).unwrap(), Partition::FIRST);
        let error = named("partition", None, count(2)).unwrap_err();
        assert_eq!(error.message(), "partition must be set, because the topic has 2 partitions");
    }

    #[test]
    fn options_name_only_existing_partitions() {
        for (partitions, lost_in, is_valid) in
            [(1_024, 1_023, true), (1_025, 1, false), (4, 4, false), (4, 0, false), (0, 9, true)]
        {
            let partitions_lost_below = BTreeMap::from([(lost_in, 5)]);
            let options = TopicOptions { partitions, partitions_lost_below, ..TopicOptions::default() };
            assert_eq!(topic_options(&options).is_ok(), is_valid, "{options:?}");
        }
    }

    #[test]
    fn each_partition_gets_its_own_ids_and_the_shared_limits() {
        let restore = TopicRestore { restore_id: 7, first_id: 1, last_id: 2, ..TopicRestore::default() };
        let shared = TopicOptions { retention_bytes: 1 << 20, ..TopicOptions::default() };
        let options = TopicOptions {
            partitions: 3,
            labels: BTreeMap::from([("team".to_owned(), "a".to_owned())]),
            declared_lost_below: 4,
            partitions_lost_below: BTreeMap::from([(2, 9)]),
            restore: Some(restore),
            restored_partitions: vec![RestoredPartition { first_id: 5, last_id: 6, gaps: None }],
            ..shared.clone()
        };
        let restored = TopicOptions {
            restore: Some(TopicRestore { first_id: 5, last_id: 6, ..restore }),
            ..shared.clone()
        };
        let added_later = TopicOptions { declared_lost_below: 9, ..shared };
        assert_eq!(options.per_partition(), [options.clone(), restored, added_later]);
    }
}
