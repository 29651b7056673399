//! Routes the joins, syncs, heartbeats and leaves of a consumer group to its group coordinator.
//!
//! A call runs locally if this server is the group coordinator, and is forwarded if another live server is. Otherwise this
//! server acquires the consumer group.

mod calls;
mod ownership;
mod registry;
mod scan;
mod task;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::time::{Instant, timeout_at};
use trunkline_api::status::{self, reason};
use trunkline_api::{Status, retry, v1};
use trunkline_cluster::datacenter::is_in_service;
use trunkline_cluster::guard::ClientGuard;
use trunkline_cluster::topics::TopicResolver;
use trunkline_ports::NodeContext;
use trunkline_ports::services::MembershipService;
use trunkline_rpc::{Authentication, Backoff, Budget, CallContext, Caller, Cost, Guard as _, Router, trace};
use trunkline_runtime::Shutdown;
use trunkline_types::access::{Principal, PrincipalName};
use trunkline_types::{ConsumerGroupName, hash64};
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::forward_member_call_request::Call;
use trunkline_wire::internal::forward_member_call_response::Result as Response;
use trunkline_wire::internal::membership_service::FORWARD_MEMBER_CALL;
use trunkline_wire::internal::{
    Dispatcher, FindConsumerGroupRequest, ForwardMemberCallRequest, ForwardMemberCallResponse,
};

use crate::error::PopError;
use crate::shared::positions::offsets::OffsetClient;
use crate::shared::positions::route::Route;
use crate::subscriptions::routing::liveness::{Liveness, LivenessWatch, PeerMonitor};
use crate::subscriptions::routing::route_cache::RouteCache;

use calls::{MemberCall, Reply, Unanswered};
use ownership::{Acquisition, route_of};
use registry::TaskRegistry;
use scan::Scanner;
use task::TaskContext;

const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Time reserved, in addition to the round trip, so that a forwarded call's response arrives before the deadline.
const PEER_MARGIN: Duration = Duration::from_millis(20);

/// The group coordinators of this server, and the routes to those of other servers.
pub(crate) struct Coordinators {
    ctx: NodeContext,
    offsets: OffsetClient,
    shutdown: Shutdown,
    tasks: Arc<TaskRegistry>,
    peers: PeerMonitor,
    /// Keyed by the hash of the name, because names can be long. A collision acts like a stale route.
    routes: RouteCache<u64>,
}

impl Coordinators {
    /// Also starts the scan for consumer groups without a group coordinator. Memberships and waiting calls count toward `memory`.
    pub(crate) fn start(
        ctx: NodeContext,
        offsets: OffsetClient,
        topics: Arc<TopicResolver>,
        memory: Budget,
        guard: Arc<ClientGuard>,
        shutdown: Shutdown,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let context =
            TaskContext::new(ctx.clone(), offsets.clone(), topics, memory, guard, shutdown.clone(), registry);
        let (tasks, peers) = (TaskRegistry::new(context), PeerMonitor::new(ctx.clone()));
        ctx.process.spawn("consumer-group-scan", Scanner::new(tasks.clone(), peers.clone()).run());
        Arc::new(Self { ctx, offsets, shutdown, tasks, peers, routes: RouteCache::default() })
    }

    /// Returns the router of `MembershipService`.
    pub(crate) fn internal_router(self: &Arc<Self>) -> Router {
        self.clone().into_router()
    }

