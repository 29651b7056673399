//! Pure state machines for subscriptions and consumer groups. They perform no I/O, and use no clock, task or randomness.
//!
//! - [`position`]: the replicated state of a position group, which records each subscription's
//!   acknowledgements and its dispatcher, and each consumer group's members and offsets.
//! - [`dispatcher`]: the in-memory state of one subscription on a pop server, which decides deliveries and
//!   redeliveries.
//! - [`group_coordinator`]: the rebalances and sessions of one consumer group on a pop server.
//! - [`filter`]: the expressions with which a subscription selects messages.
//! - [`token`]: the signed tokens with which clients settle deliveries.

pub mod dispatcher;
pub mod filter;
pub mod group_coordinator;
mod limits;
pub mod position;
pub mod token;
