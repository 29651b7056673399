//! The resources that RPC handlers share.

pub(crate) mod archived_starts;
pub(crate) mod backlog_cache;
pub(crate) mod batch_spans;
pub(crate) mod copy_limit;
pub(crate) mod diverged;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use trunkline_api::Message;
use trunkline_cluster::stream::StreamError;
use trunkline_ports::{NodeContext, Storage, StorageError};
use trunkline_rpc::Receiver;
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_types::{Bucket, ClusterMap, TopicId};
use trunkline_wire::internal::{Envelope, LogId, ReadRequest};

use crate::disk::chunks::ChunkDisk;
use crate::disk::space::MessageSpace;
use crate::error::{StoreError, WorkerStopped};
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{ReadInput, ReadLookup};
use crate::metrics::Metrics;
use crate::objects::cache::ObjectCache;
use crate::objects::locations::Locations;
use crate::repair::Repairer;
use crate::repair::scrub::Scrubber;
use crate::rpc_context::archived_starts::ArchivedStarts;
use crate::rpc_context::backlog_cache::BacklogCache;
use crate::rpc_context::batch_spans::BatchSpans;
use crate::rpc_context::copy_limit::CopyLimit;
use crate::rpc_context::diverged::DivergedGroups;

/// Gives an RPC handler access to one worker and, for reads and payloads, directly to the disk.
#[derive(Clone)]
pub(crate) struct RpcContext {
    pub(crate) ctx: NodeContext,
    pub(crate) handle: WorkerHandle,
    pub(crate) diverged: DivergedGroups,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) chunk_disk: ChunkDisk,
    pub(crate) space: MessageSpace,
    /// Limits the number of concurrent disk reads.
    pub(crate) cold_reads: Arc<Semaphore>,
    /// The number of disk reads that all `Reads` streams have finished.
    pub(crate) finished_reads: Arc<AtomicU64>,
    pub(crate) batch_spans: BatchSpans,
    pub(crate) backlog_cache: BacklogCache,
    pub(crate) copy_limit: CopyLimit,
    pub(crate) locations: Locations,
    pub(crate) object_cache: ObjectCache,
    pub(crate) archived_starts: ArchivedStarts,
    pub(crate) repairer: Repairer,
    pub(crate) scrubber: Scrubber,
    pub(crate) metrics: Metrics,
}

impl RpcContext {
    /// Stops the process after a failed write, because the state of the disk is unknown. Returns the error
    /// for the caller. A chunk that was rejected for lack of space was not written, and does not stop the process.
    pub(crate) fn on_write_error(&self, error: StorageError) -> StoreError {
        if matches!(error, StorageError::Full(_)) {
            return StoreError::DiskFull.not_stored();
        }
        tracing::error!(%error, "a write failed");
        self.ctx.process.fail(&format!("the store cannot write: {error}"));
        StoreError::WriteFailed(error)
    }

    /// Looks up a read in the worker's memory.
    pub(crate) async fn look_up(&self, request: ReadRequest) -> Result<ReadLookup, StoreError> {
        self.handle.request(|reply| ReadInput::Read { request, reply }).await?
    }

    /// Waits for a permit to read from disk.
    pub(crate) async fn acquire_disk_permit(&self) -> Result<SemaphorePermit<'_>, StoreError> {
        self.cold_reads.acquire().await.map_err(|_| WorkerStopped.into())
    }
}

/// Selects the worker that serves a request.
///
/// A malformed request goes to any worker, which rejects it. A worker treats the buckets of the others as those of
/// another store, so it never answers for them.
pub(crate) struct Workers {
    /// Any version will do, because the division of the buckets never changes.
    map: Arc<ClusterMap>,
    contexts: Vec<RpcContext>,
}

impl Workers {
    /// `contexts` has one entry per worker of `map`, in the order of their numbers.
    pub(crate) fn new(map: Arc<ClusterMap>, contexts: Vec<RpcContext>) -> Self {
        assert_eq!(contexts.len(), usize::from(map.store_worker_count()), "each worker needs a context");
        Self { map, contexts }
    }

    pub(crate) fn all(&self) -> &[RpcContext] {
        &self.contexts
    }

    /// Returns the first worker, for checks that concern the whole store.
    pub(crate) fn any(&self) -> &RpcContext {
        &self.contexts[0]
    }

    /// Returns the position of the worker of `bucket` in [`Self::all`].
    pub(crate) fn index_of(&self, bucket: Bucket) -> usize {
        self.map.store_worker(bucket).into()
    }

    pub(crate) fn of_bucket(&self, bucket: Bucket) -> &RpcContext {
        &self.contexts[self.index_of(bucket)]
    }

    pub(crate) fn of_topic(&self, topic_id: u64) -> &RpcContext {
        self.of_bucket(TopicId(topic_id).bucket())
    }

    pub(crate) fn of_log(&self, log: Option<LogId>) -> &RpcContext {
        let bucket = log.and_then(|log| u16::try_from(log.bucket).ok());
        self.of_bucket(Bucket(bucket.unwrap_or(0)))
    }

    pub(crate) fn named_by(&self, envelope: Option<Envelope>) -> &RpcContext {
        let named = envelope.and_then(|envelope| self.contexts.get(envelope.store_worker as usize));
        named.unwrap_or(self.any())
    }
}

/// Waits for the request that opens a streaming call.
pub(crate) async fn first_request<Q: Message + Default>(requests: &mut Receiver<Q>) -> Result<Q, StoreError> {
    Ok(timeout(CONNECT_TIMEOUT, requests.next()).await??.ok_or(StreamError::Closed)?)
}
