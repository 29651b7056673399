//! Ranks stores and voters by proximity, and fails over between them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_api::method::Unary;
use trunkline_api::retry::{is_retryable_elsewhere, is_unreachable};
use trunkline_api::status::{self, reason};
use trunkline_api::{Message, Status};
use trunkline_placement::{BucketRole, holders, is_replica, role, voters_by_distance};
use trunkline_ports::NodeContext;
use trunkline_rpc::{Peer, TrafficClass, trace};
use trunkline_types::limits::{DEADLINE_MARGIN, SUSPECT_AFTER};
use trunkline_types::{Bucket, ClusterMap, GroupId, MutexExt as _, Node, NodeId, Role};

/// Time allowed for a voter's response in addition to the network round trips.
const VOTER_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// How long an unreachable node is ranked last.
const AVOIDED_FOR: Duration = Duration::from_secs(2);
/// A call that had less time than this is no evidence that the node is unreachable, because clients choose deadlines.
const AVOID_TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Maximum number of tracked unreachable nodes. Far above the size of a cluster.
const AVOIDED_MAX: usize = 4_096;

/// Selects the stores or voters to call: the nearest first, and recently unreachable ones last. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerSelector {
    ctx: NodeContext,
    ranked: Arc<Mutex<Rankings>>,
    /// Recently unreachable nodes, each with the time until which it is ranked last.
    avoided: Arc<Mutex<FxHashMap<NodeId, Instant>>>,
    /// The time of the last heartbeat of each node that has a healthy stream to this one.
    heartbeats: Arc<Mutex<FxHashMap<NodeId, Instant>>>,
    attempts: Arc<Mutex<AttemptHistory>>,
}

/// A store or voter to which a request can be sent, as selected by a [`PeerSelector`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The node's ID.
    pub node: NodeId,
    /// Its address, with the traffic class for records (stores) or calls (voters).
    pub peer: Peer,
    /// Whether the node is in this server's datacenter.
    pub is_local: bool,
    /// Whether this is a store that is not a replica of the bucket in this server's cluster map. It rejects requests
    /// unless its own map differs, so its errors mean nothing.
    pub is_fallback: bool,
    round_trip: Duration,
}

/// The response of the first candidate that gave one.
#[derive(Debug)]
pub struct Answer<A> {
    /// The response to the last attempt.
    pub response: A,
    /// False if an earlier attempt may have taken effect, or still can. A rejection in `response` is then not final.
    pub is_only_attempt: bool,
}

/// Cached rankings. Every call needs one, and they change only with the cluster map.
#[derive(Debug, Default)]
struct Rankings {
    /// The version of the cluster map that the rankings were computed from.
    version: u64,
    by_target: FxHashMap<Target, Arc<[Candidate]>>,
}

/// A set of nodes to rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Target {
    Stores(Bucket),
    OtherLocalStores(Bucket),
    Voters(GroupId),
}

impl PeerSelector {
    /// Creates a selector that ranks nodes by their distance from the node of `ctx`.
    pub fn new(ctx: NodeContext) -> Self {
        Self {
            ctx,
            ranked: Arc::default(),
            avoided: Arc::default(),
            heartbeats: Arc::default(),
            attempts: Arc::default(),
        }
    }

    /// Returns the context of this node.
    pub fn ctx(&self) -> &NodeContext {
        &self.ctx
    }

    /// Returns the replicas of `bucket` in the order in which to try them: the local ones, starting with the
    /// preferred primary, then the others by round-trip time. Recently unreachable stores come last.
    ///
    /// While the bucket moves, its local learners or leavers follow the local replicas as
    /// [fallbacks](Candidate::is_fallback), because stores and servers learn of the switch at different times.
    pub fn stores(&self, bucket: Bucket) -> Arc<[Candidate]> {
        self.ranked(Target::Stores(bucket))
    }

    /// Returns the stores of this datacenter that [`Self::stores`] omits. One of them may have `bucket` if this server
    /// has missed a whole change of the cluster.
    pub fn other_local_stores(&self, bucket: Bucket) -> Arc<[Candidate]> {
        self.ranked(Target::OtherLocalStores(bucket))
    }

    /// Returns the voters of `group` in the order in which to try them: by round-trip time, with recently
    /// unreachable voters last.
    pub fn voters(&self, group: GroupId) -> Arc<[Candidate]> {
        self.ranked(Target::Voters(group))
    }

    /// Returns the ranking for `target`, with recently unreachable nodes moved to the end.
    fn ranked(&self, target: Target) -> Arc<[Candidate]> {
        let map = self.ctx.map();
        let mut ranked = self.ranked.locked();
        if ranked.version != map.version {
            *ranked = Rankings { version: map.version, by_target: FxHashMap::default() };
        }
        let candidates = ranked.by_target.entry(target).or_insert_with(|| self.rank(&map, target)).clone();
        drop(ranked);
        let mut avoided = self.avoided.locked();
        let now = Instant::now();
        avoided.retain(|_, until| now < *until);
        if avoided.is_empty() {
            return candidates;
        }
        let mut candidates = candidates.to_vec();
        candidates.sort_by_key(|candidate| avoided.contains_key(&candidate.node));
        candidates.into()
    }

