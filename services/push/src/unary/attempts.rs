//! Appends the batches of a unary push to one partition, and retries them where that is safe.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use trunkline_api::v1::AckLevel;
use trunkline_frontend::topics::TopicInfo;
use trunkline_rpc::{Caller, trace};
use trunkline_types::limits::STRANDED_AFTER;
use trunkline_types::{Lane, Partition, TopicId};

use crate::admission::destination::Target;
use crate::admission::rules;
use crate::context::{PushContext, Recovery};
use crate::error::{PushError, Rejection};
use crate::overload::capacity::Permit;
use crate::request::batch::Batch;
use crate::request::partitions::partition_id;
use crate::request::summary::Summary;
use crate::stores::append::{Append, AppendContent, OUTCOMES_MAX};
use crate::stores::primary::{Primary, ReplicaSearch};
use crate::stores::progress::MessageResult;
use crate::stores::results::{AppendProgress, Outcomes};

/// Maximum number of attempts to append a request's messages. An attempt does not count if its store is not a replica, if it
/// may have failed because of another push, or if it has followed a write conflict to another store.
const ATTEMPTS_MAX: usize = 3;

/// The results of all messages of one batch, by their offsets.
pub(super) type BatchResults = Vec<(Range<u32>, MessageResult)>;

/// An admitted request.
pub(super) struct UnaryPush<'a> {
    pub(super) ctx: &'a PushContext,
    pub(super) caller: &'a Caller,
    pub(super) target: Target,
    pub(super) level: AckLevel,
    pub(super) summary: Summary,
    pub(super) permit: Arc<Permit>,
    pub(super) deadline: Instant,
    /// A conditional push is not retried after this time. Until then, cancelling the call drops this value.
    pub(super) resend_until: Instant,
}

