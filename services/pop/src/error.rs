//! The errors of the pop service, and their gRPC statuses.

use std::time::Duration;

use thiserror::Error;
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Status};
use trunkline_delivery::dispatcher::{AckRejection, ExpiredTokens, PopRejection, unpack};
use trunkline_frontend::access::{PermissionDenied, QuotaExceeded, topic_denial};
use trunkline_position::filter::FilterError;
use trunkline_rpc::Authentication;
use trunkline_types::access::TopicPrefix;
use trunkline_types::{ConsumerGroupName, ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::convert::Malformed;

/// The suggested delay after [`AccessError::SubscriptionQuota`].
const SUBSCRIPTION_QUOTA_DELAY: Duration = Duration::from_secs(60);
/// The `ErrorInfo` metadata key of `DELIVERY_EXPIRED` that lists the indexes of the expired tokens.
const EXPIRED: &str = "expired";
/// Like [`EXPIRED`], for the tokens whose extension has failed with `PROCESSING_TIME_EXCEEDED`.
const EXCEEDED: &str = "exceeded";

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
/// The suggested delay after [`PopError::ConsumerGroupsFull`] or [`PopError::TransactionalIdsFull`].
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
    #[error(
        "the transactional IDs that were used in the last 15 minutes have reached their quota or their size limit; reuse \
         them, or see `trunkline quota set --transactional-ids`"
    )]
    TransactionalIdsFull,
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
        "webhooks are off, because the server setting pop.webhook-allow is empty; see docs/guides/webhooks.md"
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
        "this datacenter is cut off from the others, and cannot deliver current messages; use another datacenter, or retry later"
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
    #[error("message {} has no intact copy on a replica or in the archive", unpack(*.0))]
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
            PopRejection::CutOff => Self::CutOff,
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
            Self::ConsumerGroupsFull | Self::TransactionalIdsFull => {
                status::quota_exceeded(message, FULL_DELAY)
            }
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

/// The reason why the access policy rejects a call.
#[derive(Debug, Error)]
pub(crate) enum AccessError {
    #[error(transparent)]
    Denied(Box<PermissionDenied>),
    /// The message does not name the topic, because the caller did not.
    #[error(
        "{0} does not have the consume or manage permission on the topic of {1}; see `trunkline acl grant`"
    )]
    GlobalNameDenied(Authentication, ConsumerName),
    /// The permission was revoked during the call, which may have had an effect.
    #[error(transparent)]
    Revoked(Box<PermissionDenied>),
    #[error(
        "{} has the {} permission on topic {} only through an identity group; dead letters and webhooks outlast its \
         token, so they need a grant to the principal itself; see `trunkline acl grant`",
        .0.caller, .0.permission, .0.topic
    )]
    NoOwnGrant(Box<PermissionDenied>),
    #[error("the credential with which {0} set it is revoked")]
    CredentialRevoked(String),
    #[error("it has no owner, because it was set without authentication")]
    NoOwner,
    #[error(
        "{0} owns the dead-letter policy, and may not push to its new topic; grant that, or add --take-ownership to \
         `trunkline subscriptions update`"
    )]
    OwnerMayNotPush(Authentication),
    #[error(
        "the subscription {1} belongs to other principals than {0}; choose another consumer name, or have all principals that \
         share it listed with `trunkline subscriptions update --principal A --principal B`"
    )]
    OthersSubscription(Authentication, ConsumerName),
    #[error("{0} does not have a permission on any topic; see `trunkline acl grant`")]
    NoGrants(Authentication),
    #[error("{0} does not have the group permission on any consumer group; see `trunkline acl grant`")]
    NoConsumerGroupGrants(Authentication),
    #[error(transparent)]
    QuotaExceeded(Box<QuotaExceeded>),
    #[error(
        "the topics with the prefix \"{prefix}\" have reached their quota of {limit} subscriptions; delete a \
         subscription, or see `trunkline quota set`"
    )]
    SubscriptionQuota { prefix: TopicPrefix, limit: u64 },
}

impl AccessError {
    fn to_status(&self) -> Status {
        let message = self.to_string();
        match self {
            Self::Denied(denied) | Self::NoOwnGrant(denied) => topic_denial(&denied.topic, message),
            Self::NoGrants(_)
            | Self::NoConsumerGroupGrants(_)
            | Self::GlobalNameDenied(..)
            | Self::OthersSubscription(..)
            | Self::CredentialRevoked(_)
            | Self::NoOwner
            | Self::OwnerMayNotPush(_) => status::permission_denied(message),
            Self::Revoked(denied) => status::maybe_stored(&topic_denial(&denied.topic, message)),
            Self::QuotaExceeded(exceeded) => QuotaExceeded::clone(exceeded).into(),
            Self::SubscriptionQuota { .. } => status::quota_exceeded(message, SUBSCRIPTION_QUOTA_DELAY),
        }
    }
}

