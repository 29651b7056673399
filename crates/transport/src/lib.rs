//! The server side of gRPC, and the transports between nodes. It moves encoded messages, which
//! [`trunkline_rpc`] encodes and decodes.
//!
//! - [`Listener`] serves a [`trunkline_rpc::Router`] over gRPC, with health checks. A listener for clients
//!   adds reflection, REST, limits and load shedding, and one for operators adds HTTP pages and a web site, which
//!   makes its calls through a [`Visitor`].
//! - [`Protection`] adds TLS, authentication, authorization and an [`AuditLog`] to a listener. [`roles`] lists the
//!   nodes that may call and serve each internal method.
//! - [`GrpcTransport`], re-exported from [`trunkline_channel`], makes calls and opens streams to other nodes.
//! - [`InProcessTransport`] bypasses gRPC between nodes of one datacenter that share an OS process.
//! - [`Dial`] and [`Accept`] provide connections: TCP, unless a simulation supplies its own.
//! - [`Wan`] emulates the latency between datacenters in `trunkline dev`, with a delay line below HTTP/2.
//!
//! An incoming call passes through these files in `listener/`: `serving.rs` (the connection), `dispatch.rs`
//! (finds the handler), `layers.rs` (access control, limits, trace context and deadline) and `framing.rs` (reads the
//! request).

mod bounds;
mod delay_line;
mod denials;
mod handler_task;
mod in_process;
mod listener;
mod response_stream;
pub mod roles;
mod routes;
mod wan;
mod wan_dialer;

pub use denials::RetryableDenials;
pub use handler_task::in_process;
pub use in_process::{InProcessRegistration, InProcessTransport};
pub use listener::{
    Accept, Accepted, Audience, AuditLog, BindError, BoundSocket, ClientLimits, ClientOptions, Listener,
    ListenerKind, Page, Pages, Protection, Security, Visitor, raise_open_files_limit,
};
pub use routes::Routes;
pub use trunkline_channel::{Credentials, Dial, GrpcTransport, Socket};
pub use wan::{Wan, WanBytes};
pub use wan_dialer::WanDialer;
