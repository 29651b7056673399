//! The gRPC services `OrderService` and `MapService`. Each handler rejects requests from another cluster or with
//! an outdated cluster map, calls the component that serves the request, and converts its error to a status.

use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::admin_v1::{
    CancelChangeResponse, ChangeClusterResponse, FinalizeUpgradeResponse, GetChangeResponse,
    SetArchiveLocationsResponse, SetChangeRateResponse,
};
use trunkline_ordering::group::GroupState;
use trunkline_ports::services::{MapService, OrderService};
use trunkline_rpc::{CallContext, PauseDetector, Receiver, Responder};
use trunkline_types::TopicId;
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_wire::internal::{
    AdvanceTransactionRequest, AdvanceTransactionResponse, ArchiveRequest, ArchiveResponse,
    CancelDelayedRequest, CancelDelayedResponse, ChangePolicyRequest, ChangePolicyResponse, CompactRequest,
    CompactResponse, ConfirmMapRequest, ConfirmMapResponse, ForwardReportsRequest, ForwardReportsResponse,
    GetFenceRequest, GetFenceResponse, GetPolicyRequest, GetPolicyResponse, GetReleasesRequest,
    GetReleasesResponse, ListOpenTransactionsRequest, ListOpenTransactionsResponse, MapCancelChangeRequest,
    MapChangeClusterRequest, MapFinalizeUpgradeRequest, MapGetChangeRequest, MapSetArchiveLocationsRequest,
    MapSetChangeRateRequest, OrderBeginRestoreRequest, OrderConfirmCommitTimeRequest,
    OrderConfirmCommitTimeResponse, OrderCreateTopicRequest, OrderCreateTopicResponse,
    OrderDeclareDatacenterRequest, OrderDeclareDatacenterResponse, OrderDeleteTopicRequest,
    OrderDeleteTopicResponse, OrderFindTopicRequest, OrderFindTopicResponse, OrderFinishRestoreRequest,
    OrderListProducersRequest, OrderListProducersResponse, OrderListTopicsRequest, OrderListTopicsResponse,
    OrderRestoreProducersRequest, OrderRestoreProducersResponse, OrderTrimPartitionRequest,
    OrderTrimPartitionResponse, OrderUpdateTopicRequest, OrderUpdateTopicResponse, ReleaseRequest,
    ReleaseResponse, SessionRequests, SessionResponses,
};

use crate::error::{MapError, PeerError};
use crate::leader::queries::LeaderQueries;
use crate::map::{MapGroup, Poller, changes, check_cluster, locations, policy, upgrade};
use crate::reports::{forward, session};
use crate::topics::compaction::CompactionServer;
use crate::topics::{Topics, archive, releases, transactions};
use crate::voter::Voter;

/// The components that serve requests. Only the handlers in this file use the fields.
pub(crate) struct Server {
    pub(crate) voter: Voter,
    /// For the changes whose age the committed state does not reveal.
    pub(crate) pauses: Arc<PauseDetector>,
    pub(crate) topics: Topics,
    pub(crate) compactions: CompactionServer,
    pub(crate) leaders: LeaderQueries,
    /// `None` if this node is not a voter of group 0.
    pub(crate) map_group: Option<MapGroup>,
    pub(crate) poller: Poller,
    /// The number of groups led here whose clocks have jumped.
    pub(crate) stalled_groups: Gauge,
}

impl Server {
    fn map_group(&self) -> Result<&MapGroup, MapError> {
        self.map_group.as_ref().ok_or(MapError::NotAVoter)
    }
}

impl OrderService for Server {
    type Error = Status;

    async fn session(
        &self,
        _: CallContext,
        requests: Receiver<SessionRequests>,
        responses: Responder<SessionResponses>,
    ) -> Result<(), Status> {
        session::serve(&self.voter, requests, responses).await.or_else(PeerError::into_response)
    }

    async fn forward_reports(
        &self,
        _: CallContext,
        requests: Receiver<ForwardReportsRequest>,
        responses: Responder<ForwardReportsResponse>,
    ) -> Result<(), Status> {
        forward::serve(&self.voter, requests, responses).await.or_else(PeerError::into_response)
    }

