//! The errors of permission checks and quotas.

use std::time::Duration;

use thiserror::Error;
use trunkline_api::{Status, status};
use trunkline_cluster::access::{PermissionDenied, QuotaExceeded, topic_denial};
use trunkline_rpc::Authentication;
use trunkline_types::ConsumerName;
use trunkline_types::access::TopicPrefix;

/// The suggested delay after [`AccessError::SubscriptionQuota`].
const SUBSCRIPTION_QUOTA_DELAY: Duration = Duration::from_secs(60);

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
    #[error(
        "{0} owns the dead-letter policy, and may not push to its new topic; grant that, or add --take-ownership to \
         `trunkline subscriptions update`"
    )]
    OwnerMayNotPush(Authentication),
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
    pub(super) fn to_status(&self) -> Status {
        let message = self.to_string();
        match self {
            Self::Denied(denied) | Self::NoOwnGrant(denied) => topic_denial(&denied.topic, message),
            Self::NoGrants(_)
            | Self::NoConsumerGroupGrants(_)
            | Self::GlobalNameDenied(..)
            | Self::CredentialRevoked(_)
            | Self::OwnerMayNotPush(_) => status::permission_denied(message),
            Self::Revoked(denied) => status::maybe_stored(&topic_denial(&denied.topic, message)),
            Self::QuotaExceeded(exceeded) => QuotaExceeded::clone(exceeded).into(),
            Self::SubscriptionQuota { .. } => status::quota_exceeded(message, SUBSCRIPTION_QUOTA_DELAY),
        }
    }
}
