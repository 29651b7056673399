//! Pushes messages that are out of delivery attempts to a dead letter topic.
//!
//! A dead letter is appended to the bucket's coordinator like any other message. Its producer ID and sequence
//! number are committed first (see `dedup_keys`), so a repeated push is deduplicated even if another
//! dispatcher makes it. The push is complete when the dead letter has a message ID, because it is then as
//! durable as the original.
//!
//! The dead letters of one commit are sent on one append stream, in ID order. Each has its own result, and only
//! those that have failed are sent to the next store.
//!
//! If the dead letter topic has reached its producer limit, dead letters are pushed without a producer ID.
//! They may then be duplicated, but they are not blocked
//! (docs/internals/adr/0016-dead-letter-deduplication-key-is-committed.md).

mod dedup_keys;
mod large;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::{Instant, timeout_at};
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_cluster::stream::Inbound;
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::position::AttemptCounts;
use trunkline_ports::{CallOptions, Caller, Receiver, Sender};
use trunkline_types::access::Permission;
use trunkline_types::limits::{
    BATCH_MESSAGES_MAX, DEAD_LETTER_BYTES_MAX, DEAD_LETTER_BYTES_PER_SERVER_MAX, DEFAULT_FAILURE_TIMEOUT,
};
use trunkline_types::{MessageId, ProducerId, ProducerSeq, TopicId, TopicName, checksum};
use trunkline_wire::convert::from_producer_seq;
use trunkline_wire::internal::store_service::APPEND;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, AppendResponse, AppendResult, ChunkedPayload, MessageAddress, Record,
    RecordBody, append_result,
};
use trunkline_wire::status::{from_message, reason};
use trunkline_wire::{Message, Status, v1};

use self::dedup_keys::DedupKeyAllocator;
use crate::access::AccessControl;
use crate::error::PopError;
use crate::memory::{CachedMessage, MemoryBudget, MemoryReservation};
use crate::positions::SubscriptionKey;

/// The target size of one append request in bytes. Further records go into the next request.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// Messages of one subscription that are pushed to its dead letter topic together.
pub(crate) struct DeadLetterBatch {
    /// The dead letter topic.
    pub(crate) to: TopicName,
    /// The caller that set the dead-letter policy. The push needs its permissions.
    pub(crate) owner: Caller,
    /// The subscription in which the messages failed.
    pub(crate) key: SubscriptionKey,
    /// The original topic.
    pub(crate) topic: TopicName,
    /// The messages, by their ID in the original topic. A message with a large payload must be alone in its batch.
    pub(crate) messages: BTreeMap<MessageId, DeadLetterMessage>,
}

impl DeadLetterBatch {
    /// Returns the ID and the payload size in bytes of the batch's message, if it has a large payload.
    pub(crate) fn large(&self) -> Option<(MessageId, u64)> {
        let (&id, first) = self.messages.first_key_value()?;
        Some((id, first.message.received().large.as_ref()?.bytes))
    }
}

/// A message to push to a dead letter topic.
pub(crate) struct DeadLetterMessage {
    /// The committed producer ID and sequence number that deduplicate the push.
    pub(crate) dedup_key: ProducerSeq,
    pub(crate) counts: AttemptCounts,
    pub(crate) message: CachedMessage,
}

/// The result of pushing a [`DeadLetterBatch`]. All IDs are those of the original topic.
pub(crate) struct PushOutcome {
    /// The messages that have an ID in the dead letter topic.
    pub(crate) moved: Vec<MessageId>,
    /// The other messages. Their push may still succeed.
    pub(crate) failed: BTreeSet<MessageId>,
    /// The last error. Meaningless if `failed` is empty.
    pub(crate) error: PopError,
}

/// Pushes the dead letters of all dispatchers on this server.
pub(crate) struct DeadLetterPublisher {
    peers: PeerSelector,
    topics: Arc<TopicResolver>,
    access: Arc<AccessControl>,
    dedup_keys: Mutex<DedupKeyAllocator>,
    /// The memory that the dead letters in flight use.
    memory: Arc<MemoryBudget>,
}

impl DeadLetterPublisher {
    pub(crate) fn new(
        peers: PeerSelector,
        topics: Arc<TopicResolver>,
        access: Arc<AccessControl>,
    ) -> Arc<Self> {
        let memory = MemoryBudget::new(DEAD_LETTER_BYTES_PER_SERVER_MAX);
        Arc::new(Self { peers, topics, access, dedup_keys: Mutex::default(), memory })
    }

    /// Returns an empty reservation, in which a subscription records the size of its dead letters in flight.
    pub(crate) fn reservation(&self) -> MemoryReservation {
        self.memory.reservation()
    }

    /// Returns the size in bytes at which a subscription must currently stop adding to its dead letters in flight.
    pub(crate) fn subscription_bytes_max(&self) -> u64 {
        subscription_bytes_max(self.memory.used())
    }

