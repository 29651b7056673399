//! Writes one topic to a cluster, for a restore or an import.

use bytes::Bytes;
use prost::Message as _;
use serde::Serialize;
use tokio::time::Instant;
use trunkline_api::Code;
use trunkline_api::v1::{self, backup_service};
use trunkline_types::limits::REQUEST_ENTRIES_MAX;

use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{CompactedPart, IdRange, entry_count, id_of};
use crate::producers::is_generated;
use crate::reader::{reference_to, topic_range};
use crate::transfer::{Transfer, pause};

/// The maximum number of messages in a request.
const BATCH_MESSAGES_MAX: usize = 1_000;
/// The maximum size of the messages in a request. It leaves room for their framing below the limit of 3 MiB.
const BATCH_BYTES_MAX: usize = (3 << 20) - (16 << 10);
/// The maximum number of attributes and headers in a request. It is well below the server's limit, because each header
/// takes over 500 bytes of the server's memory budget.
const BATCH_ENTRIES_MAX: usize = REQUEST_ENTRIES_MAX / 5;
/// The maximum number of sequence ranges in a request.
const BATCH_RANGES_MAX: usize = 1_000;

/// A topic that has been restored or imported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RestoredTopic {
    /// The name of the new topic.
    #[serde(rename = "topic")]
    pub name: String,
    /// The ID of the new topic. 0 in a dry run.
    pub topic_id: u64,
    /// The ID of the topic that was saved.
    pub source_topic_id: u64,
    /// The restored IDs of each partition, in order. Higher IDs are issued again.
    pub partitions: Vec<IdRange>,
    /// The number of subscriptions.
    pub subscriptions: u64,
    /// The number of consumer groups that have offsets in the topic.
    pub consumer_groups: u64,
    /// Whether the topic also has delayed messages, which have no IDs yet.
    pub has_delayed: bool,
    /// Subscriptions that were not restored because another topic has taken their global name.
    pub skipped_consumers: Vec<String>,
    /// Consumer groups whose offsets were not restored because they would exceed a size limit.
    pub skipped_consumer_groups: Vec<String>,
    /// Subscriptions whose share group was not restored, because its name is taken or it would exceed a size limit.
    pub skipped_share_groups: Vec<String>,
    /// Whether an earlier attempt had completed the topic, so that this one has not changed it.
    pub already_restored: bool,
}

/// The identity of a restore or an import, and the IDs that it restores.
pub(crate) struct Source {
    /// Equal in all attempts that can resume each other.
    pub(crate) restore_id: u64,
    pub(crate) cluster_id: u64,
    pub(crate) topic_id: u64,
    /// The name under which the topic was saved.
    pub(crate) name: String,
    /// Not empty.
    pub(crate) partitions: Vec<IdRange>,
}

impl RestoredTopic {
    pub(crate) fn new(name: &str, source_topic_id: u64, partitions: Vec<IdRange>) -> Self {
        Self { name: name.to_owned(), source_topic_id, partitions, ..Self::default() }
    }
}

fn restored_gaps(range: IdRange) -> Option<v1::RestoredGaps> {
    range.compacted.map(|CompactedPart { below, messages }| v1::RestoredGaps { below, messages })
}

/// Creates a topic, and completes it once a [`PartitionWriter`] has filled each partition.
pub(crate) struct TopicWriter<'a, C> {
    cluster: &'a C,
    transfer: &'a Transfer<'a>,
    /// Refers to partition 0.
    topic: v1::TopicReference,
    is_renamed: bool,
    is_complete: bool,
}

impl<'a, C: Cluster> TopicWriter<'a, C> {
    /// Creates the topic, or finds the one that an earlier attempt of the same restore has created.
    pub(crate) async fn begin(
        cluster: &'a C,
        transfer: &'a Transfer<'a>,
        name: &str,
        options: v1::TopicOptions,
        source: &Source,
    ) -> Result<Self, Error> {
        let further = source.partitions[1..].iter();
        let request = v1::BeginRestoreRequest {
            topic: name.to_owned(),
            options: Some(v1::TopicOptions { restore: None, restored_partitions: Vec::new(), ..options }),
            restore: Some(v1::TopicRestore {
                restore_id: source.restore_id,
                source_cluster_id: source.cluster_id,
                source_topic_id: source.topic_id,
                first_id: source.partitions[0].first_id,
                last_id: source.partitions[0].last_id,
                complete: false,
                gaps: restored_gaps(source.partitions[0]),
            }),
            further_partitions: further.copied().map(restored_partition).collect(),
        };
        let response = cluster.call(backup_service::BEGIN_RESTORE, request).await.map_err(|status| {
            match status.code() {
                Code::AlreadyExists => Error::TopicExists(name.to_owned()),
                _ => status.into(),
            }
        })?;
        let topic = response.topic.unwrap_or_default();
        Ok(Self {
            cluster,
            transfer,
            topic: reference_to(&topic, 0),
            is_renamed: name != source.name,
            is_complete: !topic.is_restoring(),
        })
    }

