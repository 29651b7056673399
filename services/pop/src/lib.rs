//! The pop service: delivers the messages of subscriptions and serves reads.
//!
//! One pop server at a time dispatches a subscription. It tracks deliveries in memory and commits
//! acknowledgements asynchronously. It stores none of that on disk, so after a takeover the new dispatcher starts
//! from the committed state.
//!
//! # The path of a Pop
//!
//! `service` receives the request, `calls` checks it, and `consuming` resolves the topic ID. `routing` then passes it to
//! the local `worker`, forwards it to another server, or acquires the subscription through `positions`. The worker
//! drives the state machine [`trunkline_delivery::dispatcher`], which assigns messages to clients, and prefetches
//! messages through `stores`. A Pop that finds prefetched messages usually needs no further RPC. A store is always
//! checked before an empty response is returned.
//!
//! # Modules
//!
//! A module uses only those below it.
//!
//! | module | job |
//! |---|---|
//! | `service` | Implements the gRPC services for clients and for other pop servers. |
//! | `backup` | Reads topics for a backup, and restores them. |
//! | `consumer_groups` | Implements the gRPC service of consumer groups: permissions, offsets and listings. |
//! | `coordinators` | Runs the group coordinators, and routes the calls of members to them. |
//! | `subscriptions` | Creates, describes, lists, changes and deletes subscriptions, and measures their lag. |
//! | `consuming` | Serves Pop, Ack, Nack, Release, ExtendDeadline and the Consume stream. |
//! | `routing` | Finds or acquires a subscription's dispatcher, and forwards calls to it. |
//! | `worker` | Runs one task per dispatched subscription. |
//! | `webhooks` | Checks the destinations of webhooks, and sends their requests. |
//! | `dead_letters` | Pushes, lists and redrives dead letters. |
//! | `delayed` | Lists and cancels delayed messages. |
//! | `log` | Serves `LogService`, which reads stored batches and finds IDs in many partitions. |
//! | `reading` | Serves Read and Fetch, which need no subscription. |
//! | `calls` | Validates requests, checks permissions and quotas, slows down polls under overload, ends waits in a partition, and queues responses. |
//! | `stores` | The client of the message stores. |
//! | `positions` | The client of the position groups. |

mod backup;
mod consumer_groups;
mod error;
mod log;
mod metrics;
mod options;
mod service;
mod shared;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_cluster::datacenter::is_in_service;
use trunkline_cluster::guard::ClientGuard;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::{CreationLocks, TopicClient, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_ports::services::{
    BackupService as _, ConsumerGroupService as _, LogService as _, PopPeerService as _, PopService as _,
};
use trunkline_ports::webhooks::WebhookPorts;
use trunkline_runtime::{Service, Shutdown};
use trunkline_wire::internal::GetStatusResponse;

use backup::BackupServer;
use consumer_groups::ConsumerGroupServer;
use log::LogServer;
use log::delayed::DelayedHandler;
use log::reading::ReadHandler;
use log::reading::fetching::FetchHandler;
use log::reading::starts::StartResolver;
use metrics::Metrics;
use service::{PeerServer, PopServer};
use shared::calls::access::AccessControl;
use shared::calls::pacing::Pacer;
use shared::positions::PositionClient;
use shared::positions::offsets::OffsetClient;
use shared::stores::StoreClient;
use shared::stores::memory::MemoryBudget;
use subscriptions::SubscriptionHandler;
use subscriptions::administration::SubscriptionAdmin;
use subscriptions::consuming::DeliveryHandler;
use subscriptions::consuming::stream::ConsumeHandler;
use subscriptions::dead_letters::{DeadLetterPublisher, RedriveHandler};
use subscriptions::lag_scan::{LagScanner, LagScans};
use subscriptions::routing::DispatchRouter;
use subscriptions::webhooks::Webhooks;
use subscriptions::worker::commands::WorkerRegistry;
use subscriptions::worker::context::WorkerContext;
use subscriptions::worker::subscription_metrics::SubscriptionMetrics;

pub use error::StartError;
pub use options::Options;

/// Maximum number of topics whose ID is cached.
const TOPICS_CACHED_MAX: usize = 131_072;

/// Starts a pop server. The server has no persistent state to recover.
///
/// `superusers` has the names of the principals that need no grants, or is `None` if the process authenticates no
/// callers. The server needs them to act on behalf of a principal outside of a call, as it does for dead letters.
/// Without `webhooks`, the server sends none.
///
/// # Errors
/// Returns [`StartError`] if the options are invalid.
pub fn start(
    ctx: NodeContext,
    options: Options,
    superusers: Option<Vec<String>>,
    webhooks: Option<WebhookPorts>,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        options.validate()?;
        let metrics = Metrics::new(registry);
        let access = AccessControl::new(ctx.clone(), superusers, metrics.quota_rejections.clone());
        let peers = PeerSelector::new(ctx.clone());
        let webhooks = Webhooks::new(&peers, &access, &options, webhooks, registry)?;
        let context =
            worker_context(&peers, &access, webhooks.clone(), &options, &shutdown, &metrics, registry);
        let WorkerContext { topics, positions, stores, memory, .. } = context.clone();
        let delayed = DelayedHandler::new(&access, &topics, &stores, &metrics);
        let dispatch = DispatchRouter::new(context);
        let offsets = OffsetClient::new(peers.clone());
        let backup = BackupServer::new(&access, &peers, &topics, &positions, &offsets, &stores, &dispatch);
        let starts = StartResolver::new(stores.clone(), topics.clone());
        let administration = SubscriptionAdmin {
            access: access.clone(),
            topics: topics.clone(),
            positions: positions.clone(),
            starts: starts.clone(),
            dispatch: dispatch.clone(),
        };
        let scanner =
            LagScanner::new(ctx.clone(), positions.clone(), offsets.clone(), topics.clone(), webhooks);
        let subscriptions = SubscriptionHandler {
            lag_scans: LagScans::start(scanner, &options, shutdown.clone(), registry),
            ctx: ctx.clone(),
            access: access.clone(),
            creation_locks: CreationLocks::default(),
            metrics: metrics.clone(),
            topics: topics.clone(),
            positions: positions.clone(),
            stores: stores.clone(),
            starts: starts.clone(),
            dispatch: dispatch.clone(),
        };
        let guard = ClientGuard::new(
            ctx.map.clone(),
            ctx.identity.datacenter.clone(),
            metrics.quota_rejections.clone(),
            ctx.process.pauses(),
        );
        let consumer_groups =
            ConsumerGroupServer::start(&subscriptions, offsets, &guard, &shutdown, registry);
        let deliveries = Arc::new(DeliveryHandler {
            datacenter: ctx.identity.datacenter.clone(),
            process: ctx.process.clone(),
            traces: ctx.traces.clone(),
            shutdown: shutdown.clone(),
            topics: topics.clone(),
            dispatch: dispatch.clone(),
        });
        let reader = Arc::new(ReadHandler { topics: topics.clone(), stores, starts, memory });
        let consumer = ConsumeHandler {
            access: access.clone(),
            shutdown: shutdown.clone(),
            ctx: ctx.clone(),
            deliveries: deliveries.clone(),
            reader: reader.clone(),
            metrics: metrics.clone(),
        };
        let redrives = RedriveHandler::new(&access, &peers, &reader, positions, &metrics);
        let fetcher = FetchHandler { access: access.clone(), topics, peers };
        let internal = PeerServer { ctx: ctx.clone(), dispatch };
        let public = PopServer {
            pacer: Arc::new(Pacer::new(ctx.load.clone(), shutdown.clone(), metrics.paced_polls.clone())),
            ctx,
            access,
            deliveries,
            consumer,
            subscriptions,
            administration,
            reader,
            fetcher,
            redrives,
            delayed,
            metrics,
        };
        Ok(into_service(public, backup, consumer_groups, internal, guard, shutdown))
    })
}

