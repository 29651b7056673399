//! The errors of the subscription-position service, and their gRPC statuses.

use std::time::Duration;

use thiserror::Error;
use trunkline_ports::{ConsensusError, ProposeError};
use trunkline_types::GroupId;
use trunkline_wire::Status;
use trunkline_wire::status::{self, reason};

/// An error that prevents the service from starting.
#[derive(Debug, Error)]
pub enum StartError {
    /// A Raft group failed to start.
    #[error("{group} cannot be started")]
    Group {
        /// The group that failed.
        group: GroupId,
        /// The error from the consensus layer.
        #[source]
        source: ConsensusError,
    },
}

/// The retry delay that is suggested to a caller during overload.
const OVERLOAD_DELAY: Duration = Duration::from_millis(200);

/// Converts a failed proposal to a status. It is marked "not stored" only if the entry certainly was not
/// committed (I9).
pub(crate) fn propose(error: &ProposeError) -> Status {
    match error {
        ProposeError::NoQuorum(_) => {
            status::not_stored(&status::unavailable(reason::NO_QUORUM, error.to_string()))
        }
        ProposeError::Unknown(_) => status::unavailable(reason::NO_QUORUM, error.to_string()),
        ProposeError::Overloaded(_) => status::overloaded(error.to_string(), OVERLOAD_DELAY),
        ProposeError::Invalid(..) => status::not_stored(&Status::internal(error.to_string())),
        ProposeError::ShuttingDown => {
            status::not_stored(&status::unavailable(reason::DRAINING, error.to_string()))
        }
    }
}

/// Returns the error for a request to a group that this node is not a voter of, usually because the caller
/// has a different cluster map.
pub(crate) fn not_a_voter(group: GroupId) -> Status {
    let message = format!("this node is not a voter of {group}");
    status::not_stored(&status::failed_precondition(reason::STALE, message))
}