/// The reason why messages were not delivered, or tokens were not accepted.
///
/// The errors that are specific to Pop, Ack, Nack, Release and ExtendDeadline.
#[derive(Debug, Error)]
pub(crate) enum DeliveryError {
    #[error("a newer Pop with the same client ID replaced this one; send one Pop at a time per client ID")]
    Replaced,
    #[error(
        "{count} ack tokens have expired (first: tokens[{first}], message {id}): the message was redelivered or already \
         acknowledged, the subscription was moved by a seek or re-created, or another principal received the token. \
         The other tokens were accepted",
        count = .0.indexes.len(),
        first = .0.indexes[0],
        id = unpack(.0.id)
    )]
    TokensExpired(ExpiredTokens),
    /// Like [`Self::TokensExpired`], for one token of a Consume stream.
    #[error(
        "the token is no longer valid: its message was delivered again or acknowledged, the subscription was moved \
         by a seek or re-created, or another principal received the token; do not retry"
    )]
    TokenExpired,
    /// Holds indexes of tokens. Both lists are empty in the error for one token of a Consume stream.
    #[error(
        "the ack deadline was extended only up to the subscription's processing_time_max; acknowledge the message \
         before then, or raise that option"
    )]
    ProcessingTimeExceeded { exceeded: Vec<usize>, expired: Vec<usize> },
    /// Holds the name of the field with the token. The call had no effect.
    #[error(
        "{0} belongs to another subscription, or to a topic that was deleted and re-created: its message can no \
         longer be acknowledged; discard this token"
    )]
    ForeignToken(String),
    /// Holds the index of the token. The Pop had no effect.
    #[error("ack_tokens[{0}] was received by another principal, or has been altered; discard this token")]
    OtherPrincipalsToken(usize),
    #[error(
        "a commit must succeed before more messages are delivered, and no quorum of the subscription's position \
         group could be reached within the deadline"
    )]
    PopUncommitted,
    #[error(
        "the acknowledgement or delay was not committed within the deadline; it may still be committed, and a \
         retry is safe"
    )]
    AckUncommitted,
    #[error(
        "an ack takes effect only after the earlier messages of its key are acknowledged; acknowledge those, and retry"
    )]
    AckOutOfOrder,
}

impl DeliveryError {
    fn to_status(&self) -> Status {
        let message = self.to_string();
        match self {
            Self::Replaced => status::failed_precondition(reason::REPLACED, message),
            Self::TokensExpired(expired) => with_indexes(
                status::failed_precondition(reason::DELIVERY_EXPIRED, message),
                EXPIRED,
                &expired.indexes,
            ),
            Self::ProcessingTimeExceeded { exceeded, expired } => {
                let error = status::failed_precondition(reason::PROCESSING_TIME_EXCEEDED, message);
                with_indexes(with_indexes(error, EXCEEDED, exceeded), EXPIRED, expired)
            }
            Self::TokenExpired | Self::ForeignToken(_) | Self::OtherPrincipalsToken(_) => {
                status::failed_precondition(reason::DELIVERY_EXPIRED, message)
            }
            Self::PopUncommitted | Self::AckUncommitted => status::unavailable(reason::NO_QUORUM, message),
            Self::AckOutOfOrder => status::unavailable(reason::ACK_OUT_OF_ORDER, message),
        }
    }
}

/// Splits the error of a call with `count` tokens into errors for single tokens, each with the indexes of the tokens
/// that it applies to, in ascending order. The original error may list every rejected token, so repeating it for
/// each of them would exceed 4 MiB.
pub(crate) fn by_token(error: Status, count: usize) -> Vec<(Status, Vec<usize>)> {
    let listed = |key, single: DeliveryError| {
        let indexes = status::metadata_of(&error, key)?;
        Some((single.to_status(), indexes.split(',').filter_map(|index| index.parse().ok()).collect()))
    };
    let exceeded = DeliveryError::ProcessingTimeExceeded { exceeded: Vec::new(), expired: Vec::new() };
    let errors = Vec::from_iter(
        listed(EXPIRED, DeliveryError::TokenExpired).into_iter().chain(listed(EXCEEDED, exceeded)),
    );
    if errors.is_empty() { vec![(error, (0..count).collect())] } else { errors }
}

/// Lists `indexes` under `key` in the error's metadata, unless there are none.
fn with_indexes(error: Status, key: &str, indexes: &[usize]) -> Status {
    let indexes: Vec<String> = indexes.iter().map(ToString::to_string).collect();
    if indexes.is_empty() { error } else { status::with_metadata(&error, key, indexes.join(",")) }
}
