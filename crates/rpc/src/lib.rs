//! Typed calls over a replaceable transport, and the tasks that run them. Clients and servers share this
//! crate. It performs no I/O itself, so the code above it runs both over gRPC and in the simulator.
//!
//! - [`network`]: outgoing calls and streams, on top of a [`Transport`] that carries bytes.
//! - [`raw_message`]: encoded messages, which reference their payloads.
//! - [`router`]: the handlers for incoming calls.
//! - [`declaration`]: the limits, the permission and the audit record of a method.
//! - [`http_api`]: the interface between a listener and an HTTP API.
//! - [`caller`]: the identity of the party that makes an incoming call.
//! - [`data_access`]: the audit records of pushes and reads.
//! - [`trace`]: the trace context of the call that is being handled.
//! - [`spans`]: the spans of calls and messages.
//! - [`budget`]: limits on the memory that callers can make a server hold.
//! - [`rejections`]: holds back clients that retry at once.
//! - [`process`]: tasks, the wall clock, random numbers and process exit.
//! - [`backoff`]: delays between retries.
//! - [`fallback`]: attempts to connect to several addresses.

pub mod backoff;
pub mod budget;
pub mod caller;
pub mod data_access;
pub mod declaration;
pub mod fallback;
pub mod http_api;
pub mod network;
mod pauses;
pub mod peer_timer;
pub mod process;
pub mod raw_message;
pub mod rejections;
mod responder;
pub mod router;
mod seen_set;
pub mod spans;
pub mod trace;

pub use backoff::Backoff;
pub use budget::{Budget, Reservation, ResponseMeter};
pub use caller::{AuditRecord, Authentication, Caller, ConnectionState};
pub use data_access::DataAccessLog;
pub use declaration::{Audit, Backpressure, CallClass, Cost, Declaration, Guard, Limits, Needs};
pub use network::{
    CallOptions, Network, Peer, RawStream, Receiver, Sender, StreamClosed, TrafficClass, Transport,
};
pub use pauses::PauseDetector;
pub use process::{Process, ProcessPort, Task};
pub use raw_message::RawMessage;
pub use responder::{Prepared, Responder};
pub use router::{CallContext, Handler, Route, Router};
pub use seen_set::SeenSet;
pub use spans::{CallTrace, Span, Traces};