    fn rank(&self, map: &ClusterMap, target: Target) -> Arc<[Candidate]> {
        let local_datacenter = &self.ctx.identity.datacenter;
        let (nodes, class) = match target {
            Target::Stores(bucket) => {
                let usable = holders(map, bucket).into_iter().filter(|(node, role)| {
                    *role == BucketRole::Replica || node.datacenter == *local_datacenter
                });
                let mut nodes: Vec<&Node> = usable.map(|(node, _)| node).collect();
                nodes.sort_by_key(|node| {
                    (node.datacenter != *local_datacenter, map.round_trip(local_datacenter, &node.datacenter))
                });
                (nodes, TrafficClass::Records)
            }
            Target::OtherLocalStores(bucket) => {
                let stores = map.members_of(Role::MessageStore).filter(|node| {
                    node.datacenter == *local_datacenter && role(map, node.id, bucket).is_none()
                });
                (stores.collect(), TrafficClass::Records)
            }
            Target::Voters(group) => (voters_by_distance(map, group, local_datacenter), TrafficClass::Calls),
        };
        let candidate = |node: &Node| Candidate {
            node: node.id,
            peer: Peer::new(node.address.as_str(), class),
            is_local: node.datacenter == *local_datacenter,
            is_fallback: match target {
                Target::Stores(bucket) | Target::OtherLocalStores(bucket) => {
                    !is_replica(map, node.id, bucket)
                }
                Target::Voters(_) => false,
            },
            round_trip: map.round_trip(local_datacenter, &node.datacenter),
        };
        nodes.into_iter().map(candidate).collect()
    }

    /// Moves `node` to the end of all candidate lists for the next two seconds. Call it when the node was
    /// unreachable. It has no effect while the node's heartbeats arrive, because the node is then only slow.
    pub fn avoid(&self, node: NodeId) {
        let heartbeat = self.heartbeats.locked().get(&node).copied();
        if heartbeat.is_some_and(|at| at.elapsed() < SUSPECT_AFTER) {
            return;
        }
        let mut avoided = self.avoided.locked();
        if avoided.len() < AVOIDED_MAX {
            avoided.insert(node, Instant::now() + AVOIDED_FOR);
        }
    }

    /// Records that a stream has received a message from a healthy `node`, or else that it has ended or reported a failure.
    pub fn record_health(&self, node: NodeId, is_healthy: bool) {
        let mut heartbeats = self.heartbeats.locked();
        if is_healthy {
            heartbeats.insert(node, Instant::now());
        } else {
            heartbeats.remove(&node);
        }
    }

