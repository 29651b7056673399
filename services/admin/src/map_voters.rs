//! Calls to the voters of group 0, which stores the cluster map.

use trunkline_api::method::Unary;
use trunkline_api::retry::{FailedAttempts, is_unreachable};
use trunkline_api::status::{self, reason};
use trunkline_api::{Message, Status};
use trunkline_placement::all_voters;
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId, Node};

/// Like [`call_first`], for the voters of both placements in the order of the map.
pub(crate) async fn call_any<Q: Message, A: Message + Default>(
    network: &Network,
    map: &ClusterMap,
    method: Unary<Q, A>,
    request: &Q,
    options: impl Fn() -> CallOptions,
    is_final: impl Fn(&Status) -> bool,
) -> Result<A, Status> {
    call_first(network, all_voters(map, GroupId::MAP), method, request, options, is_final).await
}

/// Calls `voters` in turn until one succeeds or returns an error for which `is_final` is true. Otherwise returns the
/// error of the first voter that responded, or the last error if none did. It has `stored = "no"` only if no attempt can have
/// had an effect.
pub(crate) async fn call_first<Q: Message, A: Message + Default>(
    network: &Network,
    voters: Vec<&Node>,
    method: Unary<Q, A>,
    request: &Q,
    options: impl Fn() -> CallOptions,
    is_final: impl Fn(&Status) -> bool,
) -> Result<A, Status> {
    let (mut has_response, mut failed) = (false, FailedAttempts::default());
    let mut last_error = status::unavailable(reason::NO_QUORUM, "no voter of group 0 is reachable");
    for node in voters {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        match network.call(&peer, method, request, options()).await {
            Err(error) if !is_final(&error) => {
                failed.record(&error);
                if !has_response {
                    has_response = !is_unreachable(&error);
                    last_error = error;
                }
            }
            result => return result,
        }
    }
    Err(failed.into_error(false, last_error))
}
