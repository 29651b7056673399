//! Utilities that all services share, and the production implementation of the process port.
//!
//! - [`service`]: the handle that a started service returns to its node.
//! - [`shutdown`]: graceful shutdown in two phases, drain and stop.
//! - [`deadline`]: the time by which a server must respond.
//! - [`replaced`]: stops a node that has been replaced.
//! - [`metrics`]: computed metrics, and the current values of a registry.
//! - [`os_process`]: [`trunkline_rpc::Process`] on top of Tokio and the operating system.

pub mod deadline;
pub mod map_sync;
pub mod metrics;
pub mod os_process;
pub mod replaced;
pub mod service;
pub mod shutdown;

pub use deadline::respond_by;
pub use os_process::{KillOnDrop, OsProcess};
pub use service::Service;
pub use shutdown::Shutdown;
