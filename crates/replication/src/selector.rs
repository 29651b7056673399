//! Chooses the source from which a follower replicates the missing records of a log.
//!
//! A sibling in the follower's datacenter is preferred. The follower uses a remote source only if it is the
//! relay, or if the relay makes no progress. It then prefers the log's origin to any other replica that has
//! more records. It does not leave a source that is merely slow, because the records would then be sent twice.
//!
//! A learner is sent nothing without a request. It keeps a source that has more records even if that source is slow,
//! because the rate limit of a change makes sources slow on purpose.

use std::time::Duration;

use trunkline_types::{NodeId, Sequence};

use crate::message::STUCK_AFTER;

/// The minimum time without progress before another source is tried.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// The time without progress after which a learner gives up on a source that has the next record.
const LEARNER_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A connected store that could serve as a log's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SourceCandidate {
    /// The store's node ID.
    pub(crate) node: NodeId,
    /// The exclusive durable end that the store has announced for the log.
    pub(crate) durable_end: Sequence,
    /// Whether the store is in the follower's datacenter. Such a store sends its records without a request.
    pub(crate) is_local: bool,
    /// Whether the store is the log's origin, which sends its records to a relay without a request.
    pub(crate) origin: bool,
    /// The round-trip time to the store.
    pub(crate) round_trip: Duration,
    /// Whether the store's heartbeats arrive, and it has the next record or is delivering other records of the same origin.
    pub(crate) is_working: bool,
}

/// A request that the follower must send to a source in another datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SourceRequest {
    /// Request that this store start sending the log.
    Start(NodeId),
    /// Request that this store stop sending the log.
    Stop(NodeId),
}

/// Chooses the source for one log in which this follower is behind, and switches sources when replication
/// stalls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourceSelector {
    /// The store from which the log is currently requested.
    requested: Option<NodeId>,
    next: Sequence,
    progress_at: Duration,
    /// For a learner: the record that it is waiting for, and the time since which it has known that it exists.
    awaited: Option<(Sequence, Duration)>,
}

impl SourceSelector {
    /// Creates the selector at time `now`, when the follower learns that a peer has records at or above its
    /// `next` sequence.
    pub(crate) fn new(now: Duration, next: Sequence) -> Self {
        Self { requested: None, next, progress_at: now, awaited: None }
    }

    /// Returns the store from which the log is currently requested, if any.
    pub(crate) fn requested(&self) -> Option<NodeId> {
        self.requested
    }

    /// Records that `from` has delivered records below `next`. If it is a sibling or the origin, returns a
    /// request to stop any other source.
    pub(crate) fn delivered(
        &mut self,
        now: Duration,
        next: Sequence,
        from: &SourceCandidate,
    ) -> Option<SourceRequest> {
        if next > self.next {
            (self.next, self.progress_at) = (next, now);
        }
        let better = from.is_local || from.origin;
        match self.requested {
            Some(requested) if requested != from.node && better => {
                self.requested = None;
                Some(SourceRequest::Stop(requested))
            }
            _ => None,
        }
    }

    /// Handles the origin's resuming to send without a request. Returns a request to stop any other source.
    pub(crate) fn origin_reconnected(&mut self, now: Duration, origin: NodeId) -> Option<SourceRequest> {
        let requested = self.requested.take_if(|requested| *requested != origin)?;
        self.progress_at = now;
        Some(SourceRequest::Stop(requested))
    }

    /// Handles the end of the stream from `node`. If it was the requested source, the next step may choose
    /// another without the minimum wait.
    pub(crate) fn disconnected(&mut self, now: Duration, node: NodeId) {
        if self.requested == Some(node) {
            self.requested = None;
            self.progress_at = now.saturating_sub(STALL_TIMEOUT_MIN);
        }
    }

