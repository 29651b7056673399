//! Reads the parts of a stored subscription that its dispatcher and other calls need.

use trunkline_delivery::dispatcher::Policy;
use trunkline_delivery::position::History;
use trunkline_types::TopicName;
use trunkline_wire::internal::{PartitionProgress, StoredSubscription};

use crate::error::PopError;

/// Returns a subscription's history in one partition. An entry of a listing has none.
pub(crate) fn history(progress: &PartitionProgress) -> Result<History, PopError> {
    History::from_message(progress.history.as_ref()).ok_or(PopError::MalformedResponse("history"))
}

/// Returns the subscription's dead letter topic, if it has one.
pub(crate) fn dead_letter_topic(subscription: &StoredSubscription) -> Option<TopicName> {
    subscription.options.as_ref()?.dead_letter_topic()
}

/// Returns the options that a dispatcher enforces.
pub(crate) fn policy(subscription: &StoredSubscription) -> Policy {
    subscription.options.as_deref().map(Policy::from).unwrap_or_default()
}
