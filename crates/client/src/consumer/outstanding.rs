//! Tracks a consumer's unsettled deliveries, and the acks, nacks and releases that are still to be sent or
//! confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::v1::{ConsumeExtension, ConsumeNack, ConsumeRequest};
use trunkline_types::limits::TOKENS_MAX;

/// The number of renewals per ack deadline period.
const RENEWALS_PER_DEADLINE: u32 = 3;

/// Reports the result of an ack to the application.
type AckReply = oneshot::Sender<Result<(), Status>>;

/// A delivery that the application has not settled yet.
#[derive(Debug)]
struct UnsettledDelivery {
    bytes: u64,
    received_at: Instant,
    /// Whether the server extends its ack deadline no further.
    is_at_limit: bool,
}

/// The unsettled deliveries and pending operations of one consumer, keyed by delivery token.
#[derive(Debug, Default)]
pub(super) struct Outstanding {
    unsettled: BTreeMap<Bytes, UnsettledDelivery>,
    unsettled_bytes: u64,
    /// Acks that the server has not confirmed.
    acks: BTreeMap<Bytes, Option<AckReply>>,
    /// The tokens in `acks` that have not been sent on the current stream.
    unsent_acks: BTreeSet<Bytes>,
    /// The time until which all acks are paused, after the server rejected one with a retryable error.
    acks_paused_until: Option<Instant>,
    nacks: Vec<ConsumeNack>,
    releases: Vec<Bytes>,
    renew_at: Option<Instant>,
}

impl Outstanding {
    /// Returns the number of unsettled messages and their total size in bytes.
    pub(super) fn unsettled_totals(&self) -> (u64, u64) {
        (self.unsettled.len() as u64, self.unsettled_bytes)
    }

    /// Returns whether every delivery is settled, every nack and release is sent, and every ack is confirmed.
    pub(super) fn is_settled(&self) -> bool {
        self.unsettled.is_empty() && self.acks.is_empty() && self.nacks.is_empty() && self.releases.is_empty()
    }

    pub(super) fn track(&mut self, token: Bytes, bytes: u64, now: Instant) {
        self.unsettled_bytes += bytes;
        self.unsettled.insert(token, UnsettledDelivery { bytes, received_at: now, is_at_limit: false });
    }

    pub(super) fn ack(&mut self, token: Bytes, reply: Option<AckReply>) {
        self.untrack(&token);
        self.unsent_acks.insert(token.clone());
        self.acks.insert(token, reply);
    }

    pub(super) fn nack(&mut self, token: Bytes, delay: Option<Duration>) {
        self.untrack(&token);
        self.nacks.push(ConsumeNack { token, delay: delay.and_then(|delay| delay.try_into().ok()) });
    }

    pub(super) fn release(&mut self, token: Bytes) {
        self.untrack(&token);
        self.releases.push(token);
    }

    fn untrack(&mut self, token: &Bytes) {
        if let Some(delivery) = self.unsettled.remove(token) {
            self.unsettled_bytes -= delivery.bytes;
        }
    }

    /// Completes an ack that the server has committed.
    pub(super) fn on_acked(&mut self, token: &Bytes) {
        self.complete_ack(token, Ok(()));
    }

    /// Handles an error for `token`. A final error completes its pending ack; any other error queues the ack
    /// to be sent again. Does nothing if the token has no pending ack.
    pub(super) fn on_error(&mut self, token: &Bytes, status: Status, is_final: bool) {
        if is_final {
            self.complete_ack(token, Err(status));
        } else if self.acks.contains_key(token) {
            self.unsent_acks.insert(token.clone());
        }
    }

    /// Stops extending the ack deadline of `token`, which has reached the subscription's limit.
    pub(super) fn stop_renewing(&mut self, token: &Bytes) {
        if let Some(delivery) = self.unsettled.get_mut(token) {
            delivery.is_at_limit = true;
        }
    }

    pub(super) fn acks_paused_until(&self) -> Option<Instant> {
        self.acks_paused_until
    }

    /// Pauses sending acks until the given time. `None` resumes sending.
    pub(super) fn pause_acks(&mut self, until: Option<Instant>) {
        self.acks_paused_until = until;
    }

    fn complete_ack(&mut self, token: &Bytes, result: Result<(), Status>) {
        self.unsent_acks.remove(token);
        if let Some(Some(reply)) = self.acks.remove(token) {
            // The application may have dropped the `Acked` future.
            let _ = reply.send(result);
        }
    }

    /// Prepares for a new stream, on which unconfirmed acks are sent again.
    pub(super) fn reset_for_new_stream(&mut self) {
        self.unsent_acks = self.acks.keys().cloned().collect();
        self.renew_at = None;
        self.acks_paused_until = None;
    }

