//! `ConsumerGroupService` (docs/internals/consumer-groups.md). Checks each request and the permission on its consumer
//! group. The calls of members then go to the group coordinator, and all others to the position groups.
//!
//! - `offsets` commits, reads, resets and deletes offsets.
//! - `listing` describes and lists consumer groups.
//! - `topics` resolves the topics of offsets.
//! - `requests` validates the calls of members.

pub(crate) mod coordinators;
mod listing;
mod offsets;
mod requests;
mod topics;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::time::{Instant, timeout};
use trunkline_api::{Message as _, v1};
use trunkline_cluster::access::QuotaTracker;
use trunkline_ports::services::{ConsumerGroupService, MembershipService as _};
use trunkline_rpc::declaration::target;
use trunkline_rpc::{
    Audit, Budget, CallContext, Caller, Cost, Declaration, Guard as _, Limits, Needs, Router,
};
use trunkline_types::ConsumerGroupName;
use trunkline_types::access::Permission;
use trunkline_types::limits::COORDINATED_BYTES_MAX;
use trunkline_wire::internal::forward_member_call_request::Call;
use trunkline_wire::internal::forward_member_call_response::Result as Response;

use crate::error::PopError;
use crate::shared::Shared;
use crate::shared::calls::validate::{self, deadline};
use crate::subscriptions::lag_scan::LagScans;
use coordinators::Coordinators;
use listing::ListingHandler;
use offsets::OffsetHandler;

/// Maximum number of topics that an audit record names.
const AUDITED_TOPICS_MAX: usize = 10;
/// A heartbeat or a leave up to this size counts toward no quota.
const FREE_REQUEST_BYTES_MAX: usize = 4_096;
/// The response of the group coordinator does not match the call.
const WRONG_RESPONSE: PopError = PopError::MalformedResponse("result");

/// Serves the calls of `ConsumerGroupService`.
pub(crate) struct ConsumerGroupServer {
    shared: Arc<Shared>,
    /// Counts the requests and responses of syncs. They have their own rate, so that no other debt prolongs a rebalance.
    syncs: QuotaTracker,
    coordinators: Arc<Coordinators>,
    offsets: OffsetHandler,
    listings: ListingHandler,
}

impl ConsumerGroupServer {
    /// Starts the group coordinators.
    pub(crate) fn start(shared: &Arc<Shared>, lag_scans: LagScans, registry: &mut Registry) -> Self {
        let memory = Budget::new(COORDINATED_BYTES_MAX);
        Self {
            shared: shared.clone(),
            syncs: QuotaTracker::new(shared.ctx.map.clone()).for_streams(),
            coordinators: Coordinators::start(shared, memory.clone(), registry),
            offsets: OffsetHandler { shared: shared.clone(), memory },
            listings: ListingHandler { shared: shared.clone(), lag_scans },
        }
    }

    /// Returns the router for the calls that other pop servers forward.
    pub(crate) fn internal_router(&self) -> Router {
        self.coordinators.clone().into_router()
    }

    /// Validates the name of a consumer group, and checks that `caller` has the permission on it.
    fn authorize(&self, caller: &Caller, name: &str) -> Result<ConsumerGroupName, PopError> {
        let name = validate::consumer_group("consumer_group", name)?;
        self.shared.access.check_consumer_group(caller, &name)?;
        Ok(name)
    }

    /// Counts a heartbeat or a leave of `bytes` as a lookup, if it is unusually large.
    async fn admit_if_large(&self, caller: &Caller, bytes: usize, deadline: Instant) -> Result<(), PopError> {
        if bytes > FREE_REQUEST_BYTES_MAX {
            self.shared.guard.admit(caller, Cost::Lookup, bytes as u64, deadline).await?;
        }
        Ok(())
    }

    /// Like [`Self::authorize`], for a call that only reads. The monitor permission also allows it.
    fn authorize_reading(&self, caller: &Caller, name: &str) -> Result<ConsumerGroupName, PopError> {
        if self.shared.access.is_monitor(caller) {
            return validate::consumer_group("consumer_group", name);
        }
        self.authorize(caller, name)
    }
}

fn reset_target(request: &v1::ResetOffsetsRequest) -> String {
    let names = [target("consumer_group", &request.consumer_group), target("topic", &request.topic)];
    names.join(" ") + if request.dry_run { " dry_run=true" } else { "" }
}

fn delete_offsets_target(request: &v1::DeleteOffsetsRequest) -> String {
    let mut fields = vec![target("consumer_group", &request.consumer_group)];
    fields.extend(request.topics.iter().take(AUDITED_TOPICS_MAX).map(|one| target("topic", &one.topic)));
    if request.topics.len() > AUDITED_TOPICS_MAX {
        fields.push(format!("further_topics={}", request.topics.len() - AUDITED_TOPICS_MAX));
    }
    fields.join(" ")
}