    async fn create_topic(
        &self,
        context: CallContext,
        request: OrderCreateTopicRequest,
    ) -> Result<OrderCreateTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        let change = self.topics.create(response_deadline(&context), request);
        Ok(self.pauses.unless_abandoned(&context.caller, change).await??)
    }

    async fn update_topic(
        &self,
        context: CallContext,
        request: OrderUpdateTopicRequest,
    ) -> Result<OrderUpdateTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        // `index_seen` does not reveal a later update that has only confirmed the options.
        let change = self.topics.update(response_deadline(&context), request);
        Ok(self.pauses.unless_abandoned(&context.caller, change).await??)
    }

    async fn delete_topic(
        &self,
        context: CallContext,
        request: OrderDeleteTopicRequest,
    ) -> Result<OrderDeleteTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.delete(response_deadline(&context), request).await?)
    }

    async fn trim_partition(
        &self,
        context: CallContext,
        request: OrderTrimPartitionRequest,
    ) -> Result<OrderTrimPartitionResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        let change = self.topics.request_trim(response_deadline(&context), request);
        Ok(self.pauses.unless_abandoned(&context.caller, change).await??)
    }

    async fn find_topic(
        &self,
        context: CallContext,
        request: OrderFindTopicRequest,
    ) -> Result<OrderFindTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.find(response_deadline(&context), request).await?)
    }

    async fn list_topics(
        &self,
        context: CallContext,
        request: OrderListTopicsRequest,
    ) -> Result<OrderListTopicsResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.list(response_deadline(&context), request).await?)
    }

    async fn begin_restore(
        &self,
        context: CallContext,
        request: OrderBeginRestoreRequest,
    ) -> Result<OrderCreateTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.begin_restore(response_deadline(&context), request).await?)
    }

    async fn restore_producers(
        &self,
        context: CallContext,
        request: OrderRestoreProducersRequest,
    ) -> Result<OrderRestoreProducersResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        self.topics.restore_producers(response_deadline(&context), request).await?;
        Ok(OrderRestoreProducersResponse {})
    }

    async fn finish_restore(
        &self,
        context: CallContext,
        request: OrderFinishRestoreRequest,
    ) -> Result<OrderUpdateTopicResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.finish_restore(response_deadline(&context), TopicId(request.topic_id)).await?)
    }

    async fn list_producers(
        &self,
        context: CallContext,
        request: OrderListProducersRequest,
    ) -> Result<OrderListProducersResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.topics.list_producers(response_deadline(&context), request).await?)
    }

    async fn get_releases(
        &self,
        context: CallContext,
        request: GetReleasesRequest,
    ) -> Result<GetReleasesResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(releases::get(&self.voter, response_deadline(&context), request).await?)
    }

    async fn release(
        &self,
        context: CallContext,
        request: ReleaseRequest,
    ) -> Result<ReleaseResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(releases::release(&self.voter, response_deadline(&context), request).await?)
    }

    async fn cancel_delayed(
        &self,
        context: CallContext,
        request: CancelDelayedRequest,
    ) -> Result<CancelDelayedResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        let change = releases::cancel(&self.voter, response_deadline(&context), request);
        Ok(self.pauses.unless_abandoned(&context.caller, change).await??)
    }

    async fn advance_transaction(
        &self,
        context: CallContext,
        request: AdvanceTransactionRequest,
    ) -> Result<AdvanceTransactionResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(transactions::advance(&self.voter, response_deadline(&context), request).await?)
    }

    async fn list_open_transactions(
        &self,
        context: CallContext,
        request: ListOpenTransactionsRequest,
    ) -> Result<ListOpenTransactionsResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(transactions::list(&self.voter, response_deadline(&context), request).await?)
    }

    async fn compact(
        &self,
        context: CallContext,
        request: CompactRequest,
    ) -> Result<CompactResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.compactions.compact(response_deadline(&context), request).await?)
    }

    async fn archive(
        &self,
        context: CallContext,
        request: ArchiveRequest,
    ) -> Result<ArchiveResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(archive::archive(&self.voter, &self.leaders, response_deadline(&context), request).await?)
    }

    async fn confirm_commit_time(
        &self,
        _: CallContext,
        request: OrderConfirmCommitTimeRequest,
    ) -> Result<OrderConfirmCommitTimeResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        let groups = u32::try_from(self.stalled_groups.get()).unwrap_or(0);
        self.voter.clocks.confirm();
        Ok(OrderConfirmCommitTimeResponse { groups })
    }

    async fn declare_datacenter(
        &self,
        context: CallContext,
        request: OrderDeclareDatacenterRequest,
    ) -> Result<OrderDeclareDatacenterResponse, Status> {
        self.voter.ctx.check_sender(request.envelope.as_ref())?;
        Ok(changes::declare_lost(self.map_group()?, response_deadline(&context), request).await?)
    }
}

