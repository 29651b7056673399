//! The state machines that decide the order of messages. They are pure: they do no I/O and use no clock,
//! tasks or randomness.
//!
//! - [`group`]: the replicated state of an ordering group, and the leader's logic that turns reports into
//!   proposals.
//! - [`store`]: a store's in-memory state: its logs, its index of the committed order, and its watermarks.

pub mod group;
pub mod store;
