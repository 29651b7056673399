//! Pushes messages that are out of delivery attempts, or past their TTL, to a dead letter topic.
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
//!
//! `redrive` lists dead letters and returns them to their subscription. Both directions use `content` to build the copy
//! of a message, and [`crate::stores::append`] to append it.

mod content;
mod dedup_keys;
mod redrive;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::position::AttemptCounts;
use trunkline_rpc::Caller;
use trunkline_types::limits::{DEAD_LETTER_BYTES_MAX, DEAD_LETTER_BYTES_PER_SERVER_MAX};
use trunkline_types::{MessageId, ProducerId, ProducerSeq, TopicName};
use trunkline_wire::internal::{MessageAddress, RecordBody, StoredSubscription};

pub(crate) use self::content::FailedSubscription;
pub(crate) use self::redrive::RedriveHandler;

use self::dedup_keys::{DedupKeyAllocator, with_origin};
use crate::calls::access::AccessControl;
use crate::error::PopError;
use crate::stores::append::{Push, PushOutcome};
use crate::stores::memory::{CachedMessage, MemoryBudget, MemoryReservation};

/// Messages of one subscription that are pushed to its dead letter topic together.
pub(crate) struct DeadLetterBatch {
    /// The dead letter topic.
    pub(crate) to: TopicName,
    /// The caller that set the dead-letter policy. The push needs its permissions.
    pub(crate) owner: Caller,
    /// The subscription in which the messages failed.
    pub(crate) subscription: FailedSubscription,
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
    /// Whether the cause is the message's TTL.
    pub(crate) ttl_expired: bool,
    pub(crate) message: CachedMessage,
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

    /// Returns the caller on whose behalf the dead letters of `subscription` are pushed.
    pub(crate) fn owner(&self, subscription: &StoredSubscription) -> Caller {
        self.access.dead_letter_owner(&subscription.dead_letter_owner)
    }

    /// Pushes a batch, and waits until each message has an ID in the dead letter topic or has failed.
    pub(crate) async fn push(&self, batch: &DeadLetterBatch, deadline: Instant) -> PushOutcome {
        let mut outcome = PushOutcome::new(batch.messages.keys().copied().collect());
        let append = Box::pin(self.append(batch, &mut outcome, deadline));
        let result =
            self.access.while_copying(&batch.owner, &batch.subscription.topic, &batch.to, append).await;
        if let Err(error) = result {
            outcome.error = error;
        }
        outcome
    }

    /// Finds or creates the dead letter topic, and appends the batch to it.
    async fn append(
        &self,
        batch: &DeadLetterBatch,
        outcome: &mut PushOutcome,
        deadline: Instant,
    ) -> Result<(), PopError> {
        let topic = match self.topics.resolve(&batch.to, deadline).await? {
            Some(topic) => topic,
            None => self.topics.find_or_create(&batch.to, &batch.owner, deadline).await?.0,
        };
        let copy = |id: MessageId| {
            let DeadLetterMessage { dedup_key, counts, ttl_expired, message } = &batch.messages[&id];
            (*dedup_key, batch.subscription.dead_letter(message.received(), *counts, *ttl_expired))
        };
        let cluster = self.peers.ctx().map().cluster;
        // A redrive compares the push time with the commit time. If this is 0, the push uses this server's clock.
        let push_time_ms = self.topics.client().estimated_commit_time(topic).unwrap_or(0);
        let copy = |id: MessageId| {
            let (key, body) = copy(id);
            (key, with_origin(RecordBody { push_time_ms, ..body }, cluster, topic))
        };
        let topic_id = batch.subscription.key.topic.0;
        let large = batch.large().map(|(id, _)| MessageAddress { topic_id, message_id: id.0 });
        let push = Push { peers: &self.peers, topic, copy: &copy, large, deduplicate: true, deadline };
        let at_producer_limit = push.run(outcome.failed.clone(), outcome).await;
        Push { deduplicate: false, ..push }.run(at_producer_limit, outcome).await;
        if !outcome.failed.is_empty() {
            // The topic may have been deleted or re-created.
            self.topics.evict(&batch.to);
        } else if let Some((_, bytes)) = batch.large() {
            // A delivery counts only the description of a large payload. Without this charge, a principal could copy
            // payloads at any rate by nacking them.
            self.access.charge_bytes(&batch.owner, usize::try_from(bytes).unwrap_or(usize::MAX));
        }
        Ok(())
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
