//! Appends copies of messages to a topic, directly at the stores of its bucket. Dead letters, redrives and restores
//! use it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use tokio::time::{Instant, timeout_at};
use trunkline_api::status::reason;
use trunkline_api::{Message, Status, v1};
use trunkline_cluster::append::{AppendOutcome, encode_record, timeout_ms};
use trunkline_cluster::peers::{Candidate, PeerSelector};
use trunkline_cluster::stream::Inbound;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::{CallOptions, Receiver, Sender};
use trunkline_types::limits::BATCH_MESSAGES_MAX;
use trunkline_types::{MessageId, ProducerSeq, TopicId};
use trunkline_wire::internal::store_service::APPEND;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, AppendResponse, AppendResult, ChunkedPayload, MessageAddress, RecordBody,
};

use super::payloads;
use crate::error::PopError;

/// The target size of one append request in bytes. Further records go into the next request.
const REQUEST_BYTES_MAX: usize = 1 << 20;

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

/// One pass over the stores of a topic's bucket.
pub(crate) struct Push<'a> {
    pub(crate) peers: &'a PeerSelector,
    /// The topic that receives the copies.
    pub(crate) topic: TopicId,
    /// The principal toward whose share of a store's uploads a large payload counts.
    pub(crate) principal: Option<PrincipalTag>,
    /// Returns the deduplication key and the body of a message's copy. The push sets `large`, and `push_time_ms`
    /// unless the body has one or the message is restored.
    pub(crate) copy: &'a (dyn Fn(MessageId) -> (ProducerSeq, RecordBody) + Sync),
    /// Set if the push consists of one message with a large payload.
    pub(crate) large: Option<MessageAddress>,
    /// Whether the records have a producer ID and sequence number.
    pub(crate) deduplicate: bool,
    pub(crate) deadline: Instant,
}

impl Push<'_> {
    /// Tries the stores in turn until all messages in `ids` have moved. Returns the remaining messages that a store
    /// has rejected because of a producer limit.
    pub(crate) async fn run(
        &self,
        mut ids: BTreeSet<MessageId>,
        outcome: &mut PushOutcome,
    ) -> BTreeSet<MessageId> {
        let mut at_producer_limit = BTreeSet::new();
        // Use the same order as a push: local replicas by rank, then remote ones.
        for store in self.peers.stores(self.topic.bucket()).iter() {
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
            let appended = timeout_at(self.deadline, self.append(store, &ids, record_result)).await;
            if let Ok(Err(error)) = appended
                && !store.is_fallback
            {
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
        on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
    ) -> Result<(), PopError> {
        let mut upload = None;
        if let Some(from) = self.large {
            upload = Some(payloads::copy(self.peers, from, to, self.topic, self.principal).await?);
        }
        let uploaded = upload.as_ref().map(|(upload, payload)| (upload.id(), payload.clone()));
        self.append_uploaded(to, ids, uploaded, on_result).await
    }

    /// Appends the messages in `ids` to store `to`, and returns when each has a result. `uploaded` is the
    /// upload ID and the description of a large payload at that store.
    ///
    /// Calls `on_result` with the ID of a message's copy, `None` for a duplicate, or the reason that it got no ID. That
    /// reason is [`PopError::TopicDeleted`] for every record that the ordering group has discarded.
    pub(crate) async fn append_uploaded(
        &self,
        to: &Candidate,
        ids: &BTreeSet<MessageId>,
        uploaded: Option<(u64, ChunkedPayload)>,
        on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
    ) -> Result<(), PopError> {
        let ctx = self.peers.ctx();
        let opening = ctx.network.open(&to.peer, APPEND, CallOptions::default());
        let reached = timeout_at(Instant::now() + ctx.process.failure_timeout(), opening).await;
        let (sender, responses) = reached.map_err(|_| PopError::NoReplicaReachable)??;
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

    /// Returns the record of message `id`, with that ID as its tag.
    fn record(&self, id: MessageId, uploaded: Option<(u64, ChunkedPayload)>) -> AppendRecord {
        let (dedup_key, body) = (self.copy)(id);
        let (upload, large) = uploaded.unzip();
        let push_time_ms = if body.restored.is_some() || body.push_time_ms > 0 {
            body.push_time_ms
        } else {
            self.peers.ctx().process.wall_clock_ms()
        };
        let body = RecordBody { push_time_ms, large, ..body };
        AppendRecord {
            tag: id.0,
            record: Some(encode_record(self.topic, &body, self.deduplicate.then_some(dedup_key))),
            level: v1::AckLevel::Ordered.into(),
            timeout_ms: timeout_ms(self.deadline),
            upload: upload.unwrap_or(0),
            ..AppendRecord::default()
        }
    }
}

/// Calls `on_result` once for each message in `waiting`, when the store has ordered or rejected its record. A
/// successful result holds the record's ID, or `None` if it was a duplicate.
///
/// Fails if the store's heartbeats stop, so that a hung store does not use up the deadline of every attempt.
async fn receive_results(
    responses: Receiver<AppendResponse>,
    mut waiting: BTreeSet<MessageId>,
    mut on_result: impl FnMut(MessageId, Result<Option<MessageId>, PopError>),
) -> Result<(), PopError> {
    let mut responses = Inbound::new(responses);
    while !waiting.is_empty() {
        for AppendResult { tag, kind } in responses.next().await.map_err(Status::from)?.results {
            let result = match AppendOutcome::decode(kind, PopError::from) {
                Some(AppendOutcome::Ordered(MessageId(0))) => Err(PopError::TopicDeleted),
                Some(AppendOutcome::Ordered(id)) => Ok(Some(id)),
                Some(AppendOutcome::Duplicate(_)) => Ok(None),
                Some(AppendOutcome::Rejected(error)) => Err(error),
                _ => continue,
            };
            if waiting.remove(&MessageId(tag)) {
                on_result(MessageId(tag), result);
            }
        }
    }
    Ok(())
}
