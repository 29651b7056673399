//! Ranks stores and voters by proximity, and fails over between them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_placement::{replicas, voters_by_distance};
use trunkline_ports::{NodeContext, Peer, TrafficClass, trace};
use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;
use trunkline_types::{Bucket, ClusterMap, GroupId, Node, NodeId};
use trunkline_wire::method::Unary;
use trunkline_wire::{Code, Message, Status, status};

use crate::error;

/// How long an unreachable node is ranked last.
const AVOIDED_FOR: Duration = Duration::from_secs(2);
/// Maximum number of tracked unreachable nodes. Far above the size of a cluster.
const AVOIDED_MAX: usize = 4_096;

/// Selects the stores or voters to call: the nearest first, and recently unreachable ones last.
#[derive(Clone)]
pub(crate) struct PeerSelector {
    ctx: NodeContext,
    ranked: Arc<Mutex<Rankings>>,
    /// Recently unreachable nodes, each with the time until which it is ranked last.
    avoided: Arc<Mutex<FxHashMap<NodeId, Instant>>>,
}

/// A node that can serve a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) node: NodeId,
    pub(crate) peer: Peer,
    /// Whether the node is in this server's datacenter.
    pub(crate) is_local: bool,
}

/// Cached rankings. Every call needs one, and they change only with the cluster map.
#[derive(Default)]
struct Rankings {
    /// The version of the cluster map that the rankings were computed from.
    version: u64,
    by_target: FxHashMap<Target, Arc<[Candidate]>>,
}

/// A set of nodes to rank.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Target {
    Stores(Bucket),
    Voters(GroupId),
}

impl PeerSelector {
    pub(crate) fn new(ctx: NodeContext) -> Self {
        Self { ctx, ranked: Arc::default(), avoided: Arc::default() }
    }

    pub(crate) fn ctx(&self) -> &NodeContext {
        &self.ctx
    }

    /// Returns the stores of a bucket: local replicas by rank, then the others by round-trip time.
    pub(crate) fn stores(&self, bucket: Bucket) -> Arc<[Candidate]> {
        self.ranked(Target::Stores(bucket))
    }

    /// Returns the voters of a group, ordered by round-trip time.
    pub(crate) fn voters(&self, group: GroupId) -> Arc<[Candidate]> {
        self.ranked(Target::Voters(group))
    }

    /// Returns the ranking for `target`, with recently unreachable nodes moved to the end.
    fn ranked(&self, target: Target) -> Arc<[Candidate]> {
        let map = self.ctx.map();
        let mut ranked = self.ranked.lock().expect("the lock is not poisoned");
        if ranked.version != map.version {
            *ranked = Rankings { version: map.version, by_target: FxHashMap::default() };
        }
        let candidates = ranked.by_target.entry(target).or_insert_with(|| self.rank(&map, target)).clone();
        drop(ranked);
        let mut avoided = self.avoided.lock().expect("the lock is not poisoned");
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
                let mut nodes = replicas(map, bucket);
                nodes.sort_by_key(|node| {
                    (node.datacenter != *local_datacenter, map.round_trip(local_datacenter, &node.datacenter))
                });
                (nodes, TrafficClass::Records)
            }
            Target::Voters(group) => (voters_by_distance(map, group, local_datacenter), TrafficClass::Calls),
        };
        let candidate = |node: &Node| Candidate {
            node: node.id,
            peer: Peer::new(node.address.as_str(), class),
            is_local: node.datacenter == *local_datacenter,
        };
        nodes.into_iter().map(candidate).collect()
    }

    /// Ranks `node` last for the next [`AVOIDED_FOR`].
    pub(crate) fn avoid(&self, node: NodeId) {
        let mut avoided = self.avoided.lock().expect("the lock is not poisoned");
        if avoided.len() < AVOIDED_MAX {
            avoided.insert(node, Instant::now() + AVOIDED_FOR);
        }
    }

    /// Calls the candidates in order, and returns the first response or the first error that another node
    /// would also return.
    ///
    /// Every candidate but the last gets at most the default failure timeout, so an unresponsive node does
    /// not use up the deadline. If all fail, the error is marked "not stored" only if every attempt was (I9).
    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &self,
        candidates: &[Candidate],
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        let (mut best_error, mut is_not_stored) = (None, true);
        for (index, candidate) in candidates.iter().enumerate() {
            let is_last = index + 1 == candidates.len();
            let until =
                if is_last { deadline } else { deadline.min(Instant::now() + DEFAULT_FAILURE_TIMEOUT) };
            match self.ctx.network.call(&candidate.peer, method, request, trace::call_options(until)).await {
                Err(error) if error::is_retryable_elsewhere(&error) => {
                    is_not_stored &= status::is_not_stored(&error);
                    if error::is_unreachable(&error) {
                        self.avoid(candidate.node);
                    } else if !best_error.as_ref().is_some_and(is_unimplemented) {
                        // A node's own error is more informative than a timeout.
                        best_error = Some(error);
                    }
                }
                result => return result,
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let failed = best_error.map_or_else(
            || error::PopError::NoReplicaReachable.into(),
            |best_error| error::with_unknown_outcome(&best_error),
        );
        Err(if is_not_stored { status::not_stored(&failed) } else { failed })
    }
}

/// Returns whether the node's version lacks the method. Such an error is preserved, so that the caller can
/// fall back to an older method.
fn is_unimplemented(error: &Status) -> bool {
    error.code() == Code::Unimplemented
}
