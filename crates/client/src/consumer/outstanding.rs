//! Tracks a consumer's unsettled deliveries, and the acks, nacks and releases that are still to be sent or
//! confirmed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_types::limits::TOKENS_MAX;
use trunkline_wire::Status;
use trunkline_wire::v1::{ConsumeExtension, ConsumeNack, ConsumeRequest};

/// The number of renewals per ack deadline period.
const RENEWALS: u32 = 3;

/// Reports the result of an ack to the application.
type Told = oneshot::Sender<Result<(), Status>>;

/// A delivery that the application has not settled yet.
#[derive(Debug)]
struct Held {
    bytes: u64,
    since: Instant,
}

/// The unsettled deliveries and pending operations of one consumer, keyed by delivery token.
#[derive(Debug, Default)]
pub(super) struct Outstanding {
    held: BTreeMap<Bytes, Held>,
    held_bytes: u64,
    /// Acks that the server has not confirmed. The flag is true if the ack has been sent on the current
    /// stream.
    acks: BTreeMap<Bytes, (Option<Told>, bool)>,
    /// The time until which all acks are paused, after the server rejected one with a retryable error.
    acks_from: Option<Instant>,
    nacks: Vec<ConsumeNack>,
    releases: Vec<Bytes>,
    renew_at: Option<Instant>,
}

impl Outstanding {
    /// Returns the number of unsettled messages and their total size in bytes.
    pub(super) fn held(&self) -> (u64, u64) {
        (self.held.len() as u64, self.held_bytes)
    }

    /// Returns whether every delivery is settled, every nack and release is sent, and every ack is confirmed.
    pub(super) fn is_settled(&self) -> bool {
        self.held.is_empty() && self.acks.is_empty() && self.nacks.is_empty() && self.releases.is_empty()
    }

    pub(super) fn take(&mut self, token: Bytes, bytes: u64, now: Instant) {
        self.held_bytes += bytes;
        self.held.insert(token, Held { bytes, since: now });
    }

    pub(super) fn ack(&mut self, token: Bytes, told: Option<Told>) {
        self.forget(&token);
        self.acks.insert(token, (told, false));
    }

    pub(super) fn nack(&mut self, token: Bytes, delay: Option<Duration>) {
        self.forget(&token);
        self.nacks.push(ConsumeNack { token, delay: delay.and_then(|delay| delay.try_into().ok()) });
    }

    pub(super) fn release(&mut self, token: Bytes) {
        self.forget(&token);
        self.releases.push(token);
    }

    fn forget(&mut self, token: &Bytes) {
        if let Some(held) = self.held.remove(token) {
            self.held_bytes -= held.bytes;
        }
    }

    /// Completes an ack that the server has committed.
    pub(super) fn acked(&mut self, token: &Bytes) {
        self.answer(token, Ok(()));
    }

    /// Handles an error for `token`. A final error completes its pending ack; any other error queues the ack
    /// to be sent again. Does nothing if the token has no pending ack.
    pub(super) fn failed(&mut self, token: &Bytes, status: Status, is_final: bool) {
        if is_final {
            self.answer(token, Err(status));
        } else if let Some((_, is_sent)) = self.acks.get_mut(token) {
            *is_sent = false;
        }
    }

    pub(super) fn acks_from(&self) -> Option<Instant> {
        self.acks_from
    }

    /// Pauses sending acks until the given time. `None` resumes sending.
    pub(super) fn hold_acks(&mut self, until: Option<Instant>) {
        self.acks_from = until;
    }

    fn answer(&mut self, token: &Bytes, answer: Result<(), Status>) {
        if let Some((Some(told), _)) = self.acks.remove(token) {
            // The application may have dropped the `Acked` future.
            let _ = told.send(answer);
        }
    }

    /// Prepares for a new stream, on which unconfirmed acks are sent again.
    pub(super) fn begin_again(&mut self) {
        self.acks.values_mut().for_each(|(_, is_sent)| *is_sent = false);
        self.renew_at = None;
        self.acks_from = None;
    }

    pub(super) fn fail_all(&mut self, status: &Status) {
        let tokens: Vec<Bytes> = self.acks.keys().cloned().collect();
        tokens.iter().for_each(|token| self.answer(token, Err(status.clone())));
    }

