//! Unary pushes and receipt lookups.

use std::time::Duration;

use trunkline_ports::Class;
use trunkline_wire::Status;
use trunkline_wire::check;
use trunkline_wire::status::{from_message, is_not_stored, reason, reason_of, to_message};
use trunkline_wire::v1::{
    AckLevel, GetReceiptRequest, GetReceiptResponse, Message, PushRequest, PushResult, push_service,
};

use crate::client::{Client, IDEMPOTENT, Needs, lost};
use crate::options::StreamOptions;
use crate::payload::PayloadSource;
use crate::producer::unname;
use crate::retry::{Kind, Verdict, uncertain, verdict};

/// The result of a message that reached the requested ack level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// An opaque handle for [`Client::receipt`]. Empty at level `NONE`.
    pub receipt: String,
    /// The ID of the message. Set at level `ORDERED` and above.
    pub message_id: Option<u64>,
    /// The ack level that the message reached.
    pub reached: AckLevel,
    /// At level `EVERYWHERE`, the datacenters that have the message on disk.
    pub datacenters: Vec<String>,
    /// True if a message with the same producer ID and sequence number was pushed before. `message_id` is
    /// then the ID of that message.
    pub duplicate: bool,
}

/// The error of a message that did not reach the requested ack level.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The cause. Unless `trunkline_wire::status::is_not_stored` returns true for it, the message may have
    /// been stored.
    pub status: Status,
    /// The receipt, if the message was stored despite the error.
    pub receipt: Option<String>,
    /// The ack level that the message reached, or `Unspecified` if none is known.
    pub reached: AckLevel,
}

/// The result of pushing one message.
pub type Outcome = Result<Pushed, Failure>;

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self { status, receipt: None, reached: AckLevel::Unspecified }
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.status.message())
    }
}

impl Client {
    /// Pushes messages to a topic, in order, and returns one result per message. The server creates a missing
    /// topic if it is configured to.
    ///
    /// Failed calls are retried, in any datacenter. By default every message gets a producer ID, so retries
    /// create no duplicates. Messages without a producer ID are retried only if they were certainly not
    /// stored.
    ///
    /// # Errors
    /// Returns `INVALID_ARGUMENT` without sending anything if a limit is exceeded. Returns the call's status
    /// if no message was stored, or if the call failed with an unknown outcome.
    pub async fn push(
        &self,
        topic: &str,
        mut messages: Vec<Message>,
        level: AckLevel,
    ) -> Result<Vec<Outcome>, Status> {
        check::messages(&messages)?;
        if self.names {
            self.producer().name(&self.inner.process, topic, &mut messages);
        }
        let kind = Kind::of_push(&messages);
        let mut request = PushRequest { topic: topic.to_owned(), messages, ack_level: level.into() };
        let needs = Needs {
            class: Class::Records,
            kind,
            deadline: self.deadline(Duration::ZERO),
            wait: Duration::ZERO,
        };
        let mut answer = self.call_push(&request, needs).await;
        if self.goes_without_producer(&mut request, &answer) {
            answer = self.call_push(&request, Needs { kind: Kind::Push, ..needs }).await;
        }
        let failed = |result: &PushResult| result.error.is_some();
        if answer.as_ref().map_or(true, |results| results.iter().any(failed)) {
            self.producer().failed();
        }
        let results = answer?;
        if results.len() != request.messages.len() {
            return Err(Status::internal("the server did not return one result per message"));
        }
        Ok(results.into_iter().map(outcome).collect())
    }

    /// If the topic has reached its producer limit and this client assigned all deduplication keys in
    /// `request`, removes those keys and returns true. The caller then pushes again.
    fn goes_without_producer(
        &self,
        request: &mut PushRequest,
        answer: &Result<Vec<PushResult>, Status>,
    ) -> bool {
        let mut producer = self.producer();
        let own = request.messages.iter().all(|message| producer.is_own(message));
        let is_it = own && answer.as_ref().is_err_and(is_producer_limit);
        if is_it {
            producer.too_many(&request.topic);
            request.messages.iter_mut().for_each(unname);
        }
        is_it
    }

