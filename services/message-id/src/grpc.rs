//! The gRPC handlers of `OrderService` and `MapService`.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_ports::{CallContext, Router};
use trunkline_types::NodeId;
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::{ADD_DATACENTERS, GET_FENCES, REPLACE_NODE};
use trunkline_wire::internal::order_service::{
    CONFIRM_ORDER_TIME, CREATE_TOPIC, DECLARE_DATACENTER, DELETE_TOPIC, FIND_TOPIC, LIST_TOPICS, RELAY,
    SESSION, UPDATE_TOPIC,
};
use trunkline_wire::internal::{
    AddDatacentersRequest, ConfirmOrderTimeRequest, ConfirmOrderTimeResponse, Fence, GetFencesRequest,
    GetFencesResponse, OrderCreateTopicRequest, OrderDeclareDatacenterRequest, OrderDeleteTopicRequest,
    OrderFindTopicRequest, OrderListTopicsRequest, OrderUpdateTopicRequest, ReplaceNodeRequest,
};
use trunkline_wire::status::{self, reason};

use crate::map_group::{self, MapGroup};
use crate::voter::Voter;
use crate::{growth, relay, replacement, session, topics};

/// Wraps a handler so that it rejects requests from another cluster or with an outdated cluster map.
macro_rules! checked {
    ($voter:expr, $request:ty, $handle:path) => {{
        let voter = $voter.clone();
        move |context: CallContext, request: $request| {
            let voter = voter.clone();
            async move {
                voter.host.check(request.envelope.as_ref())?;
                $handle(voter, answer_by(&context), request).await
            }
        }
    }};
}

/// Returns the router of both services. `map_group` is `None` if this node is not a voter of group 0.
pub(crate) fn router(voter: &Arc<Voter>, map_group: Option<&MapGroup>) -> Router {
    let (sessions, relays, replaced_in) = (voter.clone(), voter.clone(), map_group.cloned());
    let (declared_in, added_in, adding) = (map_group.cloned(), map_group.cloned(), voter.clone());
    Router::new()
        .unary(REPLACE_NODE, move |context: CallContext, request: ReplaceNodeRequest| {
            let map_group = replaced_in.clone();
            async move {
                let group = map_group.ok_or_else(no_voter_of_the_map)?;
                replacement::replace(&group, &request, answer_by(&context)).await
            }
        })
        .unary(ADD_DATACENTERS, move |context: CallContext, request: AddDatacentersRequest| {
            let (voter, map_group) = (adding.clone(), added_in.clone());
            async move {
                let group = map_group.ok_or_else(no_voter_of_the_map)?;
                growth::add(&voter, &group, &request, answer_by(&context)).await
            }
        })
        .unary(GET_FENCES, checked!(voter, GetFencesRequest, fences))
        .streaming(SESSION, move |_, requests, responses| {
            session::serve(sessions.clone(), requests, responses)
        })
        .streaming(RELAY, move |_, requests, responses| relay::serve(relays.clone(), requests, responses))
        .unary(CREATE_TOPIC, checked!(voter, OrderCreateTopicRequest, topics::create))
        .unary(UPDATE_TOPIC, checked!(voter, OrderUpdateTopicRequest, topics::update))
        .unary(DELETE_TOPIC, checked!(voter, OrderDeleteTopicRequest, topics::delete))
        .unary(FIND_TOPIC, checked!(voter, OrderFindTopicRequest, topics::find))
        .unary(LIST_TOPICS, checked!(voter, OrderListTopicsRequest, topics::list))
        .unary(CONFIRM_ORDER_TIME, checked!(voter, ConfirmOrderTimeRequest, confirm_order_time))
        .unary(DECLARE_DATACENTER, {
            let voter = voter.clone();
            move |context: CallContext, request: OrderDeclareDatacenterRequest| {
                let (voter, map_group) = (voter.clone(), declared_in.clone());
                async move {
                    voter.host.check(request.envelope.as_ref())?;
                    map_group::declare(map_group, answer_by(&context), request).await
                }
            }
        })
}

/// Accepts a clock jump on behalf of an operator. The response counts the groups led here whose commit clock
/// was stalled.
async fn confirm_order_time(
    voter: Arc<Voter>,
    _: Instant,
    _: ConfirmOrderTimeRequest,
) -> Result<ConfirmOrderTimeResponse, Status> {
    let groups = u32::try_from(voter.figures.order_time_held.get()).unwrap_or(0);
    voter.confirmations.send_modify(|times| *times += 1);
    Ok(ConfirmOrderTimeResponse { groups })
}

/// Returns the fences in this voter's state of an ordering group.
async fn fences(
    voter: Arc<Voter>,
    _: Instant,
    request: GetFencesRequest,
) -> Result<GetFencesResponse, Status> {
    let fences = voter.member_packed(request.group)?.read(|state| state.fences().clone());
    let fence = |(store, map_version): (NodeId, u64)| Fence { store: store.0, map_version };
    Ok(GetFencesResponse { fences: fences.into_iter().map(fence).collect() })
}

fn no_voter_of_the_map() -> Status {
    status::not_stored(&status::failed_precondition(reason::STALE, "this node is not a voter of group 0"))
}

/// Returns the time by which the response must be sent in order to arrive before the caller's deadline.
fn answer_by(context: &CallContext) -> Instant {
    context.deadline.checked_sub(DEADLINE_MARGIN / 4).unwrap_or(context.deadline)
}