    pub(super) fn fail_all(&mut self, status: &Status) {
        let tokens: Vec<Bytes> = self.acks.keys().cloned().collect();
        tokens.iter().for_each(|token| self.complete_ack(token, Err(status.clone())));
    }

    /// Returns a request with as many unsent acks, nacks and releases as one request allows, or `None` if
    /// there are none.
    pub(super) fn next_request(&mut self) -> Option<ConsumeRequest> {
        let limit = if self.acks_paused_until.is_none() { TOKENS_MAX } else { 0 };
        let acks: Vec<Bytes> = std::iter::from_fn(|| self.unsent_acks.pop_first()).take(limit).collect();
        let count = self.nacks.len().min(TOKENS_MAX);
        let nacks: Vec<ConsumeNack> = self.nacks.drain(..count).collect();
        let count = self.releases.len().min(TOKENS_MAX);
        let releases: Vec<Bytes> = self.releases.drain(..count).collect();
        let is_empty = acks.is_empty() && nacks.is_empty() && releases.is_empty();
        (!is_empty).then(|| ConsumeRequest { acks, nacks, releases, ..ConsumeRequest::default() })
    }

    /// Returns the time of the next renewal, or `None` if there is nothing to renew.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        self.renew_at.filter(|_| !self.unsettled.is_empty())
    }

    /// Moves the next renewal forward if necessary, so that it happens in time for an ack deadline of
    /// `deadline`.
    pub(super) fn renew_within(&mut self, now: Instant, deadline: Duration) {
        let at = now + deadline / RENEWALS_PER_DEADLINE;
        self.renew_at = Some(self.renew_at().map_or(at, |planned| planned.min(at)));
    }

    /// Returns requests that extend every delivery younger than `processing_time_max` by `deadline`.
    ///
    /// The requests state the deadline explicitly, because the subscription's ack deadline may have been
    /// changed to less than the renewal interval.
    pub(super) fn renew(
        &mut self,
        now: Instant,
        deadline: Duration,
        processing_time_max: Duration,
    ) -> Vec<ConsumeRequest> {
        self.renew_at = Some(now + deadline / RENEWALS_PER_DEADLINE);
        let deadline = prost_types::Duration::try_from(deadline).ok();
        let unsettled = self.unsettled.iter().filter(|(_, unsettled)| {
            !unsettled.is_at_limit && now.duration_since(unsettled.received_at) < processing_time_max
        });
        let extend =
            |(token, _): (&Bytes, &UnsettledDelivery)| ConsumeExtension { token: token.clone(), deadline };
        let extensions: Vec<ConsumeExtension> = unsettled.map(extend).collect();
        let request = |extensions: &[ConsumeExtension]| ConsumeRequest {
            extensions: extensions.to_vec(),
            ..ConsumeRequest::default()
        };
        extensions.chunks(TOKENS_MAX).map(request).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_acks_are_resent() {
        let mut outstanding = Outstanding::default();
        let (now, a, b) = (Instant::now(), Bytes::from_static(b"a"), Bytes::from_static(b"b"));
        outstanding.track(a.clone(), 10, now);
        outstanding.track(b.clone(), 20, now);
        let (reply, mut result) = oneshot::channel();
        outstanding.ack(a.clone(), Some(reply));
        assert_eq!(outstanding.unsettled_totals(), (1, 20));
        assert_eq!(outstanding.next_request().unwrap().acks, std::slice::from_ref(&a));
        assert_eq!(outstanding.next_request(), None, "the ack is in flight");
        outstanding.reset_for_new_stream();
        assert_eq!(outstanding.next_request().unwrap().acks, std::slice::from_ref(&a));
        outstanding.on_error(&a, Status::resource_exhausted("no room"), false);
        outstanding.pause_acks(Some(now));
        assert_eq!(outstanding.next_request(), None, "acks are paused");
        outstanding.pause_acks(None);
        assert_eq!(outstanding.next_request().unwrap().acks, std::slice::from_ref(&a));
        outstanding.on_acked(&a);
        assert!(matches!(result.try_recv(), Ok(Ok(()))));
        outstanding.nack(b, Some(Duration::from_secs(1)));
        assert_eq!(outstanding.next_request().unwrap().nacks.len(), 1);
        assert!(outstanding.is_settled(), "a nack needs no confirmation");
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_stops_at_processing_limit() {
        let mut outstanding = Outstanding::default();
        let (start, deadline, limit) = (Instant::now(), Duration::from_secs(30), Duration::from_secs(25));
        outstanding.renew_within(start, deadline);
        outstanding.track(Bytes::from_static(b"a"), 1, start);
        for (after, renewed) in [(10, 1), (20, 1), (30, 0)] {
            let now = start + Duration::from_secs(after);
            assert_eq!(outstanding.renew_at(), Some(now));
            assert_eq!(outstanding.renew(now, deadline, limit).len(), renewed, "{after}");
        }
    }
}
