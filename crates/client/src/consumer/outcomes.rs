//! The acks, nacks and releases of a consumer that are still to be sent or confirmed.
//!
//! Each message has its own token here. Adjacent acks are merged when they are sent, and the server then responds with the
//! merged token.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_api::v1::{ConsumeNack, ConsumeRequest};
use trunkline_api::{Status, ack_token};
use trunkline_types::PartitionedId;
use trunkline_types::limits::TOKENS_MAX;

use crate::batch::single_tokens;

/// Reports the result of an ack to the application.
pub(super) type AckReply = oneshot::Sender<Result<(), Status>>;

/// An ack that the server has not confirmed.
#[derive(Debug, Default)]
pub(super) struct PendingAck {
    /// The ID of the message, if a redelivery of that ID would be the same job.
    pub(super) id: Option<PartitionedId>,
    pub(super) reply: Option<AckReply>,
    /// Whether an extension with the same token is unanswered. The next error may then belong to that extension.
    pub(super) follows_extension: bool,
}

/// The operations that end deliveries, until the server has them.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    acks: BTreeMap<Bytes, PendingAck>,
    /// The tokens in `acks`, by [`PendingAck::id`].
    ack_tokens: BTreeMap<PartitionedId, Bytes>,
    /// The tokens in `acks` that have not been sent on the current stream.
    unsent_acks: BTreeSet<Bytes>,
    /// The tokens in `acks` that must not be merged. See [`Self::resend_separately`].
    separate_acks: BTreeSet<Bytes>,
    /// The time until which all acks are paused, after the server rejected one with a retryable error.
    acks_paused_until: Option<Instant>,
    nacks: Vec<ConsumeNack>,
    releases: Vec<Bytes>,
}

impl Outcomes {
    /// Returns whether every nack and release is sent, and every ack is confirmed.
    pub(super) fn is_empty(&self) -> bool {
        self.acks.is_empty() && self.nacks.is_empty() && self.releases.is_empty()
    }

    /// Returns whether an ack, a nack or a release waits to be sent.
    pub(super) fn has_unsent(&self) -> bool {
        !(self.unsent_acks.is_empty() && self.nacks.is_empty() && self.releases.is_empty())
    }

    pub(super) fn ack(&mut self, token: Bytes, ack: PendingAck) {
        self.ack_tokens.extend(ack.id.map(|id| (id, token.clone())));
        self.unsent_acks.insert(token.clone());
        self.acks.insert(token, ack);
    }

    pub(super) fn nack(&mut self, nack: ConsumeNack) {
        self.nacks.push(nack);
    }

    pub(super) fn release(&mut self, token: Bytes) {
        self.releases.push(token);
    }

    /// If message `id` has an unconfirmed ack, repeats that ack with the `token` of a redelivery, and returns true.
    pub(super) fn ack_again(&mut self, id: PartitionedId, token: &Bytes) -> bool {
        let Some(earlier) = self.ack_tokens.get(&id).cloned() else { return false };
        let Some(ack) = self.take_ack(&earlier) else { return false };
        self.ack(token.clone(), PendingAck { follows_extension: false, ..ack });
        true
    }

    /// Stops [`Self::ack_again`] from matching the current acks, because their IDs now stand for other jobs.
    pub(super) fn forget_ids(&mut self) {
        self.ack_tokens.clear();
    }

    /// Reports the result of the ack with `token` to the application. Returns whether there was such an ack.
    pub(super) fn complete_ack(&mut self, token: &Bytes, result: Result<(), Status>) -> bool {
        let Some(ack) = self.take_ack(token) else { return false };
        if let Some(reply) = ack.reply {
            // The application may have dropped the `Acked` future.
            let _ = reply.send(result);
        }
        true
    }

    /// Handles an error for `token` that a retry cannot fix. Returns whether an ack has failed.
    pub(super) fn on_final_error(&mut self, token: &Bytes, status: Status) -> bool {
        if self.acks.get_mut(token).is_some_and(|ack| std::mem::take(&mut ack.follows_extension)) {
            self.unsent_acks.insert(token.clone());
            return false;
        }
        self.complete_ack(token, Err(status))
    }

