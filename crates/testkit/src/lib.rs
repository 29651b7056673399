//! Test doubles for the ports: a simulated network, processes that crash and pause, clocks that jump, and a
//! disk that loses unsynced writes.
//!
//! Everything runs on one Tokio runtime with a paused clock and takes its randomness from one seed, so the
//! same seed gives the same history. Unit tests of services use individual doubles. `tests/cluster` builds
//! a whole cluster from them.
//!
//! - [`random`]: the seeded random number generator.
//! - [`process`]: the process port, with pauses and crashes.
//! - [`machine`]: an optional core that processes share, on which their tasks take time.
//! - [`network`]: the transport port, with latency, bandwidth, partitions, refused connections and resets.
//! - [`storage`]: an in-memory storage port. A crash loses a random suffix of the unsynced writes.
//! - [`objects`]: in-memory object stores, with latency, outages and damage, and the keys of their objects.
//! - [`consensus`]: an in-memory consensus port that applies entries to all members immediately.
//! - [`fakes`]: scripted public endpoints and webhooks.
//! - [`hooks`]: hooks that wrap a node's ports.
//! - [`tamper`]: intercepts and modifies a node's requests and responses.
//! - [`traces`]: records the spans that nodes start.
//! - [`fixture`]: cluster maps and simulated nodes.
//! - [`client`]: a minimal client for the public API.
//! - [`load`]: publishers and consumers that record and verify their results.
//! - [`wait`]: polling with a timeout.

mod bandwidth;
pub mod client;
pub mod consensus;
pub mod fakes;
pub mod fixture;
pub mod hooks;
pub mod load;
pub mod machine;
pub mod network;
pub mod objects;
pub mod process;
pub mod random;
pub mod storage;
pub mod tamper;
pub mod traces;
pub mod wait;

pub use client::Client;
pub use consensus::{MemoryCluster, MemoryConsensus};
pub use fixture::{MapBuilder, SimulatedNode};
pub use hooks::{NoHooks, PortHooks};
pub use load::Load;
pub use machine::Machine;
pub use network::SimulatedNetwork;
pub use objects::{MemoryLocation, MemoryObjects};
pub use process::SimulatedProcess;
pub use random::Random;
pub use storage::{MemoryStorage, Visibility};
pub use traces::{RecordedSpan, RecordedTraces};
pub use wait::eventually;
