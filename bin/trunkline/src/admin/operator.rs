//! Forwards operator decisions to the nodes: confirming that the clocks are correct, declaring a datacenter lost,
//! and starting a scrubbing pass.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::{Code, Status};
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::{Incarnation, NodeId, Role};
use trunkline_wire::internal::order_service::{CONFIRM_COMMIT_TIME, DECLARE_DATACENTER};
use trunkline_wire::internal::store_service::START_SCRUB;
use trunkline_wire::internal::{
    AdminConfirmCommitTimeResponse, ConfirmCommitTimeRequest, DeclareDatacenterRequest,
    DeclareDatacenterResponse, Envelope, OrderDeclareDatacenterRequest, ScrubRequest, ScrubResponse,
    ScrubStart, StartScrubRequest,
};

use super::state::{AdminState, rejected};
use crate::features::SUPPORTED;
use crate::map_voters;

/// Timeout of the request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

fn envelope(state: &AdminState) -> Envelope {
    let map = state.map.borrow();
    // The sender is not a node, so its node ID is 0.
    Envelope::new(map.cluster, map.version, NodeId(0), Incarnation::default(), SUPPORTED.max)
}

/// Sends the confirmation to every message-id node. Leaders of groups with a stalled commit clock then resume
/// it.
pub(super) async fn confirm_commit_time(state: &AdminState) -> AdminConfirmCommitTimeResponse {
    let (map, request) =
        (state.map.borrow().clone(), ConfirmCommitTimeRequest { envelope: Some(envelope(state)) });
    let calls = map.members_of(Role::MessageId).map(|node| {
        let (request, peer) = (&request, Peer::new(node.address.as_str(), TrafficClass::Calls));
        async move {
            let options = CallOptions::until(Instant::now() + NODE_TIMEOUT);
            (node, state.network.call(&peer, CONFIRM_COMMIT_TIME, request, options).await)
        }
    });
    let mut response = AdminConfirmCommitTimeResponse::default();
    for (node, result) in join_all(calls).await {
        match result {
            Ok(result) => response.groups += result.groups,
            Err(_) => response.unreachable.push(node.name.clone()),
        }
    }
    response
}

/// Declares a datacenter lost or recovered, through any voter of group 0.
pub(super) async fn declare_datacenter(
    state: &AdminState,
    request: DeclareDatacenterRequest,
) -> Result<DeclareDatacenterResponse, Status> {
    let map = state.map.borrow().clone();
    let DeclareDatacenterRequest { datacenter, lost } = request;
    let request = OrderDeclareDatacenterRequest { envelope: Some(envelope(state)), datacenter, lost };
    let options = || CallOptions::until(Instant::now() + NODE_TIMEOUT);
    let is_final = |error: &Status| error.code() == Code::InvalidArgument;
    map_voters::call_any(&state.network, &map, DECLARE_DATACENTER, &request, options, is_final).await?;
    Ok(DeclareDatacenterResponse {})
}

/// Starts a scrubbing pass on the requested stores.
pub(super) async fn scrub(state: &AdminState, request: &ScrubRequest) -> Result<ScrubResponse, Status> {
    let map = state.map.borrow().clone();
    let start =
        StartScrubRequest { envelope: Some(envelope(state)), bytes_per_second: request.bytes_per_second };
    let stores = map
        .nodes_of(Role::MessageStore)
        .filter(|node| request.store.is_empty() || node.name == request.store);
    let calls = stores.map(|node| {
        let (start, peer) = (&start, Peer::new(node.address.as_str(), TrafficClass::Calls));
        async move {
            let options = CallOptions::until(Instant::now() + NODE_TIMEOUT);
            let (pass, error) = match state.network.call(&peer, START_SCRUB, start, options).await {
                Ok(response) => (response.pass, String::new()),
                Err(error) => (0, format!("{}: {}", error.code().description(), error.message())),
            };
            ScrubStart { store: node.name.clone(), pass, error }
        }
    });
    let stores = join_all(calls).await;
    if stores.is_empty() {
        return Err(rejected(format!(
            "no store is named {:?}; `trunkline status` lists the stores",
            request.store
        )));
    }
    Ok(ScrubResponse { stores })
}
