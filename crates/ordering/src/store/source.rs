//! Chooses the source from which a follower replicates the missing records of a log.
//!
//! A sibling in the follower's datacenter is preferred. The follower uses a remote source only if it is the
//! relay, or if the relay makes no progress. It then prefers the log's origin to any other replica that has
//! more records.

use std::time::Duration;

use trunkline_types::NodeId;

/// The minimum time without progress before another source is tried.
pub const PATIENCE_MIN: Duration = Duration::from_millis(200);

/// A connected store that could serve as a log's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The store's node ID.
    pub node: NodeId,
    /// The exclusive durable end that the store has announced for the log.
    pub has: u64,
    /// Whether the store is in the follower's datacenter. Such a store sends its records without a request.
    pub near: bool,
    /// Whether the store is the log's origin, which sends its records to a relay without a request.
    pub origin: bool,
    /// The round-trip time to the store.
    pub round_trip: Duration,
}

/// A request that the follower must send to a source in another datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Request that this store start sending the log.
    Want(NodeId),
    /// Request that this store stop sending the log.
    Stop(NodeId),
}

/// Chooses the source for one log in which this follower is behind, and switches sources when replication
/// stalls.
#[derive(Clone, Copy, Debug)]
pub struct Pull {
    /// The store from which the log is currently requested.
    asked: Option<NodeId>,
    next: u64,
    progress_at: Duration,
}

impl Pull {
    /// Creates the selector at time `now`, when the follower learns that a peer has records at or above its
    /// `next` sequence.
    pub fn new(now: Duration, next: u64) -> Self {
        Self { asked: None, next, progress_at: now }
    }

    /// Returns the store from which the log is currently requested, if any.
    pub fn asked(&self) -> Option<NodeId> {
        self.asked
    }

    /// Records that `from` has delivered records below `next`. If it is a sibling or the origin, returns a
    /// request to stop any other source.
    pub fn delivered(&mut self, now: Duration, next: u64, from: &Candidate) -> Option<Ask> {
        if next > self.next {
            (self.next, self.progress_at) = (next, now);
        }
        let better = from.near || from.origin;
        match self.asked {
            Some(asked) if asked != from.node && better => {
                self.asked = None;
                Some(Ask::Stop(asked))
            }
            _ => None,
        }
    }

    /// Handles the origin's resuming to send without a request. Returns a request to stop any other source.
    pub fn origin_is_back(&mut self, now: Duration, origin: NodeId) -> Option<Ask> {
        let asked = self.asked.take_if(|asked| *asked != origin)?;
        self.progress_at = now;
        Some(Ask::Stop(asked))
    }

    /// Handles the end of the stream from `node`. If it was the requested source, the next step may choose
    /// another without the minimum wait.
    pub fn lost(&mut self, now: Duration, node: NodeId) {
        if self.asked == Some(node) {
            self.asked = None;
            self.progress_at = now.saturating_sub(PATIENCE_MIN);
        }
    }

    /// Returns the requests to send now. `next` is the first sequence that the follower lacks, and `relay` is
    /// set if the follower is the bucket's relay.
    pub fn step(&mut self, now: Duration, next: u64, relay: bool, candidates: &[Candidate]) -> Vec<Ask> {
        if next > self.next {
            (self.next, self.progress_at) = (next, now);
        }
        let waited = now.saturating_sub(self.progress_at);
        let patience = |candidate: &Candidate| PATIENCE_MIN.max(candidate.round_trip * 2);
        let near = candidates.iter().any(|c| c.near && (c.has > next || !relay));
        if near && waited < PATIENCE_MIN.max(Self::patience_far(candidates)) {
            return Vec::new();
        }
        if let Some(asked) = candidates.iter().find(|c| Some(c.node) == self.asked)
            && waited < patience(asked)
        {
            return Vec::new();
        }
        let origin = candidates.iter().find(|c| c.origin && !c.near);
        if self.asked.is_none() && relay && origin.is_some_and(|origin| waited < patience(origin)) {
            return Vec::new(); // The origin sends without a request.
        }
        let Some(choice) = self.choose(next, candidates) else { return Vec::new() };
        let mut asks: Vec<Ask> =
            self.asked.filter(|&before| before != choice).map(Ask::Stop).into_iter().collect();
        asks.push(Ask::Want(choice));
        (self.asked, self.progress_at) = (Some(choice), now);
        asks
    }

