//! The calls that restore a topic.
//!
//! A restored record has the producer [`RESTORE`](trunkline_types::ProducerId::RESTORE), and its original ID as the
//! sequence number. The ordering group discards it unless that number is its partition's next ID. Retries and concurrent
//! restores are therefore harmless.
//!
//! Only the ID ranges in the topic's options keep such records out of a topic that is in use: once the restore
//! is complete, the next ID is above the range. Waiting messages go to their partition's delay log by the same rule. A late
//! retry of one is discarded too, because the log's next ID is above its number.
//! Messages whose IDs have gaps go to the compacted log in the same way, with their positions as numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};
use trunkline_api::{Message as _, status, v1};
use trunkline_cluster::peers::Candidate;
use trunkline_frontend::append::Upload;
use trunkline_frontend::topics::{backups, delays};
use trunkline_ports::Pacer;
use trunkline_position::History;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::{CallContext, Caller, Receiver};
use trunkline_types::access::Authority;
use trunkline_types::limits::{
    ACKNOWLEDGED_RANGES_MAX, BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, PAYLOAD_BYTES_MAX, PAYLOAD_CHUNK_BYTES,
    PAYLOAD_IDLE_MAX,
};
use trunkline_types::{Checksum, IntervalSet, MessageId, Partition, PartitionedId, TopicId};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::ChunkedPayload;

use super::gaps::{encode_with_gaps, last_position};
use super::record::{self, RestoredMessage};
use super::{FoundTopic, with_id};
use crate::calls::access::AccessControl;
use crate::calls::owners::owned_by;
use crate::calls::validate;
use crate::consumer_groups::ConsumerGroupServer;
use crate::error::{PopError, invalid};
use crate::positions::{
    CommitData, CommitResult, NewSubscription, OwnerEpoch, Owners, SubscriptionKey, Urgency,
};
use crate::shared::Shared;
use crate::stores::append::Push;
use crate::stores::sizes::content_bytes;

/// The size of a request's messages from which it waits for its turn to compress them.
const LARGE_REQUEST_BYTES: u64 = 256 << 10;
/// The bytes per second that restores keep while this server or a store is congested.
const CONGESTED_RATE: u64 = 4 << 20;
const GZIP_LEVEL_FASTEST: i32 = 1;

/// Handler of the calls that restore a topic.
pub(super) struct Restorer {
    shared: Arc<Shared>,
    consumer_groups: Arc<ConsumerGroupServer>,
    /// Held while a large request is compressed.
    compressing: Mutex<()>,
    pacer: Pacer,
}

/// The result of appending restored records at one store.
enum Appended {
    /// Every record got its ID.
    All,
    /// The ordering group discarded records, because they did not have the topic's next ID.
    Discarded,
    /// The store failed or rejected a record. Some records may have got their IDs.
    Failed(PopError),
}

/// The place to which the records of one request go.
#[derive(Clone, Copy)]
struct Destination {
    /// The partition, or one of its hidden topics.
    topic: TopicId,
    /// The number of the last record in `topic`.
    last: MessageId,
    /// Set exactly for the compacted log.
    gap_position: Option<v1::GapPosition>,
}

impl Restorer {
    pub(super) fn new(shared: Arc<Shared>, consumer_groups: Arc<ConsumerGroupServer>) -> Self {
        let pacer = Pacer::bulk(&shared.ctx.load, CONGESTED_RATE, Duration::from_secs(1));
        Self { shared, consumer_groups, compressing: Mutex::default(), pacer }
    }

    pub(super) async fn begin(
        &self,
        request: v1::BeginRestoreRequest,
        deadline: Instant,
    ) -> Result<v1::BeginRestoreResponse, PopError> {
        let name = validate::topic(&request.topic)?;
        let restore = request.restore.ok_or_else(|| invalid("restore", "must be set"))?;
        let options = v1::TopicOptions {
            restore: Some(restore),
            restored_partitions: request.further_partitions,
            ..request.options.unwrap_or_default()
        };
        let created = backups::begin_restore(self.shared.topics.client(), &name, options, deadline).await?;
        let topic_id = created.topic.ok_or(PopError::MalformedResponse("topic"))?.topic_id;
        let reference = v1::TopicReference { name: request.topic, topic_id, partition: 0 };
        let found = FoundTopic::confirmed(self.shared.topics.client(), &reference, deadline).await?;
        Ok(v1::BeginRestoreResponse { topic: Some(found.topic), next_id: found.next_id.0 })
    }

