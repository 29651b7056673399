//! The real binary, three datacenters, real gRPC.
//!
//! - [`binary`]: finds and builds `trunkline`.
//! - [`child`]: one process of it, its log, its end.
//! - [`ports`]: ports that are free.
//! - [`dev`]: `trunkline dev` on ports of its own.
//! - [`processes`]: every role as a process of its own, made a cluster.
//! - [`connect`]: clients over gRPC, and a load on them.
//! - [`collector`]: where traces go.
//! - [`lines`]: lines of real text.
//! - [`http`]: what a browser gets. [`prometheus`]: a real one.
//! - [`meddler`]: does to calls what must never happen.
//!
//! Each test starts its own cluster. A cluster is idle most of the time, so one per core can run at once.

pub mod binary;
pub mod child;
pub mod collector;
pub mod connect;
pub mod dev;
pub mod http;
pub mod lines;
pub mod meddler;
pub mod ports;
pub mod processes;
pub mod prometheus;

pub use dev::Dev;
pub use meddler::{Meddler, Trouble};
pub use processes::Processes;
pub use prometheus::Prometheus;
pub use trunkline_testkit::{Client, Load, eventually};

/// The datacenters of every cluster here, in the order of their ports.
pub const DATACENTERS: [&str; 3] = ["nyc", "mci", "sea"];

/// Says why a test cannot run on this machine.
///
/// # Panics
///
/// Where `TRUNKLINE_SKIP_NOTHING` is set, as in the gate: it installs what tests need.
#[allow(clippy::print_stderr, reason = "for who runs the tests")]
pub fn skip(why: &str) {
    assert!(std::env::var_os("TRUNKLINE_SKIP_NOTHING").is_none(), "this test cannot run: {why}");
    eprintln!("skipped: {why}");
}