    /// Returns how long to wait for a sibling, which may itself be waiting for the farthest remote source.
    fn patience_far(candidates: &[Candidate]) -> Duration {
        candidates.iter().filter(|c| !c.near).map(|c| c.round_trip * 2).max().unwrap_or_default()
    }

    /// Chooses a remote store that has more records: the origin, or else the nearest. The current source,
    /// which has stalled, ranks last.
    fn choose(&self, next: u64, candidates: &[Candidate]) -> Option<NodeId> {
        candidates
            .iter()
            .filter(|c| !c.near && c.has > next)
            .min_by_key(|c| (Some(c.node) == self.asked, !c.origin, c.round_trip, c.node))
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

    fn origin(has: u64) -> Candidate {
        Candidate { node: ORIGIN, has, near: false, origin: true, round_trip: ms(70) }
    }

    fn other(has: u64) -> Candidate {
        Candidate { node: OTHER, has, near: false, origin: false, round_trip: ms(150) }
    }

    fn sibling(has: u64) -> Candidate {
        Candidate { node: SIBLING, has, near: true, origin: false, round_trip: ms(0) }
    }

    #[test]
    fn a_relay_takes_from_the_origin_unasked_and_turns_to_another_holder_when_nothing_comes() {
        let mut pull = Pull::new(ms(0), 5);
        let candidates = [origin(9), other(9)];
        for (at, next, expected) in [
            (0, 5, vec![]),
            (150, 5, vec![]),
            (200, 5, vec![Ask::Want(ORIGIN)]),
            (390, 5, vec![]),
            (400, 5, vec![Ask::Stop(ORIGIN), Ask::Want(OTHER)]),
            (650, 6, vec![]),
            (900, 6, vec![]),
            (950, 6, vec![Ask::Stop(OTHER), Ask::Want(ORIGIN)]),
        ] {
            assert_eq!(pull.step(ms(at), next, true, &candidates), expected, "at {at}");
        }
        assert_eq!(pull.delivered(ms(960), 7, &origin(9)), None);
    }

    #[test]
    fn without_its_origin_a_log_is_finished_from_whoever_has_more() {
        let mut pull = Pull::new(ms(0), 5);
        assert_eq!(pull.step(ms(0), 5, true, &[other(5)]), []);
        assert_eq!(pull.step(ms(0), 5, true, &[other(6)]), [Ask::Want(OTHER)]);
        assert_eq!(pull.delivered(ms(9), 6, &origin(9)), Some(Ask::Stop(OTHER)), "the origin is back");
    }

    #[test]
    fn a_sibling_of_the_relay_waits_and_takes_over_when_there_is_no_progress() {
        let mut pull = Pull::new(ms(0), 5);
        let candidates = [origin(9), other(9), sibling(5)];
        assert_eq!(pull.step(ms(299), 5, false, &candidates), []);
        assert_eq!(pull.step(ms(299), 6, false, &candidates), [], "progress");
        assert_eq!(pull.step(ms(598), 6, false, &candidates), []);
        assert_eq!(pull.step(ms(599), 6, false, &candidates), [Ask::Want(ORIGIN)]);
        assert_eq!(pull.delivered(ms(700), 8, &sibling(8)), Some(Ask::Stop(ORIGIN)));
    }

    #[test]
    fn what_the_sibling_has_is_not_taken_over_the_wan() {
        let mut pull = Pull::new(ms(0), 5);
        assert_eq!(pull.step(ms(250), 5, true, &[other(9), sibling(9)]), []);
        assert_eq!(pull.step(ms(250), 5, true, &[other(9), sibling(5)]), [Ask::Want(OTHER)]);
    }
}
