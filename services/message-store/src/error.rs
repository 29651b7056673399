//! The store's errors.

use thiserror::Error;
use trunkline_ports::StorageError;
use trunkline_wire::{Status, status};

/// The reason why a message store failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An option is invalid. The string names the option and its limit.
    #[error("{0}")]
    Options(String),
    /// Reading or writing the storage failed.
    #[error("{0}")]
    Storage(#[from] StorageError),
    /// The on-disk format (first field) is not the one that this version supports (second field).
    #[error("the store on disk has format {0}, but this version supports only format {1}")]
    Format(u32, u32),
    /// A row of the named column family cannot be decoded.
    #[error("the store on disk is corrupt: a row of {0} cannot be read")]
    Corrupt(&'static str),
    /// The store has logs from this or a later incarnation, so its data directory was rolled back or copied.
    #[error(
        "the store has logs of incarnation {found}, but this is {own}: the data directory was rolled back"
    )]
    StaleIncarnation {
        /// The incarnation that wrote the logs.
        found: trunkline_types::Incarnation,
        /// The incarnation that is starting.
        own: trunkline_types::Incarnation,
    },
    /// The cluster map does not contain this node.
    #[error("node {0} is not a message store of the cluster map")]
    NotInMap(trunkline_types::NodeId),
}

/// Returns the error for a peer that did not respond in time.
pub(crate) fn peer_timeout() -> Status {
    Status::unavailable("the peer did not respond in time")
}

/// Returns the error for a write that was rejected because the disk is nearly full.
pub(crate) fn disk_full() -> Status {
    status::disk_full("the disk's free space is below its reserve")
}
