//! Ranks stores and voters by proximity, and fails over between them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use trunkline_placement::{replicas, voters_by_nearness};
use trunkline_ports::{Class, Host, Peer};
use trunkline_types::limits::SILENCE_MAX;
use trunkline_types::{Bucket, ClusterMap, GroupId, Node, NodeId};
use trunkline_wire::method::Unary;
use trunkline_wire::{Code, Message, Status, status};

use crate::error;
use crate::trace;

/// How long an unreachable node is ranked last.
const AVOIDED_FOR: Duration = Duration::from_secs(2);
/// Maximum number of tracked unreachable nodes. Far above the size of a cluster.
const AVOIDED_MAX: usize = 4_096;

/// Selects the stores or voters to call: the nearest first, and recently unreachable ones last.
#[derive(Clone)]
pub(crate) struct Nearest {
    host: Host,
    ranked: Arc<Mutex<Ranked>>,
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
struct Ranked {
    /// The version of the cluster map that the rankings were computed from.
    version: u64,
    known: FxHashMap<Whom, Arc<[Candidate]>>,
}

/// A set of nodes to rank.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Whom {
    Stores(Bucket),
    Voters(GroupId),
}

impl Nearest {
    pub(crate) fn new(host: Host) -> Self {
        Self { host, ranked: Arc::default(), avoided: Arc::default() }
    }

    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    /// Returns the stores of a bucket: local replicas by rank, then the others by round-trip time.
    pub(crate) fn stores(&self, bucket: Bucket) -> Arc<[Candidate]> {
        self.ranked(Whom::Stores(bucket))
    }

    /// Returns the voters of a group, ordered by round-trip time.
    pub(crate) fn voters(&self, group: GroupId) -> Arc<[Candidate]> {
        self.ranked(Whom::Voters(group))
    }

    /// Returns the ranking for `target`, with recently unreachable nodes moved to the end.
    fn ranked(&self, whom: Whom) -> Arc<[Candidate]> {
        let map = self.host.map();
        let mut ranked = self.ranked.lock().expect("the lock is not poisoned");
        if ranked.version != map.version {
            *ranked = Ranked { version: map.version, known: FxHashMap::default() };
        }
        let candidates = ranked.known.entry(whom).or_insert_with(|| self.rank(&map, whom)).clone();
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

    fn rank(&self, map: &ClusterMap, whom: Whom) -> Arc<[Candidate]> {
        let here = &self.host.identity.datacenter;
        let (nodes, class) = match whom {
            Whom::Stores(bucket) => {
                let mut nodes = replicas(map, bucket);
                nodes.sort_by_key(|node| (node.datacenter != *here, map.round_trip(here, &node.datacenter)));
                (nodes, Class::Records)
            }
            Whom::Voters(group) => (voters_by_nearness(map, group, here), Class::Calls),
        };
        let candidate = |node: &Node| Candidate {
            node: node.id,
            peer: Peer::new(node.address.as_str(), class),
            is_local: node.datacenter == *here,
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
    pub(crate) async fn ask<Q: Message, A: Message + Default>(
        &self,
        candidates: &[Candidate],
        method: Unary<Q, A>,
        request: &Q,
        deadline: Instant,
    ) -> Result<A, Status> {
        let (mut said, mut is_certain) = (None, true);
        for (index, candidate) in candidates.iter().enumerate() {
            let is_last = index + 1 == candidates.len();
            let until = if is_last { deadline } else { deadline.min(Instant::now() + SILENCE_MAX) };
            match self.host.network.call(&candidate.peer, method, request, trace::until(until)).await {
                Err(error) if error::is_of_the_way(&error) => {
                    is_certain &= status::is_not_stored(&error);
                    if error::is_silence(&error) {
                        self.avoid(candidate.node);
                    } else if !said.as_ref().is_some_and(is_unknown) {
                        // A node's own error is more informative than a timeout.
                        said = Some(error);
                    }
                }
                answer => return answer,
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        let failed = said.map_or_else(error::no_answer, |said| error::without_certainty(&said));
        Err(if is_certain { status::not_stored(&failed) } else { failed })
    }
}

/// Returns whether the node's version lacks the method. Such an error is preserved, so that the caller can
/// fall back to an older method.
fn is_unknown(error: &Status) -> bool {
    error.code() == Code::Unimplemented
}
