//! The RPC handlers that create, update, delete, find and list topics.

mod update;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ordering::group::{ApplyResult, Entry, Topic, agreed_clock};
use trunkline_types::limits::{PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use trunkline_types::{TopicId, TopicName};
use trunkline_wire::internal::{
    OrderCreateTopicRequest, OrderCreateTopicResponse, OrderDeleteTopicRequest, OrderDeleteTopicResponse,
    OrderFindTopicRequest, OrderFindTopicResponse, OrderListTopicsRequest, OrderListTopicsResponse,
    OrderUpdateTopicRequest, OrderUpdateTopicResponse,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Message as _, Status, v1};

use crate::convert::{options_bytes, retention, topic, topic_message};
use crate::member::Member;
use crate::voter::Voter;

/// Number of attempts at a deletion, which is retried if the topic was deleted concurrently and may have been
/// created again.
const DELETE_ATTEMPTS: usize = 3;
/// Number of attempts at an update, which is retried if it conflicts with another change.
const UPDATE_ATTEMPTS: usize = 5;
/// Maximum wait for this voter to apply a creation that the leader has committed.
const APPLY_WAIT: Duration = Duration::from_millis(200);

/// Creates a topic, or returns the existing one.
///
/// # Errors
/// - `INVALID_ARGUMENT` if the name or the options are invalid.
/// - `ALREADY_EXISTS` if the topic exists with different options, unless the creation is automatic.
/// - `RESOURCE_EXHAUSTED` if the group has the maximum number of topics.
/// - `UNAVAILABLE` if there is no quorum. The topic may or may not have been created.
pub(crate) async fn create(
    voter: Arc<Voter>,
    deadline: Instant,
    request: OrderCreateTopicRequest,
) -> Result<OrderCreateTopicResponse, Status> {
    let member = member_for_topic(&voter, &request.name)?;
    let options = request.options.unwrap_or_default();
    check_options(&options)?;
    let (retention, options) = (retention(&options), options_bytes(&options));
    // Returns the result that follows from this voter's state, or `None` if an entry must be committed.
    let without_entry = || {
        member.read(|state| match state.topics().find(&request.name) {
            Some(topic) => {
                let existing =
                    ApplyResult::Topic { id: topic.id, options: topic.options.to_vec(), created: false };
                Some((state.applied(), existing))
            }
            None if state.topics().len() >= voter.options.topics_per_group_max => {
                Some((state.applied(), ApplyResult::TooManyTopics))
            }
            None => None,
        })
    };
    let mut known = without_entry();
    if known.is_some() {
        // This voter may not have applied a deletion that has already been acknowledged.
        member.confirm(deadline).await?;
        known = without_entry();
    }
    let (index, answer) = match known {
        Some(result) => result,
        None => {
            let (name, options) = (request.name.clone(), options.clone());
            member.commit(&Entry::CreateTopic { name, options, retention }, deadline).await?
        }
    };
    // An automatic creation skips `AwaitVisible`, so wait here to let other servers list the topic. The topic exists
    // even if this voter is too far behind.
    let _ = member.wait_applied(index, deadline.min(Instant::now() + APPLY_WAIT)).await;
    match answer {
        ApplyResult::Topic { options: existing_options, created: false, .. }
            if !request.automatic && existing_options != options =>
        {
            Err(status::already_exists(format!("topic {:?} exists with other options", request.name)))
        }
        ApplyResult::Topic { id, options, created } => Ok(OrderCreateTopicResponse {
            topic: Some(topic_message(id, &request.name, &options)),
            created,
            group: member.id().to_u32(),
            index,
        }),
        ApplyResult::TooManyTopics => Err(too_many_topics()),
        other => Err(Status::internal(format!("unexpected result of a topic creation: {other:?}"))),
    }
}

/// Changes the options of a topic that the update mask lists.
///
/// # Errors
/// - `NOT_FOUND` if the topic does not exist.
/// - `INVALID_ARGUMENT` if the resulting options are invalid, or the mask has an unknown name.
/// - `UNAVAILABLE` if there is no quorum, or every attempt conflicted with another change. Without a quorum,
///   the update may still take effect.
pub(crate) async fn update(
    voter: Arc<Voter>,
    deadline: Instant,
    request: OrderUpdateTopicRequest,
) -> Result<OrderUpdateTopicResponse, Status> {
    let member = member_for_topic(&voter, &request.name)?;
    let requested = request.options.unwrap_or_default();
    let find = || {
        member.read(|state| {
            let found = state.topics().find(&request.name)?;
            Some((
                found.id,
                found.config_index,
                v1::TopicOptions::decode(&found.options[..]).unwrap_or_default(),
            ))
        })
    };
    for _ in 0..UPDATE_ATTEMPTS {
        if find().is_none() {
            member.confirm(deadline).await?;
        }
        let Some((topic, configured, current)) = find() else {
            return Err(status::not_found(format!("there is no topic {}", request.name)));
        };
        let merged = update::merge(current, &requested, &request.update_mask)?;
        check_options(&merged)?;
        let (retention, options) = (retention(&merged), options_bytes(&merged));
        let entry = Entry::ConfigureTopic { topic, config_index: configured, options, retention };
        let (index, result) = member.commit(&entry, deadline).await?;
        if let ApplyResult::Configured { id, options, accepted: true } = result {
            let topic = Some(topic_message(id, &request.name, &options));
            let (age_ms, now_ms) = (retention.max_age_ms(), member.view.retention_ms());
            let expired = member.read(|state| Some(state.topics().get(id)?.older_than(age_ms, now_ms)));
            let expired_below =
                expired.filter(|_| update::sets_age(&request.update_mask)).unwrap_or_default().0;
            return Ok(OrderUpdateTopicResponse { topic, group: member.id().to_u32(), index, expired_below });
        }
        // The topic was changed or deleted concurrently. Catch up with that before retrying.
        member.wait_applied(index, deadline).await?;
    }
    let message = format!("topic {:?} is being changed concurrently; try again", request.name);
    Err(status::unavailable(reason::STALE, message))
}

/// Deletes a topic. Succeeds with `deleted: false` if it does not exist.
///
/// # Errors
/// `UNAVAILABLE` if there is no quorum. The deletion may still take effect.
pub(crate) async fn delete(
    voter: Arc<Voter>,
    deadline: Instant,
    request: OrderDeleteTopicRequest,
) -> Result<OrderDeleteTopicResponse, Status> {
    let member = member_for_topic(&voter, &request.name)?;
    let group = member.id().to_u32();
    let find = || member.read(|state| state.topics().find(&request.name).map(|topic| topic.id));
    for _ in 0..DELETE_ATTEMPTS {
        let mut found = find();
        if found.is_none() {
            let index = member.confirm(deadline).await?;
            found = find();
            if found.is_none() {
                return Ok(OrderDeleteTopicResponse { deleted: false, group, index });
            }
        }
        let Some(topic) = found else { continue };
        let (index, result) = member.commit(&Entry::DeleteTopic { topic }, deadline).await?;
        if result == ApplyResult::Deleted(true) {
            return Ok(OrderDeleteTopicResponse { deleted: true, group, index });
        }
        // The topic was deleted concurrently. Catch up, because it may have been created again.
        member.wait_applied(index, deadline).await?;
    }
    let message = format!("topic {:?} is being created and deleted concurrently; try again", request.name);
    Err(status::unavailable(reason::STALE, message))
}

/// Looks up a topic by name, or by ID if the name is empty. The read is linearizable if `request.confirmed`
/// is set.
///
/// # Errors
/// `UNAVAILABLE` if a confirmed read cannot reach the leader.
pub(crate) async fn find(
    voter: Arc<Voter>,
    deadline: Instant,
    request: OrderFindTopicRequest,
) -> Result<OrderFindTopicResponse, Status> {
    let id = TopicId(request.topic_id);
    let member = if request.name.is_empty() {
        voter.member(voter.ctx.map().ordering_group(id.bucket()))?.clone()
    } else {
        member_for_topic(&voter, &request.name)?
    };
    if request.confirmed {
        member.confirm(deadline).await?;
    }
    let found = |existing: Option<&Topic>| OrderFindTopicResponse {
        found: existing.is_some(),
        topic: existing.map(topic),
        next_id: existing.map_or(0, |existing| existing.next_id.0),
        ..OrderFindTopicResponse::default()
    };
    let clocks = voter.clocks.estimates(voter.ctx.process.wall_clock_ms());
    Ok(member.read(|state| {
        let commit_time_ms = state.time().commit_ms.max(agreed_clock(clocks));
        let response = match request.name.as_str() {
            "" => {
                let deleted = state.topics().was_deleted(id);
                OrderFindTopicResponse { deleted, ..found(state.topics().get(id)) }
            }
            name => found(state.topics().find(name)),
        };
        OrderFindTopicResponse { commit_time_ms, index: state.applied(), ..response }
    }))
}

/// Returns one page of a group's topics, once this voter has applied index `request.at_least`.
///
/// # Errors
/// `UNAVAILABLE` if this voter does not reach that index before the deadline.
pub(crate) async fn list(
    voter: Arc<Voter>,
    deadline: Instant,
    request: OrderListTopicsRequest,
) -> Result<OrderListTopicsResponse, Status> {
    let member = voter.member_packed(request.group)?.clone();
    member.wait_applied(request.at_least, deadline).await?;
    let limit = match usize::try_from(request.limit) {
        Ok(0) | Err(_) => PAGE_SIZE_MAX,
        Ok(limit) => limit.min(PAGE_SIZE_MAX),
    };
    let as_of = as_of_ms(&voter, &member);
    let (topics, more) = member.read(|state| {
        let (mut topics, mut bytes) = (Vec::new(), 0);
        for topic in state.topics().list(&request.prefix, &request.after).map(topic) {
            bytes += topic.encoded_len();
            if topics.len() == limit || (bytes > PAGE_BYTES_MAX && !topics.is_empty()) {
                return (topics, true);
            }
            topics.push(topic);
        }
        (topics, false)
    });
    Ok(OrderListTopicsResponse { topics, more, as_of: Some(timestamp(as_of)) })
}

/// Returns a wall clock time, in milliseconds, up to which this voter's state is current.
///
/// That is the present on the leader. A follower that has a leader lags by at most the failure timeout. For a
/// voter without a leader, only the time of its last applied entry is known.
fn as_of_ms(voter: &Voter, member: &Member) -> u64 {
    let applied_at = member.view.applied_at_ms.load(Ordering::Relaxed);
    let now = voter.ctx.process.wall_clock_ms();
    let leadership = member.leadership();
    if leadership.is_leader {
        now
    } else if leadership.leader.is_some() {
        applied_at.max(now.saturating_sub(
            u64::try_from(voter.ctx.process.failure_timeout().as_millis()).unwrap_or(u64::MAX),
        ))
    } else {
        applied_at
    }
}

fn timestamp(ms: u64) -> prost_types::Timestamp {
    let nanos = Duration::from_millis(ms % 1_000).subsec_nanos();
    prost_types::Timestamp {
        seconds: i64::try_from(ms / 1_000).unwrap_or(i64::MAX),
        nanos: i32::try_from(nanos).unwrap_or(0),
    }
}

/// Returns the member of the ordering group that owns the topic `name`.
fn member_for_topic(voter: &Voter, name: &str) -> Result<Arc<Member>, Status> {
    let name = TopicName::new(name).map_err(|invalid| status::invalid("topic", invalid.to_string()))?;
    let map = voter.ctx.map();
    voter.member(map.ordering_group(name.bucket(map.buckets))).cloned()
}

/// Validates options again before they are committed, although the push server has already done so.
fn check_options(options: &v1::TopicOptions) -> Result<(), Status> {
    trunkline_wire::check::topic_options(options)
}

fn too_many_topics() -> Status {
    let retry_after = Duration::from_secs(60);
    status::overloaded("the maximum number of topics is reached", retry_after)
}
