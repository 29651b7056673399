//! The handler of the unary Push call, which appends a request's messages to one topic in order.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_runtime::respond_by;
use trunkline_types::{Lane, NodeId, TopicName};
use trunkline_wire::status::{from_message, is_not_stored, reason, reason_of};
use trunkline_wire::v1::{AckLevel, Message, PushRequest, PushResponse, PushResult};
use trunkline_wire::{Code, Status};

use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{EncodedRecord, Server};
use crate::link::{AppendBatch, AppendUpdate, OutgoingRecord};
use crate::progress::{self, AppendOutcome, MessageProgress, Step};
use crate::topics::TopicInfo;
use crate::trace;
use crate::validate;

/// Maximum number of attempts to append a request's messages.
const ATTEMPTS_MAX: usize = 3;
/// Maximum number of outcomes per record: stored, ordered, everywhere, and a final error.
pub(crate) const OUTCOMES_MAX: usize = 4;

/// The validated and encoded records of one append attempt.
struct AppendAttempt<'a> {
    topic: TopicInfo,
    level: AckLevel,
    records: &'a [EncodedRecord],
    permit: std::sync::Arc<crate::admission::Permit>,
    deadline: Instant,
}

impl Server {
    /// Returns one result per message. The call as a whole fails only if it is certain that no message was
    /// stored.
    pub(crate) async fn push(&self, request: PushRequest, deadline: Instant) -> Result<PushResponse, Status> {
        let _call = self.admission.enter()?;
        let since = Instant::now();
        let count = request.messages.len();
        let requested_level = request.ack_level();
        let outcome = self.push_messages(request, respond_by(deadline)).await;
        match &outcome {
            Ok((level, results)) => {
                results.iter().for_each(|result| self.metrics.record_result(*level, result, since))
            }
            Err(_) => self.metrics.record_rejected(requested_level, count),
        }
        outcome.map(|(_, results)| PushResponse { results })
    }

    async fn push_messages(
        &self,
        request: PushRequest,
        deadline: Instant,
    ) -> Result<(AckLevel, Vec<PushResult>), Status> {
        let name = validate::topic(request.topic)?;
        let level = validate::ack_level("ack_level", request.ack_level)?;
        validate::messages(&request.messages)?;
        let bytes = request.messages.iter().map(validate::size).sum();
        let topic = self.topics.find_or_create(&name, deadline).await?;
        let level = if level == AckLevel::Unspecified { topic.default_level } else { level };
        let permit = self.admission.try_acquire(topic.id, level, &request.messages)?;
        self.metrics.record_bytes(bytes);
        let largest = largest(&request.messages);
        let now = self.host.process.wall_clock_ms();
        let records: Vec<_> = request.messages.into_iter().map(|message| self.encode(message, now)).collect();
        let mut attempts = Attempts { level, done: Vec::new(), failed: Vec::new() };
        let (mut cached_topic, mut fallback) = (Some(topic), None);
        for attempt in 1.. {
            let remaining = &records[attempts.done.len()..];
            let (topic, coordinator) =
                match self.route(&name, cached_topic.take(), &largest, fallback.take(), deadline).await {
                    Ok(route) => route,
                    Err(cause) => return attempts.finish(&cause),
                };
            // Earlier large messages of the same producers must be ordered first.
            let lane_switch =
                self.await_lane_switch(Lane::SMALL, &coordinator, topic.id, remaining, &permit, deadline);
            if let Err(cause) = lane_switch.await {
                return attempts.finish(&cause);
            }
            let permit = permit.clone();
            let pushed = AppendAttempt { topic, level: attempts.level, records: remaining, permit, deadline };
            let results = self.append_and_wait(&coordinator, pushed).await;
            let cause = attempts.record(results, remaining);
            let node = coordinator.link.node;
            match cause {
                Some(cause)
                    if attempt < ATTEMPTS_MAX
                        && self.prepare_retry(&name, topic, &cause, node, &mut fallback) => {}
                Some(cause) => return attempts.finish(&cause),
                None => break,
            }
        }
        Ok((attempts.level, attempts.done))
    }

