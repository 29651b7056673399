//! Appends copies of messages to a topic, directly at the stores of its bucket. Dead letters, redrives and restores
//! use it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use trunkline_api::status::reason;
use trunkline_api::{Message, Status, check, v1};
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_cluster::stream::Inbound;
use trunkline_delivery::token::PrincipalTag;
use trunkline_frontend::append::{AppendOutcome, timeout_ms};
use trunkline_frontend::topics::TopicResolver;
use trunkline_ports::Pressure;
use trunkline_rpc::{CallOptions, Caller, Receiver, Sender};
use trunkline_types::limits::BATCH_MESSAGES_MAX;
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::store_service::APPEND;
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, AppendResult, ChunkedPayload, MessageAddress, StoredBatch, TaggedBatch,
};

use super::payloads;
use crate::error::PopError;

/// The size of a batch in bytes, before compression, that only a single message may exceed.
const BATCH_BYTES_TARGET: usize = 1 << 20;

/// The result of pushing copies of messages. Messages are identified by their IDs in the topic that they are copied from.
pub(crate) struct PushOutcome {
    /// The messages whose copy has an ID.
    pub(crate) moved: Vec<MessageId>,
    /// The ID of the copy of each message in `moved`, unless it got that ID through another push.
    pub(crate) copies: BTreeMap<MessageId, MessageId>,
    /// The other messages. Their push may still succeed.
    pub(crate) failed: BTreeSet<MessageId>,
    /// The last error. Meaningless if `failed` is empty.
    pub(crate) error: PopError,
}

impl PushOutcome {
    /// Returns the outcome before the first attempt to push `ids`.
    pub(crate) fn new(ids: BTreeSet<MessageId>) -> Self {
        Self { moved: Vec::new(), copies: BTreeMap::new(), failed: ids, error: PopError::NoReplicaReachable }
    }
}

/// Returns the compression of the topic `name`, normally from the cache. If the lookup fails, copies stay uncompressed.
pub(crate) async fn compression_of(
    topics: &Arc<TopicResolver>,
    name: &TopicName,
    caller: &Caller,
    deadline: Instant,
) -> v1::Compression {
    let topic = Box::pin(topics.for_push(name, caller, true, deadline)).await;
    topic.map_or(v1::Compression::Unspecified, |topic| topic.compression)
}

/// One pass over the stores of a topic's bucket.
pub(crate) struct Push<'a> {
    pub(crate) peers: &'a PeerSelector,
    /// The topic that receives the copies.
    pub(crate) topic: TopicId,
    pub(crate) compression: v1::Compression,
    /// The principal toward whose share of a store's uploads a large payload counts.
    pub(crate) principal: Option<PrincipalTag>,
    /// Returns a message's copy, with its deduplication key. The push sets `large`, and `push_time_ms` unless the copy
    /// has one or is restored.
    pub(crate) copy: &'a (dyn Fn(MessageId) -> StoredMessage + Sync),
    /// Set if the push consists of one message with a large payload.
    pub(crate) large: Option<MessageAddress>,
    /// Whether the records have a producer ID and sequence number.
    pub(crate) deduplicate: bool,
    pub(crate) deadline: Instant,
}

