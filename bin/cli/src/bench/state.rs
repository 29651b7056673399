//! The state that the senders, readers and poppers of a run share.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_client::Client;
use trunkline_client::api::AckLevel;
use trunkline_rpc::Process;
use trunkline_types::PartitionCount;

use super::payload::PayloadGenerator;
use super::recorder::Recorder;

/// Maximum number of topics that each get their own push stream and reader. With more topics, each message is
/// a unary call and most topics are read only at the end, so that thousands of waiting calls do not distort
/// the results.
pub(super) const STREAMED_TOPICS_MAX: usize = 64;

/// The state that all tasks of a run share.
#[derive(Clone)]
pub(super) struct RunState {
    pub(super) process: Process,
    /// One client per datacenter, for pushes and pops.
    pub(super) clients: Arc<Vec<Client>>,
    /// One client per datacenter, for reads. These never fail over.
    pub(super) readers: Arc<Vec<Client>>,
    pub(super) datacenters: Arc<Vec<String>>,
    pub(super) topics: Arc<Vec<String>>,
    pub(super) partitions: PartitionCount,
    pub(super) pool: Arc<PayloadGenerator>,
    pub(super) recorder: Recorder,
    pub(super) started: Instant,
    pub(super) level: AckLevel,
    pub(super) retries_pushes: bool,
}

/// The phase of a run, which its tasks watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Push,
    /// Pushing has stopped. Readers and poppers continue.
    Settle,
}
