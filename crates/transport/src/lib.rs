//! The gRPC implementation of the transport port. It moves raw frames, which the `ports` layer encodes and
//! decodes.
//!
//! - [`GrpcTransport`] makes calls and opens streams to other nodes. It keeps one connection per address and
//!   traffic class, and reconnects with backoff.
//! - [`Listener`] serves a [`trunkline_ports::Router`] over gRPC, with health checks. A listener for clients
//!   adds reflection, limits and load shedding, and one for operators adds HTTP pages.
//! - [`InProcessTransport`] bypasses gRPC between nodes of one datacenter that share an OS process.
//! - [`Dial`] and [`Accept`] provide connections: TCP, unless a simulation supplies its own.
//! - [`Wan`] emulates the latency between datacenters in `trunkline dev`, with a delay line below HTTP/2.
//!
//! A call passes through `client.rs`, `link.rs` (provides a live connection), `dial.rs` (opens one), the
//! network, `listener.rs`, `framing.rs` (reads the request) and `hosting.rs` (finds the handler). The handler
//! runs as a task of the node's process.
//!
//! This crate never retries a call, because only the caller knows whether that is safe.

mod client;
mod coalescer;
mod codec;
mod connection;
mod delay_line;
mod dial;
mod executor;
mod framing;
mod handler_task;
mod hosting;
mod link;
mod listener;
mod neighbors;
mod read_ahead;
mod socket;
mod timeout;
mod wan;

pub use client::GrpcTransport;
pub use handler_task::in_process;
pub use hosting::Routes;
pub use listener::{
    BindError, BoundSocket, ClientLimits, ClientOptions, Listener, ListenerKind, Page, Pages,
    raise_open_files_limit,
};
pub use neighbors::{InProcessRegistration, InProcessTransport};
pub use socket::{Accept, Dial, Socket};
pub use wan::{Wan, WanBytes};
