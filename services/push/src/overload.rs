//! Protects this server and its stores. [`capacity`] limits the messages in flight, and [`throttle`] their rate.

pub(crate) mod capacity;
pub(crate) mod throttle;
