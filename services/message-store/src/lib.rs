//! The message store: writes origin logs, replicates them, indexes the committed order and serves reads.
//!
//! Its callers are push and pop servers, never clients. The message-id service decides the order of messages,
//! and the subscription-position service tracks acknowledgements.
//!
//! A record takes this path:
//! 1. `grpc` receives it, and `worker::append` adds it to an origin log.
//! 2. `write_batcher` writes it to disk while `worker::source` sends it to the followers.
//! 3. On each follower, `worker::follower` writes and acknowledges it.
//! 4. `worker::order` reports it to a voter, and indexes the order event that assigns its ID.
//! 5. `worker::read` serves it from the `recent` cache, or `cold` reads it from disk. `repair` replaces a
//!    corrupt record.
//!
//! Other modules:
//! - `keys` defines the on-disk format, and `recover` loads it at startup.
//! - `payloads` transfers large payloads in chunks, before their records are written.
//! - `times` converts between message IDs and commit times.
//! - `layout` interprets the cluster map, and `dial` starts the matching tasks: `replication_stream`,
//!   `session_stream`, `copy_index` and `copy_logs`.
//! - `stream_queue` lets the worker send to streams without blocking.
//!
//! **Invariant** (I1, I2): a record is acknowledged or reported as durable only after `Storage::write` has
//! resolved.
//!
//! **Invariant** (I10): records are deleted only because of a committed order event, for example if they lie
//! beyond a log's committed end. Chunks are deleted with their record, or if they never had one.

mod cold;
mod convert;
mod copy_index;
mod copy_logs;
mod dial;
mod diverged;
mod error;
mod grpc;
mod handle;
mod keys;
mod layout;
mod metrics;
mod options;
mod payloads;
mod read_stream;
mod recent;
mod recover;
mod repair;
mod replication_stream;
mod session_stream;
mod stats;
mod stream_queue;
mod times;
mod worker;
mod write_batcher;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use trunkline_ports::{NodeContext, Router, Storage};
use trunkline_runtime::{Service, Shutdown, replaced};

pub use error::StartError;
pub use keys::COLUMN_FAMILIES;
pub use options::Options;

use diverged::DivergedGroups;
use handle::WorkerHandle;
use layout::Layout;
use metrics::Metrics;
use payloads::ChunkDisk;
use repair::Repairer;
use stats::StoreStats;
use worker::{Worker, WorkerInit};

/// How long draining waits for pending pushes to get their results.
const DRAIN_MAX: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Recovers the state in `storage`, starts the store's tasks and returns its RPC service.
///
/// `storage` must have been opened with [`COLUMN_FAMILIES`].
///
/// # Errors
/// Returns a [`StartError`] if the options are invalid, the cluster map does not contain this node, or the
/// storage is unreadable, corrupt, rolled back or in another format.
pub async fn start(
    ctx: NodeContext,
    storage: Arc<dyn Storage>,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> Result<Service, StartError> {
    options.validate().map_err(StartError::Options)?;
    let me = ctx.identity.node;
    let layout = Layout::new(ctx.map(), me).ok_or(StartError::NotInMap(me))?;
    let recovered = recover::recover(&*storage, &layout, me, ctx.identity.incarnation).await?;
    let (handle, inputs, wake) = WorkerHandle::new();
    let metrics = Metrics::register(metrics);
    let stats = Arc::new(StoreStats::default());
    let repairs = Repairer::new(ctx.clone(), handle.clone(), storage.clone(), metrics.clone());
    let chunk_disk = ChunkDisk::new(storage.clone());
    let diverged = DivergedGroups::new(ctx.clone(), metrics.groups_diverged.clone(), &recovered.diverged);
    let service = grpc::StoreService {
        diverged: diverged.clone(),
        ctx: ctx.clone(),
        handle: handle.clone(),
        storage: storage.clone(),
        chunk_disk: chunk_disk.clone(),
        cold_reads: Arc::new(Semaphore::new(options.disk_reads_max)),
        repairs: repairs.clone(),
        metrics: metrics.clone(),
    };
    let process = ctx.process.clone();
    let init = WorkerInit {
        ctx,
        options,
        shutdown,
        handle,
        inputs,
        wake,
        layout,
        recovered,
        diverged,
        repairer: repairs,
        chunk_disk,
        metrics,
        stats: stats.clone(),
    };
    process.spawn("replaced", replaced::stop_when_replaced(init.ctx.clone()));
    let worker = Worker::new(init, storage);
    process.spawn("store-worker", worker.run());
    let (status, ready) = (stats.clone(), stats.clone());
    Ok(Service {
        internal: grpc::router(&service),
        public: Router::new(),
        status: Arc::new(move || status.status()),
        ready: Arc::new(move || ready.is_ready()),
        drained: Box::pin(drained(stats)),
    })
}

/// Completes when no push is waiting for a result, or after [`DRAIN_MAX`].
async fn drained(stats: Arc<StoreStats>) {
    let idle = async {
        while stats.waiting() > 0 {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(DRAIN_MAX, idle).await;
}