    /// Allocates a unique deduplication key for a dead letter to topic `to`.
    pub(crate) fn next_dedup_key(&self, to: &TopicName) -> ProducerSeq {
        let half = || u128::from(self.peers.ctx().process.random());
        let generate_id = || ProducerId((half() << 64 | half()).to_be_bytes());
        self.dedup_keys.lock().unwrap_or_else(PoisonError::into_inner).next(to, generate_id)
    }

    /// Pushes a batch, and waits until each message has an ID in the dead letter topic or has failed.
    pub(crate) async fn push(&self, batch: &DeadLetterBatch, deadline: Instant) -> PushOutcome {
        let failed = batch.messages.keys().copied().collect();
        let topic = match self.resolve(batch, deadline).await {
            Ok(topic) => topic,
            Err(error) => return PushOutcome { moved: Vec::new(), failed, error },
        };
        let mut outcome = PushOutcome { moved: Vec::new(), failed, error: PopError::NoReplicaReachable };
        let push = Push { peers: &self.peers, batch, topic, deduplicate: true, deadline };
        let at_producer_limit = push.run(outcome.failed.clone(), &mut outcome).await;
        Push { deduplicate: false, ..push }.run(at_producer_limit, &mut outcome).await;
        if !outcome.failed.is_empty() {
            // The topic may have been deleted or re-created.
            self.topics.evict(&batch.to);
        } else if let Some((_, bytes)) = batch.large() {
            // A delivery counts only the description of a large payload. Without this charge, a principal could copy
            // payloads at any rate by nacking them.
            self.access.charge_bytes(&batch.owner, usize::try_from(bytes).unwrap_or(usize::MAX));
        }
        outcome
    }

    /// Checks the owner's permission, and returns the ID of the dead letter topic.
    async fn resolve(&self, batch: &DeadLetterBatch, deadline: Instant) -> Result<TopicId, PopError> {
        self.access.check(&batch.owner, Permission::Push, &batch.to)?;
        Ok(match self.topics.resolve(&batch.to, deadline).await? {
            Some(topic) => topic,
            None => self.topics.find_or_create(&batch.to, &batch.owner, deadline).await?.0,
        })
    }
}

/// Returns the byte limit of one subscription, given that all dead letters in flight on this server use `used` bytes.
///
/// Once they use half of the server's limit, each subscription moves only one message at a time. This keeps a few large
/// backlogs from blocking the dead letters of all other subscriptions.
fn subscription_bytes_max(used: u64) -> u64 {
    if used < DEAD_LETTER_BYTES_PER_SERVER_MAX / 2 {
        DEAD_LETTER_BYTES_MAX
    } else {
        u64::from(used < DEAD_LETTER_BYTES_PER_SERVER_MAX)
    }
}

/// One pass over the stores of the dead letter topic's bucket.
struct Push<'a> {
    peers: &'a PeerSelector,
    batch: &'a DeadLetterBatch,
    /// The ID of the dead letter topic.
    topic: TopicId,
    /// Whether the records have a producer ID and sequence number.
    deduplicate: bool,
    deadline: Instant,
}

