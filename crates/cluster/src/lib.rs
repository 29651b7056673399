//! Mechanisms that all services share. Except for [`os_process`] and [`shards`], they use only the ports, so the simulator runs them
//! unchanged.
//!
//! The lifecycle of a service:
//! - [`service`]: the handle that a started service returns to its node.
//! - [`shutdown`]: graceful shutdown in two phases, drain and stop.
//! - [`replaced`]: stops a node that has been replaced.
//! - [`deadline`]: the time by which a server must respond.
//! - [`metrics`]: computed metrics, and the current values of a registry.
//! - [`os_process`]: [`trunkline_rpc::Process`] on top of Tokio and the operating system.
//! - [`shards`]: selects the thread of each task.
//!
//! Working with other nodes:
//! - [`stream`]: long-lived streams between two nodes, with heartbeats and reconnection.
//! - [`peers`]: ranks stores and voters by distance, and fails over between them.
//! - [`map_sync`]: keeps a node's copy of the cluster map up to date.
//! - [`metadata`]: the change feed that keeps cached topics and subscriptions up to date.
//! - [`keys`]: finds the partitions of a compacted topic in which keys have values.
//!
//! Raft groups:
//! - [`groups`]: this node's members of the ordering groups or of the position groups.
//! - `formats`: runs a group in the format of the cluster's feature version.

pub mod deadline;
mod formats;
pub mod groups;
pub mod keys;
pub mod map_sync;
pub mod metadata;
pub mod metrics;
pub mod os_process;
pub mod peers;
pub mod replaced;
pub mod service;
pub mod shards;
pub mod shutdown;
pub mod stream;

pub use deadline::respond_by;
pub use os_process::{KillOnDrop, OsProcess};
pub use service::Service;
pub use shards::Shards;
pub use shutdown::Shutdown;