    /// Calls the candidates in order until one responds. Use it only for idempotent requests.
    ///
    /// Every candidate but the last gets at most 2 s, so that an unresponsive node does not use up the deadline. A node that
    /// has recently been slow gets three times as long. An attempt that times out is not repeated if its node is serving
    /// other calls of `method`, or if many attempts have just been repeated.
    ///
    /// # Errors
    /// - An error that trying another node would not fix, such as an invalid request, is returned at once.
    /// - `UNAVAILABLE` if all attempts fail. The error has `stored = "no"` (the request certainly had no
    ///   effect) only if every attempt failed with `stored = "no"`. See invariant I9.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        candidates: &[Candidate],
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        let failure_timeout = self.ctx.process.failure_timeout();
        let attempt_timeout = |_: &Candidate, is_last: bool| (!is_last).then_some(failure_timeout);
        let unreachable = || "no replica is reachable; retry, or use another datacenter".to_owned();
        let answer = self.fail_over(candidates, method, request, deadline, attempt_timeout, unreachable);
        Ok(answer.await?.response)
    }

    /// Calls the voters of `group`, nearest first, until one responds. Use it only for idempotent requests.
    ///
    /// Every attempt has a timeout that is derived from the round-trip times between datacenters. In a cut-off
    /// datacenter, the call therefore fails within seconds, however long the deadline is.
    ///
    /// # Errors
    /// The same as [`Self::call`].
    pub async fn call_voters<Q: Message, A: Message + Default>(
        &self,
        group: GroupId,
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        Ok(self.propose_to_voters(group, method, request, deadline).await?.response)
    }

    /// Like [`Self::call_voters`], for a change whose rejection is reported to a client.
    ///
    /// # Errors
    /// The same as [`Self::call`].
    pub async fn propose_to_voters<Q: Message, A: Message + Default>(
        &self,
        group: GroupId,
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<Answer<A>, Status> {
        let worst_round_trip = self.ctx.map().round_trip_worst();
        let attempt_timeout = |voter: &Candidate, is_last: bool| {
            // One round trip to the voter, and one each for forwarding to the leader, the commit and a preceding lookup.
            let timeout = voter.round_trip + worst_round_trip * 3 + VOTER_TIMEOUT_MARGIN;
            Some(if is_last { timeout * 2 } else { timeout })
        };
        let unreachable = || format!("no voter of {group} answers");
        self.fail_over(&self.voters(group), method, request, deadline, attempt_timeout, unreachable).await
    }

    /// Records that a call to `node` alone has timed out, and returns whether the budget of [`Self::call`] allows repeating
    /// it at another node.
    pub fn may_repeat(&self, node: NodeId, path: &'static str, started_at: Instant) -> bool {
        let attempt = Attempt { node, path, started_at, timeout: started_at.elapsed() };
        self.attempts.locked().record_timeout(attempt, Instant::now()) == AfterTimeout::Repeat
    }

    async fn fail_over<Q: Message, A: Message + Default>(
        &self,
        candidates: &[Candidate],
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
        attempt_timeout: impl Fn(&Candidate, bool) -> Option<Duration>,
        unreachable: impl FnOnce() -> String,
    ) -> Result<Answer<A>, Status> {
        let (mut reported, mut is_not_stored) = (None, true);
        for (index, candidate) in candidates.iter().enumerate() {
            let (is_last, started_at) = (index + 1 == candidates.len(), Instant::now());
            let attempt = attempt_timeout(candidate, is_last).map(|timeout| Attempt {
                node: candidate.node,
                path: method.path(),
                started_at,
                timeout,
            });
            let until = attempt.map_or(deadline, |attempt| {
                deadline.min(started_at + self.attempts.locked().timeout(attempt))
            });
            let is_conclusive = until >= Instant::now() + AVOID_TIMEOUT_MIN;
            match self.ctx.network.call(&candidate.peer, method, request, trace::call_options(until)).await {
                Err(error) if is_retryable_elsewhere(&error) => {
                    is_not_stored &= status::is_not_stored(&error);
                    let has_timed_out = until < deadline && has_reached(until);
                    let next = attempt
                        .filter(|_| has_timed_out && !is_last && !status::is_not_stored(&error))
                        .map_or(AfterTimeout::Repeat, |attempt| {
                            self.attempts.locked().record_timeout(attempt, Instant::now())
                        });
                    if is_unreachable(&error) {
                        if is_conclusive && next != AfterTimeout::NodeIsSlow {
                            self.avoid(candidate.node);
                        }
                    } else if let Some(reason) = status::reason_of(&error) {
                        // A node's own error is more informative than a timeout.
                        reported = Some(status::unavailable(&reason, error.message()));
                    }
                    if next != AfterTimeout::Repeat {
                        break;
                    }
                }
                result => {
                    if let Some(attempt) = attempt.filter(|_| result.is_ok()) {
                        self.attempts.locked().record_success(attempt, Instant::now());
                    }
                    return result.map(|response| Answer { response, is_only_attempt: is_not_stored });
                }
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let error = reported.unwrap_or_else(|| status::unavailable(reason::UNREACHABLE, unreachable()));
        Err(if is_not_stored { status::not_stored(&error) } else { error })
    }
}

/// Returns whether a call that has just failed has run out of time. A server responds a little before the `deadline`.
pub fn has_reached(deadline: Instant) -> bool {
    Instant::now() + 2 * DEADLINE_MARGIN >= deadline
}

/// Returns the candidates in this datacenter.
pub fn local(candidates: &[Candidate]) -> Vec<Candidate> {
    candidates.iter().filter(|candidate| candidate.is_local).cloned().collect()
}

// Decides how long an attempt of a call may take, and whether one that has timed out is repeated at another node.
//
// Such an attempt may still take effect, and every voter forwards to the same leader. If the node is merely slow, a
// repetition therefore adds work to the queue that has caused the timeout.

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
struct Attempt {
    node: NodeId,
    /// The method's path. Methods are tracked separately, because a voter without a quorum still serves local reads.
    path: &'static str,
    started_at: Instant,
    /// The timeout for a node that is not slow.
    timeout: Duration,
}

/// The action after an attempt has timed out with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterTimeout {
    /// The node may have failed, so the next one is tried.
    Repeat,
    /// The call fails, because the node is serving other calls.
    NodeIsSlow,
    /// The call fails, because too many have been repeated.
    BudgetExhausted,
}

/// The recent attempts of one server's calls.
#[derive(Debug, Default)]
struct AttemptHistory {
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
    fn timeout(&self, attempt: Attempt) -> Duration {
        let slow_until = self.methods.get(&(attempt.node, attempt.path)).and_then(|method| method.slow_until);
        if slow_until > Some(attempt.started_at) { attempt.timeout * SLOW_FACTOR } else { attempt.timeout }
    }

    /// Records a success. If it has taken half of the timeout, later attempts get more time before any of them fails.
    fn record_success(&mut self, attempt: Attempt, now: Instant) {
        let method = self.methods.entry((attempt.node, attempt.path)).or_default();
        method.succeeded_at = Some(now);
        if now >= attempt.started_at + attempt.timeout / 2 {
            method.slow_until = Some(now + SLOW_FOR);
        }
    }

    /// Records that `attempt` has timed out with an unknown outcome. Unless it is repeated, later ones get more time.
    fn record_timeout(&mut self, attempt: Attempt, now: Instant) -> AfterTimeout {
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
    use trunkline_wire::internal::position_service::ACQUIRE;
    use trunkline_wire::internal::{AcquireRequest, AcquireResponse};

    use super::*;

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