impl Push<'_> {
    /// Tries the stores in turn until all messages in `ids` have moved. Returns the remaining messages that a store
    /// has rejected because of a producer limit.
    async fn run(&self, mut ids: BTreeSet<MessageId>, outcome: &mut PushOutcome) -> BTreeSet<MessageId> {
        let mut at_producer_limit = BTreeSet::new();
        // Use the same order as a push: local replicas by rank, then remote ones.
        for store in self.peers.stores(self.topic.bucket()).iter() {
            if ids.is_empty() || Instant::now() >= self.deadline {
                break;
            }
            let record_result = |id, result: Result<(), PopError>| match result {
                Ok(()) => {
                    outcome.failed.remove(&id);
                    outcome.moved.push(id);
                }
                Err(error) => {
                    if error.is_rpc_with(reason::PRODUCER_LIMIT) {
                        at_producer_limit.insert(id);
                    }
                    outcome.error = error;
                }
            };
            let appended = timeout_at(self.deadline, self.append(store, &ids, record_result)).await;
            if let Ok(Err(error)) = appended {
                outcome.error = error;
            }
            ids.retain(|id| outcome.failed.contains(id));
        }
        &at_producer_limit & &ids
    }

    /// Appends the messages in `ids` to store `to`, and calls `on_result` when one is ordered or rejected. A large
    /// payload is copied there first.
    async fn append(
        &self,
        to: &Candidate,
        ids: &BTreeSet<MessageId>,
        on_result: impl FnMut(MessageId, Result<(), PopError>),
    ) -> Result<(), PopError> {
        let mut upload = None;
        if let Some((id, _)) = self.batch.large() {
            let from = MessageAddress { topic_id: self.batch.key.topic.0, message_id: id.0 };
            upload = Some(large::copy(self.peers, from, to, self.topic).await?);
        }
        let opening = self.peers.ctx().network.open(&to.peer, APPEND, CallOptions::default());
        let reached = timeout_at(Instant::now() + DEFAULT_FAILURE_TIMEOUT, opening).await;
        let (sender, responses) = reached.map_err(|_| PopError::NoReplicaReachable)??;
        let uploaded = upload.as_ref().map(|upload| (upload.upload, upload.payload.clone()));
        tokio::select! {
            biased;
            result = receive_results(responses, ids.clone(), on_result) => result,
            never = self.send_records(sender, ids, uploaded) => match never {},
        }
    }

    /// Sends the records of `ids`, and then keeps the stream open, because the store sends no results after its end.
    async fn send_records(
        &self,
        sender: Sender<AppendRequest>,
        ids: &BTreeSet<MessageId>,
        uploaded: Option<(u64, ChunkedPayload)>,
    ) -> Infallible {
        let mut request = AppendRequest { hello: Some(self.peers.ctx().envelope()), records: Vec::new() };
        let mut bytes = 0;
        for &id in ids {
            let record = self.record(id, uploaded.clone());
            bytes += record.encoded_len();
            request.records.push(record);
            let is_full = bytes >= REQUEST_BYTES_MAX || request.records.len() >= BATCH_MESSAGES_MAX;
            if is_full || ids.last() == Some(&id) {
                // After a send error, the response stream has the more specific status.
                if sender.send(&std::mem::take(&mut request)).await.is_err() {
                    break;
                }
                bytes = 0;
            }
        }
        std::future::pending().await
    }

    /// Returns the record of message `id`, with that ID as its tag. `uploaded` is the upload ID and the description
    /// of a large payload.
    fn record(&self, id: MessageId, uploaded: Option<(u64, ChunkedPayload)>) -> AppendRecord {
        let dead_letter = &self.batch.messages[&id];
        let (upload, large) = uploaded.unzip();
        let message = dead_letter.message.received().message.clone().unwrap_or_default();
        let mut attributes = message.attributes;
        attributes.extend(dead_letter_attributes(self.batch, id, dead_letter.counts));
        let body = RecordBody {
            payload: message.payload,
            key: message.key,
            attributes,
            push_time_ms: self.peers.ctx().process.wall_clock_ms(),
            large,
        };
        let body: bytes::Bytes = body.encode_to_vec().into();
        let (producer_id, producer_sequence) =
            from_producer_seq(self.deduplicate.then_some(dead_letter.dedup_key));
        let checksum = checksum(&body);
        let timeout_ms = self.deadline.saturating_duration_since(Instant::now()).as_millis();
        AppendRecord {
            tag: id.0,
            record: Some(Record { topic_id: self.topic.0, checksum, body, producer_id, producer_sequence }),
            level: v1::AckLevel::Ordered.into(),
            timeout_ms: u32::try_from(timeout_ms).unwrap_or(u32::MAX),
            upload: upload.unwrap_or(0),
            ..AppendRecord::default()
        }
    }
}

/// Calls `on_result` once for each message in `waiting`, when the store has ordered or rejected its record.
///
/// Fails if the store's heartbeats stop, so that a hung store does not use up the deadline of every attempt.
async fn receive_results(
    responses: Receiver<AppendResponse>,
    mut waiting: BTreeSet<MessageId>,
    mut on_result: impl FnMut(MessageId, Result<(), PopError>),
) -> Result<(), PopError> {
    let mut responses = Inbound::new(responses);
    while !waiting.is_empty() {
        for AppendResult { tag, kind } in responses.next().await.map_err(Status::from)?.results {
            let result = match kind {
                Some(append_result::Kind::Ordered(ordered)) if ordered.message_id == 0 => {
                    Err(PopError::TopicDeleted)
                }
                // This record, or an earlier one with the same deduplication key, has an ID.
                Some(append_result::Kind::Ordered(_) | append_result::Kind::Duplicate(_)) => Ok(()),
                Some(append_result::Kind::Rejected(status)) => Err(from_message(&status).into()),
                _ => continue,
            };
            if waiting.remove(&MessageId(tag)) {
                on_result(MessageId(tag), result);
            }
        }
    }
    Ok(())
}

/// Returns the `trunkline-dead-letter-*` attributes, which record the message's origin and the reason for the
/// failure.
fn dead_letter_attributes(
    batch: &DeadLetterBatch,
    id: MessageId,
    AttemptCounts { deliveries, nacks }: AttemptCounts,
) -> BTreeMap<String, String> {
    let attributes = [
        ("reason", if nacks > 0 { "nack" } else { "deadline" }.to_owned()),
        ("attempts", deliveries.to_string()),
        ("topic", batch.topic.as_str().to_owned()),
        ("message-id", id.to_string()),
        ("consumer", batch.key.consumer.as_str().to_owned()),
    ];
    attributes.into_iter().map(|(name, value)| (format!("trunkline-dead-letter-{name}"), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_limit_shrinks_as_server_fills() {
        let max = DEAD_LETTER_BYTES_PER_SERVER_MAX;
        let limits = [max / 2 - 1, max / 2, max - 1, max].map(subscription_bytes_max);
        assert_eq!(limits, [DEAD_LETTER_BYTES_MAX, 1, 1, 0]);
    }
}
