//! Reads the entries and snapshots of format version 4.
//!
//! Postcard encodes a struct like a tuple of its fields, so the types here list only the fields that version 4 had.

use std::collections::BTreeMap;

use serde::Deserialize;
use trunkline_types::limits::PROCESSING_TIME_DEFAULT;
use trunkline_types::{ConsumerName, FencingToken, Generation, IntervalSet, MessageId, TopicId, TopicName};

use super::subscription::EncodedDeadLetter;
use super::{
    AckMode, Acquire, AttemptCounts, Commit, Create, DeadLetter, DeadLetterDedupKeys, Delete, DispatcherNode,
    KeyDelivery, Retry, Seek, Start, Update,
};
use crate::token::TokenKey;

#[derive(Deserialize)]
pub(super) struct Options(
    Start,
    AckMode,
    u32,
    Retry,
    #[serde(deserialize_with = "EncodedDeadLetter::decode")] Option<DeadLetter>,
);

impl Options {
    fn upgrade(self) -> super::Options {
        let Self(start, ack_mode, ack_deadline_ms, retry, dead_letter) = self;
        super::Options {
            start,
            ack_mode,
            ack_deadline_ms,
            retry,
            dead_letter,
            processing_time_max_ms: u32::try_from(PROCESSING_TIME_DEFAULT.as_millis()).expect("one hour"),
            delete_after_idle_ms: None,
            filter: String::new(),
            key_delivery: KeyDelivery::InOrder,
            labels: BTreeMap::new(),
        }
    }
}

/// The deliveries and nacks of each message.
type Counts = BTreeMap<MessageId, (u32, u32)>;

fn upgrade_counts(counts: Counts) -> BTreeMap<MessageId, AttemptCounts> {
    let upgrade = |(id, (deliveries, nacks))| (id, AttemptCounts { deliveries, nacks, delay: None });
    counts.into_iter().map(upgrade).collect()
}

#[derive(Deserialize)]
pub(super) enum Entry {
    Create(TopicId, TopicName, ConsumerName, Options, MessageId, TokenKey),
    Acquire(Acquire),
    Commit(
        (TopicId, ConsumerName, u64, Generation, FencingToken),
        (IntervalSet, Counts, IntervalSet, DeadLetterDedupKeys),
    ),
    Seek(Seek),
    Update(TopicId, ConsumerName, u64, Options, Options),
    Delete(Delete),
    TopicDeleted(TopicId),
}

impl Entry {
    pub(super) fn upgrade(self) -> super::Entry {
        match self {
            Self::Create(topic_id, topic, consumer, options, start_id, token_key) => {
                let options = options.upgrade();
                super::Entry::Create(Create { topic_id, topic, consumer, options, start_id, token_key })
            }
            Self::Acquire(acquire) => super::Entry::Acquire(acquire),
            Self::Commit(
                (topic_id, consumer, instance, generation, fencing_token),
                (acknowledged, counts, released, dead_letter_keys),
            ) => super::Entry::Commit(Commit {
                topic_id,
                consumer,
                instance,
                generation,
                fencing_token,
                acknowledged,
                counts: upgrade_counts(counts),
                released,
                dead_letter_keys,
            }),
            Self::Seek(seek) => super::Entry::Seek(seek),
            Self::Update(topic_id, consumer, instance, seen, options) => {
                let (options_seen, options) = (seen.upgrade(), options.upgrade());
                super::Entry::Update(Update { topic_id, consumer, instance, options_seen, options })
            }
            Self::Delete(delete) => super::Entry::Delete(delete),
            Self::TopicDeleted(topic) => super::Entry::TopicDeleted(topic),
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Subscription(
    (TopicId, TopicName, ConsumerName, u64, Options),
    (Generation, MessageId, IntervalSet, Option<DispatcherNode>, FencingToken),
    (Counts, u64, u64, TokenKey, DeadLetterDedupKeys),
);

pub(super) fn upgrade_snapshot(subscriptions: Vec<Subscription>) -> Vec<super::Subscription> {
    let upgrade = |Subscription(identity, progress, rest)| {
        let (topic_id, topic, consumer, instance, options) = identity;
        let (generation, start_id, acknowledged, dispatcher, fencing_token) = progress;
        let (counts, revision, last_seek, token_key, dead_letter_keys) = rest;
        super::Subscription {
            topic_id,
            topic,
            consumer,
            instance,
            options: options.upgrade(),
            generation,
            start_id,
            acknowledged,
            dispatcher,
            fencing_token,
            counts: upgrade_counts(counts),
            revision,
            last_seek,
            token_key,
            dead_letter_keys,
            activity: 0,
        }
    };
    subscriptions.into_iter().map(upgrade).collect()
}