/// Creates the clients of the other services, and the state that all workers share.
fn worker_context(
    peers: &PeerSelector,
    access: &Arc<AccessControl>,
    webhooks: Arc<Webhooks>,
    options: &Options,
    shutdown: &Shutdown,
    metrics: &Metrics,
    registry: &mut Registry,
) -> WorkerContext {
    let ctx = peers.ctx();
    let workers = WorkerRegistry::new(options.subscriptions_max, metrics.dispatched.clone());
    let (topic_changes, subscription_changes) = subscriptions::worker::invalidation::watch(ctx, &workers);
    let topic_client = TopicClient::new(peers.clone(), topic_changes);
    let topics = TopicResolver::new(topic_client, TOPICS_CACHED_MAX, options.auto_create_topics);
    let positions = PositionClient::new(peers.clone(), subscription_changes);
    let stores = StoreClient::new(peers.clone(), metrics.clone());
    let dead_letters = DeadLetterPublisher::new(peers.clone(), topics.clone(), access.clone());
    WorkerContext {
        ctx: ctx.clone(),
        positions,
        stores,
        topics,
        dead_letters,
        webhooks,
        registry: workers,
        memory: MemoryBudget::new(options.buffer_bytes_max.as_u64()),
        metrics: metrics.clone(),
        counts: SubscriptionMetrics::register(registry, options.metrics_subscriptions_max),
        shutdown: shutdown.clone(),
        clock_origin: Instant::now(),
        idle_timeout: options.idle_timeout,
    }
}

/// Returns the routers of the gRPC services, and the hook that releases all subscriptions when the server drains.
fn into_service(
    public: PopServer,
    backup: BackupServer,
    consumer_groups: ConsumerGroupServer,
    internal: PeerServer,
    guard: Arc<ClientGuard>,
    shutdown: Shutdown,
) -> Service {
    let (ready, dispatch) = (shutdown.clone(), internal.dispatch.clone());
    let ctx = internal.ctx.clone();
    ctx.process.spawn("release-when-removed", dispatch.clone().release_when_removed());
    ctx.process.spawn("orphan-scan", subscriptions::orphan_scan::run(dispatch.clone()));
    let log = LogServer::new(&public.access, &public.reader, &public.fetcher.peers, &public.pacer)
        .into_router(guard.clone());
    Service {
        internal: Arc::new(internal).into_router().merge(consumer_groups.internal_router()),
        public: Arc::new(public)
            .into_router(guard.clone())
            .merge(Arc::new(backup).into_router(guard.clone()))
            .merge(Arc::new(consumer_groups).into_router(guard))
            .merge(log),
        status: Arc::new(GetStatusResponse::default),
        ready: Arc::new(move || !ready.is_draining() && is_in_service(&ctx)),
        drained: Box::pin(async move {
            shutdown.draining().await;
            dispatch.release_all().await;
        }),
    }
}