    /// Returns whether an earlier attempt has completed the topic. Writing then changes nothing.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the writer of a partition that gets the IDs in `range`.
    pub(crate) async fn partition(
        &self,
        partition: u32,
        range: IdRange,
    ) -> Result<PartitionWriter<'a, C>, Error> {
        let Self { cluster, transfer, is_complete, .. } = *self;
        let topic = v1::TopicReference { partition, ..self.topic.clone() };
        let (last_id, next_position) = if is_complete || range.count() == 0 {
            (range.last_id, u64::MAX)
        } else {
            let restored = topic_range(cluster, &topic).await?;
            (restored.last_id, restored.next_position)
        };
        let (next, restored, compacted) = match range.compacted.filter(|part| next_position <= part.messages)
        {
            Some(part) => {
                let first = v1::GapPosition { position: 1, from: range.first_id };
                (next_position, next_position.saturating_sub(1), Some((part.below, first)))
            }
            None => (last_id + 1, IdRange { last_id, ..range }.count(), None),
        };
        transfer.done(restored, 0).await;
        Ok(PartitionWriter {
            is_renamed: self.is_renamed,
            cluster,
            transfer,
            topic,
            is_complete,
            next,
            compacted,
            batch: Vec::new(),
            batch_bytes: 0,
            batch_entries: 0,
        })
    }

    /// Creates the subscriptions, and adds them and any omissions to `report`.
    pub(crate) async fn add_subscriptions(
        &self,
        subscriptions: Vec<v1::SavedSubscription>,
        report: &mut RestoredTopic,
    ) -> Result<(), Error> {
        report.subscriptions = subscriptions.len() as u64;
        if self.is_complete {
            return Ok(());
        }
        for subscription in subscriptions {
            let consumer = subscription.consumer.clone();
            let request = v1::RestoreSubscriptionRequest {
                topic: Some(self.topic.clone()),
                subscription: Some(subscription),
            };
            match self.cluster.call(backup_service::RESTORE_SUBSCRIPTION, request).await {
                Err(error) if error.code() == Code::AlreadyExists => {
                    report.subscriptions -= 1;
                    report.skipped_consumers.push(consumer);
                }
                restored => {
                    report.skipped_share_groups.extend(restored?.share_group_skipped.then_some(consumer))
                }
            }
        }
        Ok(())
    }

    /// Stores the offsets. Returns the consumer groups that were skipped because of a size limit, which must not keep the
    /// topic hidden.
    pub(crate) async fn add_offsets(&self, offsets: Vec<v1::SavedOffsets>) -> Result<Vec<String>, Error> {
        let mut skipped = Vec::new();
        if self.is_complete {
            return Ok(skipped);
        }
        for saved in offsets {
            let name = saved.consumer_group.clone();
            let request = v1::RestoreOffsetsRequest { topic: Some(self.topic.clone()), offsets: Some(saved) };
            match self.cluster.call(backup_service::RESTORE_OFFSETS, request).await {
                Err(error) if error.code() == Code::OutOfRange => skipped.push(name),
                restored => _ = restored?,
            }
        }
        Ok(skipped)
    }

    /// Makes the topic available to clients, and returns its ID.
    pub(crate) async fn finish(self) -> Result<u64, Error> {
        let topic_id = self.topic.topic_id;
        self.cluster
            .call(backup_service::FINISH_RESTORE, v1::FinishRestoreRequest { topic: Some(self.topic) })
            .await?;
        Ok(topic_id)
    }
}

/// Fills one partition of an incomplete topic. Skips the messages that an earlier attempt has restored.
pub(crate) struct PartitionWriter<'a, C> {
    cluster: &'a C,
    transfer: &'a Transfer<'a>,
    topic: v1::TopicReference,
    is_renamed: bool,
    is_complete: bool,
    /// The [number](number_of) of the next message that the cluster needs, as it has last reported.
    next: u64,
    /// Until the compacted part is restored: the ID at which it ends, and the place of the next message to append.
    compacted: Option<(u64, v1::GapPosition)>,
    /// Messages with consecutive numbers that have not been sent yet.
    batch: Vec<(v1::SavedMessage, Option<v1::GapPosition>)>,
    batch_bytes: usize,
    batch_entries: usize,
}