impl MapService for Server {
    type Error = Status;

    async fn change_cluster(
        &self,
        context: CallContext,
        request: MapChangeClusterRequest,
    ) -> Result<ChangeClusterResponse, Status> {
        Ok(changes::change(self.map_group()?, &self.poller, request, response_deadline(&context)).await?)
    }

    async fn get_change(
        &self,
        context: CallContext,
        request: MapGetChangeRequest,
    ) -> Result<GetChangeResponse, Status> {
        Ok(changes::status(self.map_group()?, &self.poller, request.cluster, response_deadline(&context))
            .await?)
    }

    async fn cancel_change(
        &self,
        context: CallContext,
        request: MapCancelChangeRequest,
    ) -> Result<CancelChangeResponse, Status> {
        Ok(changes::cancel(self.map_group()?, request, response_deadline(&context)).await?)
    }

    async fn set_change_rate(
        &self,
        context: CallContext,
        request: MapSetChangeRateRequest,
    ) -> Result<SetChangeRateResponse, Status> {
        Ok(changes::set_rate(self.map_group()?, request, response_deadline(&context)).await?)
    }

    async fn finalize_upgrade(
        &self,
        context: CallContext,
        request: MapFinalizeUpgradeRequest,
    ) -> Result<FinalizeUpgradeResponse, Status> {
        Ok(upgrade::finalize(self.map_group()?, &self.poller, request, response_deadline(&context)).await?)
    }

    async fn set_archive_locations(
        &self,
        context: CallContext,
        request: MapSetArchiveLocationsRequest,
    ) -> Result<SetArchiveLocationsResponse, Status> {
        Ok(locations::set(self.map_group()?, &self.poller, request, response_deadline(&context)).await?)
    }

    async fn confirm_map(
        &self,
        context: CallContext,
        request: ConfirmMapRequest,
    ) -> Result<ConfirmMapResponse, Status> {
        let map =
            changes::confirmed_map(self.map_group()?, request.cluster, response_deadline(&context)).await?;
        Ok(ConfirmMapResponse { map_version: map.version })
    }

    async fn change_policy(
        &self,
        context: CallContext,
        request: ChangePolicyRequest,
    ) -> Result<ChangePolicyResponse, Status> {
        let change =
            policy::change(self.map_group()?, &self.voter.clocks, &request, response_deadline(&context));
        Ok(self.pauses.unless_abandoned(&context.caller, change).await??)
    }

    async fn get_policy(
        &self,
        context: CallContext,
        request: GetPolicyRequest,
    ) -> Result<GetPolicyResponse, Status> {
        Ok(policy::get(self.map_group()?, request, response_deadline(&context)).await?)
    }

    async fn get_fence(&self, _: CallContext, request: GetFenceRequest) -> Result<GetFenceResponse, Status> {
        check_cluster(&self.voter.ctx.map(), request.cluster)?;
        Ok(GetFenceResponse {
            cutover: self.voter.members.healthy_packed(request.group)?.read(GroupState::cutover_version),
        })
    }
}

/// Returns the time by which the response must be sent in order to arrive before the caller's deadline.
fn response_deadline(context: &CallContext) -> Instant {
    context.deadline.checked_sub(DEADLINE_MARGIN / 4).unwrap_or(context.deadline)
}
