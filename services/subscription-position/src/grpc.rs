//! The gRPC handlers of `PositionService`. `commits` has those for acknowledgements.

mod commits;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::TokenKey;
use trunkline_delivery::position::{Acquire, ApplyResult, Create, Delete, Entry, Seek, Update};
use trunkline_ports::{CallContext, NodeContext, Router};
use trunkline_types::limits::{PAGE_SIZE_MAX, POSITION_QUERIES_MAX};
use trunkline_types::{FencingToken, Generation, GroupId, TopicId};
use trunkline_wire::Status;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::position_service::{
    ACQUIRE, COMMIT, COMMIT_ALL, CREATE_SUBSCRIPTION, DELETE_SUBSCRIPTION, FIND_SUBSCRIPTION,
    LIST_SUBSCRIPTIONS, LOWEST_POSITIONS, SEEK_SUBSCRIPTION, UPDATE_SUBSCRIPTION,
};
use trunkline_wire::internal::{
    AcquireRequest, AcquireResponse, CreateSubscriptionRequest, CreateSubscriptionResponse,
    DeleteSubscriptionRequest, DeleteSubscriptionResponse, FindSubscriptionRequest, FindSubscriptionResponse,
    LowestPosition, LowestPositionsRequest, LowestPositionsResponse, PositionListRequest,
    PositionListResponse, SeekSubscriptionRequest, SeekSubscriptionResponse, UpdateSubscriptionRequest,
    UpdateSubscriptionResponse,
};
use trunkline_wire::status::{self, reason};

use crate::convert;
use crate::error;
use crate::groups::PositionGroups;

/// How long before the caller's deadline a handler gives up, so that its specific error arrives in time.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);

struct PositionHandlers {
    ctx: NodeContext,
    groups: Arc<PositionGroups>,
}

pub(crate) fn router(ctx: NodeContext, groups: Arc<PositionGroups>) -> Router {
    let handlers = Arc::new(PositionHandlers { ctx, groups });
    Router::new()
        .unary(
            CREATE_SUBSCRIPTION,
            on(&handlers, |handlers, until, request| async move { handlers.create(request, until).await }),
        )
        .unary(
            FIND_SUBSCRIPTION,
            on(&handlers, |handlers, until, request| async move { handlers.find(request, until).await }),
        )
        .unary(
            LOWEST_POSITIONS,
            on(&handlers, |handlers, until, request| async move {
                handlers.lowest_positions(request, until).await
            }),
        )
        .unary(
            ACQUIRE,
            on(&handlers, |handlers, until, request| async move { handlers.acquire(request, until).await }),
        )
        .unary(
            COMMIT,
            on(&handlers, |handlers, until, request| async move { handlers.commit(request, until).await }),
        )
        .unary(
            COMMIT_ALL,
            on(
                &handlers,
                |handlers, until, request| async move { handlers.commit_all(request, until).await },
            ),
        )
        .unary(
            LIST_SUBSCRIPTIONS,
            on(&handlers, |handlers, _, request| async move { handlers.list(request).await }),
        )
        .unary(
            SEEK_SUBSCRIPTION,
            on(&handlers, |handlers, until, request| async move { handlers.seek(request, until).await }),
        )
        .unary(
            UPDATE_SUBSCRIPTION,
            on(&handlers, |handlers, until, request| async move { handlers.update(request, until).await }),
        )
        .unary(
            DELETE_SUBSCRIPTION,
            on(&handlers, |handlers, until, request| async move { handlers.delete(request, until).await }),
        )
}

/// Wraps `handler` as a unary handler. It receives the shared state and the time by which it must respond.
fn on<Q, R>(
    handlers: &Arc<PositionHandlers>,
    handler: fn(Arc<PositionHandlers>, Instant, Q) -> R,
) -> impl Fn(CallContext, Q) -> R + Send + Sync + 'static + use<Q, R>
where
    Q: 'static,
    R: Future + 'static,
{
    let handlers = handlers.clone();
    move |context, request| handler(handlers.clone(), context.deadline - RESPONSE_MARGIN, request)
}

