//! Handles the results of a push stream: completes each message, or queues it to be sent again.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_wire::Status;
use trunkline_wire::check::size;
use trunkline_wire::status::is_not_stored;
use trunkline_wire::v1::PushStreamResponse;

use super::{GRACE, OpenStream, PendingMessage, RETRIES_MAX, Worker, reopen_decision};
use crate::producer::clear_dedup_key;
use crate::push::{self, PushOutcome, is_producer_limit};
use crate::retry::{RetryDecision, RetrySafety, retry_decision};

impl Worker {
    /// Processes one response. Returns an error if the worker should abandon this stream for another
    /// endpoint.
    pub(super) fn handle_response(
        &mut self,
        stream: &mut OpenStream,
        response: PushStreamResponse,
    ) -> Option<Status> {
        let (mut retries, mut failover_error) = (Vec::new(), None);
        for result in response.results {
            let Some((mut pending, _)) = stream.in_flight.remove(&result.index) else { continue };
            if stream.large == Some(result.index) {
                // The message already has its result, so its remaining chunks need not be sent.
                (stream.large, stream.sending) = (None, None);
            }
            let outcome = push::to_outcome(result.result.unwrap_or_default());
            if self.clear_keys_on_producer_limit(stream.has_result, &mut pending, &outcome) {
                retries.push((Duration::ZERO, pending));
                continue;
            }
            stream.has_result = true;
            match (self.retry_delay(&pending, &outcome), outcome) {
                (Some(pause), Err(failure)) => {
                    pending.maybe_stored |= !is_not_stored(&failure.status);
                    // Fail over only on a repeated failure: the first time, the server may just not have
                    // noticed yet that a store is down.
                    let is_cut_off =
                        reopen_decision(&failure.status) == RetryDecision::FailOver { suspect: true };
                    if pending.retries > 0 && is_cut_off && self.client.can_fail_over() {
                        failover_error = Some(failure.status);
                    }
                    retries.push((pause, pending));
                }
                (_, Ok(pushed)) => pending.complete(Ok(pushed)),
                (None, Err(failure)) => self.fail(pending, failure),
            }
        }
        for (pause, mut pending) in retries.into_iter().rev() {
            pending.retries += 1;
            self.paused_until = self.paused_until.max(Instant::now() + pause);
            self.batch_bytes += size(&pending.message);
            self.batch.push_front(pending);
        }
        // Stay on this stream if an in-flight message has no producer ID, because it could not be sent again.
        failover_error.filter(|_| {
            stream.in_flight.values().all(|(pending, _)| pending.kind() == RetrySafety::DeduplicatedPush)
        })
    }

    /// Handles a producer limit error by removing the client-assigned deduplication keys. Returns true if the
    /// message should be sent again without its key.
    ///
    /// That would reorder it behind messages that were already accepted, so after the first result it
    /// requires `reopen`.
    fn clear_keys_on_producer_limit(
        &mut self,
        has_result: bool,
        pending: &mut PendingMessage,
        outcome: &PushOutcome,
    ) -> bool {
        let is_limit = outcome.as_ref().is_err_and(|failure| is_producer_limit(&failure.status));
        // A message that may have been stored under its key must keep the key.
        let may_clear_key =
            |candidate: &PendingMessage| self.producer.is_own(&candidate.message) && !candidate.maybe_stored;
        if !is_limit || (has_result && !self.options.reopen) || !may_clear_key(pending) {
            return false;
        }
        let unsent = self.batch.iter_mut().filter(|candidate| may_clear_key(candidate));
        unsent.chain([pending]).for_each(|candidate| clear_dedup_key(&mut candidate.message));
        self.producer.disable_for_topic(&self.topic);
        true
    }

    /// Returns the delay before a failed message is sent again, or `None` if it must not be retried.
    fn retry_delay(&self, pending: &PendingMessage, outcome: &PushOutcome) -> Option<Duration> {
        let failure = outcome.as_ref().err().filter(|_| self.options.reopen)?;
        if pending.retries >= RETRIES_MAX || !self.has_time_to_retry(pending) {
            return None;
        }
        let pause = self.client.inner.backoff(pending.retries + 1);
        match retry_decision(pending.kind(), &failure.status) {
            RetryDecision::Final => None,
            RetryDecision::FailOver { .. } => Some(pause),
            RetryDecision::After(delay) => Some(delay + pause),
        }
    }

    /// Processes the remaining responses after a send has failed, and returns the stream's final status.
    pub(super) async fn drain_responses(&mut self, stream: &mut OpenStream) -> Status {
        loop {
            let response = tokio::time::timeout(GRACE, stream.receiver.next()).await;
            match response {
                Ok(Ok(Some(response))) => drop(self.handle_response(stream, response)),
                Ok(Err(status)) => return status,
                Ok(Ok(None)) | Err(_) => return Status::unavailable("the server closed the stream"),
            }
        }
    }
}
