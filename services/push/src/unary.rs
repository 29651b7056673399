//! The unary Push call, which appends a request's messages to one topic in order.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_api::v1::{AckLevel, Message, PushRequest};
use trunkline_rpc::{Caller, trace};
use trunkline_types::access::Permission;
use trunkline_types::{Lane, Receipt, TopicId, TopicName};

use crate::admission::{Owner, Permit};
use crate::append::{AppendBatch, AppendOutcome, AppendUpdate, BatchContent, EncodedRecord, OUTCOMES_MAX};
use crate::context::{PushContext, Recovery};
use crate::coordinator::{Coordinator, ReplicaSearch};
use crate::error::{PushError, Rejection};
use crate::producers::ProducerScope;
use crate::progress::{MessageProgress, MessageResult, Step};
use crate::spans::SendSpans;
use crate::validate;

/// Maximum number of attempts to append a request's messages, not counting those at stores that are not replicas.
const ATTEMPTS_MAX: usize = 3;

/// Returns one result per message. The call as a whole fails only if it is certain that no message was stored.
pub(crate) async fn push(
    ctx: &PushContext,
    caller: &Caller,
    spans: &SendSpans<'_>,
    request: PushRequest,
    deadline: Instant,
) -> Result<Vec<MessageResult>, PushError> {
    let (since, count, requested_level) = (Instant::now(), request.messages.len(), request.ack_level());
    let pushed = admit_and_push(ctx, caller, spans, request, deadline).await;
    let (level, results) = pushed.inspect_err(|_| ctx.metrics.record_rejected(requested_level, count))?;
    ctx.metrics.record_results(level, &results, since);
    Ok(results)
}

/// Checks the request, the caller's permission and its quota, and pushes. Messages that are certainly not stored do
/// not count toward the quota.
async fn admit_and_push(
    ctx: &PushContext,
    caller: &Caller,
    spans: &SendSpans<'_>,
    mut request: PushRequest,
    deadline: Instant,
) -> Result<(AckLevel, Vec<MessageResult>), PushError> {
    let name = validate::topic(request.topic).map_err(PushError::Invalid)?;
    let level = validate::ack_level(request.ack_level).map_err(PushError::Invalid)?;
    ctx.authorizer.check(caller, Permission::Push, &name)?;
    validate::messages(&request.messages).map_err(PushError::Invalid)?;
    spans.start(&name, 0, &mut request.messages);
    // Only principals have quotas.
    let counted = caller.principal().map_or(&[][..], |_| &request.messages);
    let sizes: Vec<u64> = counted.iter().map(|message| validate::size(message) as u64).collect();
    ctx.quotas.admit(caller, sizes.iter().copied())?;
    let pushed =
        push_messages(ctx, caller, &name, level, request.messages, request.require_topic, deadline).await;
    for (index, bytes) in sizes.into_iter().enumerate() {
        if pushed.as_ref().map_or(true, |(_, results)| results[index].is_not_stored()) {
            ctx.quotas.refund(caller, [bytes]);
        }
    }
    pushed
}

/// Returns the effective ack level and the results.
async fn push_messages(
    ctx: &PushContext,
    caller: &Caller,
    name: &TopicName,
    level: AckLevel,
    messages: Vec<Message>,
    require_topic: bool,
    deadline: Instant,
) -> Result<(AckLevel, Vec<MessageResult>), PushError> {
    let mut topic = ctx.topics.for_push(name, caller, require_topic, deadline).await?;
    let level = topic.effective_level(level);
    ctx.await_commit_time(&topic, &messages, deadline).await;
    let now = ctx.push_time(topic.id);
    for (index, message) in messages.iter().enumerate().filter(|(_, message)| message.is_delayed()) {
        validate::delay_of_topic(format_args!("messages[{index}]"), message, now.commit_ms, &topic)
            .map_err(PushError::Invalid)?;
    }
    let permit = ctx.admission.try_acquire(Owner::new(caller, topic.id), level, &messages)?;
    ctx.storage.admit(name, topic.id, messages.iter().map(|message| validate::to_store(message, 0)))?;
    ctx.metrics.record_bytes(messages.iter().map(validate::size).sum());
    let largest = largest(&messages);
    let mut producers = ProducerScope::new(caller);
    let records: Vec<_> = messages
        .into_iter()
        .map(|message| EncodedRecord::new(message, None, &topic, now, &mut producers))
        .collect();

    let push = UnaryPush { ctx, caller, level, permit, deadline };
    let mut attempts = Attempts::default();
    // Returns the error that has ended the attempts.
    let attempting = async {
        let (mut fallback, mut attempts_left) = (None, ATTEMPTS_MAX);
        let mut search = ReplicaSearch::new(&ctx.node, deadline);
        loop {
            if let Some((index, message)) = &largest {
                validate::payload_of_topic(*index, message, topic.message_bytes_max)
                    .map_err(PushError::Invalid)?;
            }
            let coordinator = match fallback.take() {
                Some(coordinator) => coordinator,
                None => ctx.coordinators.for_bucket(topic.id.bucket(), deadline).await?,
            };
            let remaining = &records[attempts.done.len()..];
            let results = push.attempt(&coordinator, topic.id, remaining).await?;
            let Some(cause) = attempts.record(results, remaining) else { return Ok(()) };
            attempts_left -= usize::from(!matches!(cause, PushError::Rejected(Rejection::NotReplica, _)));
            if attempts_left == 0 {
                return Err(cause);
            }
            let store = coordinator.stream.node;
            match ctx.recover(&cause, name, topic.id, store) {
                Recovery::None => return Err(cause),
                Recovery::Retry => {}
                Recovery::FindReplica => search.rejected(store, topic.id.bucket(), cause).await?,
                Recovery::FailOver(other) => fallback = Some(other),
            }
            topic = ctx.topics.for_push(name, caller, require_topic, deadline).await?;
        }
    };
    match attempting.await {
        Ok(()) => Ok((level, attempts.done)),
        Err(cause) => Ok((level, attempts.finish(cause)?)),
    }
}

