//! Implements the `Consensus` port with openraft. All Raft groups of a node share one log, one writer and one
//! fsync.
//!
//! Entries and snapshots are opaque bytes: this crate knows nothing about topics or positions. Start with
//! [`open`], which returns the [`RaftNode`] that runs the groups.
//!
//! # Path of a proposal
//! 1. `member/propose` submits the entry to openraft, or forwards it to the leader.
//! 2. `log` keeps it in memory, and `writer` persists it in one batch with the writes of other groups.
//! 3. Meanwhile `network/pipeline` sends it to each follower over a `link`, with many appends in flight.
//! 4. The follower's `serve/exchange` appends it to that node's `log` and responds.
//! 5. Once it is committed, `machine` applies it, and the proposer receives the result.
//!
//! # Other modules
//! - `member/initialize` bootstraps a group, and `member/membership` keeps its voters in line with the
//!   cluster map.
//! - `member/balance` returns leadership to the preferred voter, and `member/hand_over` transfers it during a
//!   drain. Services need not do any of this.
//! - `raft` is the only module that imports openraft.
//! - `convert`, `entry` and `keys` define the wire and storage formats.
//! - `rollback` keeps a voter that has lost state from voting.
//! - `timing` derives the timeouts from the longest round trip in the cluster map.

mod backoff;
mod convert;
mod entry;
mod hashes;
mod keys;
mod link;
mod log;
mod machine;
mod member;
mod members;
mod network;
mod node;
mod options;
mod peers;
mod raft;
mod rollback;
mod serve;
mod snapshot;
mod stats;
#[cfg(test)]
mod suite;
mod timing;
mod writer;

pub use keys::COLUMN_FAMILIES;
pub use node::{RaftNode, open};
pub use options::Options;
pub use stats::GroupStats;
