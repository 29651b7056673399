//! Pushes messages that are out of delivery attempts to a dead letter topic.
//!
//! A dead letter is appended to the bucket's coordinator like any other message. Its producer ID and sequence
//! number are committed first (see `dedup_keys`), so a repeated push is deduplicated even if another
//! dispatcher makes it. The push is complete when the dead letter has a message ID, because it is then as
//! durable as the original.
//!
//! If the dead letter topic has reached its producer limit, dead letters are pushed without a producer ID.
//! They may then be duplicated, but they are not blocked
//! (docs/adr/0016-the-name-of-a-dead-letter-is-committed.md).

mod large;
mod names;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::{Instant, timeout_at};
use trunkline_delivery::position::Counts;
use trunkline_ports::CallOptions;
use trunkline_types::limits::SILENCE_MAX;
use trunkline_types::{Produced, ProducerId, TopicId, TopicName, checksum};
use trunkline_wire::convert::from_produced;
use trunkline_wire::internal::store_service::APPEND;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, ChunkedPayload, MessagePlace, Record, RecordBody, appended,
};
use trunkline_wire::status::{from_message, reason, reason_of};
use trunkline_wire::{Message, Status, v1};

use self::names::Names;
use crate::error;
use crate::memory::Held;
use crate::nearest::{Candidate, Nearest};
use crate::positions::Key;
use crate::topics::Topics;

/// A message to push to a dead letter topic.
pub(crate) struct Letter {
    /// The dead letter topic.
    pub(crate) to: TopicName,
    /// The committed producer ID and sequence number that deduplicate the push.
    pub(crate) name: Produced,
    /// The subscription in which the message failed.
    pub(crate) key: Key,
    /// The original topic.
    pub(crate) topic: TopicName,
    /// The message ID in the original topic.
    pub(crate) id: u64,
    pub(crate) counts: Counts,
    pub(crate) message: Held,
}

/// Pushes the dead letters of all dispatchers on this server.
pub(crate) struct DeadLetters {
    nearest: Nearest,
    topics: Arc<Topics>,
    names: Mutex<Names>,
}

impl DeadLetters {
    pub(crate) fn new(nearest: Nearest, topics: Arc<Topics>) -> Arc<Self> {
        Arc::new(Self { nearest, topics, names: Mutex::default() })
    }

    /// Allocates a unique deduplication key for a dead letter to topic `to`.
    pub(crate) fn name(&self, to: &TopicName) -> Produced {
        let half = || u128::from(self.nearest.host().process.random());
        let draw = || ProducerId((half() << 64 | half()).to_be_bytes());
        self.names.lock().unwrap_or_else(PoisonError::into_inner).next(to, draw)
    }

    /// Pushes a dead letter and waits until it has an ID in the dead letter topic. After an error, the push
    /// may still succeed.
    pub(crate) async fn push(&self, letter: &Letter, deadline: Instant) -> Result<(), Status> {
        let topic = match self.topics.resolve(&letter.to, deadline).await? {
            Some(topic) => topic,
            None => self.topics.wanted(&letter.to, deadline).await?.0,
        };
        let mut outcome = self.push_to(letter, topic, true, deadline).await;
        let is_limit =
            |error: &Status| reason_of(error).is_some_and(|reason| reason == reason::PRODUCER_LIMIT);
        if outcome.as_ref().is_err_and(is_limit) {
            outcome = self.push_to(letter, topic, false, deadline).await;
        }
        if outcome.is_err() {
            // The topic may have been deleted or re-created.
            self.topics.forget(&letter.to);
        }
        outcome
    }

    /// Tries the bucket's stores in turn. `deduplicate` selects whether the record has a producer ID and
    /// sequence number.
    async fn push_to(
        &self,
        letter: &Letter,
        topic: TopicId,
        named: bool,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut failed = error::no_answer();
        // Use the same order as a push: local replicas by rank, then remote ones.
        for store in self.nearest.stores(topic.bucket()).iter() {
            match timeout_at(deadline, self.bring(letter, topic, named, store, deadline)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => failed = error,
                Err(_) => break,
            }
        }
        Err(failed)
    }

