//! Conversions of protobuf's well-known types that are safe for untrusted input.

pub mod duration;
pub mod timestamp;
