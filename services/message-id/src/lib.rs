//! The message-id service. It runs the Raft groups that assign message IDs, and group 0, which stores the
//! cluster map.
//!
//! The ordering logic and its safety argument are in `trunkline_ordering::group`. This crate performs the I/O
//! around it. It stores no messages, and no payload passes through it. [`start()`] is the entry point.
//!
//! # How a record gets its ID
//! 1. `session` receives a store's report that the record is durable.
//! 2. `routing` selects the next hop towards the group's leader. `link` (client) and `forward` (server) carry
//!    the report to other voters.
//! 3. `leader` proposes an assignment.
//! 4. `machine` applies the committed assignment.
//! 5. `session` streams the resulting order events to every store.
//!
//! # Other modules
//! - `grpc` receives all requests. `topics` creates, updates, deletes, finds and lists topics.
//! - `compaction` plans, begins and finishes the compactions that stores write.
//! - `map` is group 0, with the changes that replace a node, add datacenters, declare one lost or finalize an upgrade.
//! - `gateways` lets Kafka gateways learn which datacenters serve.
//! - `member` holds this node's ordering groups, and `clocks` the wall clock on which the voters agree.

mod clocks;
mod compaction;
mod convert;
mod error;
mod forward;
mod gateways;
mod grpc;
mod leader;
mod link;
mod machine;
mod map;
mod member;
mod metrics;
mod options;
mod positions;
mod releases;
mod routing;
mod session;
mod start;
mod status;
mod topics;
mod topology;
#[cfg(feature = "trial-format")]
mod trial_format;

pub use error::StartError;
pub use options::Options;
pub use start::{RunningService, start};
