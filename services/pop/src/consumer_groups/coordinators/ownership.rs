//! The requests of a group coordinator to its position group.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::v1::Membership;
use trunkline_api::{Status, status};
use trunkline_ports::NodeContext;
use trunkline_types::ConsumerGroupName;
use trunkline_wire::internal::change_consumer_group_request::Change;
use trunkline_wire::internal::{
    AcquireConsumerGroup, ChangeConsumerGroupResponse, ConsumerGroupOutcome, FindConsumerGroupRequest, Route,
    SaveMembership, StoredConsumerGroup,
};

use crate::shared::ownership::{Unanswered, this_node};
use crate::shared::positions::offsets::OffsetClient;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry delay of the error for a size limit.
const FULL_RETRY: Duration = Duration::from_secs(10);

/// An attempt to become the group coordinator. See `AcquireConsumerGroup`.
#[derive(Clone, Copy)]
pub(super) struct Acquisition {
    pub(super) token_seen: u64,
    pub(super) create: bool,
    /// The tag of the principal that owns the consumer group if this creates it.
    pub(super) owner: u64,
}

/// A consumer group that this server has acquired. After any error, the group coordinator must stop.
#[derive(Clone, Copy)]
pub(super) struct Ownership<'a> {
    offsets: &'a OffsetClient,
    pub(super) name: &'a ConsumerGroupName,
    pub(super) owner: u64,
    token: u64,
}

impl<'a> Ownership<'a> {
    /// Makes this server the group coordinator, and returns the saved membership.
    pub(super) async fn acquire(
        ctx: &NodeContext,
        offsets: &'a OffsetClient,
        name: &'a ConsumerGroupName,
        Acquisition { token_seen, create, owner }: Acquisition,
    ) -> Result<(Self, Membership), Unanswered> {
        let coordinator = Some(this_node(ctx));
        let change =
            Change::Acquire(AcquireConsumerGroup { fencing_token_seen: token_seen, coordinator, create });
        let response = offsets.change(name, owner, change, Instant::now() + REQUEST_TIMEOUT).await?;
        let stored = check(response)?.ok_or_else(|| Status::internal("the acquisition returned no state"))?;
        let ownership = Self { offsets, name, owner: stored.owner, token: stored.fencing_token };
        Ok((ownership, stored.membership.unwrap_or_default()))
    }

    /// Commits `membership`. `number` counts the saves from 1.
    pub(super) async fn save(self, number: u64, membership: Membership) -> Result<(), Unanswered> {
        let change =
            Change::Save(SaveMembership { fencing_token: self.token, number, membership: Some(membership) });
        let response =
            self.offsets.change(self.name, self.owner, change, Instant::now() + REQUEST_TIMEOUT).await;
        check(response.map_err(|error| self.retry_after(&error))?).map(drop)
    }

    /// Checks with a linearizable read that no other server has acquired the consumer group.
    pub(super) async fn confirm(self) -> Result<(), Unanswered> {
        let query = FindConsumerGroupRequest { confirmed: true, ..Default::default() };
        let found = self.offsets.find(self.name, query, Instant::now() + REQUEST_TIMEOUT).await;
        match found.map_err(|error| self.retry_after(&error))? {
            Some(stored) if stored.fencing_token == self.token => Ok(()),
            other => Err(Unanswered::Retry(other.map(route_of))),
        }
    }

    fn retry_after(self, error: &Status) -> Unanswered {
        tracing::debug!(consumer_group = %self.name, %error, "the group coordinator cannot reach its position group");
        Unanswered::Retry(None)
    }
}

pub(super) fn route_of(stored: StoredConsumerGroup) -> Route {
    Route { owner: stored.coordinator, fencing_token: stored.fencing_token }
}

/// Returns the state in the response to a change that was made.
fn check(response: ChangeConsumerGroupResponse) -> Result<Option<StoredConsumerGroup>, Unanswered> {
    match response.outcome() {
        ConsumerGroupOutcome::Done => Ok(response.consumer_group),
        ConsumerGroupOutcome::Fenced | ConsumerGroupOutcome::NotFound => {
            Err(Unanswered::Retry(response.consumer_group.map(route_of)))
        }
        ConsumerGroupOutcome::Full => {
            let message = "the consumer groups of the principal or of the cluster have reached their size limit; \
                           delete unused consumer groups";
            Err(status::quota_exceeded(message, FULL_RETRY).into())
        }
        outcome => Err(Status::internal(format!("the position group responded with {outcome:?}")).into()),
    }
}
