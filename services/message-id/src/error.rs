//! Startup errors of the service.

use thiserror::Error;
use trunkline_ports::ConsensusError;
use trunkline_types::GroupId;

/// The reason why [`start`](crate::start()) failed.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The message names the key and its allowed range.
    #[error("message-id: {0}")]
    Options(String),
    /// This Raft group could not be started, for example because its log cannot be read.
    #[error("{0} failed to start: {1}")]
    Group(GroupId, #[source] ConsensusError),
}