const fn group<Q>(limits: Limits, audit: Audit<Q>) -> Declaration<Q> {
    Declaration::new(limits, Needs::GROUP, audit)
}

const fn reading<Q>() -> Declaration<Q> {
    Declaration::new(
        Limits::BULK_READ,
        Needs::OneOf(&[Permission::Group, Permission::Monitor]),
        Audit::Denials,
    )
}

impl ConsumerGroupService for ConsumerGroupServer {
    type Error = PopError;

    const JOIN_CONSUMER_GROUP: Declaration<v1::JoinConsumerGroupRequest> =
        group(Limits::POLL, Audit::Denials).overwriting();
    const SYNC_CONSUMER_GROUP: Declaration<v1::SyncConsumerGroupRequest> =
        group(Limits::POLL, Audit::Denials);
    // A quota that delayed these two would cause rebalances, or prolong them.
    const HEARTBEAT_CONSUMER_GROUP: Declaration<v1::HeartbeatConsumerGroupRequest> =
        Declaration::without_cost(Limits::SHORT, Needs::GROUP, Audit::Denials);
    const LEAVE_CONSUMER_GROUP: Declaration<v1::LeaveConsumerGroupRequest> =
        Declaration::without_cost(Limits::SHORT, Needs::GROUP, Audit::Denials).overwriting();
    const COMMIT_OFFSETS: Declaration<v1::CommitOffsetsRequest> =
        group(Limits::SHORT, Audit::Denials).overwriting();
    const GET_OFFSETS: Declaration<v1::GetOffsetsRequest> = reading();
    const RESET_OFFSETS: Declaration<v1::ResetOffsetsRequest> =
        group(Limits::SHORT, Audit::Target(reset_target));
    const DELETE_OFFSETS: Declaration<v1::DeleteOffsetsRequest> =
        group(Limits::SHORT, Audit::Target(delete_offsets_target));
    const GET_CONSUMER_GROUP: Declaration<v1::GetConsumerGroupRequest> = reading();
    const LIST_CONSUMER_GROUPS: Declaration<v1::ListConsumerGroupsRequest> = reading();
    const DELETE_CONSUMER_GROUP: Declaration<v1::DeleteConsumerGroupRequest> =
        group(Limits::SHORT, Audit::Target(|r| target("consumer_group", &r.consumer_group)));

    async fn join_consumer_group(
        &self,
        context: CallContext,
        mut request: v1::JoinConsumerGroupRequest,
    ) -> Result<v1::JoinConsumerGroupResponse, PopError> {
        let (caller, deadline) = (&context.caller, deadline(&context));
        let name = self.authorize(caller, &request.consumer_group)?;
        requests::join(&request)?;
        if let Some(properties) = &mut request.properties {
            let is_denied = |topic: &str| !self.shared.access.shows_offsets(caller, topic);
            let has_denied_topics = properties.subscribed_topics().into_iter().flatten().any(is_denied);
            properties.has_denied_topics = has_denied_topics;
        }
        self.shared.guard.admit(caller, Cost::Change, request.encoded_len() as u64, deadline).await?;
        let response = self.coordinators.run(&name, Call::Join(request), caller, deadline).await?;
        let Response::Join(response) = response else { return Err(WRONG_RESPONSE) };
        self.shared.guard.charge(caller, Cost::Change, response.encoded_len() as u64);
        // The permission may have been revoked during the wait.
        self.shared.access.check_consumer_group(caller, &name)?;
        Ok(response)
    }

    async fn sync_consumer_group(
        &self,
        context: CallContext,
        request: v1::SyncConsumerGroupRequest,
    ) -> Result<v1::SyncConsumerGroupResponse, PopError> {
        let (caller, deadline) = (&context.caller, deadline(&context));
        let name = self.authorize(caller, &request.consumer_group)?;
        requests::sync(&request)?;
        // After an error, Kafka's clients would start another rebalance.
        if timeout((deadline - Instant::now()) / 2, self.syncs.wait(caller)).await.is_err() {
            return Ok(v1::SyncConsumerGroupResponse { pending: true, ..Default::default() });
        }
        self.syncs.charge_bytes(caller, request.encoded_len() as u64);
        let response = self.coordinators.run(&name, Call::Sync(request), caller, deadline).await?;
        let Response::Sync(response) = response else { return Err(WRONG_RESPONSE) };
        self.syncs.charge_bytes(caller, response.encoded_len() as u64);
        self.shared.access.check_consumer_group(caller, &name)?;
        Ok(response)
    }