impl PositionHandlers {
    async fn create(
        &self,
        request: CreateSubscriptionRequest,
        until: Instant,
    ) -> Result<CreateSubscriptionResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let consumer = convert::consumer(request.consumer)?;
        let topic_id = TopicId(request.topic_id);
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let entry = Entry::Create(Create {
            topic_id,
            topic: convert::topic(request.topic)?,
            consumer,
            options: convert::options(request.options)?,
            start_id: request.start_id,
            token_key: TokenKey(self.ctx.process.random(), self.ctx.process.random()),
        });
        let (index, result) = self.groups.propose_indexed(member, "create", &entry, until).await?;
        let (subscription, created) = match result {
            ApplyResult::Created(subscription) => (subscription, true),
            ApplyResult::Existing(subscription) => (subscription, false),
            ApplyResult::OptionsDiffer(existing) => {
                return Err(self.reject("create", options_differ(&existing)));
            }
            ApplyResult::Full => {
                let message = format!(
                    "{} has reached its limit of subscriptions; delete unused ones",
                    member.group.id()
                );
                let full = status::overloaded(message, Duration::from_secs(60));
                return Err(self.reject("create", full));
            }
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.record_proposal("create", if created { "created" } else { "existing" });
        Ok(CreateSubscriptionResponse {
            subscription: Some(convert::encode_full(&subscription)),
            created,
            index,
        })
    }

    async fn find(
        &self,
        request: FindSubscriptionRequest,
        until: Instant,
    ) -> Result<FindSubscriptionResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (topic, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.for_subscription(&self.ctx, topic, &consumer)?;
        member.catch_up(request.min_index).await?;
        if request.confirmed {
            member.group.confirm(until).await.map_err(|error| error::propose(&error))?;
        }
        let subscription = member.state.read().find(topic, &consumer).map(convert::encode_full);
        Ok(FindSubscriptionResponse { found: subscription.is_some(), subscription })
    }

    async fn acquire(&self, request: AcquireRequest, until: Instant) -> Result<AcquireResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let token_seen = FencingToken(request.fencing_token_seen);
        let dispatcher = convert::dispatcher(request.dispatcher)?;
        let entry = Entry::Acquire(Acquire { topic_id, consumer, token_seen, dispatcher });
        let (subscription, acquired) = match self.groups.propose(member, "acquire", &entry, until).await? {
            ApplyResult::Acquired(subscription) => (subscription, true),
            ApplyResult::AcquireConflict(subscription) => (subscription, false),
            ApplyResult::NotFound => return Err(self.reject("acquire", not_found())),
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.record_proposal("acquire", if acquired { "acquired" } else { "overtaken" });
        Ok(AcquireResponse { acquired, subscription: Some(convert::encode_full(&subscription)) })
    }

    async fn seek(
        &self,
        request: SeekSubscriptionRequest,
        until: Instant,
    ) -> Result<SeekSubscriptionResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        if request.seek_id == 0 {
            return Err(Malformed("number").into());
        }
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let entry = Entry::Seek(Seek {
            topic_id,
            consumer,
            instance: request.instance,
            generation_seen: Generation(request.generation_seen),
            seek_id: request.seek_id,
            start_id: request.start_id,
        });
        let (index, result) = self.groups.propose_indexed(member, "seek", &entry, until).await?;
        let (applied, subscription, previous_dispatcher) = match result {
            ApplyResult::SeekApplied { subscription, previous_dispatcher } => {
                (true, subscription, previous_dispatcher)
            }
            ApplyResult::Conflict(current) => (false, current, None),
            ApplyResult::NotFound => return Err(self.reject("seek", not_found())),
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.record_proposal("seek", if applied { "sought" } else { "overtaken" });
        Ok(SeekSubscriptionResponse {
            applied,
            index,
            subscription: Some(convert::encode_full(&subscription)),
            previous_dispatcher: previous_dispatcher.as_ref().map(convert::to_dispatcher),
        })
    }

    async fn update(
        &self,
        request: UpdateSubscriptionRequest,
        until: Instant,
    ) -> Result<UpdateSubscriptionResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let entry = Entry::Update(Update {
            topic_id,
            consumer,
            instance: request.instance,
            options_seen: convert::options(request.seen)?,
            options: convert::options(request.options)?,
        });
        let (index, result) = self.groups.propose_indexed(member, "update", &entry, until).await?;
        let (updated, subscription) = match result {
            ApplyResult::Updated(subscription) => (true, subscription),
            ApplyResult::Conflict(current) => (false, current),
            ApplyResult::NotFound => return Err(self.reject("update", not_found())),
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.record_proposal("update", if updated { "updated" } else { "overtaken" });
        Ok(UpdateSubscriptionResponse {
            updated,
            index,
            subscription: Some(convert::encode_full(&subscription)),
        })
    }

