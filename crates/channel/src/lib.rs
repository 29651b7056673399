//! The client side of gRPC: an implementation of [`trunkline_rpc::Transport`] over HTTP/2. Nodes and the Rust
//! client both use it. The server side is in `trunkline-transport`.
//!
//! - [`GrpcTransport`] makes calls and opens streams. It keeps one connection per address and traffic class,
//!   and reconnects with backoff.
//! - [`Credentials`] make a client use TLS, and authenticate it. Nodes use [`GrpcTransport::with_node_tls`].
//! - [`Dial`] provides the sockets: TCP, unless a simulation supplies its own.
//! - [`Resolver`] looks up host names.
//! - [`http2`] has the parts of an HTTP/2 connection that the server side uses too.
//!
//! A call passes through `transport.rs`, `link.rs` (provides a live connection), `dial.rs` (opens one),
//! `connection.rs` and `framing.rs`. This crate never retries a call, because only the caller knows whether that is safe.

mod coalescer;
mod connection;
mod credentials;
mod dial;
mod error;
mod executor;
mod framing;
mod link;
mod resolver;
mod security;
mod socket;
#[cfg(test)]
mod tests;
mod transport;

pub use credentials::{Credentials, CredentialsError, is_token_replaced};
pub use error::{is_connect_failure, is_still_connecting, is_tls_failure};
pub use resolver::Resolver;
pub use security::MayServe;
pub use socket::{Dial, Socket, connect_tcp};
pub use transport::GrpcTransport;

/// The parts of an HTTP/2 connection that both ends use.
pub mod http2 {
    pub use crate::coalescer::{CoalescingSocket, WriteCoalescer, coalesce_writes};
    pub use crate::connection::FRAME_SIZE;
    pub use crate::executor::ProcessExecutor;
    pub use crate::framing::{BATCH_BYTES, PREFIX_BYTES, put_message};
}