    async fn heartbeat_consumer_group(
        &self,
        context: CallContext,
        request: v1::HeartbeatConsumerGroupRequest,
    ) -> Result<v1::HeartbeatConsumerGroupResponse, PopError> {
        let (caller, deadline) = (&context.caller, deadline(&context));
        let name = self.authorize(caller, &request.consumer_group)?;
        requests::member(request.member.as_ref())?;
        self.admit_if_large(caller, request.encoded_len(), deadline).await?;
        let response = self.coordinators.run(&name, Call::Heartbeat(request), caller, deadline).await?;
        let Response::Heartbeat(response) = response else { return Err(WRONG_RESPONSE) };
        Ok(response)
    }

    async fn leave_consumer_group(
        &self,
        context: CallContext,
        request: v1::LeaveConsumerGroupRequest,
    ) -> Result<v1::LeaveConsumerGroupResponse, PopError> {
        let (caller, deadline) = (&context.caller, deadline(&context));
        let name = self.authorize(caller, &request.consumer_group)?;
        requests::leave(&request)?;
        self.admit_if_large(caller, request.encoded_len(), deadline).await?;
        let response = self.coordinators.run(&name, Call::Leave(request), caller, deadline).await?;
        let Response::Leave(response) = response else { return Err(WRONG_RESPONSE) };
        Ok(response)
    }

    async fn commit_offsets(
        &self,
        context: CallContext,
        request: v1::CommitOffsetsRequest,
    ) -> Result<v1::CommitOffsetsResponse, PopError> {
        let name = self.authorize(&context.caller, &request.consumer_group)?;
        if let Some(member) = &request.member {
            requests::identity("member", member)?;
        }
        self.offsets.commit(&context.caller, &name, request, deadline(&context)).await
    }

    async fn get_offsets(
        &self,
        context: CallContext,
        request: v1::GetOffsetsRequest,
    ) -> Result<v1::GetOffsetsResponse, PopError> {
        let name = self.authorize_reading(&context.caller, &request.consumer_group)?;
        self.offsets.get(&context.caller, &name, request, deadline(&context)).await
    }

    async fn reset_offsets(
        &self,
        context: CallContext,
        request: v1::ResetOffsetsRequest,
    ) -> Result<v1::ResetOffsetsResponse, PopError> {
        let name = self.authorize(&context.caller, &request.consumer_group)?;
        self.offsets.reset(&context.caller, &name, request, deadline(&context)).await
    }

    async fn delete_offsets(
        &self,
        context: CallContext,
        request: v1::DeleteOffsetsRequest,
    ) -> Result<v1::DeleteOffsetsResponse, PopError> {
        let name = self.authorize(&context.caller, &request.consumer_group)?;
        self.offsets.delete(&context.caller, &name, request, deadline(&context)).await
    }

    async fn get_consumer_group(
        &self,
        context: CallContext,
        request: v1::GetConsumerGroupRequest,
    ) -> Result<v1::GetConsumerGroupResponse, PopError> {
        let name = self.authorize_reading(&context.caller, &request.consumer_group)?;
        let deadline = deadline(&context);
        let found = self.listings.get(name.clone(), deadline).await?;
        if found.membership.as_ref().is_none_or(|membership| membership.members.is_empty()) {
            // A consumer group that is being restored must not look unused. The read of its offsets fails then.
            self.offsets.get(&context.caller, &name, v1::GetOffsetsRequest::default(), deadline).await?;
        }
        Ok(found)
    }

    async fn list_consumer_groups(
        &self,
        context: CallContext,
        request: v1::ListConsumerGroupsRequest,
    ) -> Result<v1::ListConsumerGroupsResponse, PopError> {
        self.listings.list(&context.caller, request, deadline(&context)).await
    }

    async fn delete_consumer_group(
        &self,
        context: CallContext,
        request: v1::DeleteConsumerGroupRequest,
    ) -> Result<v1::DeleteConsumerGroupResponse, PopError> {
        let name = self.authorize(&context.caller, &request.consumer_group)?;
        self.offsets.delete_consumer_group(&context.caller, &name, deadline(&context)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_target_is_quoted_and_bounded() {
        let topics = vec![v1::TopicPartitions { topic: "t".into(), partitions: vec![0] }; 12];
        let target =
            delete_offsets_target(&v1::DeleteOffsetsRequest { consumer_group: "a b".into(), topics });
        assert_eq!(target, format!("consumer_group=\"a b\"{} further_topics=2", " topic=t".repeat(10)));
    }
}