impl UnaryPush<'_> {
    /// Appends `batches` to one partition, and retries where that is safe. Returns the results of each batch.
    ///
    /// # Errors
    /// Fails if it is certain that none of them was stored.
    pub(super) async fn run(
        &self,
        topic: TopicInfo,
        partition: Partition,
        batches: Vec<Batch>,
    ) -> Result<Vec<BatchResults>, PushError> {
        let mut attempts = Attempts::default();
        match self.retry(topic, partition, batches, &mut attempts).await {
            Ok(()) => Ok(attempts.done),
            Err(cause) => attempts.finish(cause),
        }
    }

    /// Makes attempts until none is needed. Otherwise returns the error that has ended them.
    async fn retry(
        &self,
        mut topic: TopicInfo,
        partition: Partition,
        mut batches: Vec<Batch>,
        attempts: &mut Attempts,
    ) -> Result<(), PushError> {
        let (ctx, deadline) = (self.ctx, self.deadline);
        let (mut fallback, mut attempts_left) = (None, ATTEMPTS_MAX);
        let mut search = ReplicaSearch::new(&ctx.node, deadline);
        let mut id = partition_id(ctx, &topic, partition);
        let mut last_cause = None::<PushError>;
        loop {
            let conditional = topic.has_conditional_pushes;
            let (primary, is_redirected) =
                ctx.writers.route(id, conditional, fallback.take(), deadline).await?;
            // A stranded push is discarded only after `STRANDED_AFTER`.
            let resend_until = self.resend_until + if conditional { Duration::ZERO } else { STRANDED_AFTER };
            if let Some(cause) = last_cause.take().filter(|cause| conditional || cause.is_conflict())
                && Instant::now() >= resend_until.min(deadline)
            {
                return Err(cause);
            }
            let (remaining, store) = (&batches[attempts.done.len()..], primary.stream.node);
            if is_redirected {
                ctx.writers.record_append(id, store);
            }
            let results = self.attempt(&primary, &topic, id, remaining).await?;
            if conditional
                && let Some(error) = results.iter().flatten().find_map(|(_, result)| result.error.as_ref())
            {
                ctx.writers.record_failure(id, store, error);
            }
            let is_deduplicated = remaining.iter().all(Batch::is_deduplicated);
            let Some(cause) = attempts.record(results, is_deduplicated) else { return Ok(()) };
            last_cause = Some(cause.clone());
            if cause.is_conflict() || (is_redirected && cause.depends_on_store()) {
                continue;
            }
            let is_free =
                matches!(cause, PushError::Rejected(Rejection::NotReplica | Rejection::SharedBatch, _));
            attempts_left -= usize::from(!is_free);
            if attempts_left == 0 {
                return Err(cause);
            }
            match ctx.recover(&cause, &self.target.name, id, store) {
                Recovery::None => return Err(cause),
                Recovery::Retry => {}
                Recovery::FindReplica => search.rejected(store, id.bucket(), cause).await?,
                Recovery::FailOver(other) => fallback = Some(other),
            }
            let current = self.target.find_cached(ctx, self.caller, deadline).await?;
            if current.id != topic.id && current.partitions != topic.partitions {
                // The keys now belong to other partitions.
                return Err(PushError::PartitionsChanged);
            }
            rules::check_again(&self.summary, &current, self.level).map_err(PushError::Invalid)?;
            (topic, id) = (current, partition_id(ctx, &current, partition));
            batches.iter_mut().for_each(|batch| batch.isolate(id));
        }
    }

    /// Sends the batches to the primary and waits until each message reaches the ack level or the deadline passes.
    ///
    /// # Errors
    /// Fails without sending anything if earlier large messages of the same producers are not ordered in time.
    async fn attempt(
        &self,
        primary: &Primary,
        info: &TopicInfo,
        topic: TopicId,
        batches: &[Batch],
    ) -> Result<Vec<BatchResults>, PushError> {
        let (ctx, caller, level, deadline) = (self.ctx, self.caller, self.level, self.deadline);
        let barriers =
            ctx.lanes.await_producers(Lane::SMALL, primary, topic, batches, &self.permit, deadline);
        ctx.await_lane_switch(&self.target.name, barriers).await?;
        let count: usize = batches.iter().map(|batch| batch.count() as usize).sum();
        let (reply, updates) = mpsc::channel(count * OUTCOMES_MAX);
        let span = primary.link.append_span(&ctx.node, trace::current(), level, count);
        let principal = caller.principal_tag();
        let content = AppendContent::Batches { topic, batches: batches.to_vec(), upload: None, principal };
        let append = Append::new(content, level, deadline, reply, self.permit.clone(), primary.stream);
        let (conditional, expires_ms) = (info.has_conditional_pushes, ctx.expires_ms(info, level, deadline));
        let append = Append { conditional, expires_ms, span: span.clone(), ..append };
        let mut progress = AppendProgress::new(ctx.node.map().cluster, &append);
        primary.link.append(append).await;
        let (mut outcomes, mut done) = (Outcomes::new(&ctx.replicas, caller, updates), Vec::new());
        while !progress.is_done() {
            tokio::select! {
                biased;
                Some(update) = outcomes.next() => outcomes.apply(&mut progress, &update, &mut done),
                () = sleep_until(progress.check_at()) => {
                    progress.check(ctx.topics.client().is_cut_off(&self.target.name), &ctx.primaries, &mut done);
                }
            }
        }
        let mut results = vec![Vec::new(); batches.len()];
        for (position, offsets, result) in done {
            results[position].push((offsets, result));
        }
        Ok(results)
    }
}

/// The results of a request's batches across attempts.
#[derive(Default)]
struct Attempts {
    /// Final results, for a prefix of the batches.
    done: Vec<BatchResults>,
    /// The last attempt's results for the remaining batches, which may be retried.
    failed: Vec<BatchResults>,
}