    /// If `token` was merged from several acks, queues each of them again and returns true. An error for such a token may
    /// concern only some of its messages.
    pub(super) fn resend_separately(&mut self, token: &Bytes) -> bool {
        let singles = single_tokens(token);
        if singles.len() == 1 {
            return false;
        }
        for single in singles.into_iter().filter(|single| self.acks.contains_key(single)) {
            self.unsent_acks.insert(single.clone());
            self.separate_acks.insert(single);
        }
        true
    }

    /// Queues the acks with `token` again, if there are any, and pauses all acks until `retry_at`.
    pub(super) fn on_retryable_error(&mut self, token: &Bytes, retry_at: Instant) {
        for single in single_tokens(token).into_iter().filter(|single| self.acks.contains_key(single)) {
            self.unsent_acks.insert(single);
            self.acks_paused_until = Some(retry_at);
        }
    }

    pub(super) fn acks_paused_until(&self) -> Option<Instant> {
        self.acks_paused_until
    }

    pub(super) fn resume_acks(&mut self) {
        self.acks_paused_until = None;
    }

    /// Prepares for a new stream, on which unconfirmed acks are sent again.
    pub(super) fn reset_for_new_stream(&mut self) {
        self.unsent_acks = self.acks.keys().cloned().collect();
        self.acks_paused_until = None;
    }

    pub(super) fn fail_all(&mut self, status: &Status) {
        for token in Vec::from_iter(self.acks.keys().cloned()) {
            self.complete_ack(&token, Err(status.clone()));
        }
    }

    /// Returns a request with as many unsent acks, nacks and releases as one request allows. It may be empty.
    pub(super) fn next_request(&mut self) -> ConsumeRequest {
        let limit = if self.acks_paused_until.is_none() { TOKENS_MAX } else { 0 };
        // In sorted order, the tokens of consecutive messages are adjacent.
        let unsent = std::iter::from_fn(|| self.unsent_acks.pop_first()).take(limit);
        let (mut acks, others): (Vec<_>, Vec<_>) =
            unsent.partition(|token| self.separate_acks.contains(token));
        acks.extend(ack_token::merge(&others));
        let count = self.nacks.len().min(TOKENS_MAX);
        let nacks = self.nacks.drain(..count).collect();
        let count = self.releases.len().min(TOKENS_MAX);
        let releases = self.releases.drain(..count).collect();
        ConsumeRequest { acks, nacks, releases, ..ConsumeRequest::default() }
    }

    fn take_ack(&mut self, token: &Bytes) -> Option<PendingAck> {
        let ack = self.acks.remove(token)?;
        self.unsent_acks.remove(token);
        self.separate_acks.remove(token);
        if let Some(id) = ack.id.filter(|id| self.ack_tokens.get(id) == Some(token)) {
            self.ack_tokens.remove(&id);
        }
        Some(ack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_acks_are_resent() {
        let (mut outcomes, token) = (Outcomes::default(), Bytes::from_static(b"a"));
        let (reply, mut result) = oneshot::channel();
        let id = PartitionedId::default();
        outcomes.ack(token.clone(), PendingAck { id: Some(id), reply: Some(reply), follows_extension: true });
        let is_sent = |outcomes: &mut Outcomes| !outcomes.next_request().acks.is_empty();
        assert!(is_sent(&mut outcomes));
        assert!(!is_sent(&mut outcomes), "the ack is in flight");
        outcomes.reset_for_new_stream();
        assert!(is_sent(&mut outcomes));
        outcomes.on_retryable_error(&token, Instant::now());
        assert!(!is_sent(&mut outcomes), "acks are paused");
        outcomes.resume_acks();
        assert!(is_sent(&mut outcomes));
        assert!(!outcomes.on_final_error(&token, Status::failed_precondition("of the extension")));
        assert!(is_sent(&mut outcomes));
        assert!(outcomes.complete_ack(&token, Ok(())));
        assert!(matches!(result.try_recv(), Ok(Ok(()))));
        assert!(outcomes.is_empty() && !outcomes.ack_again(id, &token));
    }
}
