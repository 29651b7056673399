//! Unary pushes and receipt lookups.

use std::time::Duration;

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::check;
use trunkline_api::status::{from_message, is_not_stored, reason, reason_of, to_message};
use trunkline_api::v1::{
    AckLevel, GetReceiptRequest, GetReceiptResponse, Message, PushRequest, PushResult, push_service,
};
use trunkline_rpc::TrafficClass;

use crate::batch;
use crate::client::{CallParams, Client, IDEMPOTENT, is_connection_error};
use crate::options::StreamOptions;
use crate::payload::PayloadSource;
use crate::producer::clear_dedup_key;
use crate::retry::{RetryDecision, RetrySafety, mark_maybe_stored, retry_decision};

/// The result of a successful push: the message has reached the requested ack level (durability).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// An opaque handle for [`Client::receipt`]. Empty at level `NONE`.
    ///
    /// For a message that the client has compressed, it can have the form `RECEIPT.OFFSET`. These are the two fields of a
    /// [`GetReceiptRequest`].
    pub receipt: String,
    /// The ID of the message. Set at level `ORDERED` and above, unless the message is delayed.
    pub message_id: Option<u64>,
    /// The ack level that the message reached.
    pub reached: AckLevel,
    /// At level `EVERYWHERE`, the datacenters that have the message on disk.
    pub datacenters: Vec<String>,
    /// True if a message with the same producer ID and sequence number was pushed before. `message_id` is
    /// then the ID of that message, or `None` if that message was delayed, or if retention has removed it and its ID
    /// is no longer known.
    pub duplicate: bool,
}

/// The error of a push whose message did not reach the requested ack level (durability). The message may still have
/// been stored.
#[derive(Clone, Debug)]
pub struct PushError {
    /// The cause. Unless [`is_not_stored`] returns true for it, the message may have
    /// been stored.
    pub status: Status,
    /// The receipt, if the message was stored despite the error.
    pub receipt: Option<String>,
    /// The ack level that the message reached, or `Unspecified` if none is known.
    pub reached: AckLevel,
}

/// The result of pushing one message.
pub type PushOutcome = Result<Pushed, PushError>;

impl From<Status> for PushError {
    fn from(status: Status) -> Self {
        Self { status, receipt: None, reached: AckLevel::Unspecified }
    }
}

impl std::fmt::Display for PushError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.status.message())
    }
}

impl std::error::Error for PushError {}

impl Client {
    /// Pushes messages to a topic, in order, and returns one result per message. The server creates a missing topic
    /// if automatic creation is on. The messages that are neither delayed nor duplicates get consecutive IDs.
    ///
    /// Failed calls are retried, in any datacenter. By default the client gives every message a producer ID, so
    /// retries create no duplicates. If the topic has reached its limit on producers, the client pushes without
    /// such IDs. A message without a producer ID is retried only if it was certainly not stored.
    ///
    /// # Errors
    /// Returns `INVALID_ARGUMENT` without sending anything if a limit is exceeded. Returns the call's status
    /// if no message was stored, or if the call failed with an unknown outcome.
    pub async fn push(
        &self,
        topic: &str,
        mut messages: Vec<Message>,
        level: AckLevel,
    ) -> Result<Vec<PushOutcome>, Status> {
        check::messages(&messages)?;
        self.trace.add_to(&mut messages);
        if self.assigns_producer_ids {
            self.producer().assign_keys(&self.inner.process, topic, &mut messages);
        }
        let kind = RetrySafety::for_push(&messages);
        let count = messages.len();
        let (messages, batch) = batch::pack(messages, self.inner.options.compression, &self.inner.process);
        let mut request = PushRequest {
            topic: topic.to_owned(),
            messages,
            ack_level: level.into(),
            require_topic: self.requires_topic,
            batch,
        };
        let params = CallParams {
            class: TrafficClass::Records,
            kind,
            deadline: self.deadline(Duration::ZERO),
            wait: Duration::ZERO,
        };
        let mut response = self.call_push(&request, params).await;
        if self.clear_keys_on_producer_limit(&mut request, &response) {
            let deadline = self.deadline(Duration::ZERO);
            response =
                self.call_push(&request, CallParams { kind: RetrySafety::Push, deadline, ..params }).await;
        }
        let failed = |result: &PushResult| result.error.is_some();
        if response.as_ref().map_or(true, |results| results.iter().any(failed)) {
            self.producer().record_failure();
        }
        let outcomes = Vec::from_iter(response?.into_iter().flat_map(batch::expand_result).map(to_outcome));
        if outcomes.len() != count {
            return Err(Status::internal("the server did not return one result per message"));
        }
        Ok(outcomes)
    }

    /// If the topic has reached its producer limit and this client assigned all deduplication keys in
    /// `request`, removes those keys and returns true. The caller then pushes again.
    fn clear_keys_on_producer_limit(
        &self,
        request: &mut PushRequest,
        response: &Result<Vec<PushResult>, Status>,
    ) -> bool {
        let mut producer = self.producer();
        let own = request.messages.iter().all(|message| producer.is_own(&message.producer_id))
            && request.batch.as_ref().is_none_or(|batch| producer.is_own(&batch.producer_id));
        let should_clear = own && response.as_ref().is_err_and(is_producer_limit);
        if should_clear {
            producer.disable_for_topic(&request.topic);
            request.messages.iter_mut().for_each(clear_dedup_key);
            if let Some(batch) = &mut request.batch {
                (batch.producer_id, batch.producer_sequence) = (Bytes::new(), 0);
            }
        }
        should_clear
    }

