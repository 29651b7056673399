//! Handles the results of a push stream: completes each message, or queues it to be sent again.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_wire::Status;
use trunkline_wire::check::size;
use trunkline_wire::status::is_not_stored;
use trunkline_wire::v1::PushStreamResponse;

use super::{GRACE, REFUSALS_MAX, Stream, Waiter, Worker, reopening};
use crate::producer::unname;
use crate::push::{self, Outcome, is_producer_limit};
use crate::retry::{Kind, Verdict, verdict};

impl Worker {
    /// Processes one response. Returns an error if the worker should abandon this stream for another
    /// endpoint.
    pub(super) fn tell(&mut self, stream: &mut Stream, answer: PushStreamResponse) -> Option<Status> {
        let (mut again, mut leaves) = (Vec::new(), None);
        for result in answer.results {
            let Some((mut waiter, _)) = stream.sent.remove(&result.index) else { continue };
            if stream.large == Some(result.index) {
                // The message already has its result, so its remaining chunks need not be sent.
                (stream.large, stream.sending) = (None, None);
            }
            let outcome = push::outcome(result.result.unwrap_or_default());
            if self.goes_without_producer(stream.answered, &mut waiter, &outcome) {
                again.push((Duration::ZERO, waiter));
                continue;
            }
            stream.answered = true;
            match (self.pause_before_another(&waiter, &outcome), outcome) {
                (Some(pause), Err(failure)) => {
                    waiter.uncertain |= !is_not_stored(&failure.status);
                    // Fail over only on a repeated failure: the first time, the server may just not have
                    // noticed yet that a store is down.
                    let is_cut_off = reopening(&failure.status) == Verdict::Elsewhere { suspect: true };
                    if waiter.refused > 0 && is_cut_off && self.client.alternatives() {
                        leaves = Some(failure.status);
                    }
                    again.push((pause, waiter));
                }
                (_, Ok(pushed)) => waiter.tell(Ok(pushed)),
                (None, Err(failure)) => self.fail(waiter, failure),
            }
        }
        for (pause, mut waiter) in again.into_iter().rev() {
            waiter.refused += 1;
            self.paused_until = self.paused_until.max(Instant::now() + pause);
            self.batch_bytes += size(&waiter.message);
            self.batch.push_front(waiter);
        }
        // Stay on this stream if an in-flight message has no producer ID, because it could not be sent again.
        leaves.filter(|_| stream.sent.values().all(|(waiter, _)| waiter.kind() == Kind::Produced))
    }

    /// Handles a producer limit error by removing the client-assigned deduplication keys. Returns true if the
    /// message should be sent again without its key.
    ///
    /// That would reorder it behind messages that were already accepted, so after the first result it
    /// requires `reopen`.
    fn goes_without_producer(&mut self, answered: bool, waiter: &mut Waiter, outcome: &Outcome) -> bool {
        let is_limit = outcome.as_ref().is_err_and(|failure| is_producer_limit(&failure.status));
        // A message that may have been stored under its key must keep the key.
        let may_lose_name = |one: &Waiter| self.producer.is_own(&one.message) && !one.uncertain;
        if !is_limit || (answered && !self.options.reopen) || !may_lose_name(waiter) {
            return false;
        }
        let behind = self.batch.iter_mut().filter(|one| may_lose_name(one));
        behind.chain([waiter]).for_each(|one| unname(&mut one.message));
        self.producer.too_many(&self.topic);
        true
    }

    /// Returns the delay before a failed message is sent again, or `None` if it must not be retried.
    fn pause_before_another(&self, waiter: &Waiter, outcome: &Outcome) -> Option<Duration> {
        let failure = outcome.as_ref().err().filter(|_| self.options.reopen)?;
        if waiter.refused >= REFUSALS_MAX || !self.is_in_time(waiter) {
            return None;
        }
        let pause = self.client.inner.pause(waiter.refused + 1);
        match verdict(waiter.kind(), &failure.status) {
            Verdict::Final => None,
            Verdict::Elsewhere { .. } => Some(pause),
            Verdict::After(delay) => Some(delay + pause),
        }
    }

    /// Processes the remaining responses after a send has failed, and returns the stream's final status.
    pub(super) async fn last_word(&mut self, stream: &mut Stream) -> Status {
        loop {
            let answer = tokio::time::timeout(GRACE, stream.receiver.next()).await;
            match answer {
                Ok(Ok(Some(answer))) => drop(self.tell(stream, answer)),
                Ok(Err(status)) => return status,
                Ok(Ok(None)) | Err(_) => return Status::unavailable("the server closed the stream"),
            }
        }
    }
}
