//! The server side of gRPC, and the transports between nodes. It moves encoded messages, which
//! [`trunkline_rpc`] encodes and decodes.
//!
//! - [`Listener`] serves a [`trunkline_rpc::Router`] over gRPC, with health checks. A listener for clients
//!   adds reflection, HTTP APIs, limits and load shedding, and one for operators adds HTTP pages and a web site, which
//!   makes its calls through a [`Visitor`].
//! - [`admission`] has the authentication, authorization, limits and audit log of a listener, for gRPC and for other
//!   protocols. [`roles`] lists the nodes that may call and serve each internal method.
//! - [`GrpcTransport`], re-exported from [`trunkline_channel`], makes calls and opens streams to other nodes.
//! - [`InProcessTransport`] bypasses gRPC between nodes of one datacenter that share an OS process.
//! - [`Dial`] and [`Accept`] provide connections: TCP, unless a simulation supplies its own.
//! - [`TcpWebhooks`] sends the HTTP requests of webhooks.
//! - [`Wan`] emulates the latency between datacenters in `trunkline dev`, with a delay line below HTTP/2.
//!
//! An incoming call passes through these files in `listener/`: `serving.rs` (the connection), `dispatch.rs`
//! (finds the handler), `layers.rs` (access control, limits, trace context and deadline) and `framing.rs` (reads the
//! request).

pub mod admission;
mod bounds;
mod delay_line;
mod denials;
mod handler_task;
mod in_process;
mod listener;
mod port;
mod response_stream;
pub mod roles;
mod routes;
mod wan;
mod wan_dialer;
mod webhooks;

pub use admission::{Audience, AuditLog, ClientLimits, ClientOptions, Policies, Protection, Security};
pub use denials::RetryableDenials;
pub use handler_task::in_process;
pub use in_process::{InProcessRegistration, InProcessTransport};
pub use listener::{
    Accept, Accepted, BindError, BoundSocket, BoundSockets, Listener, ListenerKind, Page, Pages, Visitor,
    raise_open_files_limit,
};
pub use routes::{Routes, is_starting};
pub use trunkline_channel::{Credentials, Dial, GrpcTransport, Resolver, Socket, is_tls_failure};
pub use wan::{Wan, WanBytes};
pub use wan_dialer::WanDialer;
pub use webhooks::TcpWebhooks;
