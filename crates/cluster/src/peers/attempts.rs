//! Decides how long an attempt of a call may take, and whether one that has timed out is repeated at another node.
//!
//! Such an attempt may still take effect, and every voter forwards to the same leader. If the node is merely slow, a
//! repetition therefore adds work to the queue that has caused the timeout.

use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_types::NodeId;

/// The factor by which the timeout of a slow node is longer.
const SLOW_FACTOR: u32 = 3;
/// How long a node counts as slow.
const SLOW_FOR: Duration = Duration::from_secs(10);
/// The largest burst of repetitions. It covers the calls that are in flight when a node fails silently.
const REPEATS_MAX: u32 = 64;
/// The interval at which the budget gains one repetition.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

/// One attempt of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) node: NodeId,
    /// The method's path. Methods are tracked separately, because a voter without a quorum still serves local reads.
    pub(super) path: &'static str,
    pub(super) started_at: Instant,
    /// The timeout for a node that is not slow.
    pub(super) timeout: Duration,
}

/// The action after an attempt has timed out with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterTimeout {
    /// The node may have failed, so the next one is tried.
    Repeat,
    /// The call fails, because the node is serving other calls.
    NodeIsSlow,
    /// The call fails, because too many have been repeated.
    BudgetExhausted,
}

/// The recent attempts of one server's calls.
#[derive(Debug, Default)]
pub(super) struct AttemptHistory {
    methods: FxHashMap<(NodeId, &'static str), MethodHistory>,
    /// When the budget of repetitions is full again.
    refilled_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct MethodHistory {
    succeeded_at: Option<Instant>,
    slow_until: Option<Instant>,
}

impl AttemptHistory {
    /// Returns how long `attempt` may take.
    pub(super) fn timeout(&self, attempt: Attempt) -> Duration {
        let slow_until = self.methods.get(&(attempt.node, attempt.path)).and_then(|method| method.slow_until);
        if slow_until > Some(attempt.started_at) { attempt.timeout * SLOW_FACTOR } else { attempt.timeout }
    }

    /// Records a success. If it has taken half of the timeout, later attempts get more time before any of them fails.
    pub(super) fn record_success(&mut self, attempt: Attempt, now: Instant) {
        let method = self.methods.entry((attempt.node, attempt.path)).or_default();
        method.succeeded_at = Some(now);
        if now >= attempt.started_at + attempt.timeout / 2 {
            method.slow_until = Some(now + SLOW_FOR);
        }
    }

    /// Records that `attempt` has timed out with an unknown outcome. Unless it is repeated, later ones get more time.
    pub(super) fn record_timeout(&mut self, attempt: Attempt, now: Instant) -> AfterTimeout {
        let method = self.methods.entry((attempt.node, attempt.path)).or_default();
        let refilled_at = self.refilled_at.map_or(now, |at| at.max(now)) + REFILL_INTERVAL;
        let decision = if method.succeeded_at.is_some_and(|at| now < at + attempt.timeout / 2) {
            AfterTimeout::NodeIsSlow
        } else if refilled_at > now + REFILL_INTERVAL * REPEATS_MAX {
            AfterTimeout::BudgetExhausted
        } else {
            self.refilled_at = Some(refilled_at);
            return AfterTimeout::Repeat;
        };
        method.slow_until = Some(now + SLOW_FOR);
        decision
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::sleep;
    use trunkline_rpc::Router;
    use trunkline_testkit::fixture::node;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::{GroupId, Role};
    use trunkline_wire::internal::position_service::ACQUIRE;
    use trunkline_wire::internal::{AcquireRequest, AcquireResponse};

    use super::*;
    use crate::peers::PeerSelector;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn attempt(started_at: Instant) -> Attempt {
        Attempt { node: NodeId(1), path: "/method", started_at, timeout: TIMEOUT }
    }

    #[test]
    fn slow_success_extends_the_timeout_for_a_while() {
        let (mut history, start) = (AttemptHistory::default(), Instant::now());
        history.record_success(attempt(start), start + TIMEOUT / 4);
        assert_eq!(history.timeout(attempt(start + TIMEOUT)), TIMEOUT);
        history.record_success(attempt(start), start + TIMEOUT / 2);
        assert_eq!(history.timeout(attempt(start + TIMEOUT)), 3 * TIMEOUT);
        assert_eq!(history.timeout(attempt(start + TIMEOUT + SLOW_FOR)), TIMEOUT);
    }

    #[test]
    fn attempt_is_not_repeated_while_the_node_serves_others() {
        for (success_ms, expected) in [(900, AfterTimeout::Repeat), (1_100, AfterTimeout::NodeIsSlow)] {
            let (mut history, start) = (AttemptHistory::default(), Instant::now());
            let at = start + Duration::from_millis(success_ms);
            history.record_success(attempt(at), at);
            assert_eq!(history.record_timeout(attempt(start), start + TIMEOUT), expected);
            assert_eq!(history.timeout(attempt(start + TIMEOUT)) > TIMEOUT, expected != AfterTimeout::Repeat);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_voter_gets_more_time_and_no_proposal_is_repeated() {
        let (map, network) =
            (MapBuilder::three_datacenters().build(), SimulatedNetwork::new(&Random::new(1)));
        network.apply_map(&map);
        let proposals = Arc::new(AtomicU32::new(0));
        let _voters = Vec::from_iter(map.nodes_of(Role::SubscriptionPosition).map(|node| {
            let (voter, proposals) = (SimulatedNode::start(&network, &map, node, 1), proposals.clone());
            voter.listen(Router::new().unary(ACQUIRE, move |_, request: AcquireRequest| {
                proposals.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(Duration::from_millis(request.topic_id)).await;
                    Ok(AcquireResponse::default())
                }
            }));
            voter
        }));
        let server = SimulatedNode::start(&network, &map, &node(Role::Pop, &"nyc".into(), 1), 1);
        let peers = PeerSelector::new(server.ctx.clone());
        let succeeds = async |after_ms, takes_ms| {
            sleep(Duration::from_millis(after_ms)).await;
            let request = AcquireRequest { topic_id: takes_ms, ..AcquireRequest::default() };
            let voters = peers.voters(GroupId::position(0));
            peers.call(&voters, ACQUIRE, &request, Instant::now() + 5 * TIMEOUT).await.is_ok()
        };
        let results = tokio::join!(succeeds(0, 3_000), succeeds(1_500, 0), succeeds(2_500, 3_000));
        assert_eq!((results, proposals.load(Ordering::Relaxed)), ((false, true, true), 3));
    }

    #[test]
    fn repetitions_have_a_budget() {
        let (mut history, start) = (AttemptHistory::default(), Instant::now());
        let mut repeats = |now| {
            (0..100).filter(|_| history.record_timeout(attempt(start), now) == AfterTimeout::Repeat).count()
        };
        assert_eq!([2, 5, 500].map(|seconds| repeats(start + Duration::from_secs(seconds))), [64, 3, 64]);
    }
}
