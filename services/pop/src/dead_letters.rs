//! Messages that nobody could process, on their way to another topic.
//!
//! A letter is pushed as any message is, to the bucket's coordinator, under a producer id and sequence that were
//! committed before (`names`): whoever repeats the push, be it another dispatcher, repeats the same one.
//! It counts as moved when it has its ID, for then it is as safe as it was where it came from. A dead letter topic that
//! has as many producers as it may have gets letters without one: they must not stop, and may be there twice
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

/// One message to be moved.
pub(crate) struct Letter {
    pub(crate) to: TopicName,
    pub(crate) name: Produced,
    pub(crate) key: Key,
    pub(crate) topic: TopicName,
    pub(crate) id: u64,
    pub(crate) counts: Counts,
    pub(crate) message: Held,
}

pub(crate) struct DeadLetters {
    nearest: Nearest,
    topics: Arc<Topics>,
    names: Mutex<Names>,
}

impl DeadLetters {
    pub(crate) fn new(nearest: Nearest, topics: Arc<Topics>) -> Arc<Self> {
        Arc::new(Self { nearest, topics, names: Mutex::default() })
    }

    /// A name that no other letter has.
    pub(crate) fn name(&self, to: &TopicName) -> Produced {
        let half = || u128::from(self.nearest.host().process.random());
        let draw = || ProducerId((half() << 64 | half()).to_be_bytes());
        self.names.lock().unwrap_or_else(PoisonError::into_inner).next(to, draw)
    }

    /// Resolves when it has its ID in the dead letter topic. After an error it may have it yet.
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
            // Perhaps the topic is not what it was.
            self.topics.forget(&letter.to);
        }
        outcome
    }

    /// `named`: with a producer id and a sequence.
    async fn push_to(
        &self,
        letter: &Letter,
        topic: TopicId,
        named: bool,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut failed = error::no_answer();
        // As for a push: local replicas by rank; others only when none of them takes it.
        for store in self.nearest.stores(topic.bucket()).iter() {
            match timeout_at(deadline, self.bring(letter, topic, named, store, deadline)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => failed = error,
                Err(_) => break,
            }
        }
        Err(failed)
    }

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
                    // It, or the same one before it, has its ID.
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
