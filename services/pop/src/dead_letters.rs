//! Pushes messages that are out of delivery attempts to a dead letter topic.
//!
//! A dead letter is appended to the bucket's coordinator like any other message. Its producer ID and sequence
//! number are committed first (see `dedup_keys`), so a repeated push is deduplicated even if another
//! dispatcher makes it. The push is complete when the dead letter has a message ID, because it is then as
//! durable as the original.
//!
//! If the dead letter topic has reached its producer limit, dead letters are pushed without a producer ID.
//! They may then be duplicated, but they are not blocked
//! (docs/internals/adr/0016-dead-letter-deduplication-key-is-committed.md).

mod dedup_keys;
mod large;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::{Instant, timeout_at};
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::position::AttemptCounts;
use trunkline_ports::{CallOptions, Caller};
use trunkline_types::access::Permission;
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;
use trunkline_types::{MessageId, ProducerId, ProducerSeq, TopicId, TopicName, checksum};
use trunkline_wire::convert::from_producer_seq;
use trunkline_wire::internal::store_service::APPEND;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, ChunkedPayload, MessageAddress, Record, RecordBody, append_result,
};
use trunkline_wire::status::{from_message, reason};
use trunkline_wire::{Message, v1};

use self::dedup_keys::DedupKeyAllocator;
use crate::access::AccessControl;
use crate::error::PopError;
use crate::memory::CachedMessage;
use crate::positions::SubscriptionKey;

/// A message to push to a dead letter topic.
pub(crate) struct DeadLetterMessage {
    /// The dead letter topic.
    pub(crate) to: TopicName,
    /// The caller that set the dead-letter policy. The push needs its permissions.
    pub(crate) owner: Caller,
    /// The committed producer ID and sequence number that deduplicate the push.
    pub(crate) dedup_key: ProducerSeq,
    /// The subscription in which the message failed.
    pub(crate) key: SubscriptionKey,
    /// The original topic.
    pub(crate) topic: TopicName,
    /// The message ID in the original topic.
    pub(crate) id: MessageId,
    pub(crate) counts: AttemptCounts,
    pub(crate) message: CachedMessage,
}

/// Pushes the dead letters of all dispatchers on this server.
pub(crate) struct DeadLetterPublisher {
    peers: PeerSelector,
    topics: Arc<TopicResolver>,
    access: Arc<AccessControl>,
    dedup_keys: Mutex<DedupKeyAllocator>,
}

impl DeadLetterPublisher {
    pub(crate) fn new(
        peers: PeerSelector,
        topics: Arc<TopicResolver>,
        access: Arc<AccessControl>,
    ) -> Arc<Self> {
        Arc::new(Self { peers, topics, access, dedup_keys: Mutex::default() })
    }

    /// Allocates a unique deduplication key for a dead letter to topic `to`.
    pub(crate) fn next_dedup_key(&self, to: &TopicName) -> ProducerSeq {
        let half = || u128::from(self.peers.ctx().process.random());
        let generate_id = || ProducerId((half() << 64 | half()).to_be_bytes());
        self.dedup_keys.lock().unwrap_or_else(PoisonError::into_inner).next(to, generate_id)
    }

    /// Pushes a dead letter and waits until it has an ID in the dead letter topic. After an error, the push
    /// may still succeed.
    pub(crate) async fn push(
        &self,
        dead_letter: &DeadLetterMessage,
        deadline: Instant,
    ) -> Result<(), PopError> {
        self.access.check(&dead_letter.owner, Permission::Push, &dead_letter.to)?;
        let topic = match self.topics.resolve(&dead_letter.to, deadline).await? {
            Some(topic) => topic,
            None => self.topics.find_or_create(&dead_letter.to, &dead_letter.owner, deadline).await?.0,
        };
        let mut outcome = self.push_to(dead_letter, topic, true, deadline).await;
        if outcome.as_ref().is_err_and(|error| error.is_rpc_with(reason::PRODUCER_LIMIT)) {
            outcome = self.push_to(dead_letter, topic, false, deadline).await;
        }
        if outcome.is_err() {
            // The topic may have been deleted or re-created.
            self.topics.evict(&dead_letter.to);
        } else if let Some(large) = &dead_letter.message.received().large {
            // A delivery counts only the description of a large payload. Without this charge, a principal could copy
            // payloads at any rate by nacking them.
            self.access.charge_bytes(&dead_letter.owner, usize::try_from(large.bytes).unwrap_or(usize::MAX));
        }
        outcome
    }

