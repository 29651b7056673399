//! Recovers the state of each worker, and starts the store's tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{sleep, timeout};
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::metrics::WORKER_LABEL;
use trunkline_cluster::{Service, Shutdown, replaced};
use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::{Load, NodeContext, Resource, Storage};
use trunkline_rpc::Router;
use trunkline_types::ByteSizeExt as _;

use crate::archive::status::{self as archive_status, ArchiveStatus};
use crate::archive::{self, UploadLimits};
use crate::disk::chunks::ChunkDisk;
use crate::disk::journal::JournaledStorage;
use crate::disk::recover::{self, Recovered, SavedRoles};
use crate::disk::space::MessageSpace;
use crate::disk::worker_rows::{check_worker_count, worker_rows};
use crate::error::StartError;
use crate::hidden_logs::compaction::Supervisor;
use crate::hidden_logs::delay::Schedulers;
use crate::layout::Layout;
use crate::mailbox::{Input, WorkerHandle, WriteBudget};
use crate::metrics::Metrics;
use crate::objects::cache::ObjectCache;
use crate::objects::locations::Locations;
use crate::options::Options;
use crate::repair::Repairer;
use crate::repair::scrub::Scrubber;
use crate::retention::usage::TopicUsage;
use crate::rpc_context::archived_starts::ArchivedStarts;
use crate::rpc_context::backlog_cache::BacklogCache;
use crate::rpc_context::batch_spans::BatchSpans;
use crate::rpc_context::copy_limit::CopyLimit;
use crate::rpc_context::diverged::DivergedGroups;
use crate::rpc_context::{RpcContext, Workers};
use crate::service;
use crate::worker::status::{StoreStats, combine_reports};
use crate::worker::{Worker, WorkerInit};
use crate::write::withholding::withhold_after_restart;

/// How long draining waits for pending pushes to get their results.
const DRAIN_MAX: Duration = Duration::from_secs(5);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A worker whose state has been recovered, but that does not run yet.
struct RecoveredWorker {
    ctx: NodeContext,
    journal: JournaledStorage,
    layout: Layout,
    drained_in: u64,
    has_same_witnesses: bool,
    recovered: Recovered,
    handle: WorkerHandle,
    inputs: mpsc::Receiver<Input>,
    wake: Arc<Notify>,
    metrics: Metrics,
    repairer: Repairer,
}

/// The parts that all workers of a store have in common.
struct Common {
    /// The options of each worker.
    options: Options,
    shutdown: Shutdown,
    scrubber: Scrubber,
    copy_limit: CopyLimit,
    locations: Locations,
    object_cache: ObjectCache,
    archived_starts: ArchivedStarts,
    cold_reads: Arc<Semaphore>,
    finished_reads: Arc<AtomicU64>,
}

/// Recovers the state in `storage`, starts the store's tasks and returns its RPC service.
///
/// `storage` must have been opened with [`COLUMN_FAMILIES`](crate::COLUMN_FAMILIES). Without `archive`, the store can reach no
/// archived message.
///
/// # Errors
/// Returns a [`StartError`] if the options are invalid, the cluster map does not contain this node, or the
/// storage is unreadable, corrupt, rolled back or in another format.
pub fn start(
    ctx: NodeContext,
    storage: Arc<dyn Storage>,
    archive: Option<ArchivePorts>,
    options: Options,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        options.validate().map_err(StartError::Options)?;
        let (me, map) = (ctx.identity.node, ctx.map());
        map.member(me).ok_or(StartError::NotInMap(me))?;
        let count = map.store_worker_count();
        let options = options.for_one_of(count);
        check_worker_count(&*storage, count).await?;
        let (budget, mut recoveries) = (WriteBudget::default(), Vec::new());
        for worker in 0..count {
            let (rows, metrics) = (
                worker_rows(storage.clone(), worker, count),
                Metrics::register(registry_of(registry, worker, count)),
            );
            recoveries.push(recover_worker(
                ctx.clone(),
                rows,
                worker,
                options.journal_bytes.as_usize(),
                budget.clone(),
                metrics,
            ));
        }
        let workers = try_join_all(recoveries).await?;
        let repairers = Vec::from_iter(workers.iter().map(|worker| worker.repairer.clone()));
        let first_rows: Arc<dyn Storage> = Arc::new(workers[0].journal.clone());
        let scrubber = Scrubber::start(&ctx, first_rows, repairers, options.scrub_interval, registry).await?;
        let locations = Locations::new(ctx.clone(), archive);
        let object_cache = ObjectCache::new(&ctx, locations.clone(), options.archive.cache_bytes, registry);
        let common = Common {
            scrubber: scrubber.clone(),
            copy_limit: CopyLimit::new(&ctx),
            locations,
            object_cache,
            archived_starts: ArchivedStarts::new(),
            cold_reads: Arc::new(Semaphore::new(options.disk_reads_max)),
            finished_reads: Arc::default(),
            options,
            shutdown,
        };
        ctx.process.spawn("replaced", replaced::stop_when_replaced(ctx.clone()));
        let (mut contexts, mut compactions, mut stats) = (Vec::new(), Vec::new(), Vec::new());
        let (limits, mut archives) =
            (Arc::new(UploadLimits::new(&common.options.archive, &ctx.load)), Vec::new());
        for worker in workers {
            let registry = registry_of(registry, worker.handle.worker, count);
            let (rpc, compaction, worker_stats) = start_worker(worker, &common, registry);
            archives.push(archive::start(
                rpc.clone(),
                common.options.archive.clone(),
                limits.clone(),
                registry,
            ));
            contexts.push(rpc);
            compactions.push(compaction);
            stats.push(worker_stats);
        }
        let (status, for_readiness) = (status(&contexts, stats.clone(), archives, scrubber), stats.clone());
        Ok(Service {
            internal: service::router(Workers::new(map, contexts), compactions),
            public: Router::new(),
            topic_names: None,
            status: Arc::new(status),
            ready: Arc::new(move || for_readiness.iter().all(|stats| stats.is_ready())),
            drained: Box::pin(drained(stats)),
        })
    })
}

