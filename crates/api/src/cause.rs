//! The cause of a failed call as a type. A gateway matches on it to choose the error of its own protocol.

use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trunkline_types::PartitionCount;

use crate::status::reason;

/// The content of an error's `google.rpc` details. The variants are named after the constants in [`reason`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A field of the request is invalid.
    Invalid {
        /// The path of the field, such as `options.retry.max` or `messages[3].key`.
        field: String,
        /// The rest of a sentence that starts with the field's name, such as "must not be empty".
        problem: String,
    },
    /// The subscription does not exist.
    NotSubscribed,
    /// The subscription's messages go to a webhook.
    HasWebhook,
    /// The tokens at these indexes of the request have expired, and the others were applied. With `None`, the call has
    /// had no effect.
    DeliveryExpired(Option<Vec<usize>>),
    /// An ack deadline has reached its limit. The tokens at these indexes of the request have expired.
    ProcessingTimeExceeded(Vec<usize>),
    /// The topic or subscription exists with other options.
    OptionsDiffer,
    /// The request names no partition, or one that does not exist. The topic has this many.
    WrongPartition(PartitionCount),
    /// The call relied on outdated state.
    Stale,
    /// The server is shutting down.
    Draining,
    /// The server's datacenter is cut off from the others, and receives no new messages.
    CutOff,
    /// The principal or the topic prefix has reached a quota.
    QuotaExceeded,
    /// A push to a compacted topic was discarded, because one through another store came first. Also a batch whose
    /// transaction has ended.
    WriteConflict,
    /// Any other error.
    Other,
}

impl Cause {
    /// Returns the cause of `error`. It does not depend on the error's message.
    pub fn of(error: &Status) -> Self {
        let details = error.get_error_details();
        let Some(info) = details.error_info() else { return Self::Other };
        let indexes = |list: &String| list.split(',').filter_map(|index| index.parse().ok()).collect();
        let expired: Option<Vec<usize>> = info.metadata.get("expired").map(indexes);
        let violation = details.bad_request().and_then(|request| request.field_violations.first());
        match (info.reason.as_str(), violation) {
            (reason::INVALID, Some(violation)) if error.code() == Code::InvalidArgument => {
                Self::Invalid { field: violation.field.clone(), problem: violation.description.clone() }
            }
            (reason::NOT_SUBSCRIBED, _) => Self::NotSubscribed,
            (reason::HAS_WEBHOOK, _) => Self::HasWebhook,
            (reason::DELIVERY_EXPIRED, _) => Self::DeliveryExpired(expired),
            (reason::PROCESSING_TIME_EXCEEDED, _) => {
                Self::ProcessingTimeExceeded(expired.unwrap_or_default())
            }
            (reason::OPTIONS_DIFFER, _) => Self::OptionsDiffer,
            (reason::WRONG_PARTITION, _) => {
                let count = info.metadata.get("partitions").and_then(|count| count.parse().ok());
                count.and_then(PartitionCount::new).map_or(Self::Other, Self::WrongPartition)
            }
            (reason::STALE, _) => Self::Stale,
            (reason::DRAINING, _) => Self::Draining,
            (reason::CUT_OFF, _) => Self::CutOff,
            (reason::QUOTA_EXCEEDED, _) => Self::QuotaExceeded,
            (reason::WRITE_CONFLICT, _) => Self::WriteConflict,
            _ => Self::Other,
        }
    }
}
