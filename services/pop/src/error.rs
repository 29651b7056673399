//! The errors that the pop service returns, and the classification of errors from other nodes.

use std::time::Duration;

use thiserror::Error;
use trunkline_delivery::dispatcher::{AckRejection, ExpiredTokens, PopRejection};
use trunkline_types::{ConsumerName, TopicName};
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

/// An error that prevents the pop service from starting.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The text names the configuration key and its limit.
    #[error("pop: {0}")]
    Options(&'static str),
}

/// The `ErrorInfo` metadata key of `DELIVERY_EXPIRED` that lists the indexes of the expired tokens.
const EXPIRED: &str = "expired";
const OVERLOAD_DELAY: Duration = Duration::from_millis(250);

pub(crate) fn not_subscribed(topic: &TopicName, consumer: &ConsumerName) -> Status {
    let message = format!(
        "consumer {consumer} is not subscribed to topic {topic}: call Subscribe(topic = \"{topic}\", consumer = \
         \"{consumer}\") first, on the command line `trunkline subscribe {topic} {consumer}`"
    );
    status::failed_precondition(reason::NOT_SUBSCRIBED, message)
}

pub(crate) fn no_topic(topic: &TopicName) -> Status {
    status::not_found(format!("there is no topic {topic}"))
}

/// Returns the error for a reader that passed the ID of a deleted topic. Its message IDs do not apply to the
/// re-created topic.
pub(crate) fn topic_recreated(topic: &TopicName, id: u64) -> Status {
    status::not_found(format!("topic {topic} with ID {id} was deleted and the topic was re-created"))
}

pub(crate) fn no_subscription(topic: &TopicName, consumer: &ConsumerName) -> Status {
    status::not_found(format!("consumer {consumer} is not subscribed to topic {topic}"))
}

/// Returns the error for a change that lost too many races with concurrent changes. The call had no effect.
pub(crate) fn contended() -> Status {
    status::unavailable(reason::STALE, "the subscription is being changed concurrently; retry")
}

pub(crate) fn draining() -> Status {
    status::not_stored(&status::unavailable(
        reason::DRAINING,
        "this pop server is shutting down: try another",
    ))
}

pub(crate) fn overloaded(message: &str) -> Status {
    status::overloaded(message.to_owned(), OVERLOAD_DELAY)
}

/// The code is `UNAVAILABLE`, so that clients retry at another server instead of waiting for this one.
pub(crate) fn dispatch_full() -> Status {
    let problem = "this pop server has reached pop.subscriptions-max; use another server, or raise the limit";
    status::unavailable(reason::OVERLOADED, problem)
}

/// Returns `UNAVAILABLE` with the text "`message` within the deadline".
pub(crate) fn timed_out(message: &str) -> Status {
    status::unavailable(reason::UNREACHABLE, format!("{message} within the deadline"))
}

/// Returns the error for a request that no replica responded to. It names no node, because the client did not
/// choose one.
pub(crate) fn no_replica_reachable() -> Status {
    status::unavailable(reason::UNREACHABLE, "no replica is reachable; retry, or use another datacenter")
}

/// Returns the error for a dispatcher that did not respond. The call may have been executed.
pub(crate) fn dispatcher_timed_out() -> Status {
    timed_out("the subscription's dispatcher did not respond")
}

/// Removes the "not stored" guarantee from one node's error, because another node may have executed the
/// request.
pub(crate) fn with_unknown_outcome(error: &Status) -> Status {
    match status::reason_of(error) {
        Some(reason) if status::is_not_stored(error) => status::unavailable(&reason, error.message()),
        _ => error.clone(),
    }
}

/// Converts a dispatcher's rejection of a Pop to a status. Returns `None` if another server is now the
/// dispatcher.
pub(crate) fn pop(rejection: PopRejection) -> Option<Status> {
    Some(match rejection {
        PopRejection::Replaced => {
            let message =
                "a newer Pop with the same client ID replaced this one; send one Pop at a time per client ID";
            status::failed_precondition(reason::REPLACED, message)
        }
        PopRejection::Uncommitted => {
            let message = "a commit must succeed before more messages are delivered, and no quorum of the subscription's position \
                           group could be reached within the deadline";
            status::unavailable(reason::NO_QUORUM, message)
        }
        PopRejection::Unreadable => timed_out("no store could be read"),
        PopRejection::Corrupt(id) => corrupt(id),
        PopRejection::TooManyWaiting => overloaded("too many pops are waiting on this subscription"),
        PopRejection::NotDispatcher => return None,
    })
}

/// Converts a dispatcher's rejection of an ack operation to a status. Returns `None` if another server is now
/// the dispatcher.
pub(crate) fn ack(rejection: AckRejection) -> Option<Status> {
    Some(match rejection {
        AckRejection::Expired(expired) => delivery_expired(&expired),
        AckRejection::Uncommitted => {
            let message = "the acknowledgement was not committed within the deadline; it may still be committed, and a retry is safe";
            status::unavailable(reason::NO_QUORUM, message)
        }
        AckRejection::TooManyWaiting => overloaded("too many acks are waiting on this subscription"),
        AckRejection::NotDispatcher => return None,
    })
}

/// Returns `DELIVERY_EXPIRED`. The details list the indexes of the expired tokens, for example `expired` =
/// "0,3,7".
fn delivery_expired(ExpiredTokens { indexes, id }: &ExpiredTokens) -> Status {
    let (count, first) = (indexes.len(), indexes.first().copied().unwrap_or_default());
    let message = format!(
        "{count} ack tokens have expired (first: tokens[{first}], message {id}): the message was redelivered or already \
         acknowledged, or the subscription was moved by a seek or re-created. The other tokens were accepted"
    );
    let expired = status::failed_precondition(reason::DELIVERY_EXPIRED, message);
    let indexes: Vec<String> = indexes.iter().map(ToString::to_string).collect();
    status::with_metadata(&expired, EXPIRED, indexes.join(","))
}

/// `DELIVERY_EXPIRED` for one token of a Consume stream.
pub(crate) fn token_expired() -> Status {
    let message = "the token is no longer valid: its message was delivered again or acknowledged, or the subscription \
                   was moved by a seek or re-created; do not retry";
    status::failed_precondition(reason::DELIVERY_EXPIRED, message)
}

/// Returns the indexes of the expired tokens in `error`, or `None` if the error applies to the whole call.
pub(crate) fn expired_tokens(error: &Status) -> Option<Vec<usize>> {
    status::metadata_of(error, EXPIRED)?.split(',').map(|index| index.parse().ok()).collect()
}

/// Returns the error for a token of another subscription. `token` is the field name. The call had no effect.
pub(crate) fn foreign_token(token: &str) -> Status {
    let message = format!(
        "{token} belongs to another subscription, or to a topic that was deleted and re-created: its message can no \
         longer be acknowledged; pop without this token"
    );
    status::failed_precondition(reason::DELIVERY_EXPIRED, message)
}

pub(crate) fn corrupt(id: u64) -> Status {
    Status::data_loss(format!("message {id} has no intact copy on any replica"))
}

/// Returns whether another node might succeed, because the error concerns the connection or the node's state
/// and not the request.
pub(crate) fn is_retryable_elsewhere(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Unknown
        | Code::Unimplemented => true,
        Code::FailedPrecondition => status::reason_of(status).as_deref() == Some(reason::STALE),
        _ => false,
    }
}

/// Returns whether the error gives no evidence that the node is alive.
pub(crate) fn is_unreachable(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => status::reason_of(status).is_none_or(|code| code == reason::UNREACHABLE),
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => true,
        _ => false,
    }
}
