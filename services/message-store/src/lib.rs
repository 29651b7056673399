//! The message store: writes origin logs, replicates them, indexes the committed order and serves reads.
//!
//! Its callers are push and pop servers, never clients. The message-id service decides the order of messages,
//! and the subscription-position service tracks acknowledgements.
//!
//! A store writes, replicates, repairs and returns whole batches of records (`log_batch`). Only `delay` and `compaction`
//! open them.
//!
//! One task, the `worker`, owns all mutable state. It is divided into components, each of which has its own
//! inputs (`input.rs`) and its own network tasks. A record passes through them in this order:
//!
//! | component | responsibility |
//! |---|---|
//! | `append` | Appends records from push servers to origin logs, and acknowledges the pushes. |
//! | `replication` | Sends records to followers, and accepts records from sources. |
//! | `sequencing` | Reports durable records to a voter, and indexes the order events that assign their IDs. |
//! | `read` | Serves reads from pop servers. |
//! | `retention` | Measures topics, records the results in `usage`, and deletes trimmed records from disk. |
//!
//! The other components handle less common cases:
//!
//! | component | responsibility |
//! |---|---|
//! | `large` | Transfers large payloads in chunks, before their records are written. |
//! | `catchup` | Copies the index and closed logs from other stores, for a new bucket or after a long absence. |
//! | `change` | Reports to the reconciler whether the store is complete, and how much it has copied. |
//! | `compaction` | Indexes the keys of compacted partitions, and copies their newest messages to the compacted log. |
//! | `delay` | Copies delayed messages from their delay log to their topic when they are due. |
//! | `repair` | Replaces a corrupt record or chunk with a copy from another replica. |
//! | `scrub` | Verifies all stored data in the background, and has `repair` replace what is corrupt. |
//!
//! The store's role in each bucket follows from the cluster map (`layout`), and can change while it runs
//! (`worker::roles`). `copy_limit` limits what it sends to the learners of a bucket.
//!
//! The components share `state`, which holds the catalog and gives access to the `disk`. `service` implements
//! the RPCs, which reach the worker through its `handle`.
//!
//! **Invariant** (I1, I2): a record is acknowledged or reported as durable only after `Storage::write` has
//! resolved.
//!
//! **Invariant** (I10): records are deleted only because of a committed order event, for example if they lie
//! beyond a log's committed end. Chunks are deleted with their record, or if they never had one. A whole bucket is
//! deleted only if a committed map no longer assigns it to the store, and the store was a learner or a drained leaver.

mod append;
mod catchup;
mod change;
mod compaction;
mod contacts;
mod convert;
mod copies;
mod copy_limit;
mod delay;
mod disk;
mod diverged;
mod error;
mod flush_timer;
mod handle;
mod identity;
mod large;
mod layout;
mod log_batch;
mod metrics;
mod options;
mod publish;
mod read;
mod repair;
mod replication;
mod retention;
mod rpc_context;
mod scrub;
mod sequencing;
mod service;
mod state;
mod stats;
mod stream_queue;
mod usage;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use trunkline_ports::{NodeContext, Storage};
use trunkline_rpc::Router;
use trunkline_runtime::{Service, Shutdown, replaced};
use trunkline_wire::internal::GetStatusResponse;

pub use disk::keys::COLUMN_FAMILIES;
pub use error::StartError;
pub use options::Options;

use copy_limit::CopyLimit;
use delay::Schedulers;
use disk::saved_roles::SavedRoles;
use disk::space::MessageSpace;
use diverged::DivergedGroups;
use handle::WorkerHandle;
use large::chunks::ChunkDisk;
use layout::Layout;
use metrics::Metrics;
use read::compacted::BatchSpans;
use repair::Repairer;
use rpc_context::RpcContext;
use scrub::Scrubber;
use stats::StoreStats;
use usage::TopicUsage;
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
pub fn start(
    ctx: NodeContext,
    storage: Arc<dyn Storage>,
    options: Options,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        options.validate().map_err(StartError::Options)?;
        let me = ctx.identity.node;
        ctx.map().member(me).ok_or(StartError::NotInMap(me))?;
        let (map, drained_in) = SavedRoles::load(&*storage, ctx.map()).await?;
        let layout = Layout::new(map, me).ok_or(StartError::NotInMap(me))?;
        let recovered = disk::recover::recover(&*storage, &layout, me, ctx.identity.incarnation).await?;
        let (handle, inputs, wake) = WorkerHandle::new();
        let usage = TopicUsage::register(registry, options.metrics_topics_max);
        let metrics = Metrics::register(registry);
        let stats = Arc::new(StoreStats::default());
        let repairer = Repairer::new(ctx.clone(), handle.clone(), storage.clone(), metrics.clone());
        let scrubber =
            Scrubber::start(&ctx, storage.clone(), repairer.clone(), options.scrub_interval, registry)
                .await?;
        let space = MessageSpace::new(storage.clone(), ctx.map.clone());
        let chunk_disk = ChunkDisk::new(storage.clone(), space.clone());
        let diverged = DivergedGroups::new(ctx.clone(), metrics.groups_diverged.clone(), &recovered.diverged);
        let copy_limit = CopyLimit::new(&ctx);
        let rpc = RpcContext {
            copy_limit: copy_limit.clone(),
            diverged: diverged.clone(),
            ctx: ctx.clone(),
            handle: handle.clone(),
            storage: storage.clone(),
            chunk_disk: chunk_disk.clone(),
            space,
            cold_reads: Arc::new(Semaphore::new(options.disk_reads_max)),
            finished_reads: Arc::default(),
            batch_spans: BatchSpans::default(),
            repairer: repairer.clone(),
            scrubber: scrubber.clone(),
            metrics: metrics.clone(),
        };
        let process = ctx.process.clone();
        let compaction = compaction::Supervisor::start(rpc.clone(), options.compaction_rate_limit, registry);
        let init = WorkerInit {
            schedulers: Schedulers::new(rpc.clone(), registry),
            ctx,
            options,
            shutdown,
            handle,
            inputs,
            wake,
            layout,
            drained_in,
            copy_limit,
            recovered,
            diverged,
            repairer,
            chunk_disk,
            metrics,
            stats: stats.clone(),
            usage,
        };
        process.spawn("replaced", replaced::stop_when_replaced(init.ctx.clone()));
        let worker = Worker::new(init, storage);
        process.spawn("store-worker", worker.run());
        let (status, ready) = (stats.clone(), stats.clone());
        Ok(Service {
            internal: service::router(rpc, compaction),
            public: Router::new(),
            status: Arc::new(move || GetStatusResponse { scrub: Some(scrubber.status()), ..status.status() }),
            ready: Arc::new(move || ready.is_ready()),
            drained: Box::pin(drained(stats)),
        })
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