impl<C: Cluster> PartitionWriter<'_, C> {
    /// Returns the partition if an earlier attempt has completed its topic.
    pub(crate) fn completed(&self) -> Option<&v1::TopicReference> {
        self.is_complete.then_some(&self.topic)
    }

    /// Returns whether the partition must be given the message `id`. It needs all those of an unfinished compacted part,
    /// to count them.
    pub(crate) fn needs(&self, id: u64) -> bool {
        id >= self.compacted.map_or(self.next, |(_, place)| place.from)
    }

    /// Adds sequence numbers to the deduplication state.
    ///
    /// Under another name, it omits the generated producers. A running client numbers its messages from the start for each name,
    /// so they would be dropped as duplicates.
    pub(crate) async fn add_producers(&self, producers: &[v1::SavedProducer]) -> Result<(), Error> {
        if self.is_complete {
            return Ok(());
        }
        let ranges = producers
            .iter()
            .filter(|producer| !(self.is_renamed && is_generated(&producer.producer_id)))
            .flat_map(|producer| producer.sequences.iter().map(|range| (&producer.producer_id, *range)));
        for batch in ranges.collect::<Vec<_>>().chunks(BATCH_RANGES_MAX) {
            let producers = batch.chunk_by(|a, b| a.0 == b.0).map(|ranges| v1::SavedProducer {
                producer_id: ranges[0].0.clone(),
                sequences: ranges.iter().map(|(_, range)| *range).collect(),
            });
            let request = v1::RestoreProducersRequest {
                topic: Some(self.topic.clone()),
                producers: producers.collect(),
            };
            self.cluster.call(backup_service::RESTORE_PRODUCERS, request).await?;
        }
        Ok(())
    }

    /// Removes a producer that [`Self::add_producers`] omits, because a later backup would recover it from the message.
    pub(crate) fn omit_producer(&self, saved: &mut v1::SavedMessage) {
        let message = saved.received.as_mut().and_then(|received| received.message.as_mut());
        if let Some(message) = message.filter(|message| self.is_renamed && is_generated(&message.producer_id))
        {
            (message.producer_id, message.producer_sequence) = (Bytes::new(), 0);
        }
    }

    /// Appends the message that follows the previous one. `payload` is set if the message is large.
    pub(crate) async fn append(
        &mut self,
        message: v1::SavedMessage,
        payload: Option<Bytes>,
    ) -> Result<(), Error> {
        let id = id_of(&message);
        if !self.needs(id) {
            return Ok(());
        }
        if let Some((below, _)) = self.compacted.filter(|(below, _)| id >= *below) {
            self.flush().await?;
            (self.next, self.compacted) = (below, None);
        }
        let place = self.compacted.as_mut().map(|(_, next)| {
            let following = v1::GapPosition { position: next.position + 1, from: id + 1 };
            std::mem::replace(next, following)
        });
        let number = number_of(&message, place);
        if number < self.next {
            return Ok(());
        }
        let (bytes, entries) = (message.encoded_len(), entry_count(&message));
        if payload.is_some()
            || self.batch.len() == BATCH_MESSAGES_MAX
            || self.batch_bytes + bytes > BATCH_BYTES_MAX
            || self.batch_entries + entries > BATCH_ENTRIES_MAX
        {
            self.flush().await?;
        }
        let Some(payload) = payload else {
            self.batch_bytes += bytes;
            self.batch_entries += entries;
            self.batch.push((message, place));
            return Ok(());
        };
        let since = Instant::now();
        while number >= self.next {
            let next_id = self
                .cluster
                .restore_large_message(self.topic.clone(), message.clone(), place, payload.clone())
                .await?;
            self.advance(next_id, payload.len(), since).await?;
        }
        Ok(())
    }

    /// Sends the remaining messages. Afterwards, [`Self::append`] takes the `count` waiting messages, from number 1.
    pub(crate) async fn begin_waiting(&mut self, count: u64) -> Result<(), Error> {
        self.flush().await?;
        self.compacted = None;
        self.next = if self.is_complete { count + 1 } else { 1 };
        if !self.is_complete && count > 0 {
            self.transfer.found(count);
        }
        Ok(())
    }

    /// Sends the remaining messages.
    pub(crate) async fn flush(&mut self) -> Result<(), Error> {
        let (mut messages, mut since) = (std::mem::take(&mut self.batch), Instant::now());
        (self.batch_bytes, self.batch_entries) = (0, 0);
        loop {
            let count = messages.len();
            messages.retain(|(message, place)| number_of(message, *place) >= self.next);
            if messages.is_empty() {
                return Ok(());
            }
            if messages.len() < count {
                since = Instant::now();
            }
            let request = v1::RestoreMessagesRequest {
                topic: Some(self.topic.clone()),
                messages: messages.iter().map(|(message, _)| message.clone()).collect(),
                gap_position: messages[0].1,
            };
            let bytes = request.encoded_len();
            let next_id = self.cluster.call(backup_service::RESTORE_MESSAGES, request).await?.next_id;
            self.advance(next_id, bytes, since).await?;
        }
    }

    /// Records the result of a request of `bytes`, and pauses if it made no progress.
    async fn advance(&mut self, next_id: u64, bytes: usize, since: Instant) -> Result<(), Error> {
        let restored = next_id.saturating_sub(self.next);
        self.next += restored;
        self.transfer.done(restored, bytes as u64).await;
        if restored == 0 { pause(since, &self.topic, self.next).await } else { Ok(()) }
    }
}

pub(crate) fn restored_partition(range: IdRange) -> v1::RestoredPartition {
    v1::RestoredPartition { first_id: range.first_id, last_id: range.last_id, gaps: restored_gaps(range) }
}

/// Returns the number by which the cluster orders a restored message: its position in the compacted part, or else its ID.
fn number_of(message: &v1::SavedMessage, place: Option<v1::GapPosition>) -> u64 {
    place.map_or(id_of(message), |place| place.position)
}
