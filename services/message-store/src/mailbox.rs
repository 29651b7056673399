//! The worker's input queue, and the handle that streams and RPC handlers use to send to it.

pub(crate) mod disk_permits;
pub(crate) mod input;
pub(crate) mod stream_queue;
pub(crate) mod sweep;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use trunkline_rpc::process::failure_timeout;
use trunkline_types::limits::{APPEND_QUEUE_BYTES_MAX, HEARTBEAT_INTERVAL};
use trunkline_types::{MutexExt as _, NodeId};

use crate::error::WorkerStopped;
use crate::mailbox::input::{
    AppendInput, ArchiveInput, CatchUpInput, ChangeInput, DescribeInput, ExpiryInput, IndexWrite,
    MeasureInput, PayloadInput, ReadInput, RepairInput, ReplicationInput, SequencingInput, SizeInput,
};
use crate::mailbox::stream_queue::{StreamRx, StreamTx, channel};
use crate::mailbox::sweep::SweepInput;

const INPUTS_MAX: usize = 1_024;
/// The maximum number of replicated bytes that may wait to be written.
const REPLICATION_BYTES_MAX: usize = 64 << 20;
/// The maximum number of messages queued from the worker to one stream.
const STREAM_QUEUE_MAX: usize = 4;

/// A message to one of the worker's components. All inputs share one queue, so they keep their order.
///
/// A `stream` field is the ID of one connection. Components ignore input from a connection that has been
/// replaced.
#[derive(Debug)]
pub(crate) enum Input {
    Append(AppendInput),
    Archive(ArchiveInput),
    Payload(PayloadInput),
    CatchUp(CatchUpInput),
    Change(ChangeInput),
    Delay(IndexWrite),
    Describe(DescribeInput),
    Measure(MeasureInput),
    Read(ReadInput),
    Repair(RepairInput),
    Replication(ReplicationInput),
    Sequencing(SequencingInput),
    Size(SizeInput),
    Sweep(SweepInput),
    Expiry(ExpiryInput),
}

macro_rules! impl_from {
    ($($variant:ident($input:ty)),* $(,)?) => {$(
        impl From<$input> for Input {
            fn from(input: $input) -> Self {
                Self::$variant(input)
            }
        }
    )*};
}

impl_from!(
    Append(AppendInput),
    Archive(ArchiveInput),
    Payload(PayloadInput),
    CatchUp(CatchUpInput),
    Change(ChangeInput),
    Delay(IndexWrite),
    Describe(DescribeInput),
    Measure(MeasureInput),
    Read(ReadInput),
    Repair(RepairInput),
    Replication(ReplicationInput),
    Sequencing(SequencingInput),
    Size(SizeInput),
    Sweep(SweepInput),
    Expiry(ExpiryInput)
);

/// Limits the bytes that wait for the disk. All workers of a store share it, as they share the disk's queue.
#[derive(Clone, Debug)]
pub(crate) struct WriteBudget {
    append_bytes: Arc<Semaphore>,
    replication_bytes: Arc<Semaphore>,
}

impl Default for WriteBudget {
    fn default() -> Self {
        Self {
            append_bytes: Arc::new(Semaphore::new(APPEND_QUEUE_BYTES_MAX)),
            replication_bytes: Arc::new(Semaphore::new(REPLICATION_BYTES_MAX)),
        }
    }
}

/// Sends input to the worker. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WorkerHandle {
    inputs: mpsc::Sender<Input>,
    budget: WriteBudget,
    next_stream: Arc<AtomicU64>,
    wake: Arc<Notify>,
    pub(crate) contacts: Contacts,
    /// The number of the worker.
    pub(crate) worker: u8,
}