/// Returns the index and payload of the largest message, the only one that must be checked against the topic's limit.
fn largest(messages: &[Message]) -> Option<(usize, Message)> {
    let (index, message) = messages.iter().enumerate().max_by_key(|(_, message)| message.payload.len())?;
    Some((index, Message { payload: message.payload.clone(), ..Message::default() }))
}

/// An admitted request.
struct UnaryPush<'a> {
    ctx: &'a PushContext,
    caller: &'a Caller,
    level: AckLevel,
    permit: Arc<Permit>,
    deadline: Instant,
}

impl UnaryPush<'_> {
    /// Sends the records to the coordinator and waits until each reaches the ack level or the deadline passes.
    ///
    /// # Errors
    /// Fails without sending anything if earlier large messages of the same producers are not ordered in time.
    async fn attempt(
        &self,
        coordinator: &Coordinator,
        topic: TopicId,
        records: &[EncodedRecord],
    ) -> Result<Vec<MessageResult>, PushError> {
        let (ctx, level, deadline) = (self.ctx, self.level, self.deadline);
        ctx.lanes.await_producers(Lane::SMALL, coordinator, topic, records, &self.permit, deadline).await?;
        let (reply, mut updates) = mpsc::channel(records.len() * OUTCOMES_MAX);
        let span = coordinator.link.append_span(&ctx.node, trace::current(), level, records.len());
        let batch = AppendBatch {
            content: BatchContent::Records { topic, records: records.to_vec(), upload: None },
            first_index: 0,
            level,
            deadline,
            reply,
            permit: self.permit.clone(),
            stream: coordinator.stream,
            push_stream: 0,
            span: span.clone(),
        };
        if timeout_at(deadline, coordinator.link.append(batch)).await.is_err() {
            let error = PushError::TimedOutBeforeSend("sending to the coordinator");
            return Ok(vec![MessageResult::failed(error); records.len()]);
        }
        let cluster = ctx.node.map().cluster;
        let start = |record: &EncodedRecord| {
            (MessageProgress::new(cluster, record.destination(topic), record.checksum(), level), None)
        };
        let mut waiting =
            InFlightMessages { remaining: records.len(), entries: records.iter().map(start).collect() };
        let mut polls = FuturesUnordered::new();
        while waiting.remaining > 0 {
            tokio::select! {
                biased;
                Some(updates) = updates.recv() => {
                    for AppendUpdate { index, outcome } in updates {
                        if let Some(receipt) = waiting.step(index, outcome) {
                            let poll = ctx.replicas.poll(self.caller, receipt, level, deadline);
                            polls.push(async move { (index, poll.await) });
                        }
                    }
                }
                Some((index, outcomes)) = polls.next() => {
                    for outcome in outcomes {
                        waiting.step(index, outcome);
                    }
                }
                () = sleep_until(deadline) => break,
            }
        }
        Ok(waiting.results())
    }
}

/// The results of a request's messages across attempts.
#[derive(Default)]
struct Attempts {
    /// Final results, for a prefix of the request.
    done: Vec<MessageResult>,
    /// The last attempt's results for the remaining messages, which may be retried.
    failed: Vec<MessageResult>,
}