/// Returns the function that reports the store's status.
fn status(
    contexts: &[RpcContext],
    stats: Vec<Arc<StoreStats>>,
    archives: Vec<Arc<ArchiveStatus>>,
    scrubber: Scrubber,
) -> impl Fn() -> NodeReport + use<> {
    let loads: Vec<Load> = contexts.iter().map(|rpc| rpc.ctx.load.clone()).collect();
    let map = contexts[0].ctx.map.clone();
    move || {
        let report = stats.iter().map(|stats| stats.status()).reduce(combine_reports);
        let has_totals = archives.iter().all(|archive| archive.has_totals());
        let archive = archives.iter().map(|archive| archive.report()).reduce(archive_status::combine);
        NodeReport {
            scrub: Some(scrubber.status()),
            bottleneck: loads.iter().find_map(Load::bottleneck).map_or("", Resource::as_str).to_owned(),
            disk_slow: loads.iter().any(|load| load.disk().is_slow()),
            archive: archive.filter(|_| has_totals && !map.borrow().archive.is_empty()),
            ..report.unwrap_or_default()
        }
    }
}

/// Returns the registry for the metrics of one of `count` workers.
fn registry_of(registry: &mut Registry, worker: u8, count: u8) -> &mut Registry {
    if count == 1 {
        registry
    } else {
        registry.sub_registry_with_label((WORKER_LABEL.into(), worker.to_string().into()))
    }
}

async fn recover_worker(
    mut ctx: NodeContext,
    rows: Arc<dyn Storage>,
    worker: u8,
    journal_bytes: usize,
    budget: WriteBudget,
    metrics: Metrics,
) -> Result<RecoveredWorker, StartError> {
    // Each worker measures its own queues. The node's metrics have those of the first.
    if worker > 0 {
        ctx.load = ctx.load.for_another_node();
    }
    let me = ctx.identity.node;
    let journal = recover::open(rows, journal_bytes).await?;
    let storage: Arc<dyn Storage> = Arc::new(journal.clone());
    let SavedRoles { map, drained_in, has_same_witnesses } = SavedRoles::load(&*storage, &ctx.map()).await?;
    let layout = Layout::new(Arc::new(map), me, worker).ok_or(StartError::NotInMap(me))?;
    let mut recovered = recover::recover(&*storage, &layout, me, ctx.identity.incarnation).await?;
    if has_same_witnesses {
        withhold_after_restart(&ctx, &layout, &mut recovered.catalog).await;
    }
    let (handle, inputs, wake) = WorkerHandle::new(worker, budget);
    let repairer = Repairer::new(ctx.clone(), handle.clone(), storage, metrics.clone());
    Ok(RecoveredWorker {
        ctx,
        journal,
        layout,
        drained_in,
        has_same_witnesses,
        recovered,
        handle,
        inputs,
        wake,
        metrics,
        repairer,
    })
}

fn start_worker(
    worker: RecoveredWorker,
    common: &Common,
    registry: &mut Registry,
) -> (RpcContext, Arc<Supervisor>, Arc<StoreStats>) {
    let RecoveredWorker { ctx, journal, metrics, recovered, .. } = worker;
    let storage: Arc<dyn Storage> = Arc::new(journal.clone());
    let space = MessageSpace::new(storage.clone(), ctx.map.clone());
    let rpc = RpcContext {
        copy_limit: common.copy_limit.clone(),
        locations: common.locations.clone(),
        object_cache: common.object_cache.clone(),
        archived_starts: common.archived_starts.clone(),
        diverged: DivergedGroups::new(ctx.clone(), metrics.groups_diverged.clone(), &recovered.diverged),
        chunk_disk: ChunkDisk::new(storage.clone(), space.clone()),
        cold_reads: common.cold_reads.clone(),
        finished_reads: common.finished_reads.clone(),
        batch_spans: BatchSpans::default(),
        backlog_cache: BacklogCache::new(),
        scrubber: common.scrubber.clone(),
        handle: worker.handle,
        repairer: worker.repairer,
        ctx,
        storage,
        space,
        metrics,
    };
    let (options, shutdown) = (common.options.clone(), common.shutdown.clone());
    let compaction = Supervisor::start(rpc.clone(), options.compaction_rate_limit, registry);
    rpc.ctx
        .process
        .spawn_balanced("store-pack", pack_journal(journal.clone(), rpc.ctx.clone(), shutdown.clone()));
    let stats = Arc::new(StoreStats::default());
    let init = WorkerInit {
        usage: TopicUsage::register(registry, options.metrics_topics_max),
        schedulers: Schedulers::new(rpc.clone(), registry),
        inputs: worker.inputs,
        wake: worker.wake,
        layout: worker.layout,
        drained_in: worker.drained_in,
        has_same_witnesses: worker.has_same_witnesses,
        stats: stats.clone(),
        options,
        shutdown,
        journal,
        recovered,
    };
    rpc.ctx.process.spawn_balanced("store-worker", Worker::new(&rpc, init).run());
    (rpc, compaction, stats)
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
async fn drained(stats: Vec<Arc<StoreStats>>) {
    let idle = async {
        while stats.iter().any(|stats| stats.waiting() > 0) {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(DRAIN_MAX, idle).await;
}
