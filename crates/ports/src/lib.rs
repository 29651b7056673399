//! The traits through which services reach the outside world. The simulator replaces their implementations.
//!
//! Clients need tasks, time, randomness and calls too, so those are in [`trunkline_rpc`]. This crate adds:
//!
//! - [`services`]: a server trait for each gRPC service, generated from proto/.
//! - [`storage`]: an ordered key-value store that acknowledges writes after fsync.
//! - [`consensus`]: Raft groups.
//! - [`objects`]: the object stores and the keys of archived messages.
//! - [`webhooks`]: HTTP requests to the endpoints of subscriptions.
//! - [`batching`]: the policy that decides when a node flushes its sends and writes.
//! - [`load`]: the measurement of which resource a node is short of.
//! - [`disk_health`]: the detection of a disk that is much slower than its peers.
//! - [`pacer`]: the rate limit with which bulk work yields to other work.
//! - [`context`]: the [`NodeContext`] that bundles these for a service.
//!
//! Services must not open sockets, read the wall clock, spawn tasks, generate random numbers or access a disk
//! in any other way. They measure elapsed time with `tokio::time`, which the simulator controls.

pub mod batching;
pub mod consensus;
pub mod context;
pub mod disk_health;
pub mod load;
pub mod objects;
pub mod pacer;
pub mod services;
pub mod storage;
mod topic_names;
pub mod webhooks;

pub use batching::{Batching, FlushSchedule, GroupSchedules};
pub use consensus::{Committed, Consensus, ConsensusError, Group, Leadership, ProposeError, StateMachine};
pub use context::{Identity, NodeContext};
pub use disk_health::DiskHealth;
pub use load::{Load, Pressure, Resource};
pub use pacer::Pacer;
pub use storage::{
    Batch, ColumnFamily, DiskFill, FreeSpace, KeyRange, ScanLimit, Storage, StorageError, Verified,
};
pub use topic_names::TopicNames;
pub use trunkline_rpc::{Span, Traces};