impl Attempts {
    /// Records the results of an attempt. Returns the first error of the retryable suffix, or `None` if nothing can be
    /// retried.
    ///
    /// A failed message is retryable if it was certainly not stored, or if it has a producer ID and is therefore
    /// deduplicated. It is never retried if a later message of the request was stored, because that would reorder them.
    fn record(&mut self, mut results: Vec<MessageResult>, records: &[EncodedRecord]) -> Option<PushError> {
        for (current, previous) in results.iter_mut().zip(&self.failed) {
            if current.is_not_stored() && !previous.is_not_stored() {
                // This attempt stored nothing, but the previous one may have.
                current.clone_from(previous);
            }
        }
        let has_producer = records.iter().all(|record| record.producer_seq.is_some());
        let is_retryable = |result: &MessageResult| {
            result.error.is_some() && result.receipt.is_none() && (has_producer || result.is_not_stored())
        };
        let failing = results.iter().rev().take_while(|result| is_retryable(result)).count();
        let mut first = results.len() - failing;
        if first > 0 && !has_producer {
            first = results.len();
        }
        self.failed = results.split_off(first);
        self.done.append(&mut results);
        self.failed.first()?.error.clone()
    }

    /// Returns the final results, or fails with `cause` if it is certain that nothing was stored.
    fn finish(mut self, cause: PushError) -> Result<Vec<MessageResult>, PushError> {
        self.done.append(&mut self.failed);
        if self.done.iter().all(MessageResult::is_not_stored) { Err(cause) } else { Ok(self.done) }
    }
}

/// The messages of one attempt, each with its result once it has completed.
struct InFlightMessages {
    remaining: usize,
    entries: Vec<(MessageProgress, Option<MessageResult>)>,
}

impl InFlightMessages {
    /// Applies an outcome to message `index`. Returns a receipt if the replicas must be polled next.
    fn step(&mut self, index: u64, outcome: AppendOutcome) -> Option<Receipt> {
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

    fn results(self) -> Vec<MessageResult> {
        self.entries
            .into_iter()
            .map(|(progress, result)| result.unwrap_or_else(|| progress.timed_out()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{
        ClusterId, Incarnation, LogId, NodeId, Ordinal, ProducerId, ProducerSeq, Sequence,
    };

    use super::*;

    fn record(has_producer: bool) -> EncodedRecord {
        let producer_seq = ProducerSeq { producer: ProducerId([1; 16]), sequence: 1 };
        EncodedRecord {
            record: Default::default(),
            producer_seq: has_producer.then_some(producer_seq),
            is_delayed: false,
        }
    }

    fn ok() -> MessageResult {
        MessageResult::default()
    }

    fn not_sent() -> MessageResult {
        MessageResult::failed(PushError::NotSent)
    }

    fn lost() -> MessageResult {
        MessageResult::failed(PushError::CoordinatorLost)
    }

    /// Returns the result of a message that was stored but did not reach its ack level.
    fn timed_out() -> MessageResult {
        let (topic, incarnation) = (TopicId(1), Incarnation { counter: 1, random: 1 });
        let log = LogId {
            bucket: topic.bucket(),
            node: NodeId(1),
            incarnation,
            lane: Lane::SMALL,
            ordinal: Ordinal(1),
        };
        let mut progress = MessageProgress::new(ClusterId(1), topic, 0, AckLevel::Ordered);
        progress.step(AppendOutcome::Stored(log, Sequence(1), false));
        progress.timed_out()
    }

    #[test]
    fn retries_only_a_safe_suffix() {
        // (has a producer ID, results, expected number of final results, whether the rest is retried)
        for (has_producer, results, done, again) in [
            (false, vec![not_sent(), not_sent()], 0, true),
            (false, vec![not_sent(), lost()], 2, false),
            (false, vec![ok(), not_sent()], 2, false),
            (true, vec![not_sent(), lost()], 0, true),
            (true, vec![ok(), lost()], 1, true),
            (true, vec![lost(), ok()], 2, false),
            (true, vec![lost(), ok(), lost(), not_sent()], 2, true),
            (true, vec![timed_out(), lost()], 1, true),
            (true, vec![lost(), timed_out()], 2, false),
            (true, vec![ok(), ok()], 2, false),
        ] {
            let (mut attempts, records) = (Attempts::default(), vec![record(has_producer); results.len()]);
            let cause = attempts.record(results.clone(), &records);
            assert_eq!((attempts.done.len(), cause.is_some()), (done, again), "{has_producer}: {results:?}");
        }
    }

    #[test]
    fn retry_keeps_earlier_uncertainty() {
        let (mut attempts, records) = (Attempts::default(), vec![record(true); 2]);
        attempts.record(vec![not_sent(), lost()], &records);
        let cause = attempts.record(vec![not_sent(), not_sent()], &records).expect("again");
        let results = attempts.finish(cause).expect("the second may have been stored");
        assert_eq!(results.iter().map(MessageResult::is_not_stored).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn call_fails_only_if_nothing_stored() {
        for (results, fails) in [
            (vec![not_sent(), not_sent()], true),
            (vec![not_sent(), lost()], false),
            (vec![not_sent(), ok()], false),
        ] {
            let mut attempts = Attempts::default();
            attempts.record(results.clone(), &[record(false)]);
            assert_eq!(attempts.finish(PushError::NotSent).is_err(), fails, "{results:?}");
        }
    }
}
