//! Forwards operator decisions to the voters: confirming that the clocks are correct, and declaring a
//! datacenter lost.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_ports::{CallOptions, Class, Peer};
use trunkline_types::{Boot, NodeId, Role};
use trunkline_wire::internal::order_service::{CONFIRM_ORDER_TIME, DECLARE_DATACENTER};
use trunkline_wire::internal::{
    AdminConfirmOrderTimeResponse, ConfirmOrderTimeRequest, DeclareDatacenterRequest,
    DeclareDatacenterResponse, Envelope, OrderDeclareDatacenterRequest,
};
use trunkline_wire::{Code, Status};

use super::Subject;
use crate::map_voters;

/// Timeout of the request to one node.
const ANSWER: Duration = Duration::from_secs(3);

fn envelope(subject: &Subject) -> Envelope {
    let map = subject.map.borrow();
    // The sender is not a node, so its node ID is 0.
    Envelope::new(map.cluster, map.version, NodeId(0), Boot::default())
}

/// Sends the confirmation to every message-id node. Leaders of groups with a stalled commit clock then resume
/// it.
pub(super) async fn confirm_order_time(subject: &Subject) -> AdminConfirmOrderTimeResponse {
    let (map, request) =
        (subject.map.borrow().clone(), ConfirmOrderTimeRequest { envelope: Some(envelope(subject)) });
    let asking = map.nodes_of(Role::MessageId).map(|node| {
        let (request, peer) = (&request, Peer::new(node.address.as_str(), Class::Calls));
        async move {
            let options = CallOptions::until(Instant::now() + ANSWER);
            (node, subject.network.call(&peer, CONFIRM_ORDER_TIME, request, options).await)
        }
    });
    let mut answer = AdminConfirmOrderTimeResponse::default();
    for (node, said) in join_all(asking).await {
        match said {
            Ok(said) => answer.groups += said.groups,
            Err(_) => answer.silent.push(node.name.clone()),
        }
    }
    answer
}

/// Declares a datacenter lost or recovered, through any voter of group 0.
pub(super) async fn declare_datacenter(
    subject: &Subject,
    request: DeclareDatacenterRequest,
) -> Result<DeclareDatacenterResponse, Status> {
    let map = subject.map.borrow().clone();
    let DeclareDatacenterRequest { datacenter, lost } = request;
    let request = OrderDeclareDatacenterRequest { envelope: Some(envelope(subject)), datacenter, lost };
    let options = || CallOptions::until(Instant::now() + ANSWER);
    let is_final = |error: &Status| error.code() == Code::InvalidArgument;
    map_voters::ask(&subject.network, &map, DECLARE_DATACENTER, &request, options, is_final).await?;
    Ok(DeclareDatacenterResponse {})
}
