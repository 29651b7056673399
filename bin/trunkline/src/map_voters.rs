//! Calls to the voters of group 0, which stores the cluster map.

use trunkline_placement::voters;
use trunkline_ports::{CallOptions, Network, Peer, TrafficClass};
use trunkline_types::{ClusterMap, GroupId};
use trunkline_wire::method::Unary;
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Message, Status};

/// Calls the voters in turn until one succeeds or returns an error for which `is_final` is true. Otherwise
/// returns the last error.
pub(crate) async fn call_any<Q: Message, A: Message + Default>(
    network: &Network,
    map: &ClusterMap,
    method: Unary<Q, A>,
    request: &Q,
    options: impl Fn() -> CallOptions,
    is_final: impl Fn(&Status) -> bool,
) -> Result<A, Status> {
    let mut last_error = status::unavailable(reason::NO_QUORUM, "no voter of group 0 is reachable");
    for node in voters(map, GroupId::MAP) {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        match network.call(&peer, method, request, options()).await {
            Err(error) if !is_final(&error) => last_error = error,
            result => return result,
        }
    }
    Err(last_error)
}