    /// Returns the topic and its coordinator, looking up those that the caller does not supply. Also checks
    /// the topic's payload limit.
    async fn route(
        &self,
        name: &TopicName,
        cached_topic: Option<TopicInfo>,
        largest: &Option<(usize, Message)>,
        fallback: Option<Coordinator>,
        deadline: Instant,
    ) -> Result<(TopicInfo, Coordinator), Status> {
        let topic = match cached_topic {
            Some(topic) => topic,
            None => self.topics.find_or_create(name, deadline).await?,
        };
        if let Some((index, message)) = largest {
            validate::payload_of_topic(*index, message, topic.message_bytes_max)?;
        }
        let coordinator = match fallback {
            Some(coordinator) => coordinator,
            None => self.coordinators.for_bucket(topic.id.bucket(), deadline).await?,
        };
        Ok((topic, coordinator))
    }

    /// Returns whether a failed attempt should be retried. Prepares the retry by evicting a deleted topic
    /// from the cache or by selecting another coordinator.
    fn prepare_retry(
        &self,
        name: &TopicName,
        topic: TopicInfo,
        cause: &Status,
        node: NodeId,
        fallback: &mut Option<Coordinator>,
    ) -> bool {
        match classify_failure(cause) {
            FailureKind::TopicDeleted => {
                self.topics.forget(name, topic.id);
                true
            }
            FailureKind::StoreRejected => {
                *fallback = self.coordinators.fail_over(node, topic.id.bucket());
                fallback.is_some()
            }
            FailureKind::StoreUnavailable => true,
            FailureKind::Permanent => false,
        }
    }

    /// Sends the records to the coordinator and waits until each reaches the ack level or the deadline
    /// passes.
    async fn append_and_wait(
        &self,
        coordinator: &Coordinator,
        attempt: AppendAttempt<'_>,
    ) -> Vec<PushResult> {
        let count = attempt.records.len();
        let (reply, mut updates) = mpsc::channel(count * OUTCOMES_MAX);
        let span = trace::append_span(
            &self.host,
            &coordinator.link.address,
            progress::level_name(attempt.level),
            count,
        );
        let batch = AppendBatch {
            records: outgoing(attempt.topic, 0, attempt.records),
            barrier: None,
            level: attempt.level,
            deadline: attempt.deadline,
            reply,
            permit: attempt.permit,
            writer: coordinator.writer,
            span: span.clone(),
        };
        if timeout_at(attempt.deadline, coordinator.link.append(batch)).await.is_err() {
            return vec![
                progress::rejected(&error::timed_out_before_send("sending to the coordinator"));
                count
            ];
        }
        let cluster = self.host.map().cluster;
        let start = |record: &EncodedRecord| {
            MessageProgress::new(cluster, attempt.topic.id, record.checksum, attempt.level)
        };
        let mut waiting = InFlightMessages {
            remaining: count,
            entries: attempt.records.iter().map(|r| (start(r), None)).collect(),
        };
        let mut polls = FuturesUnordered::new();
        while waiting.remaining > 0 {
            tokio::select! {
                biased;
                Some(AppendUpdate { index, outcome }) = updates.recv() => {
                    if let Some(receipt) = waiting.step(index, outcome) {
                        let poll = self.poll_receipt(receipt, attempt.level, attempt.deadline);
                        polls.push(async move { (index, poll.await) });
                    }
                }
                Some((index, outcomes)) = polls.next() => {
                    for outcome in outcomes.into_iter().flatten() {
                        waiting.step(index, outcome);
                    }
                }
                () = sleep_until(attempt.deadline) => break,
            }
        }
        waiting.results()
    }
}

/// The results of a request's messages across attempts.
struct Attempts {
    level: AckLevel,
    /// Final results, for a prefix of the request.
    done: Vec<PushResult>,
    /// The last attempt's results for the remaining messages, which may be retried.
    failed: Vec<PushResult>,
}

