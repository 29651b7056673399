//! Tracks the requests that are in flight on one connection.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use trunkline_wire::internal::RaftFrame;

use super::request::{LinkError, LinkResult};

/// In-flight requests, keyed by the frame ID that the response echoes. Cancelled requests are removed
/// periodically as new ones are registered.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The most recently assigned frame ID.
    last_id: u64,
    /// When each request was sent, and the channel for its result.
    waiting: BTreeMap<u64, (Instant, oneshot::Sender<LinkResult>)>,
    /// When the unanswered keepalives were sent. The peer answers each of them, in order.
    keepalives: VecDeque<Instant>,
    /// The frame ID at which cancelled requests were last removed.
    swept_at: u64,
    busy_since: Option<Instant>,
}

/// Number of new requests between two sweeps for cancelled ones.
const SWEEP_EVERY: u64 = 1_024;

impl PendingRequests {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a request that is about to be sent, and returns its frame ID.
    pub(crate) fn register(&self, reply: oneshot::Sender<LinkResult>) -> u64 {
        let mut inner = self.inner();
        inner.last_id += 1;
        let id = inner.last_id;
        if id - inner.swept_at >= SWEEP_EVERY {
            inner.swept_at = id;
            inner.waiting.retain(|_, (_, reply)| !reply.is_closed());
        }
        let now = Instant::now();
        inner.waiting.insert(id, (now, reply));
        inner.busy_since.get_or_insert(now);
        id
    }

    /// Registers a keepalive that is about to be sent.
    pub(crate) fn register_keepalive(&self) {
        self.inner().keepalives.push_back(Instant::now());
    }

    /// Returns the round-trip time of the oldest unanswered keepalive, whose response has just arrived.
    pub(crate) fn complete_keepalive(&self) -> Option<Duration> {
        self.inner().keepalives.pop_front().map(|sent_at| sent_at.elapsed())
    }

    /// Returns the time since which responses have been outstanding without interruption, or `None` if none
    /// is outstanding.
    pub(crate) fn busy_since(&self) -> Option<Instant> {
        self.inner().busy_since
    }

    /// Passes a response to its request, and returns the round-trip time. Ignores a frame with an unknown ID.
    pub(crate) fn complete(&self, frame: RaftFrame) -> Option<Duration> {
        let (sent_at, reply) = {
            let mut inner = self.inner();
            let waiting = inner.waiting.remove(&frame.id);
            inner.busy_since = inner.busy_since.filter(|_| !inner.waiting.is_empty());
            waiting?
        };
        if let Some(body) = frame.body {
            drop(reply.send(Ok(body)));
        }
        Some(sent_at.elapsed())
    }

    /// Fails all in-flight requests with `Lost`. Called when the connection has ended.
    pub(crate) fn fail_all(&self) {
        let waiting = std::mem::take(&mut self.inner().waiting);
        for (_, reply) in waiting.into_values() {
            drop(reply.send(Err(LinkError::Lost)));
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_wire::internal::RaftRefused;
    use trunkline_wire::internal::raft_frame::Body;

    use super::*;

    #[test]
    fn disconnect_fails_only_outstanding_requests() {
        let pending = PendingRequests::default();
        let (first, mut first_result) = oneshot::channel();
        let (second, mut second_result) = oneshot::channel();
        pending.register(first);
        let id = pending.register(second);
        let body = Some(Body::Refused(RaftRefused {}));
        pending.complete(RaftFrame { id, group: 0, body: body.clone() });
        pending.complete(RaftFrame { id, group: 0, body });
        pending.fail_all();
        assert_eq!(first_result.try_recv(), Ok(Err(LinkError::Lost)));
        assert_eq!(second_result.try_recv(), Ok(Ok(Body::Refused(RaftRefused {}))));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_since_spans_overlapping_requests() {
        let (pending, start) = (PendingRequests::default(), Instant::now());
        let first = pending.register(oneshot::channel().0);
        tokio::time::advance(Duration::from_secs(1)).await;
        let second = pending.register(oneshot::channel().0);
        pending.complete(RaftFrame { id: first, ..RaftFrame::default() });
        assert_eq!(pending.busy_since(), Some(start));
        pending.complete(RaftFrame { id: second, ..RaftFrame::default() });
        assert_eq!(pending.busy_since(), None);
    }

    #[test]
    fn cancelled_requests_are_swept() {
        let pending = PendingRequests::default();
        for _ in 0..10 * SWEEP_EVERY {
            pending.register(oneshot::channel().0);
        }
        assert!(pending.inner().waiting.len() as u64 <= SWEEP_EVERY);
    }
}