impl Push<'_> {
    /// Tries the stores in turn until all messages in `ids` have moved. Returns the remaining messages that a store
    /// has rejected because of a producer limit.
    ///
    /// A store rejects a batch as a whole, although that limit may concern only some of its messages. They are then sent
    /// one by one.
    pub(crate) async fn run(
        &self,
        mut ids: BTreeSet<MessageId>,
        outcome: &mut PushOutcome,
    ) -> BTreeSet<MessageId> {
        let (mut at_producer_limit, mut messages_max) = (BTreeSet::new(), BATCH_MESSAGES_MAX.min(ids.len()));
        // Use the same order as a push: local replicas by rank, then remote ones.
        let (stores, mut index) = (self.peers.stores(self.topic.bucket()), 0);
        while let Some(store) = stores.get(index) {
            if ids.is_empty() || Instant::now() >= self.deadline {
                break;
            }
            let record_result = |id, result: Result<Option<MessageId>, PopError>| match result {
                Ok(copy) => {
                    outcome.copies.extend(copy.map(|copy| (id, copy)));
                    outcome.failed.remove(&id);
                    outcome.moved.push(id);
                }
                Err(error) => {
                    if error.is_rpc_with(reason::PRODUCER_LIMIT) {
                        at_producer_limit.insert(id);
                    }
                    if !store.is_fallback {
                        outcome.error = error;
                    }
                }
            };
            let appended =
                timeout_at(self.deadline, self.append(store, &ids, messages_max, record_result)).await;
            if let Ok(Err(error)) = appended
                && !store.is_fallback
            {
                outcome.error = error;
            }
            ids.retain(|id| outcome.failed.contains(id));
            if messages_max > 1 && !at_producer_limit.is_empty() {
                at_producer_limit.clear();
                messages_max = 1;
            } else if outcome.error.is_rpc_with(reason::OVERLOADED) {
                // The store would have to replicate the messages from any other one.
                break;
            } else {
                index += 1;
            }
        }
        &at_producer_limit & &ids
    }

    /// Copies a large payload to store `to`, and appends the messages in `ids` there.
    async fn append(
        &self,
        to: &Candidate,
        ids: &BTreeSet<MessageId>,
        messages_max: usize,
        on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
    ) -> Result<(), PopError> {
        let mut upload = None;
        if let Some(from) = self.large {
            upload = Some(payloads::copy(self.peers, from, to, self.topic, self.principal).await?);
        }
        let uploaded = upload.as_ref().map(|(upload, payload)| (upload.id(), payload.clone()));
        let (batches, tags) = self.encode(ids, messages_max, uploaded);
        self.append_encoded(to, batches, tags, on_result).await.map(drop)
    }

    /// Appends `batches` to store `to`, and returns when each record has a result. `tags` has the ID to report for the tag
    /// of each record. The result is the pressure that the store has last reported.
    ///
    /// Calls `on_result` with the ID of a message's copy, `None` for a duplicate, or the reason that it got no ID. That
    /// reason is [`PopError::TopicDeleted`] for every record that the ordering group has discarded.
    pub(crate) async fn append_encoded(
        &self,
        to: &Candidate,
        batches: Vec<TaggedBatch>,
        tags: BTreeMap<u64, MessageId>,
        on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
    ) -> Result<Pressure, PopError> {
        let ctx = self.peers.ctx();
        let opening = ctx.network.open(&to.peer, APPEND, CallOptions::default());
        let reached = timeout_at(Instant::now() + ctx.process.failure_timeout(), opening).await;
        let (sender, responses) = reached.map_err(|_| PopError::NoReplicaReachable)??;
        tokio::select! {
            biased;
            result = receive_results(responses, tags, on_result) => result,
            never = self.send_batches(sender, batches) => match never {},
        }
    }

    /// Sends `batches`, and then keeps the stream open, because the store sends no results after its end.
    async fn send_batches(&self, sender: Sender<AppendRequest>, batches: Vec<TaggedBatch>) -> Infallible {
        let ctx = self.peers.ctx();
        let mut hello = Some(ctx.envelope().for_store_worker(ctx.map().store_worker(self.topic.bucket())));
        for batch in batches {
            // After a send error, the response stream has the more specific status.
            if sender.send(&AppendRequest { hello: hello.take(), batches: vec![batch] }).await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }

    /// Returns the batches of the copies of `ids`, and the ID for each tag. The tag of a batch is its first ID.
    ///
    /// A batch has up to `messages_max` messages. `uploaded` is the upload ID and the description of a large payload.
    pub(crate) fn encode(
        &self,
        ids: &BTreeSet<MessageId>,
        messages_max: usize,
        uploaded: Option<(u64, ChunkedPayload)>,
    ) -> (Vec<TaggedBatch>, BTreeMap<u64, MessageId>) {
        let size = |copy: &StoredMessage| check::size(&copy.content) + copy.properties.encoded_len();
        // A store reads a whole batch to release one of its delayed messages.
        let due_ms = |copy: &StoredMessage| self.topic.is_delay_log().then_some(copy.properties.due_ms);
        // Beside a message with a timestamp, Kafka's clients would no longer show the push time of a restored one without.
        let shows_push_time =
            |copy: &StoredMessage| copy.properties.restored.is_some() && copy.content.timestamp.is_none();
        // Stores skip only whole batches as aborted, and a batch has one type of timestamp.
        let kind = |copy: &StoredMessage| {
            (shows_push_time(copy), copy.properties.original_timestamp, copy.properties.is_aborted())
        };
        let (upload, large) = uploaded.unzip();
        let mut copies = ids.iter().map(|&id| (id, self.copy_of(id, large.clone()))).peekable();
        let (mut batches, mut tags) = (Vec::new(), BTreeMap::new());
        while let Some((first_id, first)) = copies.next() {
            let (mut bytes, mut messages) = (size(&first), vec![first]);
            tags.insert(first_id.0, first_id);
            while messages.len() < messages_max
                && let Some((id, next)) = copies.next_if(|(_, next)| {
                    bytes + size(next) <= BATCH_BYTES_TARGET
                        && due_ms(next) == due_ms(&messages[0])
                        && kind(next) == kind(&messages[0])
                })
            {
                tags.insert(first_id.0 + messages.len() as u64, id);
                bytes += size(&next);
                messages.push(next);
            }
            batches.push(TaggedBatch {
                tag: first_id.0,
                batch: Some(StoredBatch::encode(self.topic, &messages, self.compression)),
                level: v1::AckLevel::Ordered.into(),
                timeout_ms: timeout_ms(self.deadline),
                upload: upload.unwrap_or(0),
                ..TaggedBatch::default()
            });
        }
        (batches, tags)
    }

    fn copy_of(&self, id: MessageId, large: Option<ChunkedPayload>) -> StoredMessage {
        let mut copy = (self.copy)(id);
        if copy.properties.restored.is_none() && copy.properties.push_time_ms == 0 {
            copy.properties.push_time_ms = self.peers.ctx().process.wall_clock_ms();
        }
        copy.properties.large = large;
        copy.producer_seq = copy.producer_seq.filter(|_| self.deduplicate);
        copy
    }
}

