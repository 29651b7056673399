//! Protects this server and its stores. [`admission`] limits the messages in flight, and [`throttle`] their rate.

pub(crate) mod admission;
pub(crate) mod throttle;