impl Attempts {
    /// Records the results of an attempt. Returns the first error of the retryable suffix, or `None` if nothing can be
    /// retried.
    ///
    /// A failed batch is retryable if it was certainly not stored, or if all messages of the attempt have a producer ID
    /// and are therefore deduplicated. It is never retried if a later batch was stored, because that would reorder them.
    fn record(&mut self, mut results: Vec<BatchResults>, is_deduplicated: bool) -> Option<PushError> {
        for (current, previous) in results.iter_mut().zip(&self.failed) {
            if is_not_stored(current) && !is_not_stored(previous) {
                // This attempt stored nothing, but the previous one may have.
                current.clone_from(previous);
            }
        }
        let is_retryable = |result: &MessageResult| {
            result.error.is_some() && result.receipt.is_none() && (is_deduplicated || result.is_not_stored())
        };
        let failing =
            results.iter().rev().take_while(|batch| batch.iter().all(|(_, result)| is_retryable(result)));
        let mut first = results.len() - failing.count();
        if first > 0 && !is_deduplicated {
            first = results.len();
        }
        self.failed = results.split_off(first);
        self.done.append(&mut results);
        self.failed.first()?.first()?.1.error.clone()
    }

    /// Returns the final results, or fails with `cause` if it is certain that nothing was stored.
    fn finish(mut self, cause: PushError) -> Result<Vec<BatchResults>, PushError> {
        self.done.append(&mut self.failed);
        if self.done.iter().all(|batch| is_not_stored(batch)) { Err(cause) } else { Ok(self.done) }
    }
}

fn is_not_stored(batch: &[(Range<u32>, MessageResult)]) -> bool {
    batch.iter().all(|(_, result)| result.is_not_stored())
}

#[cfg(test)]
mod tests {
    use trunkline_types::{ClusterId, Incarnation, LogId, NodeId, Ordinal, Sequence};

    use super::*;
    use crate::stores::append::{AppendOutcome, AppendUpdate};
    use crate::stores::progress::{BatchProgress, BatchRules};

    fn ok() -> BatchResults {
        vec![(0..1, MessageResult::default())]
    }

    fn not_sent() -> BatchResults {
        vec![(0..1, MessageResult::failed(PushError::NotSent))]
    }

    fn lost() -> BatchResults {
        vec![(0..1, MessageResult::failed(PushError::PrimaryLost))]
    }

    /// Returns the results of a batch whose first message was stored, and which did not reach its ack level.
    fn timed_out() -> BatchResults {
        let (topic, incarnation) = (TopicId(1), Incarnation { counter: 1, random: 1 });
        let log = LogId {
            bucket: topic.bucket(),
            node: NodeId(1),
            incarnation,
            lane: Lane::SMALL,
            ordinal: Ordinal(1),
        };
        let mut progress =
            BatchProgress::new(ClusterId(1), topic, 2, AckLevel::Ordered, BatchRules::default());
        let outcome = AppendOutcome::Stored(log, Sequence(1), false);
        progress.step(&AppendUpdate { batch: 0, offsets: 0..1, outcome, checksum: 0 });
        progress.give_up(false)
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
            let mut attempts = Attempts::default();
            let cause = attempts.record(results.clone(), has_producer);
            assert_eq!((attempts.done.len(), cause.is_some()), (done, again), "{has_producer}: {results:?}");
        }
    }

    #[test]
    fn retry_keeps_earlier_uncertainty() {
        let mut attempts = Attempts::default();
        attempts.record(vec![not_sent(), lost()], true);
        let cause = attempts.record(vec![not_sent(), not_sent()], true).expect("again");
        let results = attempts.finish(cause).expect("the second may have been stored");
        assert_eq!(results.iter().map(|batch| is_not_stored(batch)).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn call_fails_only_if_nothing_stored() {
        for (results, fails) in [
            (vec![not_sent(), not_sent()], true),
            (vec![not_sent(), lost()], false),
            (vec![not_sent(), ok()], false),
        ] {
            let mut attempts = Attempts::default();
            attempts.record(results.clone(), false);
            assert_eq!(attempts.finish(PushError::NotSent).is_err(), fails, "{results:?}");
        }
    }
}
