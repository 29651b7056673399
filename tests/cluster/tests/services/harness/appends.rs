//! The appends that a store receives, and faults in its responses to them.

use std::time::Duration;

use trunkline_api::v1::AckLevel;
use trunkline_api::{Status, status};
use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal, TopicId};
use trunkline_wire::convert::StoredMessage;
use trunkline_wire::internal::append_result::Kind;
use trunkline_wire::internal::store_service::{APPEND, UPLOAD};
use trunkline_wire::internal::{
    AppendRequest, AppendResult, Conflict, SelectedBatch, Stored, TaggedBatch, UploadRequest,
};

use super::node::TestNode;

/// How a store responds to appends.
#[derive(Clone, Debug)]
pub(crate) enum AppendBehavior {
    Normal,
    /// Stores every record, but reports no progress beyond this ack level.
    Reach(AckLevel),
    /// Drops every record without a response.
    Silent,
    /// Sends neither results nor heartbeats on new streams.
    Hang,
    /// Reports for every record a write conflict that this store has won.
    Conflict(NodeId),
    /// Rejects every record.
    Reject(Status),
    /// Rejects the records of this topic.
    RejectTopic(TopicId, Status),
    /// Rejects the batches that have a record with this tag.
    RejectTag(u64, Status),
    /// Rejects the batches that have a producer ID, with `PRODUCER_LIMIT`.
    RejectProducers,
}

impl AppendBehavior {
    /// Makes the batches invalid that the store must not store.
    fn edit_request(&self, request: &mut AppendRequest) {
        request.batches.retain(|_| !matches!(self, Self::Silent));
        for append in &mut request.batches {
            let Some(batch) = &mut append.batch else { continue };
            let is_rejected = match self {
                Self::Reject(_) | Self::Conflict(_) => true,
                Self::RejectTopic(topic, _) => batch.topic_id == topic.0,
                Self::RejectTag(tag, _) => (append.tag..append.tag + u64::from(batch.count)).contains(tag),
                Self::RejectProducers => !batch.producers.is_empty(),
                _ => false,
            };
            if is_rejected {
                batch.topic_id = 0;
            }
        }
    }

    /// Replaces the reason of a rejection. Returns whether the result is sent.
    fn edit_result(&self, result: &mut AppendResult) -> bool {
        let rejected = |error| Kind::Rejected(status::to_message(&status::not_stored(error)));
        let producer_limit = status::producer_limit("too many producers");
        result.kind = Some(match (self, result.kind.take().unwrap()) {
            (Self::Reach(level), Kind::Ordered(_)) if *level < AckLevel::Ordered => return false,
            (Self::Reach(level), Kind::Everywhere(_)) if *level < AckLevel::Everywhere => return false,
            (Self::Conflict(writer), Kind::Rejected(_)) => Kind::Conflict(Conflict { writer: writer.0 }),
            (
                Self::Reject(error) | Self::RejectTopic(_, error) | Self::RejectTag(_, error),
                Kind::Rejected(_),
            ) => rejected(error),
            (Self::RejectProducers, Kind::Rejected(_)) => rejected(&producer_limit),
            (_, kind) => kind,
        });
        true
    }
}

impl TestNode {
    /// Sets how the store responds to appends from now on.
    pub(crate) fn set_behavior(&self, behavior: AppendBehavior) {
        let (hangs, for_requests) = (matches!(behavior, AppendBehavior::Hang), behavior.clone());
        self.delay_new_streams(APPEND.path(), Duration::from_secs(if hangs { 3_600 } else { 0 }));
        self.edit_requests(APPEND.path(), move |request| for_requests.edit_request(request));
        self.edit_responses(APPEND, move |response| {
            response.results.retain_mut(|result| behavior.edit_result(result));
            if matches!(behavior, AppendBehavior::Conflict(_)) {
                response.results = response
                    .results
                    .drain(..)
                    .flat_map(|conflict| [stored_before(&conflict), conflict])
                    .collect();
            }
        });
    }

    /// Returns the batches and barriers that the store has received, also those that it has rejected.
    pub(crate) fn appends(&self) -> Vec<TaggedBatch> {
        self.requests::<AppendRequest>(APPEND.path())
            .into_iter()
            .flat_map(|request| request.batches)
            .collect()
    }

    /// Returns the messages in [`Self::appends`].
    pub(crate) fn messages(&self) -> Vec<StoredMessage> {
        let batches = self.appends().into_iter().filter_map(|append| append.batch);
        batches.flat_map(|batch| SelectedBatch::whole(batch).messages().unwrap()).collect()
    }

    /// Returns the number of messages and barriers in [`Self::appends`].
    pub(crate) fn received_count(&self) -> usize {
        self.appends().into_iter().map(|append| append.batch.map_or(1, |batch| batch.count as usize)).sum()
    }

    /// Returns the producer sequence numbers of [`Self::messages`].
    pub(crate) fn producer_sequences(&self) -> Vec<u64> {
        self.messages().iter().filter_map(|message| Some(message.producer_seq?.sequence)).collect()
    }

    /// Returns the traceparents of [`Self::appends`].
    pub(crate) fn traceparents(&self) -> Vec<String> {
        self.appends().into_iter().map(|append| append.traceparent).collect()
    }

    /// Returns the bytes of the store's latest upload.
    pub(crate) fn uploaded(&self) -> Vec<u8> {
        let requests = self.requests::<UploadRequest>(UPLOAD.path());
        let latest = requests.rsplit(|request| request.hello.is_some()).next().unwrap();
        Vec::from_iter(latest.iter().map(|request| &request.chunk[..])).concat()
    }

    pub(crate) fn uploads_open(&self) -> usize {
        self.streams_open(UPLOAD.path())
    }
}

/// Returns the result that precedes a conflict which the ordering group has found. It gives the push a receipt.
fn stored_before(conflict: &AppendResult) -> AppendResult {
    let (incarnation, ordinal) = (Incarnation { counter: 1, random: 1 }, Ordinal(1));
    let log = LogId { bucket: Bucket(0), node: NodeId(1), incarnation, lane: Lane::SMALL, ordinal };
    let stored = Stored { log: Some(log.into()), sequence: conflict.tag, duplicate: false };
    AppendResult { kind: Some(Kind::Stored(stored)), ..*conflict }
}
