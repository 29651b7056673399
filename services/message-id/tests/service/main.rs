//! Black-box tests of the service: three voters on a simulated network, with an in-memory replacement for
//! Raft.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(missing_debug_implementations, unreachable_pub, reason = "a test binary has no public API")]

mod changes;
mod cluster;
mod commit_clock;
mod entries;
mod groups;
mod leader_moves;
mod policy;
mod producers;
mod releases;
mod restore;
mod sessions;
mod store;
mod topics;
