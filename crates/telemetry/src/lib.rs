//! Logs and traces, which are set up once per process.
//!
//! - [`options`]: the `[telemetry]` section of the configuration file.
//! - [`setup`]: [`init`] installs logging and tracing, and its [`Guard`] flushes traces at exit.
//! - `variables`: applies OpenTelemetry's environment variables.
//! - `format`: adds the node's name to each log line, and limits the rate of each log statement.
//! - [`trace`]: the [`Tracer`] records spans, and limits their rate per principal.
//! - [`panics`]: [`abort_on_panic`] logs a panic and aborts the process.
//!
//! Logs go to standard error, which leaves standard output to commands. Tracing is off unless an endpoint is
//! configured. While it is off, no spans are created and no message is changed.

mod format;
pub mod options;
pub mod panics;
pub mod setup;
pub mod trace;
mod variables;

pub use options::{LogFormat, Options};
pub use panics::abort_on_panic;
pub use setup::{Guard, RELOAD_TARGET, check, init};
pub use trace::Tracer;