impl Attempts {
    /// Records the results of an attempt. Returns the first error of the retryable suffix, or `None` if
    /// nothing can be retried.
    ///
    /// A failed message is retryable if it was certainly not stored, or if it has a producer ID and is
    /// therefore deduplicated. It is never retried if a later message of the request was stored, because that
    /// would reorder them.
    fn record(&mut self, mut results: Vec<PushResult>, records: &[EncodedRecord]) -> Option<Status> {
        for (current, previous) in results.iter_mut().zip(&self.failed) {
            if error_of(current).is_some_and(|cause| is_not_stored(&cause))
                && !is_certainly_not_stored(previous)
            {
                // This attempt stored nothing, but the previous one may have.
                current.clone_from(previous);
            }
        }
        let has_producer = records.iter().all(|record| record.producer_seq.is_some());
        let is_retryable = |result: &PushResult| {
            error_of(result).is_some()
                && result.receipt.is_empty()
                && (has_producer || is_certainly_not_stored(result))
        };
        let failing = results.iter().rev().take_while(|result| is_retryable(result)).count();
        let mut first = results.len() - failing;
        if first > 0 && !has_producer {
            first = results.len();
        }
        self.failed = results.split_off(first);
        self.done.append(&mut results);
        self.failed.first().and_then(error_of)
    }

    /// Returns the final results, or fails with `cause` if it is certain that nothing was stored.
    fn finish(mut self, cause: &Status) -> Result<(AckLevel, Vec<PushResult>), Status> {
        self.done.append(&mut self.failed);
        let nothing_stored =
            self.done.iter().all(|result| result.error.is_some() && is_certainly_not_stored(result));
        if nothing_stored { Err(cause.clone()) } else { Ok((self.level, self.done)) }
    }
}

fn error_of(result: &PushResult) -> Option<Status> {
    result.error.as_ref().map(from_message)
}

/// Returns whether it is certain that the message was not stored.
fn is_certainly_not_stored(result: &PushResult) -> bool {
    error_of(result).is_some_and(|cause| is_not_stored(&cause))
}

/// The messages of one attempt, each with its result once it has completed.
struct InFlightMessages {
    remaining: usize,
    entries: Vec<(MessageProgress, Option<PushResult>)>,
}

impl InFlightMessages {
    /// Applies an outcome to message `index`. Returns a receipt if the replicas must be polled next.
    fn step(&mut self, index: u64, outcome: AppendOutcome) -> Option<trunkline_types::Receipt> {
        let entry = usize::try_from(index).ok().and_then(|index| self.entries.get_mut(index));
        let Some((progress, result @ None)) = entry else { return None };
        match progress.step(outcome) {
            Step::Wait => None,
            Step::PollReplicas(receipt) => Some(receipt),
            Step::Done(done) => {
                *result = Some(done);
                self.remaining -= 1;
                None
            }
        }
    }

    fn results(self) -> Vec<PushResult> {
        let result = |(progress, result): (MessageProgress, Option<PushResult>)| {
            result.unwrap_or_else(|| progress.timed_out())
        };
        self.entries.into_iter().map(result).collect()
    }
}

/// Converts records to the form that a link takes, with indexes starting at `first`.
pub(crate) fn outgoing(topic: TopicInfo, first: u64, records: &[EncodedRecord]) -> Vec<OutgoingRecord> {
    let convert = |(index, record): (u64, &EncodedRecord)| OutgoingRecord {
        index,
        topic: topic.id,
        checksum: record.checksum,
        body: record.body.clone(),
        producer_seq: record.producer_seq,
        upload: 0,
    };
    (first..).zip(records).map(convert).collect()
}

/// Returns the index and payload of the largest message, the only one that must be checked against the
/// topic's limit.
fn largest(messages: &[Message]) -> Option<(usize, Message)> {
    let (index, message) = messages.iter().enumerate().max_by_key(|(_, message)| message.payload.len())?;
    Some((index, Message { payload: message.payload.clone(), ..Message::default() }))
}

/// The class of a failed attempt, which decides how it is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The topic was deleted. Look up its name again.
    TopicDeleted,
    /// This store is full or has a stale map. Its sibling may accept the records.
    StoreRejected,
    /// The store is unreachable or draining. The link's state already reflects that, so a retry selects
    /// another store.
    StoreUnavailable,
    /// The failure must not be retried.
    Permanent,
}