/// Calls `on_result` once for each message in `waiting`, which has their IDs by tag, when the store has ordered or rejected
/// its record. A successful result holds the record's ID, or `None` if it was a duplicate.
///
/// Fails if the store's heartbeats stop, so that a hung store does not use up the deadline of every attempt.
async fn receive_results(
    responses: Receiver<AppendResponse>,
    mut waiting: BTreeMap<u64, MessageId>,
    mut on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
) -> Result<Pressure, PopError> {
    let (mut responses, mut pressure) = (Inbound::new(responses), Pressure::default());
    while !waiting.is_empty() {
        let response = responses.next().await.map_err(Status::from)?;
        pressure.percent = response.pressure_percent;
        for AppendResult { tag: first, count, kind } in response.results {
            let Some(outcome) = AppendOutcome::decode(kind, |rejection| rejection) else { continue };
            let tags =
                Vec::from_iter(waiting.range(first..first.saturating_add(count.into())).map(|(&tag, _)| tag));
            for tag in tags {
                let result = match outcome.clone().skip(tag - first) {
                    AppendOutcome::Ordered(MessageId(0)) => Err(PopError::TopicDeleted),
                    AppendOutcome::Ordered(id) => Ok(Some(id)),
                    AppendOutcome::Duplicate(_) => Ok(None),
                    AppendOutcome::Rejected(rejection) => Err(PopError::from(rejection)),
                    _ => break,
                };
                if let Some(id) = waiting.remove(&tag) {
                    on_result(id, result);
                }
            }
        }
    }
    Ok(pressure)
}
