//! Implements the `Consensus` port with openraft. All Raft groups of a node share one log, one writer and one
//! fsync.
//!
//! Entries and snapshots are opaque bytes: this crate knows nothing about topics or positions. Start with
//! [`open`], which returns the [`RaftNode`] that runs the groups.
//!
//! # Path of a proposal
//! 1. `propose` submits the entry to openraft, or forwards it to the leader.
//! 2. `log` keeps it in memory, and `writer` persists it in one batch with the writes of other groups.
//! 3. Meanwhile `network/pipeline` sends it to each follower over a `link`, with many appends in flight.
//! 4. The follower's `serve/exchange` appends it to that node's `log` and responds.
//! 5. Once it is committed, `machine` applies it, and the proposer receives the result. A follower finds the
//!    entries that it has forwarded in `proposals`.
//!
//! # Other modules
//! - `member` owns this node's state in one group, and `node` exposes it to services.
//!   `member/election` decides when it starts an election.
//! - `initialize` bootstraps a group, and `membership` keeps its voters in line with the
//!   cluster map.
//! - `balance` returns leadership to the preferred voter, and `node` transfers it during a
//!   drain. Services need not do any of this.
//! - `confirm` serves linearizable reads, and `read_quorum` checks that their leader still leads.
//! - `early_commit` lets a follower commit an entry without waiting for the leader's commit index.
//! - `raft` is the only module that imports openraft.
//! - `convert`, `entry` and `keys` define the wire and storage formats.
//! - `recovery` restarts a group that has lost its quorum for good.
//! - `rollback` keeps a voter that has lost state from voting.
//! - `timing` derives the timeouts from the longest round trip in the cluster map.

mod balance;
mod confirm;
mod convert;
mod early_commit;
mod entry;
mod hashes;
mod initialize;
mod keys;
mod link;
mod log;
mod machine;
mod member;
mod members;
mod membership;
mod network;
mod node;
mod notices;
mod options;
mod peers;
mod proposals;
mod propose;
mod raft;
mod read_quorum;
mod recovery;
mod rollback;
mod route;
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