pub(crate) fn classify_failure(cause: &Status) -> FailureKind {
    let reason_code = reason_of(cause);
    match (cause.code(), reason_code.as_deref()) {
        (Code::NotFound, _) => FailureKind::TopicDeleted,
        (_, Some(reason::DISK_FULL | reason::STALE)) => FailureKind::StoreRejected,
        (Code::Unavailable, Some(reason::LEVEL_NOT_REACHED)) => FailureKind::Permanent,
        (Code::Unavailable, _) => FailureKind::StoreUnavailable,
        _ => FailureKind::Permanent,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use trunkline_types::{ProducerId, ProducerSeq};
    use trunkline_wire::status::{
        disk_full, failed_precondition, invalid, not_found, not_stored, overloaded, unavailable,
    };

    use super::*;

    #[test]
    fn failures_are_classified_for_retry() {
        let table = [
            (not_found("deleted"), FailureKind::TopicDeleted),
            (disk_full("full"), FailureKind::StoreRejected),
            (failed_precondition(reason::STALE, "an older map"), FailureKind::StoreRejected),
            (unavailable(reason::UNREACHABLE, "gone"), FailureKind::StoreUnavailable),
            (unavailable(reason::DRAINING, "ending"), FailureKind::StoreUnavailable),
            (overloaded("queue", Duration::from_millis(1)), FailureKind::Permanent),
            (invalid("topic", "is wrong"), FailureKind::Permanent),
        ];
        for (cause, expected) in table {
            assert_eq!(classify_failure(&not_stored(&cause)), expected, "{cause:?}");
        }
    }

    fn record(has_producer: bool) -> EncodedRecord {
        let producer_seq = ProducerSeq { producer: ProducerId([1; 16]), sequence: 1 };
        EncodedRecord { checksum: 0, body: Bytes::new(), producer_seq: has_producer.then_some(producer_seq) }
    }

    fn attempts() -> Attempts {
        Attempts { level: AckLevel::Local, done: Vec::new(), failed: Vec::new() }
    }

    #[test]
    fn retries_only_a_safe_suffix() {
        let not_stored_result = || progress::rejected(&error::not_sent());
        let lost = || progress::rejected(&error::coordinator_lost());
        let timed_out = || PushResult { receipt: "r".to_owned(), ..lost() };
        let ok = PushResult::default;
        // (has a producer ID, results, expected number of final results, whether the rest is retried)
        for (has_producer, results, done, again) in [
            (false, vec![not_stored_result(), not_stored_result()], 0, true),
            (false, vec![not_stored_result(), lost()], 2, false),
            (false, vec![ok(), not_stored_result()], 2, false),
            (true, vec![not_stored_result(), lost()], 0, true),
            (true, vec![ok(), lost()], 1, true),
            (true, vec![lost(), ok()], 2, false),
            (true, vec![lost(), ok(), lost(), not_stored_result()], 2, true),
            (true, vec![timed_out(), lost()], 1, true),
            (true, vec![lost(), timed_out()], 2, false),
            (true, vec![ok(), ok()], 2, false),
        ] {
            let (mut attempts, records) = (attempts(), vec![record(has_producer); results.len()]);
            let cause = attempts.record(results.clone(), &records);
            assert_eq!((attempts.done.len(), cause.is_some()), (done, again), "{has_producer}: {results:?}");
        }
    }

    #[test]
    fn retry_keeps_earlier_uncertainty() {
        let not_stored_result = || progress::rejected(&error::not_sent());
        let lost = || progress::rejected(&error::coordinator_lost());
        let (mut attempts, records) = (attempts(), vec![record(true); 2]);
        attempts.record(vec![not_stored_result(), lost()], &records);
        let cause = attempts.record(vec![not_stored_result(), not_stored_result()], &records).expect("again");
        let (_, results) = attempts.finish(&cause).expect("the second may have been stored");
        assert_eq!(results.iter().map(is_certainly_not_stored).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn call_fails_only_if_nothing_stored() {
        let not_stored_result = progress::rejected(&error::not_sent());
        let unknown = progress::rejected(&error::coordinator_lost());
        let table = [
            (vec![not_stored_result.clone(), not_stored_result.clone()], true),
            (vec![not_stored_result.clone(), unknown], false),
            (vec![not_stored_result, PushResult::default()], false),
        ];
        for (results, fails) in table {
            let mut attempts = attempts();
            attempts.record(results.clone(), &[record(false)]);
            assert_eq!(attempts.finish(&error::not_sent()).is_err(), fails, "{results:?}");
        }
    }
}