    /// Sends a push request, and retries it for as long as it fails as a whole and a retry is safe.
    async fn call_push(&self, request: &PushRequest, needs: Needs) -> Result<Vec<PushResult>, Status> {
        self.inner.deposit();
        let mut tried = self.tried();
        let mut stored = false;
        loop {
            let endpoint = self.endpoint(&tried, needs.deadline).await;
            let answer = self.attempt(endpoint, push_service::PUSH, request, needs).await;
            let answer = answer.map(|answer| answer.results);
            let why = match &answer {
                // The caller must handle unknown outcomes, and the server has already retried definite
                // failures.
                Ok(_) if needs.kind == Kind::Push => None,
                Ok(results) => failed_as_a_whole(results),
                Err(why) => Some(why.clone()),
            };
            let Some(why) = why else { return after(stored, answer) };
            tried[endpoint] += 1;
            let verdict = verdict(needs.kind, &why);
            if verdict == Verdict::Final && lost(&why) {
                // The outcome is unknown, so the caller must handle the error. The next call avoids this
                // endpoint.
                self.inner.failed(endpoint);
            }
            if !self.again(verdict, endpoint, &tried, needs.deadline).await {
                return after(stored, answer);
            }
            stored |= may_have_stored(&answer);
        }
    }

    /// Pushes one message of any size.
    ///
    /// A payload above 1 MiB is sent on its own stream. Its order relative to earlier and later pushes is
    /// therefore not preserved, unless the level is at least ORDERED or the caller sets the producer ID.
    ///
    /// # Errors
    /// Fails like [`Client::push`], or with the error of the message itself.
    pub async fn push_one(&self, topic: &str, mut message: Message, level: AckLevel) -> Outcome {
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
    ) -> Outcome {
        let options = StreamOptions { level, reopen: true, ..StreamOptions::default() };
        let stream = self.push_stream(topic, options);
        stream.send_large(message, payload).await?.outcome().await
    }

    /// Returns the current state of a pushed message. The receipt may come from any datacenter.
    ///
    /// # Errors
    /// Returns the status of the failed call.
    pub async fn receipt(&self, receipt: &str) -> Result<GetReceiptResponse, Status> {
        let request = GetReceiptRequest { receipt: receipt.to_owned() };
        let needs = Needs {
            class: Class::Calls,
            kind: IDEMPOTENT,
            deadline: self.deadline(Duration::ZERO),
            wait: Duration::ZERO,
        };
        self.call(push_service::GET_RECEIPT, &request, needs).await
    }
}

/// Returns the first error if every message failed and none has a receipt.
fn failed_as_a_whole(results: &[PushResult]) -> Option<Status> {
    let fails = |result: &PushResult| result.error.is_some() && result.receipt.is_empty();
    let first = results.first().and_then(|result| result.error.as_ref());
    first.filter(|_| results.iter().all(fails)).map(from_message)
}

/// Returns whether the attempt may have stored any message.
fn may_have_stored(answer: &Result<Vec<PushResult>, Status>) -> bool {
    match answer {
        Err(why) => !is_not_stored(why),
        Ok(results) => results
            .iter()
            .any(|result| result.error.as_ref().is_none_or(|error| !is_not_stored(&from_message(error)))),
    }
}

/// Returns the result of the last attempt. If an earlier attempt may have stored messages, removes the "not
/// stored" marker from all errors.
fn after(stored: bool, answer: Result<Vec<PushResult>, Status>) -> Result<Vec<PushResult>, Status> {
    if !stored {
        return answer;
    }
    let mut results = answer.map_err(|why| uncertain(&why))?;
    for error in results.iter_mut().filter_map(|result| result.error.as_mut()) {
        *error = to_message(&uncertain(&from_message(error)));
    }
    Ok(results)
}

/// Returns whether the error means that a topic has too many producers, or a producer has too many gaps.
pub(crate) fn is_producer_limit(why: &Status) -> bool {
    reason_of(why).as_deref() == Some(reason::PRODUCER_LIMIT)
}

/// Converts a protobuf result to the client's result type.
pub(crate) fn outcome(result: PushResult) -> Outcome {
    let reached = result.reached();
    match &result.error {
        None => Ok(Pushed {
            receipt: result.receipt,
            message_id: (result.message_id > 0).then_some(result.message_id),
            reached,
            datacenters: result.datacenters,
            duplicate: result.duplicate,
        }),
        Some(error) => Err(Failure {
            status: from_message(error),
            receipt: (!result.receipt.is_empty()).then_some(result.receipt),
            reached,
        }),
    }
}
