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
mod commit;
mod convert;
mod copy_index;
mod copy_logs;
mod dial;
mod diverged;
mod error;
mod figures;
mod follow_stream;
mod grpc;
mod handle;
mod keys;
mod layout;
mod metrics;
mod options;
mod outlet;
mod payloads;
mod read_stream;
mod recent;
mod recover;
mod repair;
mod session_stream;
mod times;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use trunkline_ports::{Host, Router, Storage};
use trunkline_runtime::{Service, Shutdown, replaced};

pub use error::StartError;
pub use keys::SPACES;
pub use options::Options;

use diverged::Diverged;
use figures::Figures;
use handle::Handle;
use layout::Layout;
use metrics::Metrics;
use payloads::ChunkDisk;
use repair::Repairs;
use worker::{Beginning, Worker};

/// How long draining waits for pending pushes to get their results.
const DRAIN_MAX: Duration = Duration::from_secs(5);
const DRAIN_LOOK: Duration = Duration::from_millis(20);

/// Recovers the state in `storage`, starts the store's tasks and returns its RPC service.
///
/// `storage` must have been opened with [`COLUMN_FAMILIES`].
///
/// # Errors
/// Returns a [`StartError`] if the options are invalid, the cluster map does not contain this node, or the
/// storage is unreadable, corrupt, rolled back or in another format.
pub async fn start(
    host: Host,
    storage: Arc<dyn Storage>,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> Result<Service, StartError> {
    options.validate().map_err(StartError::Options)?;
    let me = host.identity.node;
    let layout = Layout::new(host.map(), me).ok_or(StartError::NotInMap(me))?;
    let recovered = recover::recover(&*storage, &layout, me, host.identity.boot).await?;
    let (handle, inputs, wake) = Handle::new();
    let metrics = Metrics::register(metrics);
    let figures = Arc::new(Figures::default());
    let repairs = Repairs::new(host.clone(), handle.clone(), storage.clone(), metrics.clone());
    let chunk_disk = ChunkDisk::new(storage.clone());
    let diverged = Diverged::new(host.clone(), metrics.groups_diverged.clone(), &recovered.diverged);
    let doors = grpc::Doors {
        diverged: diverged.clone(),
        host: host.clone(),
        handle: handle.clone(),
        storage: storage.clone(),
        chunk_disk: chunk_disk.clone(),
        cold_reads: Arc::new(Semaphore::new(options.cold_reads_max)),
        repairs: repairs.clone(),
        metrics: metrics.clone(),
    };
    let process = host.process.clone();
    let beginning = Beginning {
        host,
        options,
        shutdown,
        handle,
        inputs,
        wake,
        layout,
        recovered,
        diverged,
        repairs,
        chunk_disk,
        metrics,
        figures: figures.clone(),
    };
    process.spawn("replaced", replaced::refuse(beginning.host.clone()));
    let worker = Worker::new(beginning, storage);
    process.spawn("store-worker", worker.run());
    let (status, ready) = (figures.clone(), figures.clone());
    Ok(Service {
        internal: grpc::router(&doors),
        public: Router::new(),
        status: Arc::new(move || status.status()),
        ready: Arc::new(move || ready.is_ready()),
        drained: Box::pin(drained(figures)),
    })
}

/// Completes when no push is waiting for a result, or after [`DRAIN_MAX`].
async fn drained(figures: Arc<Figures>) {
    let answered = async {
        while figures.waiting() > 0 {
            sleep(DRAIN_LOOK).await;
        }
    };
    let _ = timeout(DRAIN_MAX, answered).await;
}
