//! The message store: writes origin logs, replicates them, indexes the committed order and serves reads.
//!
//! Its callers are push and pop servers, never clients. The message-id service decides the order of messages,
//! and the subscription-position service tracks acknowledgements.
//!
//! A store writes, replicates, repairs and returns whole batches of records. Only `hidden_logs` and `read::duplicates` open them.
//!
//! One task, the `worker`, owns all mutable state. It is divided into components, each of which has its own
//! inputs and its own network tasks.
//!
//! A module uses only those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `service`, `worker` | Implement the RPCs, and route the inputs to the components. |
//! | `describe` | Reports the state of many topics at once. |
//! | `hidden_logs` | Releases delayed messages, and compacts partitions. |
//! | `retention` | Measures topics, and deletes trimmed records from disk. |
//! | `recovery` | Copies missing data from other stores. |
//! | `write` | Appends and replicates records, and indexes their IDs. |
//! | `read` | Serves reads from pop servers. |
//! | `rpc_context` | Holds the resources of the tasks outside the worker. |
//! | `repair` | Finds corrupt data, and replaces it from other stores. |
//! | `state` | Holds the catalog and the other state that the worker's components share. |
//! | `mailbox` | Carries inputs to the worker, and its messages to the streams. |
//! | `disk` | Defines, reads and writes the on-disk format. |
//!
//! The store's role in each bucket follows from the cluster map, and can change while it runs (`worker::roles`).
//!
//! **Invariant** (I1, I2): a record is acknowledged or reported as durable only after `Storage::write` has
//! resolved.
//!
//! **Invariant** (I10): records are deleted only because of a committed order event, for example if they lie
//! beyond a log's committed end. Chunks are deleted with their record, or if they never had one. A whole bucket is
//! deleted only if a committed map no longer assigns it to the store, and the store was a learner or a drained leaver.

mod convert;
mod describe;
mod disk;
mod error;
mod hidden_logs;
mod layout;
mod limits;
mod mailbox;
mod metrics;
mod options;
mod payload_stream;
mod read;
mod recovery;
mod repair;
mod retention;
mod rpc_context;
mod service;
mod state;
mod worker;
mod write;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::{Service, Shutdown, replaced};
use trunkline_ports::{NodeContext, Storage};
use trunkline_rpc::Router;
use trunkline_types::ByteSizeExt as _;

use disk::chunks::ChunkDisk;
use disk::recover::SavedRoles;
use disk::space::MessageSpace;
use hidden_logs::compaction;
use hidden_logs::delay::Schedulers;
use layout::Layout;
use mailbox::WorkerHandle;
use metrics::Metrics;
use repair::Repairer;
use repair::scrub::Scrubber;
use retention::usage::TopicUsage;
use rpc_context::RpcContext;
use rpc_context::backlog_cache::BacklogCache;
use rpc_context::batch_spans::BatchSpans;
use rpc_context::copy_limit::CopyLimit;
use rpc_context::diverged::DivergedGroups;
use worker::status::StoreStats;
use worker::{Worker, WorkerInit};
use write::withholding::withhold_after_restart;

pub use disk::journal::JournaledStorage;
pub use disk::keys::COLUMN_FAMILIES;
pub use error::StartError;
pub use options::Options;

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
        let journal = disk::recover::open(storage, options.journal_bytes.as_usize()).await?;
        let storage: Arc<dyn Storage> = Arc::new(journal.clone());
        let SavedRoles { map, drained_in, has_same_witnesses } =
            SavedRoles::load(&*storage, &ctx.map()).await?;
        let layout = Layout::new(Arc::new(map), me).ok_or(StartError::NotInMap(me))?;
        let mut recovered = disk::recover::recover(&*storage, &layout, me, ctx.identity.incarnation).await?;
        if has_same_witnesses {
            withhold_after_restart(&ctx, &layout, &mut recovered.catalog).await;
        }
        let (handle, inputs, wake) = WorkerHandle::new();
        let usage = TopicUsage::register(registry, options.metrics_topics_max);
        let metrics = Metrics::register(registry);
        let stats = Arc::new(StoreStats::default());
        let repairer = Repairer::new(ctx.clone(), handle.clone(), storage.clone(), metrics.clone());
        let scrubber =
            Scrubber::start(&ctx, storage.clone(), repairer.clone(), options.scrub_interval, registry)
                .await?;
        let space = MessageSpace::new(storage.clone(), ctx.map.clone());
        let rpc = RpcContext {
            copy_limit: CopyLimit::new(&ctx),
            diverged: DivergedGroups::new(ctx.clone(), metrics.groups_diverged.clone(), &recovered.diverged),
            chunk_disk: ChunkDisk::new(storage.clone(), space.clone()),
            cold_reads: Arc::new(Semaphore::new(options.disk_reads_max)),
            finished_reads: Arc::default(),
            batch_spans: BatchSpans::default(),
            backlog_cache: BacklogCache::new(),
            scrubber: scrubber.clone(),
            ctx,
            handle,
            storage,
            space,
            repairer,
            metrics,
        };
        let compaction = compaction::Supervisor::start(rpc.clone(), options.compaction_rate_limit, registry);
        rpc.ctx.process.spawn("store-pack", pack_journal(journal, rpc.ctx.clone(), shutdown.clone()));
        let init = WorkerInit {
            schedulers: Schedulers::new(rpc.clone(), registry),
            options,
            shutdown,
            inputs,
            wake,
            layout,
            drained_in,
            has_same_witnesses,
            recovered,
            stats: stats.clone(),
            usage,
        };
        rpc.ctx.process.spawn("replaced", replaced::stop_when_replaced(rpc.ctx.clone()));
        rpc.ctx.process.spawn_balanced("store-worker", Worker::new(&rpc, init).run());
        let (status, ready) = (stats.clone(), stats.clone());
        Ok(Service {
            internal: service::router(rpc, compaction),
            public: Router::new(),
            topic_names: None,
            status: Arc::new(move || NodeReport { scrub: Some(scrubber.status()), ..status.status() }),
            ready: Arc::new(move || ready.is_ready()),
            drained: Box::pin(drained(stats)),
        })
    })
}

/// Packs the journal until the shutdown. A failure stops the process, because writes would soon wait forever.
async fn pack_journal(journal: JournaledStorage, ctx: NodeContext, shutdown: Shutdown) {
    tokio::select! {
        biased;
        () = shutdown.stopped() => {}
        error = journal.keep_packing() => ctx.process.fail(&format!("the store cannot write its index: {error}")),
    }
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
