//! The message-id service. It runs the Raft groups that assign message IDs, and group 0, which stores the
//! cluster map.
//!
//! The ordering logic and its safety argument are in `trunkline_ordering::group`. This crate performs the I/O
//! around it. It stores no messages, and no payload passes through it. [`start()`] is the entry point.
//!
//! # How a record gets its ID
//! 1. `session` receives a store's report that the record is durable.
//! 2. `route` selects the next hop towards the group's leader, and `link` and `forward` carry the report
//!    through other voters.
//! 3. `leader` proposes an assignment.
//! 4. `machine` applies the committed assignment.
//! 5. `events` streams the resulting order events to every store, and `responses` batches them.
//!
//! # Other modules
//! - `topics` creates, updates, deletes, finds and lists topics, and `grpc` routes the RPCs.
//! - `map_group` is group 0. `replacement` and `growth` change the cluster map to replace nodes and to add
//!   datacenters.

mod clocks;
mod commit_clock;
mod convert;
mod error;
mod events;
mod forward;
mod growth;
mod grpc;
mod leader;
mod link;
mod machine;
mod map_group;
mod member;
mod metrics;
mod options;
mod positions;
mod replacement;
mod responses;
mod route;
mod session;
mod shared_state;
mod start;
mod status;
mod topics;
mod voter;

pub use error::StartError;
pub use options::Options;
pub use start::{RunningService, start};
