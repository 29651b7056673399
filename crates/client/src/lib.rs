//! The Rust client for Trunkline. It finds the nearest datacenter, fails over, retries when that is safe, and
//! batches pushes while preserving their order.
//!
//! The client performs all I/O through [`trunkline_ports::Network`], so it runs both over gRPC and in the
//! simulator. The caller supplies the transport.
//!
//! - [`Endpoints`] lists the addresses of the datacenters.
//! - [`Client`] makes each call at the best available endpoint, and retries failures within a retry budget.
//!   Pushes are retried too, because the cluster deduplicates them by producer ID and sequence number. A
//!   message without a producer ID is retried only if it was certainly not stored.
//! - [`PushStream`] pushes many messages to one topic, in order and in batches.
//! - [`Fetch`] downloads a large payload in chunks. Large payloads are pushed in chunks automatically, from
//!   memory or from a [`PayloadSource`].
//! - [`Subscriber`] polls a subscription; each pop acknowledges the previous one.
//! - [`Consumer`] streams a subscription, extends ack deadlines and reconnects automatically.

mod client;
mod consumer;
mod endpoints;
mod fetch;
mod options;
mod payload;
mod ping;
mod producer;
mod push;
mod push_stream;
mod ranking;
mod retry;
mod subscriber;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topics;

pub use client::{Client, UnknownDatacenter};
pub use consumer::{Acked, ConsumeOptions, Consumer, Delivery, Event};
pub use endpoints::{Endpoint, Endpoints, InvalidEndpoints};
pub use fetch::Fetch;
pub use options::{Options, StreamOptions};
pub use payload::PayloadSource;
pub use push::{PushError, PushOutcome, Pushed};
pub use push_stream::{PendingPush, PushStream};
pub use subscriber::Subscriber;
/// The protobuf messages of the public API.
pub use trunkline_wire::v1 as api;
pub use trunkline_wire::{Code, Status};