    pub(crate) async fn join(
        &self,
        name: &ConsumerGroupName,
        request: v1::JoinConsumerGroupRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::JoinConsumerGroupResponse, Status> {
        match self.run(name, MemberCall::new(Call::Join(request), caller, deadline)).await? {
            Response::Join(response) => Ok(response),
            _ => Err(wrong_response()),
        }
    }

    pub(crate) async fn sync(
        &self,
        name: &ConsumerGroupName,
        request: v1::SyncConsumerGroupRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::SyncConsumerGroupResponse, Status> {
        match self.run(name, MemberCall::new(Call::Sync(request), caller, deadline)).await? {
            Response::Sync(response) => Ok(response),
            _ => Err(wrong_response()),
        }
    }

    pub(crate) async fn heartbeat(
        &self,
        name: &ConsumerGroupName,
        request: v1::HeartbeatConsumerGroupRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::HeartbeatConsumerGroupResponse, Status> {
        match self.run(name, MemberCall::new(Call::Heartbeat(request), caller, deadline)).await? {
            Response::Heartbeat(response) => Ok(response),
            _ => Err(wrong_response()),
        }
    }

    pub(crate) async fn leave(
        &self,
        name: &ConsumerGroupName,
        request: v1::LeaveConsumerGroupRequest,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<v1::LeaveConsumerGroupResponse, Status> {
        match self.run(name, MemberCall::new(Call::Leave(request), caller, deadline)).await? {
            Response::Leave(response) => Ok(response),
            _ => Err(wrong_response()),
        }
    }

    /// Runs `call` at the group coordinator. Routes it again until there is a response, an error or the deadline has passed.
    async fn run(&self, name: &ConsumerGroupName, call: MemberCall) -> Result<Response, Status> {
        let (mut backoff, mut known_route) = (Backoff::new(RETRY_FIRST, RETRY_MAX), None);
        loop {
            let reply = if self.tasks.is_running(name) {
                self.tasks.call(name, call.clone(), None).await
            } else {
                self.forward_or_acquire(name, known_route, &call).await
            };
            known_route = match reply {
                Ok(response) => return Ok(response),
                Err(Unanswered::Failed(error)) => return Err(error),
                Err(Unanswered::Retry(route)) => route,
            };
            if timeout_at(call.deadline, backoff.wait(&self.ctx.process)).await.is_err() {
                let message = "the group coordinator did not respond within the deadline";
                return Err(status::unavailable(reason::UNREACHABLE, message));
            }
        }
    }

    /// Runs a call from another server. A join waits for the rate quota here too, because this server counts the saves.
    async fn run_forwarded(&self, name: &ConsumerGroupName, call: MemberCall) -> Reply {
        if let (Call::Join(_), Some(payer)) = (&call.request, &call.payer) {
            let caller = Caller::new(Authentication::Principal(payer.clone()));
            self.tasks.context().guard.admit(&caller, Cost::Change, 0, call.deadline).await?;
        }
        self.tasks.call(name, call, None).await
    }

    async fn forward_or_acquire(
        &self,
        name: &ConsumerGroupName,
        known: Option<Route>,
        call: &MemberCall,
    ) -> Reply {
        if self.shutdown.is_draining() || !is_in_service(&self.ctx) {
            return Err(Unanswered::Failed(PopError::Draining.into()));
        }
        let key = hash64(name.as_str().as_bytes());
        let route = match known.or_else(|| self.routes.get(&key)) {
            Some(route) => route,
            None => {
                let stored =
                    self.offsets.find(name, FindConsumerGroupRequest::default(), call.deadline).await?;
                route_of(stored.unwrap_or_default())
            }
        };
        if let Some(to) = route.dispatcher.as_ref().filter(|to| to.node != self.ctx.identity.node.0)
            && let Some(reply) = self.forward(to, &route, call).await
        {
            if reply.is_ok() {
                self.routes.put(&key, &route);
            }
            return reply;
        }
        self.routes.remove(&key);
        let create = matches!(&call.request, Call::Join(join) if join.member_id.is_empty());
        if !create {
            // The calls of former members must not cost a Raft entry each.
            let query = FindConsumerGroupRequest { confirmed: true, ..Default::default() };
            let Some(stored) = self.offsets.find(name, query, call.deadline).await? else {
                return Ok(calls::unknown_member(&call.request));
            };
            if stored.fencing_token != route.token {
                return Err(Unanswered::Retry(Some(route_of(stored))));
            }
            if stored.summary.is_none_or(|summary| summary.members == 0) {
                return Ok(calls::unknown_member(&call.request));
            }
        }
        let acquisition = Acquisition { token_seen: route.token, create, owner: call.principal_tag };
        self.tasks.call(name, call.clone(), Some(acquisition)).await
    }

    /// Returns `None` if `to` is considered dead, or is not the group coordinator and knows no newer one.
    async fn forward(&self, to: &Dispatcher, route: &Route, call: &MemberCall) -> Option<Reply> {
        let link = self.peers.watch_peer(to);
        if link.liveness() == Liveness::Dead {
            return None;
        }
        let round_trip =
            self.ctx.map().round_trip(&self.ctx.identity.datacenter, &to.datacenter.as_str().into());
        let remaining = call.deadline.saturating_duration_since(Instant::now());
        let timeout = remaining.saturating_sub(round_trip + PEER_MARGIN);
        let request = ForwardMemberCallRequest {
            envelope: Some(self.ctx.envelope()),
            node: to.node,
            fencing_token: route.token,
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
            principal_tag: call.principal_tag,
            principal: call.payer.as_ref().map(|payer| payer.name().to_string()).unwrap_or_default(),
            is_superuser: call.payer.as_ref().is_some_and(|payer| payer.is_superuser()),
            call: Some(call.request.clone()),
        };
        let (peer, options) = (LivenessWatch::peer(to), trace::call_options(call.deadline));
        let response = tokio::select! {
            biased;
            response = self.ctx.network.call(&peer, FORWARD_MEMBER_CALL, &request, options) => response,
            () = link.wait_dead() => return None,
        };
        Some(match response.map(|response| response.result) {
            Ok(Some(Response::NotCoordinator(newer))) => {
                Err(Unanswered::Retry(Some(Route::from_message(newer)?)))
            }
            Ok(Some(Response::Rejected(error))) => Err(status::from_message(&error).into()),
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(wrong_response().into()),
            Err(error) if retry::is_retryable_elsewhere(&error) => {
                Err(Unanswered::Retry(Some(route.clone())))
            }
            Err(error) => Err(error.into()),
        })
    }
}

impl MembershipService for Coordinators {
    type Error = Status;

    async fn forward_member_call(
        &self,
        context: CallContext,
        forwarded: ForwardMemberCallRequest,
    ) -> Result<ForwardMemberCallResponse, Status> {
        self.ctx.check_sender(forwarded.envelope.as_ref())?;
        let request = forwarded.call.ok_or(Malformed("call"))?;
        let name = ConsumerGroupName::new(calls::consumer_group(&request))
            .map_err(|_| Malformed("consumer_group"))?;
        let deadline =
            context.deadline.min(Instant::now() + Duration::from_millis(forwarded.timeout_ms.into()));
        let reply = if forwarded.node == self.ctx.identity.node.0 {
            let payer = PrincipalName::new(forwarded.principal).ok();
            let payer = payer.map(|name| Arc::new(Principal::new(name, forwarded.is_superuser)));
            let call = MemberCall { request, principal_tag: forwarded.principal_tag, payer, deadline };
            self.run_forwarded(&name, call).await
        } else {
            Err(Unanswered::Retry(None))
        };
        let result = match reply {
            Ok(response) => response,
            Err(Unanswered::Failed(error)) => Response::Rejected(status::to_message(&error)),
            Err(Unanswered::Retry(route)) => {
                let newer = route.filter(|route| route.token > forwarded.fencing_token);
                Response::NotCoordinator(newer.map(|route| route.to_message()).unwrap_or_default())
            }
        };
        Ok(ForwardMemberCallResponse { result: Some(result) })
    }
}

fn wrong_response() -> Status {
    Status::internal("the response of the group coordinator does not match the call")
}
