//! The errors of the pop service, and their gRPC statuses.

mod access;
mod delivery;

use std::time::Duration;

use thiserror::Error;
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Status};
use trunkline_delivery::dispatcher::{AckRejection, PopRejection, unpack};
use trunkline_delivery::filter::FilterError;
use trunkline_types::{ConsumerGroupName, ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::convert::Malformed;

pub(crate) use access::AccessError;
pub(crate) use delivery::{DeliveryError, by_token};

/// An error that prevents the pop service from starting.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The text names the configuration key and its limit.
    #[error("pop: {0}")]
    Options(&'static str),
    /// An entry of a list of destinations is invalid.
    #[error("pop: {key}: {entry:?} must be {expected}")]
    Destination {
        /// The configuration key.
        key: &'static str,
        /// The invalid entry.
        entry: String,
        /// The valid forms.
        expected: &'static str,
    },
}

const OVERLOAD_DELAY: Duration = Duration::from_millis(250);
/// The suggested delay after [`PopError::ConsumerGroupsFull`].
const FULL_DELAY: Duration = Duration::from_secs(60);

/// The reason why a call failed. Its `Display` text is the message that the client receives.
#[derive(Debug, Error)]
pub(crate) enum PopError {
    #[error("{field} {problem}")]
    Invalid { field: String, problem: String },
    /// A start position is more than one above the topic's last message.
    #[error(
        "{field}.message_id is {id}, the highest message that can be read is {highest}: at most {} is allowed",
        *.highest + 1
    )]
    OutOfRange { field: &'static str, id: MessageId, highest: MessageId },

    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Delivery(#[from] DeliveryError),

    #[error("there is no topic {0}")]
    NoTopic(TopicName),
    #[error("the topic is deleted")]
    TopicDeleted,
    /// A reader passed the ID of a deleted topic. Its message IDs do not apply to the re-created topic.
    #[error("topic {0} with ID {id} was deleted and the topic was re-created", id = .1.0)]
    TopicRecreated(TopicName, TopicId),
    #[error("there is no message {0}")]
    NoMessage(MessageId),
    /// A call that describes or changes a subscription did not find it.
    #[error("consumer {1} is not subscribed to topic {0}")]
    NoSubscription(TopicName, ConsumerName),
    #[error("no subscription has the global consumer name {0}")]
    NoGlobalName(ConsumerName),
    #[error("there is no consumer group \"{0}\"")]
    NoConsumerGroup(ConsumerGroupName),
    #[error(
        "the offsets would exceed a size limit of consumer groups; remove unused ones with \
         `trunkline consumer-groups delete` or `delete-offsets`"
    )]
    ConsumerGroupsFull,
    /// A call that receives or settles messages needs a subscription first.
    #[error(
        "consumer {1} is not subscribed to topic {0}: call Subscribe(topic = \"{0}\", consumer = \"{1}\") first, \
         on the command line `trunkline subscribe {0} {1}`"
    )]
    NotSubscribed(TopicName, ConsumerName),
    #[error(
        "topic {0} is not being restored: its restore is complete, or it was created without BeginRestore"
    )]
    NotRestoring(TopicName),
    #[error("topic {0} is not compacted, so its keys have no index; set its cleanup_policy, or use Read")]
    NotCompacted(TopicName),
    #[error("topic {0} is compacted, and accepts neither dead letters nor redriven messages")]
    Compacted(TopicName),
    /// A Subscribe has stated an option that the existing subscription does not have. Holds the message.
    #[error("{0}")]
    OptionsDiffer(String),
    /// A voter or a store is behind. Holds the name of the data.
    #[error("the {0} are not up to date in this datacenter; retry, or use another datacenter")]
    Stale(&'static str),
    /// A change lost too many races with concurrent changes. The call had no effect.
    #[error("the subscription is being changed concurrently; retry")]
    Contended,
    /// Holds the limit.
    #[error(
        "the subscription has not passed the messages of its {0} earlier filters, which is the limit; \
         let it catch up, or set filter_from to an earlier message"
    )]
    TooManyFilters(usize),
    #[error(
        "the subscription's messages go to a webhook; use another subscription, or remove the webhook with \
         `trunkline subscriptions update --no-webhook`"
    )]
    HasWebhook,
    #[error(
        "webhooks are off, because the server setting pop.webhook-allow is empty; `trunkline dev` has the flag \
         --allow-webhooks"
    )]
    WebhooksOff,
    /// Holds the destination, and the key of the setting that excludes it.
    #[error("the server setting {1} does not allow webhooks to {0}")]
    DestinationNotAllowed(String, &'static str),

    #[error("this pop server is shutting down, or its datacenter has been removed: try another")]
    Draining,
    /// A bounded queue is full. Holds the message.
    #[error("{0}")]
    Overloaded(&'static str),
    /// The client's connection has used up its share of the response budget.
    #[error(
        "too many responses on this connection are unread (server setting clients.response-bytes-max); retry later"
    )]
    ConnectionFull,
    #[error(
        "this pop server has reached pop.subscriptions-max, or the principal its share of it; use another server, or \
         raise the limit"
    )]
    TooManySubscriptions,

    #[error(
        "this datacenter is cut off from the others, and receives no new messages; use another datacenter, or retry later"
    )]
    CutOff,
    /// The message names no node, because the client did not choose one.
    #[error("no replica is reachable; retry, or use another datacenter")]
    NoReplicaReachable,
    #[error("no store of the topic could be reached within the deadline")]
    StoresUnreachable,
    #[error("no store could be read within the deadline")]
    StoresUnreadable,
    #[error("{0} could not be reached or replaced within the deadline")]
    OwnerUnreachable(&'static str),
    /// The call may have been executed.
    #[error("{0} did not respond within the deadline")]
    OwnerTimedOut(&'static str),
    /// Holds the ID, which may be packed.
    #[error("message {} has no intact copy on any replica", unpack(*.0))]
    Corrupt(MessageId),

    #[error("the client has disconnected")]
    ClientDisconnected,
    #[error("the client has stopped reading")]
    ClientStalled,
    /// Another pop server sent an invalid request.
    #[error(transparent)]
    MalformedRequest(#[from] Malformed),
    /// Another node sent a response in which this field is missing or invalid.
    #[error("malformed message: {0}")]
    MalformedResponse(&'static str),
    #[error("the subscription's filter {0}; a newer pop server may have created it, so upgrade this one")]
    StoredFilter(FilterError),
    #[error(
        "the subscription has options that this pop server does not know, and that an update would remove; upgrade it"
    )]
    UnknownOptions,
    /// The status of a failed call to another node, or of a failed stream. It is passed on unchanged.
    #[error(transparent)]
    Rpc(#[from] Status),
}

/// Returns the error for an invalid request field. `problem` continues a sentence that starts with the field's
/// name.
pub(crate) fn invalid(field: impl Into<String>, problem: impl Into<String>) -> PopError {
    PopError::Invalid { field: field.into(), problem: problem.into() }
}

impl PopError {
    /// Converts a dispatcher's rejection of a Pop. Returns `None` if another server is now the dispatcher.
    pub(crate) fn from_pop_rejection(rejection: PopRejection) -> Option<Self> {
        Some(match rejection {
            PopRejection::Replaced => DeliveryError::Replaced.into(),
            PopRejection::Uncommitted => DeliveryError::PopUncommitted.into(),
            PopRejection::Unreadable => Self::StoresUnreadable,
            PopRejection::Corrupt(id) => Self::Corrupt(id),
            PopRejection::TooManyWaiting => {
                Self::Overloaded("too many pops are waiting on this subscription")
            }
            PopRejection::NotDispatcher => return None,
        })
    }

    /// Like [`Self::from_pop_rejection`], for an ack, nack, release or deadline extension.
    pub(crate) fn from_ack_rejection(rejection: AckRejection) -> Option<Self> {
        Some(match rejection {
            AckRejection::Expired(expired) => DeliveryError::TokensExpired(expired).into(),
            AckRejection::ProcessingTimeExceeded { exceeded, expired } => {
                DeliveryError::ProcessingTimeExceeded { exceeded, expired }.into()
            }
            AckRejection::Uncommitted => DeliveryError::AckUncommitted.into(),
            AckRejection::OutOfOrder => DeliveryError::AckOutOfOrder.into(),
            AckRejection::TooManyWaiting => {
                Self::Overloaded("too many acks are waiting on this subscription")
            }
            AckRejection::NotDispatcher => return None,
        })
    }

    /// Returns whether an outdated topic ID could have caused the error.
    pub(crate) fn suggests_stale_topic_id(&self) -> bool {
        match self {
            Self::NotSubscribed(..)
            | Self::Delivery(DeliveryError::TokensExpired(_) | DeliveryError::ForeignToken(_)) => true,
            _ => self.is_rpc_with(reason::NOT_SUBSCRIBED) || self.is_rpc_with(reason::DELIVERY_EXPIRED),
        }
    }

    /// Returns whether another node has rejected a call with `reason`.
    pub(crate) fn is_rpc_with(&self, reason: &str) -> bool {
        matches!(self, Self::Rpc(error) if status::reason_of(error).as_deref() == Some(reason))
    }

    /// Returns the gRPC code that the client receives.
    pub(crate) fn code(&self) -> Code {
        self.to_status().code()
    }

    /// Returns the status that the client receives.
    pub(crate) fn to_status(&self) -> Status {
        let message = self.to_string();
        match self {
            Self::Invalid { field, problem } => status::invalid(field, problem),
            Self::OutOfRange { .. } => Status::out_of_range(message),
            Self::Access(error) => error.to_status(),
            Self::Delivery(error) => error.to_status(),
            Self::NoTopic(_)
            | Self::TopicDeleted
            | Self::TopicRecreated(..)
            | Self::NoMessage(_)
            | Self::NoGlobalName(_)
            | Self::NoConsumerGroup(_)
            | Self::NoSubscription(..) => status::not_found(message),
            Self::ConsumerGroupsFull => status::quota_exceeded(message, FULL_DELAY),
            Self::NotSubscribed(..) => status::failed_precondition(reason::NOT_SUBSCRIBED, message),
            Self::OptionsDiffer(_) => status::failed_precondition(reason::OPTIONS_DIFFER, message),
            Self::HasWebhook => status::failed_precondition(reason::HAS_WEBHOOK, message),
            Self::NotRestoring(_)
            | Self::NotCompacted(_)
            | Self::Compacted(_)
            | Self::TooManyFilters(_)
            | Self::WebhooksOff
            | Self::DestinationNotAllowed(..) => status::failed_precondition(reason::REFUSED, message),
            Self::Contended | Self::Stale(_) => status::unavailable(reason::STALE, message),
            Self::Draining => status::not_stored(&status::unavailable(reason::DRAINING, message)),
            Self::Overloaded(_) | Self::ConnectionFull => status::overloaded(message, OVERLOAD_DELAY),
            // `UNAVAILABLE` makes clients retry at another server instead of waiting for this one.
            Self::TooManySubscriptions => status::unavailable(reason::OVERLOADED, message),
            Self::CutOff => status::unavailable(reason::CUT_OFF, message),
            Self::NoReplicaReachable
            | Self::StoresUnreachable
            | Self::StoresUnreadable
            | Self::OwnerUnreachable(_)
            | Self::OwnerTimedOut(_) => status::unavailable(reason::UNREACHABLE, message),
            Self::Corrupt(_) => Status::data_loss(message),
            Self::ClientDisconnected | Self::ClientStalled => Status::cancelled(message),
            Self::MalformedRequest(malformed) => (*malformed).into(),
            Self::MalformedResponse(_) | Self::StoredFilter(_) | Self::UnknownOptions => {
                Status::internal(message)
            }
            Self::Rpc(error) => error.clone(),
        }
    }
}

impl From<PopError> for Status {
    fn from(error: PopError) -> Self {
        error.to_status()
    }
}
