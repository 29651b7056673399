//! The messages of [Apache Kafka's protocol](https://kafka.apache.org/protocol), in the versions that Trunkline serves.
//!
//! - [`messages`] describes each request and response. A macro derives their encoding from that description.
//! - [`ApiKey`] lists the APIs and their versions.
//! - [`frame`] adds the size and the header.
//! - [`Client`] sends single requests, for the probe and for tests.
//!
//! Decoding copies no records. Besides copies of the strings, it allocates at most [`ENTRY_BYTES_MAX`] for each array
//! element, and the caller limits their number.

mod api;
mod client;
mod codec;
mod error_code;
pub mod frame;
pub mod messages;
#[cfg(test)]
mod tests;

pub use api::{AnyRequest, AnyResponse, ApiKey, Request};
pub use client::Client;
pub use codec::{DecodeError, ENTRY_BYTES_MAX, Field, Reader, Records, Topic, Uuid, Writer};
pub use error_code::ErrorCode;
