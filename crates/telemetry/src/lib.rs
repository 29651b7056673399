//! Logs and traces, which are set up once per process.
//!
//! - [`options`]: the `[telemetry]` section of the configuration file.
//! - [`setup`]: [`init`] installs logging and tracing, and its [`Guard`] flushes traces at exit.
//! - `format`: adds the node's name to each log line, and limits the rate of each log statement.
//! - [`trace`]: propagates W3C trace context between nodes.
//! - [`panics`]: [`abort_on_panic`] logs a panic and aborts the process.
//!
//! Logs go to standard error, which leaves standard output to commands. Tracing is off unless an endpoint is
//! configured. While it is off, no spans are created and no trace context is sent.

mod audit_file;
mod format;
pub mod options;
pub mod panics;
pub mod setup;
pub mod trace;

pub use options::{LogFormat, Options};
pub use panics::abort_on_panic;
pub use setup::{Guard, RELOAD_TARGET, check, init};
pub use trace::{MissingParent, current_traceparent, server_span, traces};