    async fn delete(
        &self,
        request: DeleteSubscriptionRequest,
        until: Instant,
    ) -> Result<DeleteSubscriptionResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let entry = Entry::Delete(Delete { topic_id, consumer, instance: request.instance });
        let (index, result) = self.groups.propose_indexed(member, "delete", &entry, until).await?;
        let previous_dispatcher = match result {
            ApplyResult::Deleted { previous_dispatcher } => previous_dispatcher,
            ApplyResult::NotFound => return Err(self.reject("delete", not_found())),
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.record_proposal("delete", "deleted");
        Ok(DeleteSubscriptionResponse {
            index,
            previous_dispatcher: previous_dispatcher.as_ref().map(convert::to_dispatcher),
        })
    }

    /// Returns the lowest position of each topic. The read is linearizable, so it includes every subscription
    /// that existed when the call began.
    async fn lowest_positions(
        &self,
        request: LowestPositionsRequest,
        until: Instant,
    ) -> Result<LowestPositionsResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        if request.topic_ids.len() > POSITION_QUERIES_MAX {
            let problem = format!("are {}, at most {POSITION_QUERIES_MAX}", request.topic_ids.len());
            return Err(status::invalid("topic_ids", problem));
        }
        let member = self.groups.get(GroupId::from_u32(request.group).ok_or(Malformed("group"))?)?;
        member.group.confirm(until).await.map_err(|error| error::propose(&error))?;
        let positions = member.state.read();
        let lowest = |topic_id: u64| {
            let lowest = positions.lowest_position(TopicId(topic_id));
            LowestPosition { topic_id, no_subscriptions: lowest.is_none(), position: lowest.unwrap_or(0) }
        };
        Ok(LowestPositionsResponse { topics: request.topic_ids.into_iter().map(lowest).collect() })
    }

    async fn list(&self, request: PositionListRequest) -> Result<PositionListResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let id = GroupId::from_u32(request.group).ok_or(Malformed("group"))?;
        let member = self.groups.get(id)?;
        member.catch_up(request.min_index).await?;
        let topic = if request.topic.is_empty() { None } else { Some(convert::topic(request.topic)?) };
        let consumer =
            if request.consumer.is_empty() { None } else { Some(convert::consumer(request.consumer)?) };
        let after = if request.after_topic.is_empty() {
            None
        } else {
            Some((convert::topic(request.after_topic)?, convert::consumer(request.after_consumer)?))
        };
        let limit = usize::try_from(request.limit).unwrap_or(PAGE_SIZE_MAX).clamp(1, PAGE_SIZE_MAX);
        let positions = member.state.read();
        let page = positions.page(topic.as_ref(), consumer.as_ref(), after, limit);
        let subscriptions = page.subscriptions.into_iter().map(convert::encode_summary).collect();
        let more = page.next_after.is_some();
        let (scanned_topic, scanned_consumer) =
            page.next_after.map(|(topic, consumer)| (topic.into(), consumer.into())).unwrap_or_default();
        Ok(PositionListResponse { subscriptions, more, scanned_topic, scanned_consumer })
    }

    /// Counts a rejected proposal and returns `error`.
    fn reject(&self, call: &'static str, error: Status) -> Status {
        self.groups.metrics.record_proposal(call, "rejected");
        error
    }
}

fn options_differ(existing: &trunkline_delivery::position::Subscription) -> Status {
    let options = convert::describe_options(&existing.options);
    let message = format!(
        "consumer {} is subscribed to topic {} already, with other options: {options}",
        existing.consumer, existing.topic
    );
    status::failed_precondition(reason::OPTIONS_DIFFER, message)
}

fn not_found() -> Status {
    status::not_found("there is no such subscription")
}

fn unexpected(result: &ApplyResult) -> Status {
    Status::internal(format!("the state machine returned an unexpected result: {result:?}"))
}
