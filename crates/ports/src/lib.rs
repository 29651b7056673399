//! The traits through which services reach the outside world. The simulator replaces their implementations.
//!
//! - [`process`]: tasks, the wall clock, random numbers and process exit.
//! - [`network`]: typed calls and streams to other nodes, on top of a [`Transport`] that carries bytes.
//! - [`router`]: the handlers for incoming calls.
//! - [`budget`]: limits on the memory that callers can make a server hold.
//! - [`storage`]: an ordered key-value store that acknowledges writes after fsync.
//! - [`consensus`]: Raft groups.
//! - [`traces`]: trace spans for work on shared streams.
//! - [`context`]: the [`NodeContext`] that bundles these for a service.
//!
//! Services must not open sockets, read the wall clock, spawn tasks, generate random numbers or access a disk
//! in any other way. They measure elapsed time with `tokio::time`, which the simulator controls.

pub mod budget;
pub mod consensus;
pub mod context;
pub mod network;
pub mod process;
pub mod router;
pub mod storage;
pub mod traces;

pub use budget::{Budget, Reservation, ResponseMeter};
pub use consensus::{Committed, Consensus, ConsensusError, Group, Leadership, ProposeError, StateMachine};
pub use context::{Identity, NodeContext};
pub use network::{
    CallOptions, Network, Peer, RawStream, Receiver, Sender, StreamClosed, TrafficClass, Transport,
};
pub use process::{Process, ProcessPort, Task};
pub use router::{CallContext, Handler, Responder, Router};
pub use storage::{Batch, ColumnFamily, KeyRange, ScanLimit, Storage, StorageError};
pub use traces::{Span, Traces};
