//! The gRPC handlers of `OrderService` and `MapService`.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_ports::{CallContext, Router};
use trunkline_types::NodeId;
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::Status;
use trunkline_wire::internal::map_service::{ADD_DATACENTERS, GET_FENCES, REPLACE_NODE};
use trunkline_wire::internal::order_service::{
    CONFIRM_COMMIT_TIME, CREATE_TOPIC, DECLARE_DATACENTER, DELETE_TOPIC, FIND_TOPIC, FORWARD_REPORTS,
    LIST_TOPICS, SESSION, UPDATE_TOPIC,
};
use trunkline_wire::internal::{
    AddDatacentersRequest, ConfirmCommitTimeRequest, ConfirmCommitTimeResponse, Fence, GetFencesRequest,
    GetFencesResponse, OrderCreateTopicRequest, OrderDeclareDatacenterRequest, OrderDeleteTopicRequest,
    OrderFindTopicRequest, OrderListTopicsRequest, OrderUpdateTopicRequest, ReplaceNodeRequest,
};
use trunkline_wire::status::{self, reason};

use crate::map_group::{self, MapGroup};
use crate::voter::Voter;
use crate::{forward, growth, replacement, session, topics};

/// Wraps a handler so that it rejects requests from another cluster or with an outdated cluster map.
macro_rules! checked {
    ($voter:expr, $request:ty, $handle:path) => {{
        let voter = $voter.clone();
        move |context: CallContext, request: $request| {
            let voter = voter.clone();
            async move {
                voter.ctx.check_envelope(request.envelope.as_ref())?;
                $handle(voter, response_deadline(&context), request).await
            }
        }
    }};
}

/// Returns the router of both services. `map_group` is `None` if this node is not a voter of group 0.
pub(crate) fn router(voter: &Arc<Voter>, map_group: Option<&MapGroup>) -> Router {
    let (sessions, forwards, replace_group) = (voter.clone(), voter.clone(), map_group.cloned());
    let (declare_group, add_group, add_voter) = (map_group.cloned(), map_group.cloned(), voter.clone());
    Router::new()
        .unary(REPLACE_NODE, move |context: CallContext, request: ReplaceNodeRequest| {
            let map_group = replace_group.clone();
            async move {
                let group = map_group.ok_or_else(not_a_map_voter)?;
                replacement::replace(&group, &request, response_deadline(&context)).await
            }
        })
        .unary(ADD_DATACENTERS, move |context: CallContext, request: AddDatacentersRequest| {
            let (voter, map_group) = (add_voter.clone(), add_group.clone());
            async move {
                let group = map_group.ok_or_else(not_a_map_voter)?;
                growth::add(&voter, &group, &request, response_deadline(&context)).await
            }
        })
        .unary(GET_FENCES, checked!(voter, GetFencesRequest, fences))
        .streaming(SESSION, move |_, requests, responses| {
            session::serve(sessions.clone(), requests, responses)
        })
        .streaming(FORWARD_REPORTS, move |_, requests, responses| {
            forward::serve(forwards.clone(), requests, responses)
        })
        .unary(CREATE_TOPIC, checked!(voter, OrderCreateTopicRequest, topics::create))
        .unary(UPDATE_TOPIC, checked!(voter, OrderUpdateTopicRequest, topics::update))
        .unary(DELETE_TOPIC, checked!(voter, OrderDeleteTopicRequest, topics::delete))
        .unary(FIND_TOPIC, checked!(voter, OrderFindTopicRequest, topics::find))
        .unary(LIST_TOPICS, checked!(voter, OrderListTopicsRequest, topics::list))
        .unary(CONFIRM_COMMIT_TIME, checked!(voter, ConfirmCommitTimeRequest, confirm_commit_time))
        .unary(DECLARE_DATACENTER, {
            let voter = voter.clone();
            move |context: CallContext, request: OrderDeclareDatacenterRequest| {
                let (voter, map_group) = (voter.clone(), declare_group.clone());
                async move {
                    voter.ctx.check_envelope(request.envelope.as_ref())?;
                    map_group::declare(map_group, response_deadline(&context), request).await
                }
            }
        })
}

/// Accepts a clock jump on behalf of an operator. The response counts the groups led here whose commit clock
/// was stalled.
async fn confirm_commit_time(
    voter: Arc<Voter>,
    _: Instant,
    _: ConfirmCommitTimeRequest,
) -> Result<ConfirmCommitTimeResponse, Status> {
    let groups = u32::try_from(voter.metrics.commit_clock_stalled.get()).unwrap_or(0);
    voter.confirmations.send_modify(|count| *count += 1);
    Ok(ConfirmCommitTimeResponse { groups })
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

fn not_a_map_voter() -> Status {
    status::not_stored(&status::failed_precondition(reason::STALE, "this node is not a voter of group 0"))
}

/// Returns the time by which the response must be sent in order to arrive before the caller's deadline.
fn response_deadline(context: &CallContext) -> Instant {
    context.deadline.checked_sub(DEADLINE_MARGIN / 4).unwrap_or(context.deadline)
}