    pub(super) async fn subscription(
        &self,
        caller: &Caller,
        request: v1::RestoreSubscriptionRequest,
        deadline: Instant,
    ) -> Result<v1::RestoreSubscriptionResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let saved = request.subscription.unwrap_or_default();
        let (consumer, options) = (validate::consumer(&saved.consumer)?, validate::options(saved.options)?);
        let owners = Owners {
            dead_letter: restored_owner("subscription.dead_letter_owner", saved.dead_letter_owner, caller)?,
            webhook: restored_owner("subscription.webhook_owner", saved.webhook_owner, caller)?,
        };
        let found = FoundTopic::confirmed(self.shared.topics.client(), reference, deadline).await?;
        let restored = restored_ranges(&found)?;
        validate::distinct_dead_letter_topic(&found.name, &options)?;
        let first = v1::SavedProgress {
            position: saved.position,
            acknowledged: saved.acknowledged,
            history: saved.history,
        };
        let RestoredProgress { partitions, acknowledged } =
            RestoredProgress::new(&found, &restored, first, saved.further_partitions, &options.filter)?;
        let share_group_skipped = match saved.share_group {
            Some(group) => {
                !self.consumer_groups.restore_share_group(&saved.consumer, group, deadline).await?
            }
            None => false,
        };
        let key = validate::key(found.id, &consumer);
        let new = NewSubscription {
            key: key.clone(),
            topic: found.name,
            options: options.into(),
            owners,
            partitions,
        };
        let (stored, _) = self.shared.positions.create(new, deadline).await?;
        if !acknowledged.is_empty() {
            self.acknowledge(&key, stored.instance, acknowledged).await?;
        }
        Ok(v1::RestoreSubscriptionResponse { instance: stored.instance, share_group_skipped })
    }

    /// Commits the saved acknowledgements of a new subscription, which are packed IDs, as a dispatcher would.
    async fn acknowledge(
        &self,
        key: &SubscriptionKey,
        instance: u64,
        acknowledged: IntervalSet,
    ) -> Result<(), PopError> {
        // This epoch ends with the first acquisition or seek, so a late retry cannot affect a subscription in use.
        let epoch = OwnerEpoch { instance, generation: 0, token: 0 };
        let progress = CommitData {
            acknowledged,
            counts: BTreeMap::new(),
            errors: Default::default(),
            released: IntervalSet::new(),
            expired_ends: Vec::new(),
            dead_letter_keys: BTreeMap::new(),
            holds_messages: false,
            decisions: Default::default(),
        };
        match self.shared.positions.commit(key, epoch, &progress, Urgency::Background).await {
            CommitResult::Committed { .. } => Ok(()),
            CommitResult::Rejected(_) => Err(PopError::Contended),
            CommitResult::Failed(error) => Err(error.into()),
        }
    }

    pub(super) async fn producers(
        &self,
        request: v1::RestoreProducersRequest,
        deadline: Instant,
    ) -> Result<v1::RestoreProducersResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let found = FoundTopic::confirmed(self.shared.topics.client(), reference, deadline).await?;
        restored_ranges(&found)?;
        let client = self.shared.topics.client();
        backups::restore_producers(client, found.partition_id, request.producers, deadline).await?;
        Ok(v1::RestoreProducersResponse {})
    }

    pub(super) async fn messages(
        &self,
        caller: &Caller,
        request: v1::RestoreMessagesRequest,
        deadline: Instant,
    ) -> Result<v1::RestoreMessagesResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let waiting = request.messages.first().is_some_and(|saved| saved.waiting);
        let mut records = batch(request.messages, waiting, request.gap_position.is_some())?;
        if self.shared.ctx.map().features.allows_version_2() {
            records.values_mut().for_each(record::mark_if_aborted);
        }
        let found = FoundTopic::nearby(self.shared.topics.client(), reference, deadline).await?;
        let to = destination(&found, "messages", waiting, request.gap_position, &records)?;
        self.record_push(caller, &found, &records, 0);
        let mut appended = Appended::Failed(PopError::NoReplicaReachable);
        for store in self.shared.peers.stores(to.topic.bucket()).iter() {
            appended = self.append(store, &found, to, &records, None, deadline).await;
            let has_failed = matches!(&appended, Appended::Failed(error) if !error.is_rpc_with(status::reason::OVERLOADED));
            if !has_failed || Instant::now() >= deadline {
                break;
            }
        }
        let next_id = self.next_id(appended, reference, to, deadline).await?;
        Ok(v1::RestoreMessagesResponse { next_id: next_id.0 })
    }

    /// Restores one message with a large payload, and returns its partition's next ID.
    ///
    /// The chunks are passed on as they arrive, so the client must send them again if the store fails.
    pub(super) async fn large_message(
        &self,
        access: &AccessControl,
        context: &CallContext,
        mut requests: Receiver<v1::RestoreLargeMessageRequest>,
    ) -> Result<MessageId, PopError> {
        access.check_rate(&context.caller)?;
        let first = next_request(&mut requests).await?;
        let reference = with_id(first.topic.as_ref())?;
        let RestoredMessage { id, waiting, stored, large } =
            record::restore("message", first.message.unwrap_or_default())?;
        let payload = chunked_payload(large, first.chunk_checksums)?;
        let found =
            FoundTopic::confirmed(self.shared.topics.client(), reference, validate::deadline(context))
                .await?;
        let records = BTreeMap::from([(id, stored)]);
        let to = destination(&found, "message", waiting, first.gap_position, &records)?;
        let next_id = self.current_next_id(&found, to.topic, validate::deadline(context)).await?;
        if next_id != to.last {
            return Ok(next_id);
        }
        let (store, mut upload) = self.open_upload(found.partition_id, &payload).await?;
        access.charge(&context.caller, [content_bytes(&records[&id].content) + payload.bytes]);
        let (mut chunk, mut whole) = (first.chunk, Checksum::default());
        for index in 0..payload.count() {
            if index > 0 || chunk.is_empty() {
                chunk = next_request(&mut requests).await?.chunk;
            }
            if !payload.is_valid_chunk(index, &chunk) {
                return Err(invalid("chunk", format!("number {index} has the wrong size or checksum")));
            }
            whole.update(&chunk);
            upload.send(chunk.clone(), payload.chunks[index as usize]).await?;
        }
        if whole.get() != payload.checksum {
            return Err(invalid("message.received.large.checksum", "does not match the chunks"));
        }
        upload.finish().await?;
        self.record_push(&context.caller, &found, &records, payload.bytes);
        // The upload may have taken longer than a call is allowed to.
        let deadline = validate::deadline(context);
        let uploaded = Some((upload.id(), payload));
        let appended = self.append(&store, &found, to, &records, uploaded, deadline).await;
        self.next_id(appended, reference, to, deadline).await
    }

    pub(super) async fn finish(
        &self,
        request: v1::FinishRestoreRequest,
        deadline: Instant,
    ) -> Result<v1::FinishRestoreResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let found = FoundTopic::nearby(self.shared.topics.client(), reference, deadline).await?;
        let topic = backups::finish_restore(self.shared.topics.client(), found.id, deadline).await?;
        Ok(v1::FinishRestoreResponse { topic: Some(topic) })
    }

    /// Reports `records` to the audit log. `large_bytes` is the size of the large payload of each.
    fn record_push(
        &self,
        caller: &Caller,
        found: &FoundTopic,
        records: &BTreeMap<MessageId, StoredMessage>,
        large_bytes: u64,
    ) {
        let sizes = records.values().map(|stored| content_bytes(&stored.content) + large_bytes);
        self.shared.ctx.data_access.push(
            caller,
            &found.name,
            sizes.map(|bytes| Amount { messages: 1, bytes }),
        );
    }

    /// Opens an upload at the first store that accepts it.
    async fn open_upload(
        &self,
        topic: TopicId,
        payload: &ChunkedPayload,
    ) -> Result<(Candidate, Upload), PopError> {
        let mut last_error = PopError::NoReplicaReachable;
        for store in self.shared.peers.stores(topic.bucket()).iter() {
            match Upload::open(
                self.shared.peers.ctx(),
                &store.peer.address,
                topic,
                None,
                payload.bytes,
                payload.chunk_bytes,
            )
            .await
            {
                Ok(upload) => return Ok((store.clone(), upload)),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    /// Appends records at `store`, and waits until the ordering group has processed them.
    async fn append(
        &self,
        store: &Candidate,
        found: &FoundTopic,
        to: Destination,
        records: &BTreeMap<MessageId, StoredMessage>,
        uploaded: Option<(u64, ChunkedPayload)>,
        deadline: Instant,
    ) -> Appended {
        let copy = |id: MessageId| records[&id].clone();
        let push = Push {
            peers: &self.shared.peers,
            topic: to.topic,
            compression: v1::Compression::Unspecified,
            principal: None,
            copy: &copy,
            large: None,
            deduplicate: true,
            deadline,
        };
        let ids: BTreeSet<MessageId> = records.keys().copied().collect();
        let (mut is_discarded, mut rejection) = (false, None);
        let on_result = |_, result: Result<Option<MessageId>, PopError>| match result {
            Ok(Some(_)) => {}
            Ok(None) | Err(PopError::TopicDeleted) => is_discarded = true,
            Err(error) => drop(rejection.get_or_insert(error)),
        };
        let append = async {
            let encode = || {
                let (mut batches, tags) = match to.gap_position {
                    Some(place) => encode_with_gaps(to.topic, place, records, uploaded, deadline),
                    None => push.encode(&ids, BATCH_MESSAGES_MAX, uploaded),
                };
                let (algorithm, level) = compression_for(found.topic.options.as_ref());
                for batch in batches.iter_mut().filter_map(|tagged| tagged.batch.as_mut()) {
                    batch.compress(algorithm, level);
                }
                (batches, tags)
            };
            let bytes = records.values().map(|stored| content_bytes(&stored.content)).sum();
            // A request that times out would be sent again.
            let _ = timeout((deadline - Instant::now()) / 2, self.pacer.admit(bytes)).await;
            let (batches, tags) = self.compress_in_turn(bytes, encode).await;
            let pressure = push.append_encoded(store, batches, tags, on_result).await?;
            self.pacer.set_peer_congested(pressure.is_congested());
            Ok(())
        };
        let result = timeout_at(deadline, append).await;
        match rejection.or(result.unwrap_or(Err(PopError::StoresUnreachable)).err()) {
            Some(error) => Appended::Failed(error),
            None if is_discarded => Appended::Discarded,
            None => Appended::All,
        }
    }

    /// Calls `encode`, which compresses `bytes` of messages.
    ///
    /// Large requests do that one at a time, and let the runtime poll its sockets in between. A restore sends many at once.
    /// They would otherwise occupy every thread for seconds, so that clients and peers would consider this server dead.
    async fn compress_in_turn<T>(&self, bytes: u64, encode: impl FnOnce() -> T) -> T {
        if bytes < LARGE_REQUEST_BYTES {
            return encode();
        }
        let _turn = self.compressing.lock().await;
        yield_now().await;
        encode()
    }

    /// Returns the number at which the caller continues after it has sent records to `to`.
    async fn next_id(
        &self,
        appended: Appended,
        reference: &v1::TopicReference,
        to: Destination,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        match appended {
            Appended::All => Ok(to.last + 1),
            Appended::Discarded => {
                let found = FoundTopic::confirmed(self.shared.topics.client(), reference, deadline).await?;
                self.current_next_id(&found, to.topic, deadline).await
            }
            Appended::Failed(error) => Err(status::maybe_stored(&error.to_status()).into()),
        }
    }

    /// Returns the next ID of `to`, which is the partition of `found` or one of its hidden topics.
    async fn current_next_id(
        &self,
        found: &FoundTopic,
        to: TopicId,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        if to.is_compacted_log() {
            return Ok(self.shared.topics.client().next_id(to, deadline).await?);
        }
        if !to.is_delay_log() {
            return Ok(found.next_id);
        }
        Ok(delays::releases(self.shared.topics.client(), found.partition_id, deadline).await?.1)
    }
}

/// The validated progress of a saved subscription.
struct RestoredProgress {
    /// See [`NewSubscription::partitions`].
    partitions: Vec<(MessageId, History)>,
    /// The packed IDs that are acknowledged beyond the positions.
    acknowledged: IntervalSet,
}

impl RestoredProgress {
    /// Validates the progress in the `first` and the `further` partitions of `found`, whose restored IDs are `restored`.
    fn new(
        found: &FoundTopic,
        restored: &[v1::RestoredPartition],
        first: v1::SavedProgress,
        further: Vec<v1::SavedProgress>,
        filter: &str,
    ) -> Result<Self, PopError> {
        validate::at_most("subscription.further_partitions", further.len(), restored.len() - 1, "entries")?;
        let ranges =
            first.acknowledged.len() + further.iter().map(|one| one.acknowledged.len()).sum::<usize>();
        validate::at_most(
            "subscription.acknowledged",
            ranges,
            ACKNOWLEDGED_RANGES_MAX + further.len(),
            "ranges",
        )?;
        let (mut partitions, mut acknowledged) = (Vec::new(), IntervalSet::new());
        for (partition, progress) in
            found.topic.partition_count().partitions().zip(once(first).chain(further))
        {
            let history = check_progress(partition, &progress, restored[partition.index()].last_id, filter)?;
            partitions.push((MessageId(progress.position + 1), history));
            for range in progress.acknowledged {
                acknowledged
                    .insert(PartitionedId::pack_range(partition, MessageId::range(range.from..range.to)));
            }
        }
        Ok(Self { partitions, acknowledged })
    }
}

/// Returns the algorithm and the level with which the restored messages of a topic with these `options` are compressed.
///
/// The producers may have compressed the messages. Without compression, they could exceed the disk, or expire by
/// `retention_bytes`. gzip is the only codec that all of Kafka's clients can read. At its default level, it takes most of a
/// restore's CPU time, so that level is used only if a larger size could make messages expire.
fn compression_for(options: Option<&v1::TopicOptions>) -> (v1::Compression, Option<i32>) {
    let has_size_limit = options.is_some_and(|options| options.retention_bytes > 0);
    match options.map(v1::TopicOptions::compression) {
        None | Some(v1::Compression::Unspecified) => {
            (v1::Compression::Gzip, (!has_size_limit).then_some(GZIP_LEVEL_FASTEST))
        }
        Some(compression) => (compression, None),
    }
}

/// Validates the `saved` owner of an option. If there is none, `caller` becomes the owner, because messages would otherwise
/// wait for one.
fn restored_owner(field: &str, saved: String, caller: &Caller) -> Result<String, PopError> {
    if saved.is_empty() {
        return Ok(owned_by(caller));
    }
    Authority::try_from(saved).map(String::from).map_err(|error| invalid(field, error.to_string()))
}

/// Validates a subscription's progress in a partition that ends at `last_id`, and returns its history.
fn check_progress(
    partition: Partition,
    progress: &v1::SavedProgress,
    last_id: u64,
    filter: &str,
) -> Result<History, PopError> {
    let field = |name: &str| match partition.get() {
        0 => format!("subscription.{name}"),
        number => format!("subscription.further_partitions[{}].{name}", number - 1),
    };
    let position = progress.position;
    if position > last_id {
        let problem = format!("is {position}, must be at most the last restored ID, {last_id}");
        return Err(invalid(field("position"), problem));
    }
    let is_valid = |range: &v1::MessageIdRange| {
        position < range.from && range.from < range.to && range.to - 1 <= last_id
    };
    if !progress.acknowledged.iter().all(is_valid) {
        let problem = format!("must have non-empty ranges of the IDs {} to {last_id}", position + 1);
        return Err(invalid(field("acknowledged"), problem));
    }
    History::from_message(progress.history.as_ref())
        .filter(|history| history.filters.parse(filter).is_ok())
        .ok_or_else(|| invalid(field("history"), "must be a value from ListSavedSubscriptions"))
}

/// Returns the restored IDs of each of the topic's partitions. Fails if the topic has no restore, or it is complete.
pub(super) fn restored_ranges(found: &FoundTopic) -> Result<Vec<v1::RestoredPartition>, PopError> {
    let options = found.topic.options.as_ref().filter(|options| options.is_restoring());
    let ranges = options.ok_or_else(|| PopError::NotRestoring(found.name.clone()))?.restored_ranges();
    if ranges.len() != found.topic.partition_count().get() as usize {
        return Err(PopError::MalformedResponse("restored_partitions"));
    }
    Ok(ranges)
}

/// Checks that the topic's restore is incomplete, and includes the IDs of `records`. They go to the partition, to its delay
/// log if they are `waiting`, or to its compacted log if they have a `gap_position`.
fn destination(
    found: &FoundTopic,
    field: &str,
    waiting: bool,
    gap_position: Option<v1::GapPosition>,
    records: &BTreeMap<MessageId, StoredMessage>,
) -> Result<Destination, PopError> {
    let [first, last] =
        [records.keys().next(), records.keys().next_back()].map(|id| id.copied().unwrap_or_default());
    let (partition, ranges) = (found.partition_id, restored_ranges(found)?);
    let range = ranges[partition.partition().index()];
    if let Some(place) = gap_position {
        if waiting {
            return Err(invalid("gap_position", "cannot be set for waiting messages"));
        }
        let last = last_position(range, place, records)?;
        return Ok(Destination { topic: partition.compacted_log(), last, gap_position });
    }
    if waiting && first >= MessageId::FIRST {
        return Ok(Destination { topic: partition.delay_log(), last, gap_position });
    }
    let (first_id, last_id) = (range.gaps.map_or(range.first_id, |gaps| gaps.below), range.last_id);
    if first.0 < first_id || last.0 > last_id {
        let problem =
            format!("has the IDs {first} to {last}, but the restore covers {first_id} to {last_id}");
        return Err(invalid(field, problem));
    }
    Ok(Destination { topic: partition, last, gap_position })
}

/// Validates the messages of a `RestoreMessages` call, and returns their records.
fn batch(
    messages: Vec<v1::SavedMessage>,
    waiting: bool,
    has_gaps: bool,
) -> Result<BTreeMap<MessageId, StoredMessage>, PopError> {
    if messages.is_empty() {
        return Err(invalid("messages", "must not be empty"));
    }
    validate::at_most("messages", messages.len(), BATCH_MESSAGES_MAX, "messages")?;
    let bytes = messages.iter().map(v1::SavedMessage::encoded_len).sum();
    validate::at_most("messages", bytes, BATCH_BYTES_MAX, "bytes")?;
    let mut records = BTreeMap::<MessageId, StoredMessage>::new();
    for (index, saved) in messages.into_iter().enumerate() {
        let field = format!("messages[{index}]");
        if saved.waiting != waiting {
            return Err(invalid(format!("{field}.waiting"), "must be the same in all messages of a request"));
        }
        let RestoredMessage { id, stored, large, .. } = record::restore(&field, saved)?;
        if large.is_some() {
            return Err(invalid(field, "has a large payload; use RestoreLargeMessage"));
        }
        if records
            .last_key_value()
            .is_some_and(|(&previous, _)| id <= previous || (!has_gaps && id != previous + 1))
        {
            let rule = if has_gaps { "ascend" } else { "be consecutive" };
            return Err(invalid(field, format!("has the ID {id}, but the IDs must {rule}")));
        }
        records.insert(id, stored);
    }
    Ok(records)
}

/// Validates the description of a large payload, and its chunks' checksums.
fn chunked_payload(large: Option<v1::LargePayload>, chunks: Vec<u64>) -> Result<ChunkedPayload, PopError> {
    let v1::LargePayload { bytes, checksum } = large.unwrap_or_default();
    if !(1..=PAYLOAD_BYTES_MAX).contains(&bytes) {
        return Err(invalid("message.received.large.bytes", format!("must be 1 to {PAYLOAD_BYTES_MAX}")));
    }
    let payload = ChunkedPayload { bytes, chunk_bytes: PAYLOAD_CHUNK_BYTES, checksum, chunks };
    let problem = || format!("must have one entry for each chunk of {PAYLOAD_CHUNK_BYTES} bytes");
    payload.check().map_err(|_| invalid("chunk_checksums", problem()))?;
    Ok(payload)
}

async fn next_request(
    requests: &mut Receiver<v1::RestoreLargeMessageRequest>,
) -> Result<v1::RestoreLargeMessageRequest, PopError> {
    let request =
        timeout(PAYLOAD_IDLE_MAX, requests.next()).await.map_err(|_| status::deadline_exceeded())?;
    request?.ok_or_else(|| invalid("chunk", "is missing: the stream ended before the last chunk"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_fast_unless_the_size_decides_retention() {
        let of = |compression: v1::Compression, retention_bytes| {
            let compression = compression.into();
            compression_for(Some(&v1::TopicOptions { compression, retention_bytes, ..Default::default() }))
        };
        assert_eq!(of(v1::Compression::Unspecified, 0), (v1::Compression::Gzip, Some(1)));
        assert_eq!(of(v1::Compression::Unspecified, 1 << 20), (v1::Compression::Gzip, None));
        assert_eq!(of(v1::Compression::Zstd, 0), (v1::Compression::Zstd, None));
    }
}