    /// Returns a request with as many unsent acks, nacks and releases as one request allows, or `None` if
    /// there are none.
    pub(super) fn say(&mut self) -> Option<ConsumeRequest> {
        let unsent = self.acks.iter_mut().filter(|(_, (_, is_sent))| !is_sent);
        let most = if self.acks_from.is_none() { TOKENS_MAX } else { 0 };
        let acks = unsent.take(most).map(|(token, (_, is_sent))| {
            *is_sent = true;
            token.clone()
        });
        let acks: Vec<Bytes> = acks.collect();
        let some = self.nacks.len().min(TOKENS_MAX);
        let nacks: Vec<ConsumeNack> = self.nacks.drain(..some).collect();
        let some = self.releases.len().min(TOKENS_MAX);
        let releases: Vec<Bytes> = self.releases.drain(..some).collect();
        let is_nothing = acks.is_empty() && nacks.is_empty() && releases.is_empty();
        (!is_nothing).then(|| ConsumeRequest { acks, nacks, releases, ..ConsumeRequest::default() })
    }

    /// Returns the time of the next renewal, or `None` if there is nothing to renew.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        self.renew_at.filter(|_| !self.held.is_empty())
    }

    /// Moves the next renewal forward if necessary, so that it happens in time for an ack deadline of
    /// `deadline`.
    pub(super) fn renew_within(&mut self, now: Instant, deadline: Duration) {
        let at = now + deadline / RENEWALS;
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
        work_max: Duration,
    ) -> Vec<ConsumeRequest> {
        self.renew_at = Some(now + deadline / RENEWALS);
        let deadline = prost_types::Duration::try_from(deadline).ok();
        let held = self.held.iter().filter(|(_, held)| now.duration_since(held.since) < work_max);
        let extend = |(token, _): (&Bytes, &Held)| ConsumeExtension { token: token.clone(), deadline };
        let extensions: Vec<ConsumeExtension> = held.map(extend).collect();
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
    async fn what_is_not_answered_is_said_again_in_the_next_stream() {
        let mut outstanding = Outstanding::default();
        let (now, a, b) = (Instant::now(), Bytes::from_static(b"a"), Bytes::from_static(b"b"));
        outstanding.take(a.clone(), 10, now);
        outstanding.take(b.clone(), 20, now);
        let (told, mut answer) = oneshot::channel();
        outstanding.ack(a.clone(), Some(told));
        assert_eq!(outstanding.held(), (1, 20));
        assert_eq!(outstanding.say().unwrap().acks, std::slice::from_ref(&a));
        assert_eq!(outstanding.say(), None, "the ack is in flight");
        outstanding.begin_again();
        assert_eq!(outstanding.say().unwrap().acks, std::slice::from_ref(&a));
        outstanding.failed(&a, Status::resource_exhausted("no room"), false);
        outstanding.hold_acks(Some(now));
        assert_eq!(outstanding.say(), None, "acks are paused");
        outstanding.hold_acks(None);
        assert_eq!(outstanding.say().unwrap().acks, std::slice::from_ref(&a));
        outstanding.acked(&a);
        assert!(matches!(answer.try_recv(), Ok(Ok(()))));
        outstanding.nack(b, Some(Duration::from_secs(1)));
        assert_eq!(outstanding.say().unwrap().nacks.len(), 1);
        assert!(outstanding.is_settled(), "a nack needs no confirmation");
    }

    #[tokio::test(start_paused = true)]
    async fn what_the_program_works_on_is_renewed_until_it_takes_too_long() {
        let mut outstanding = Outstanding::default();
        let (start, deadline, most) = (Instant::now(), Duration::from_secs(30), Duration::from_secs(25));
        outstanding.renew_within(start, deadline);
        outstanding.take(Bytes::from_static(b"a"), 1, start);
        for (after, renewed) in [(10, 1), (20, 1), (30, 0)] {
            let now = start + Duration::from_secs(after);
            assert_eq!(outstanding.renew_at(), Some(now));
            assert_eq!(outstanding.renew(now, deadline, most).len(), renewed, "{after}");
        }
    }
}
