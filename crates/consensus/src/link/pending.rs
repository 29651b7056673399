//! Tracks the requests that are in flight on one connection.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_wire::internal::RaftFrame;

use super::{Answer, NoAnswer};

/// In-flight requests, keyed by the frame ID that the response echoes. Cancelled requests are removed
/// periodically as new ones are registered.
#[derive(Debug, Default)]
pub(crate) struct Pending(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The most recently assigned frame ID.
    next: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Answer>>,
    /// The frame ID at which cancelled requests were last removed.
    swept_at: u64,
    since: Option<Instant>,
}

/// Number of new requests between two sweeps for cancelled ones.
const SWEEP_EVERY: u64 = 1_024;

impl Pending {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a request that is about to be sent, and returns its frame ID.
    pub(crate) fn register(&self, answer: oneshot::Sender<Answer>) -> u64 {
        let mut inner = self.inner();
        inner.next += 1;
        let number = inner.next;
        if number - inner.swept_at >= SWEEP_EVERY {
            inner.swept_at = number;
            inner.waiting.retain(|_, answer| !answer.is_closed());
        }
        inner.waiting.insert(number, answer);
        inner.since.get_or_insert_with(Instant::now);
        number
    }

    /// Returns the time since which responses have been outstanding without interruption, or `None` if none
    /// is outstanding.
    pub(crate) fn since(&self) -> Option<Instant> {
        self.inner().since
    }

    /// Passes a response to its request. Ignores a frame with an unknown ID.
    pub(crate) fn answer(&self, frame: RaftFrame) {
        let waiting = {
            let mut inner = self.inner();
            let waiting = inner.waiting.remove(&frame.id);
            inner.since = inner.since.filter(|_| !inner.waiting.is_empty());
            waiting
        };
        if let (Some(waiting), Some(body)) = (waiting, frame.body) {
            drop(waiting.send(Ok(body)));
        }
    }

    /// Fails all in-flight requests with `Lost`. Called when the connection has ended.
    pub(crate) fn lose_all(&self) {
        let waiting = std::mem::take(&mut self.inner().waiting);
        for answer in waiting.into_values() {
            drop(answer.send(Err(NoAnswer::Lost)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use trunkline_wire::internal::RaftRefused;
    use trunkline_wire::internal::raft_frame::Body;

    use super::*;

    #[test]
    fn an_answer_goes_to_its_request_and_a_lost_connection_to_all_others() {
        let pending = Pending::default();
        let (first, mut first_answer) = oneshot::channel();
        let (second, mut second_answer) = oneshot::channel();
        pending.register(first);
        let id = pending.register(second);
        let body = Some(Body::Refused(RaftRefused {}));
        pending.answer(RaftFrame { id, group: 0, body: body.clone() });
        pending.answer(RaftFrame { id, group: 0, body });
        pending.lose_all();
        assert_eq!(first_answer.try_recv(), Ok(Err(NoAnswer::Lost)));
        assert_eq!(second_answer.try_recv(), Ok(Ok(Body::Refused(RaftRefused {}))));
    }

    #[tokio::test(start_paused = true)]
    async fn it_knows_since_when_it_waits() {
        let (pending, begun) = (Pending::default(), Instant::now());
        let first = pending.register(oneshot::channel().0);
        tokio::time::advance(Duration::from_secs(1)).await;
        let second = pending.register(oneshot::channel().0);
        pending.answer(RaftFrame { id: first, ..RaftFrame::default() });
        assert_eq!(pending.since(), Some(begun));
        pending.answer(RaftFrame { id: second, ..RaftFrame::default() });
        assert_eq!(pending.since(), None);
    }

    #[test]
    fn requests_that_nobody_waits_for_do_not_pile_up() {
        let pending = Pending::default();
        for _ in 0..10 * SWEEP_EVERY {
            pending.register(oneshot::channel().0);
        }
        assert!(pending.inner().waiting.len() as u64 <= SWEEP_EVERY);
    }
}
