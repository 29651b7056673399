//! Support for tests that run the real binary in three datacenters over real gRPC.
//!
//! - [`TestCluster`] is a cluster of `trunkline-launcher`, with clients and with checks of its logs.
//! - [`binary`] builds and locates `trunkline`.
//! - [`connect`] creates clients and background load.
//! - [`collector`] receives traces.
//! - [`prometheus`] runs a real Prometheus.
//! - [`fault_proxy`] injects faults between clients and a cluster.
//!
//! Each test starts its own cluster. A cluster is idle most of the time, so one per core can run at once.

pub mod binary;
mod cluster;
pub mod collector;
pub mod connect;
pub mod fault_proxy;
pub mod prometheus;

pub use cluster::TestCluster;
pub use fault_proxy::{Fault, FaultProxy};
pub use prometheus::Prometheus;
pub use trunkline_launcher::DATACENTERS;
pub use trunkline_testkit::{Client, Load, eventually};

/// Prints the reason why a test cannot run on this machine.
///
/// # Panics
/// Panics if `TRUNKLINE_SKIP_NOTHING` is set. CI sets it because it installs everything that the tests need.
#[allow(clippy::print_stderr, reason = "test output")]
pub fn skip(why: &str) {
    assert!(std::env::var_os("TRUNKLINE_SKIP_NOTHING").is_none(), "this test cannot run: {why}");
    eprintln!("skipped: {why}");
}
