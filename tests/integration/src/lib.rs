//! Support for tests that run the real binary in three datacenters over real gRPC.
//!
//! - [`binary`] builds and locates `trunkline`.
//! - [`child`] runs one process and checks its log.
//! - [`ports`] allocates free ports.
//! - [`dev`] runs `trunkline dev`.
//! - [`processes`] runs a cluster with one process per node.
//! - [`resizable`] runs a cluster whose processes a test chooses, and changes while it runs.
//! - [`connect`] creates clients and background load.
//! - [`collector`] receives traces.
//! - [`lines`] provides real text for payloads.
//! - [`http`] fetches pages, and [`prometheus`] runs a real Prometheus.
//! - [`fault_proxy`] injects faults between clients and a cluster.
//!
//! Each test starts its own cluster. A cluster is idle most of the time, so one per core can run at once.

pub mod binary;
pub mod child;
pub mod collector;
pub mod connect;
pub mod dev;
pub mod fault_proxy;
pub mod http;
pub mod lines;
pub mod ports;
pub mod processes;
pub mod prometheus;
pub mod resizable;

pub use dev::Dev;
pub use fault_proxy::{Fault, FaultProxy};
pub use processes::Processes;
pub use prometheus::Prometheus;
pub use resizable::Resizable;
pub use trunkline_testkit::{Client, Load, eventually};

/// The datacenters of every test cluster, in port order.
pub const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];

/// Prints the reason why a test cannot run on this machine.
///
/// # Panics
/// Panics if `TRUNKLINE_SKIP_NOTHING` is set. CI sets it because it installs everything that the tests need.
#[allow(clippy::print_stderr, reason = "test output")]
pub fn skip(why: &str) {
    assert!(std::env::var_os("TRUNKLINE_SKIP_NOTHING").is_none(), "this test cannot run: {why}");
    eprintln!("skipped: {why}");
}