impl WorkerHandle {
    /// Returns a handle, the worker's input queue, and the notification that wakes the worker.
    pub(crate) fn new(worker: u8, budget: WriteBudget) -> (Self, mpsc::Receiver<Input>, Arc<Notify>) {
        let (inputs, receiver) = mpsc::channel(INPUTS_MAX);
        let wake = Arc::new(Notify::new());
        let handle = Self {
            inputs,
            budget,
            next_stream: Arc::new(AtomicU64::new(1)),
            wake: wake.clone(),
            contacts: Contacts::default(),
            worker,
        };
        (handle, receiver, wake)
    }

    /// Returns a new unique stream ID.
    pub(crate) fn next_stream_id(&self) -> u64 {
        self.next_stream.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a bounded queue from the worker to one stream.
    pub(crate) fn stream_queue<T>(&self) -> (StreamTx<T>, StreamRx<T>) {
        channel(STREAM_QUEUE_MAX, self.wake.clone())
    }

    pub(crate) async fn send(&self, input: impl Into<Input>) -> Result<(), WorkerStopped> {
        self.inputs.send(input.into()).await.map_err(|_| WorkerStopped)
    }

    /// Sends a request to the worker and waits for its reply.
    pub(crate) async fn request<A, I: Into<Input>>(
        &self,
        input: impl FnOnce(oneshot::Sender<A>) -> I,
    ) -> Result<A, WorkerStopped> {
        let (reply, response) = oneshot::channel();
        self.send(input(reply)).await?;
        response.await.map_err(|_| WorkerStopped)
    }

    /// Reserves `bytes` in the append queue. Returns `None` if the queue is full.
    pub(crate) fn try_reserve_append(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.budget.append_bytes.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Reserves `bytes` for replicated data, waiting until they are available.
    pub(crate) async fn reserve_replication(
        &self,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, WorkerStopped> {
        let bytes = u32::try_from(bytes.min(REPLICATION_BYTES_MAX)).unwrap_or(u32::MAX);
        self.budget.replication_bytes.clone().acquire_many_owned(bytes).await.map_err(|_| WorkerStopped)
    }
}

/// How late a heartbeat may be.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(250);
/// The number of failure timeouts that one message may take to arrive from a peer that is not silent.
const MESSAGE_TIMEOUTS_MAX: u32 = 8;

/// When each peer store last sent anything on a replication stream.
///
/// The times distinguish a slow peer from a silent one. The streams update them directly, so heartbeats neither wake the worker
/// nor wait in its queue. Clones share the times.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contacts(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl Contacts {
    /// Notes that a message or a heartbeat of `peer` has arrived.
    pub(crate) fn record(&self, peer: NodeId) {
        self.0.locked().insert(peer, Instant::now());
    }

    /// Returns whether a heartbeat of `peer` is overdue.
    pub(crate) fn is_silent(&self, peer: NodeId) -> bool {
        self.0.locked().get(&peer).is_none_or(|at| at.elapsed() > HEARTBEAT_INTERVAL + HEARTBEAT_DELAY_MAX)
    }

    /// Returns whether `peer` has sent anything since this store started.
    pub(crate) fn is_known(&self, peer: NodeId) -> bool {
        self.0.locked().contains_key(&peer)
    }

    /// Returns when a wait for the records of `peer` times out. A large message on a slow link holds up the heartbeats
    /// behind it, but not those on the stream in the other direction. A new stream would send the same message again.
    pub(crate) fn deadline(&self, peer: NodeId, waiting_since: Instant) -> Instant {
        let contact_at = self.0.locked().get(&peer).map_or(waiting_since, |&at| at.max(waiting_since));
        (contact_at + failure_timeout()).min(waiting_since + failure_timeout() * MESSAGE_TIMEOUTS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn heartbeats_extend_a_wait_up_to_a_limit() {
        let (contacts, peer, since) = (Contacts::default(), NodeId(1), Instant::now());
        for (pause, deadline) in [(0, 2), (5, 7), (20, 16)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            contacts.record(peer);
            assert_eq!(contacts.deadline(peer, since) - since, Duration::from_secs(deadline));
        }
    }
}