    /// Sends a push request, and retries it for as long as it fails as a whole and a retry is safe.
    async fn call_push(
        &self,
        request: &PushRequest,
        mut params: CallParams,
    ) -> Result<Vec<PushResult>, Status> {
        self.inner.deposit();
        let mut attempts = self.new_attempt_counts();
        let mut maybe_stored = false;
        loop {
            let endpoint = self.select_endpoint(&attempts, params.deadline).await;
            let response = self.attempt(endpoint, push_service::PUSH, request, params).await;
            let response = response.map(|response| response.results);
            let error = match &response {
                // The caller must handle unknown outcomes, and the server has already retried definite
                // failures.
                Ok(_) if params.kind == RetrySafety::Push => None,
                Ok(results) => batch_error(results),
                Err(error) => Some(error.clone()),
            };
            let Some(error) = error else { return final_result(maybe_stored, response) };
            if !may_have_stored(&response) && self.wait_for_quota(&error).await {
                params.deadline = self.deadline(Duration::ZERO);
                continue;
            }
            attempts[endpoint] += 1;
            let decision = retry_decision(params.kind, &error);
            if decision == RetryDecision::Final && is_connection_error(&error) {
                // The outcome is unknown, so the caller must handle the error. The next call avoids this
                // endpoint.
                self.inner.record_failure(endpoint);
            }
            if !self.wait_for_retry(decision, endpoint, &attempts, params.deadline).await {
                return final_result(maybe_stored, response);
            }
            maybe_stored |= may_have_stored(&response);
        }
    }

    /// Pushes one message of any size, and waits until it reaches the ack level `level`.
    ///
    /// A payload above 1 MiB is sent on a separate stream, so the message may be ordered out of sequence with the
    /// caller's other pushes. To keep the order, use level `ORDERED` or above, or set the message's producer ID.
    ///
    /// # Errors
    /// Fails like [`Client::push`], or with the error of the message itself.
    pub async fn push_one(&self, topic: &str, mut message: Message, level: AckLevel) -> PushOutcome {
        if message.payload.len() as u64 > self.inner.options.inline_bytes_max {
            let payload = std::mem::take(&mut message.payload);
            return self.push_large(topic, message, payload, level).await;
        }
        let mut outcomes = self.push(topic, vec![message], level).await?;
        outcomes.pop().expect("one result for one message")
    }

    /// Pushes one message whose payload is read in chunks from `payload`.
    ///
    /// # Errors
    /// Fails like [`Client::push_one`]. If the payload cannot be read, the message is not stored.
    pub async fn push_large(
        &self,
        topic: &str,
        message: Message,
        payload: impl PayloadSource,
        level: AckLevel,
    ) -> PushOutcome {
        let options = StreamOptions { level, reopen: true, ..StreamOptions::default() };
        let stream = self.push_stream(topic, options);
        stream.send_large(message, payload).await?.outcome().await
    }

    /// Looks up a pushed message by the receipt that its push returned, and returns the message's current state,
    /// including its ID if it has one. The receipt may come from a push in any datacenter.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn receipt(&self, receipt: &str) -> Result<GetReceiptResponse, Status> {
        let (receipt, offset) = batch::split_receipt(receipt);
        let request = GetReceiptRequest { receipt: receipt.to_owned(), offset };
        let params = CallParams {
            class: TrafficClass::Calls,
            kind: IDEMPOTENT,
            deadline: self.deadline(Duration::ZERO),
            wait: Duration::ZERO,
        };
        self.call(push_service::GET_RECEIPT, &request, params).await
    }
}

/// Returns the first error if every message failed and none has a receipt.
fn batch_error(results: &[PushResult]) -> Option<Status> {
    let fails = |result: &PushResult| result.error.is_some() && result.receipt.is_empty();
    let first = results.first().and_then(|result| result.error.as_ref());
    first.filter(|_| results.iter().all(fails)).map(from_message)
}

/// Returns whether the attempt may have stored any message.
fn may_have_stored(response: &Result<Vec<PushResult>, Status>) -> bool {
    match response {
        Err(error) => !is_not_stored(error),
        Ok(results) => results
            .iter()
            .any(|result| result.error.as_ref().is_none_or(|error| !is_not_stored(&from_message(error)))),
    }
}

/// Returns the result of the last attempt. If an earlier attempt may have stored messages, removes the "not
/// stored" marker from all errors.
fn final_result(
    maybe_stored: bool,
    response: Result<Vec<PushResult>, Status>,
) -> Result<Vec<PushResult>, Status> {
    if !maybe_stored {
        return response;
    }
    let mut results = response.map_err(|error| mark_maybe_stored(&error))?;
    for error in results.iter_mut().filter_map(|result| result.error.as_mut()) {
        *error = to_message(&mark_maybe_stored(&from_message(error)));
    }
    Ok(results)
}

/// Returns whether the error means that a topic has too many producers, or a producer has too many gaps.
pub(crate) fn is_producer_limit(error: &Status) -> bool {
    reason_of(error).as_deref() == Some(reason::PRODUCER_LIMIT)
}

/// Converts a protobuf result to the client's result type.
pub(crate) fn to_outcome(result: PushResult) -> PushOutcome {
    let reached = result.reached();
    match &result.error {
        None => Ok(Pushed {
            receipt: result.receipt,
            message_id: (result.message_id > 0).then_some(result.message_id),
            reached,
            datacenters: result.datacenters,
            duplicate: result.duplicate,
        }),
        Some(error) => Err(PushError {
            status: from_message(error),
            receipt: (!result.receipt.is_empty()).then_some(result.receipt),
            reached,
        }),
    }
}