    /// Returns the requests to send now. `next` is the first sequence that the follower lacks, and `relay` is
    /// set if the follower is the bucket's relay.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        next: Sequence,
        relay: bool,
        candidates: &[SourceCandidate],
    ) -> Vec<SourceRequest> {
        if next > self.next {
            (self.next, self.progress_at) = (next, now);
        }
        let waited = now.saturating_sub(self.progress_at);
        let timeout = |candidate: &SourceCandidate| STALL_TIMEOUT_MIN.max(candidate.round_trip * 2);
        let is_sibling = |c: &SourceCandidate| c.is_local && (c.durable_end > next || !relay);
        let is_sending = |c: &SourceCandidate| is_sibling(c) || Some(c.node) == self.requested;
        if waited < STUCK_AFTER && candidates.iter().any(|c| c.is_working && is_sending(c)) {
            return Vec::new();
        }
        let is_local = candidates.iter().any(is_sibling);
        if is_local && waited < STALL_TIMEOUT_MIN.max(Self::sibling_timeout(candidates)) {
            return Vec::new();
        }
        if let Some(requested) = candidates.iter().find(|c| Some(c.node) == self.requested)
            && waited < timeout(requested)
        {
            return Vec::new();
        }
        let origin = candidates.iter().find(|c| c.origin && !c.is_local);
        if self.requested.is_none() && relay && origin.is_some_and(|origin| waited < timeout(origin)) {
            return Vec::new(); // The origin sends without a request.
        }
        self.choose(next, candidates).map_or_else(Vec::new, |choice| self.switch_to(now, choice))
    }

    /// Returns the requests that a learner sends now. `next` is the first sequence that it lacks. Call it only while
    /// one of the `candidates` has that record.
    pub(crate) fn step_learner(
        &mut self,
        now: Duration,
        next: Sequence,
        candidates: &[SourceCandidate],
    ) -> Vec<SourceRequest> {
        let since = self.awaited.filter(|&(seq, _)| seq == next).map_or(now, |(_, since)| since);
        self.awaited = Some((next, since));
        if let Some(requested) = candidates.iter().find(|c| Some(c.node) == self.requested) {
            // A source does not announce a log that it is sending, so it may have more than is known.
            let timeout = if requested.durable_end > next {
                LEARNER_STALL_TIMEOUT
            } else {
                STALL_TIMEOUT_MIN.max(requested.round_trip * 2)
            };
            if now.saturating_sub(since) < timeout {
                return Vec::new();
            }
        }
        let ahead = candidates.iter().filter(|c| c.durable_end > next);
        let choice = ahead.min_by_key(|c| (Some(c.node) == self.requested, c.round_trip, !c.origin, c.node));
        self.awaited = Some((next, now));
        choice.map_or_else(Vec::new, |choice| self.switch_to(now, choice.node))
    }

    /// Returns the requests that make `choice` the only requested source.
    fn switch_to(&mut self, now: Duration, choice: NodeId) -> Vec<SourceRequest> {
        let mut requests: Vec<SourceRequest> =
            self.requested.filter(|&before| before != choice).map(SourceRequest::Stop).into_iter().collect();
        requests.push(SourceRequest::Start(choice));
        (self.requested, self.progress_at) = (Some(choice), now);
        requests
    }

    /// Returns how long to wait for a sibling, which may itself be waiting for the farthest remote source.
    fn sibling_timeout(candidates: &[SourceCandidate]) -> Duration {
        candidates.iter().filter(|c| !c.is_local).map(|c| c.round_trip * 2).max().unwrap_or_default()
    }

    /// Chooses a remote store that has more records: the origin, or else the nearest. The current source,
    /// which has stalled, ranks last.
    fn choose(&self, next: Sequence, candidates: &[SourceCandidate]) -> Option<NodeId> {
        candidates
            .iter()
            .filter(|c| !c.is_local && c.durable_end > next)
            .min_by_key(|c| (Some(c.node) == self.requested, !c.origin, c.round_trip, c.node))
            .map(|c| c.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const SIBLING: NodeId = NodeId(3);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn origin(durable_end: u64) -> SourceCandidate {
        SourceCandidate {
            node: ORIGIN,
            durable_end: Sequence(durable_end),
            is_local: false,
            origin: true,
            round_trip: ms(70),
            is_working: false,
        }
    }

    fn other(durable_end: u64) -> SourceCandidate {
        SourceCandidate {
            node: OTHER,
            durable_end: Sequence(durable_end),
            is_local: false,
            origin: false,
            round_trip: ms(150),
            is_working: false,
        }
    }

    fn sibling(durable_end: u64) -> SourceCandidate {
        SourceCandidate {
            node: SIBLING,
            durable_end: Sequence(durable_end),
            is_local: true,
            origin: false,
            round_trip: ms(0),
            is_working: false,
        }
    }

    #[test]
    fn relay_switches_source_when_stalled() {
        let mut selector = SourceSelector::new(ms(0), Sequence(5));
        let candidates = [origin(9), other(9)];
        for (at, next, expected) in [
            (0, 5, vec![]),
            (150, 5, vec![]),
            (200, 5, vec![SourceRequest::Start(ORIGIN)]),
            (390, 5, vec![]),
            (400, 5, vec![SourceRequest::Stop(ORIGIN), SourceRequest::Start(OTHER)]),
            (650, 6, vec![]),
            (900, 6, vec![]),
            (950, 6, vec![SourceRequest::Stop(OTHER), SourceRequest::Start(ORIGIN)]),
        ] {
            assert_eq!(selector.step(ms(at), Sequence(next), true, &candidates), expected, "at {at}");
        }
        assert_eq!(selector.delivered(ms(960), Sequence(7), &origin(9)), None);
    }

    #[test]
    fn missing_origin_falls_back_to_replica() {
        let mut selector = SourceSelector::new(ms(0), Sequence(5));
        assert_eq!(selector.step(ms(0), Sequence(5), true, &[other(5)]), []);
        assert_eq!(selector.step(ms(0), Sequence(5), true, &[other(6)]), [SourceRequest::Start(OTHER)]);
        assert_eq!(
            selector.delivered(ms(9), Sequence(6), &origin(9)),
            Some(SourceRequest::Stop(OTHER)),
            "the origin is back"
        );
    }

    #[test]
    fn sibling_bypasses_stalled_relay() {
        let mut selector = SourceSelector::new(ms(0), Sequence(5));
        let candidates = [origin(9), other(9), sibling(5)];
        assert_eq!(selector.step(ms(299), Sequence(5), false, &candidates), []);
        assert_eq!(selector.step(ms(299), Sequence(6), false, &candidates), [], "progress");
        assert_eq!(selector.step(ms(598), Sequence(6), false, &candidates), []);
        assert_eq!(selector.step(ms(599), Sequence(6), false, &candidates), [SourceRequest::Start(ORIGIN)]);
        assert_eq!(selector.delivered(ms(700), Sequence(8), &sibling(8)), Some(SourceRequest::Stop(ORIGIN)));
    }

    #[test]
    fn learner_keeps_slow_source_that_is_ahead() {
        let mut selector = SourceSelector::new(ms(0), Sequence(5));
        let switch = |from, to| vec![SourceRequest::Stop(from), SourceRequest::Start(to)];
        for (name, at, next, candidates, expected) in [
            ("the nearest", 0, 5, [origin(9), other(9)], vec![SourceRequest::Start(ORIGIN)]),
            ("rate-limited", 29_000, 5, [origin(9), other(9)], vec![]),
            ("a new record is probably on its way", 50_000, 9, [origin(9), other(10)], vec![]),
            ("it has not arrived", 50_200, 9, [origin(9), other(10)], switch(ORIGIN, OTHER)),
            ("stalled", 80_200, 9, [origin(10), other(10)], switch(OTHER, ORIGIN)),
            ("no longer a candidate", 80_201, 9, [sibling(10), other(10)], switch(ORIGIN, SIBLING)),
        ] {
            assert_eq!(selector.step_learner(ms(at), Sequence(next), &candidates), expected, "{name}");
        }
    }

    #[test]
    fn sibling_is_preferred_over_wan() {
        let mut selector = SourceSelector::new(ms(0), Sequence(5));
        assert_eq!(selector.step(ms(250), Sequence(5), true, &[other(9), sibling(9)]), []);
        assert_eq!(
            selector.step(ms(250), Sequence(5), true, &[other(9), sibling(5)]),
            [SourceRequest::Start(OTHER)]
        );
    }
}
