//! The errors that are specific to Pop, Ack, Nack, Release and ExtendDeadline.

use thiserror::Error;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_delivery::dispatcher::{ExpiredTokens, unpack};

/// The `ErrorInfo` metadata key of `DELIVERY_EXPIRED` that lists the indexes of the expired tokens.
const EXPIRED: &str = "expired";
/// Like [`EXPIRED`], for the tokens whose extension has failed with `PROCESSING_TIME_EXCEEDED`.
const EXCEEDED: &str = "exceeded";

/// The reason why messages were not delivered, or tokens were not accepted.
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
    pub(super) fn to_status(&self) -> Status {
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