    /// Pushes the dead letter to one store. A large payload is copied there first.
    async fn bring(
        &self,
        letter: &Letter,
        topic: TopicId,
        named: bool,
        to: &Candidate,
        deadline: Instant,
    ) -> Result<(), Status> {
        if letter.message.received().large.is_none() {
            return self.append(to, self.record(letter, topic, named, None), 0, deadline).await;
        }
        let from = MessagePlace { topic_id: letter.key.topic.0, message_id: letter.id };
        let copied = large::copy(&self.nearest, from, to, topic).await?;
        let record = self.record(letter, topic, named, Some(copied.payload.clone()));
        self.append(to, record, copied.upload, deadline).await
    }

    /// Appends `record` to store `to` and waits until it is ordered. `upload` identifies an uploaded payload;
    /// 0 means none.
    async fn append(
        &self,
        to: &Candidate,
        record: Record,
        upload: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        let host = self.nearest.host();
        let opening = host.network.open(&to.peer, APPEND, CallOptions::default());
        let reached = timeout_at(deadline.min(Instant::now() + SILENCE_MAX), opening).await;
        let (sender, mut answers) = reached.map_err(|_| error::no_answer())??;
        let patience = deadline.saturating_duration_since(Instant::now()).as_millis();
        let append = AppendRecord {
            tag: 1,
            record: Some(record),
            level: v1::AckLevel::Ordered.into(),
            patience_ms: u32::try_from(patience).unwrap_or(u32::MAX),
            upload,
            ..AppendRecord::default()
        };
        let request = AppendRequest { hello: Some(host.envelope()), records: vec![append] };
        sender.send(&request).await.map_err(|_| error::no_answer())?;
        while let Some(answer) = answers.next().await? {
            for result in answer.results {
                match result.what {
                    Some(appended::What::Ordered(ordered)) if ordered.message_id == 0 => {
                        return Err(trunkline_wire::status::not_found("the dead letter topic is deleted"));
                    }
                    // This record, or an earlier one with the same deduplication key, has an ID.
                    Some(appended::What::Ordered(_) | appended::What::Duplicate(_)) => return Ok(()),
                    Some(appended::What::Refused(why) | appended::What::Failed(why)) => {
                        return Err(from_message(&why));
                    }
                    _ => {}
                }
            }
        }
        Err(error::no_answer())
    }

    fn record(&self, letter: &Letter, topic: TopicId, named: bool, large: Option<ChunkedPayload>) -> Record {
        let message = letter.message.received().message.clone().unwrap_or_default();
        let mut attributes = message.attributes;
        attributes.extend(why(letter));
        let body = RecordBody {
            payload: message.payload,
            key: message.key,
            attributes,
            push_time_ms: self.nearest.host().process.wall_clock_ms(),
            large,
        };
        let body: bytes::Bytes = body.encode_to_vec().into();
        let (producer_id, producer_sequence) = from_produced(named.then_some(letter.name));
        let checksum = checksum(&body);
        Record { topic_id: topic.0, checksum, body, producer_id, producer_sequence }
    }
}

/// Returns the `trunkline-dead-letter-*` attributes, which record the message's origin and the reason for the
/// failure.
fn why(letter: &Letter) -> BTreeMap<String, String> {
    let Counts { deliveries, nacks } = letter.counts;
    let attributes = [
        ("reason", if nacks > 0 { "nack" } else { "deadline" }.to_owned()),
        ("attempts", deliveries.to_string()),
        ("topic", letter.topic.as_str().to_owned()),
        ("message-id", letter.id.to_string()),
        ("consumer", letter.key.consumer.as_str().to_owned()),
    ];
    attributes.into_iter().map(|(name, value)| (format!("trunkline-dead-letter-{name}"), value)).collect()
}