    /// Tries the bucket's stores in turn. `deduplicate` selects whether the record has a producer ID and
    /// sequence number.
    async fn push_to(
        &self,
        dead_letter: &DeadLetterMessage,
        topic: TopicId,
        deduplicate: bool,
        deadline: Instant,
    ) -> Result<(), PopError> {
        let mut last_error = PopError::NoReplicaReachable;
        // Use the same order as a push: local replicas by rank, then remote ones.
        for store in self.peers.stores(topic.bucket()).iter() {
            match timeout_at(deadline, self.push_to_store(dead_letter, topic, deduplicate, store, deadline))
                .await
            {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => last_error = error,
                Err(_) => break,
            }
        }
        Err(last_error)
    }

    /// Pushes the dead letter to one store. A large payload is copied there first.
    async fn push_to_store(
        &self,
        dead_letter: &DeadLetterMessage,
        topic: TopicId,
        deduplicate: bool,
        to: &Candidate,
        deadline: Instant,
    ) -> Result<(), PopError> {
        if dead_letter.message.received().large.is_none() {
            return self.append(to, self.record(dead_letter, topic, deduplicate, None), 0, deadline).await;
        }
        let from = MessageAddress { topic_id: dead_letter.key.topic.0, message_id: dead_letter.id.0 };
        let uploaded = large::copy(&self.peers, from, to, topic).await?;
        let record = self.record(dead_letter, topic, deduplicate, Some(uploaded.payload.clone()));
        self.append(to, record, uploaded.upload, deadline).await
    }

    /// Appends `record` to store `to` and waits until it is ordered. `upload` identifies an uploaded payload;
    /// 0 means none.
    async fn append(
        &self,
        to: &Candidate,
        record: Record,
        upload: u64,
        deadline: Instant,
    ) -> Result<(), PopError> {
        let host = self.peers.ctx();
        let opening = host.network.open(&to.peer, APPEND, CallOptions::default());
        let reached = timeout_at(deadline.min(Instant::now() + DEFAULT_FAILURE_TIMEOUT), opening).await;
        let (sender, mut responses) = reached.map_err(|_| PopError::NoReplicaReachable)??;
        let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
        let append = AppendRecord {
            tag: 1,
            record: Some(record),
            level: v1::AckLevel::Ordered.into(),
            timeout_ms: u32::try_from(timeout_ms).unwrap_or(u32::MAX),
            upload,
            ..AppendRecord::default()
        };
        let request = AppendRequest { hello: Some(host.envelope()), records: vec![append] };
        sender.send(&request).await.map_err(|_| PopError::NoReplicaReachable)?;
        while let Some(response) = responses.next().await? {
            for result in response.results {
                match result.kind {
                    Some(append_result::Kind::Ordered(ordered)) if ordered.message_id == 0 => {
                        return Err(PopError::TopicDeleted);
                    }
                    // This record, or an earlier one with the same deduplication key, has an ID.
                    Some(append_result::Kind::Ordered(_) | append_result::Kind::Duplicate(_)) => {
                        return Ok(());
                    }
                    Some(append_result::Kind::Rejected(status)) => {
                        return Err(from_message(&status).into());
                    }
                    _ => {}
                }
            }
        }
        Err(PopError::NoReplicaReachable)
    }

    fn record(
        &self,
        dead_letter: &DeadLetterMessage,
        topic: TopicId,
        deduplicate: bool,
        large: Option<ChunkedPayload>,
    ) -> Record {
        let message = dead_letter.message.received().message.clone().unwrap_or_default();
        let mut attributes = message.attributes;
        attributes.extend(dead_letter_attributes(dead_letter));
        let body = RecordBody {
            payload: message.payload,
            key: message.key,
            attributes,
            push_time_ms: self.peers.ctx().process.wall_clock_ms(),
            large,
        };
        let body: bytes::Bytes = body.encode_to_vec().into();
        let (producer_id, producer_sequence) =
            from_producer_seq(deduplicate.then_some(dead_letter.dedup_key));
        let checksum = checksum(&body);
        Record { topic_id: topic.0, checksum, body, producer_id, producer_sequence }
    }
}

/// Returns the `trunkline-dead-letter-*` attributes, which record the message's origin and the reason for the
/// failure.
fn dead_letter_attributes(dead_letter: &DeadLetterMessage) -> BTreeMap<String, String> {
    let AttemptCounts { deliveries, nacks } = dead_letter.counts;
    let attributes = [
        ("reason", if nacks > 0 { "nack" } else { "deadline" }.to_owned()),
        ("attempts", deliveries.to_string()),
        ("topic", dead_letter.topic.as_str().to_owned()),
        ("message-id", dead_letter.id.to_string()),
        ("consumer", dead_letter.key.consumer.as_str().to_owned()),
    ];
    attributes.into_iter().map(|(name, value)| (format!("trunkline-dead-letter-{name}"), value)).collect()
}
