//! The pop service: serves subscriptions, consumer groups, transactions, reads of the log, and backups.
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
//! | `service` | Implements `PopService`, whose calls belong to two jobs, and the service for other pop servers. |
//! | `backup` | Reads topics for a backup, and restores them. |
//! | `transactions` | Passes the calls of Kafka's transactions to their coordinators. |
//! | `consumer_groups` | Runs the group coordinators, and commits offsets. |
//! | `subscriptions` | Manages subscriptions, runs their dispatchers, and delivers their messages. |
//! | `log` | Serves the reads that need no subscription. |
//! | `partitions` | Looks up IDs in the partitions of a topic: their bounds, start positions and timestamps. |
//! | `calls` | Validates requests, checks permissions and quotas, and slows down polls. Payloads leave through its `egress`. |
//! | `positions`, `stores` | The clients of the position groups and of the message stores. |
//! | `ownership` | Runs a call at the one pop server that owns its subscription or consumer group. |
//! | `linger` | The queue to a task that sends reads or commits in batches. |

mod backup;
mod calls;
mod consumer_groups;
mod error;
mod limits;
mod linger;
mod log;
mod metrics;
mod options;
mod ownership;
mod partitions;
mod positions;
mod service;
mod shared;
mod stores;
mod subscriptions;
mod transactions;

use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::{Service, Shutdown};
use trunkline_frontend::datacenter::is_in_service;
use trunkline_frontend::guard::ClientGuard;
use trunkline_frontend::topics::{TopicClient, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_ports::services::{
    BackupService as _, ConsumerGroupService, GroupMemberService, LogService as _, PopPeerService as _,
    PopService as _, ProducerService, TransactionService,
};
use trunkline_ports::webhooks::WebhookPorts;

use backup::BackupServer;
use calls::access::AccessControl;
use calls::pacing::PollScheduler;
use consumer_groups::ConsumerGroupServer;
use log::LogServer;
use metrics::Metrics;
use partitions::starts::StartResolver;
use positions::PositionClient;
use positions::offsets::OffsetClient;
use service::PopServer;
use service::peers::PeerServer;
use shared::Shared;
use stores::StoreClient;
use stores::memory::MemoryBudget;
use subscriptions::lag_scan::{LagScanner, LagScans};
use subscriptions::routing::DispatchRouter;
use subscriptions::webhooks::Webhooks;
use subscriptions::worker::commands::{WorkerRegistry, watch_changes};
use subscriptions::worker::context::WorkerContext;
use transactions::TransactionServer;

pub use calls::owners::AuthSettings;
pub use error::StartError;
pub use options::Options;

/// Maximum number of topics whose ID is cached.
const TOPICS_CACHED_MAX: usize = 131_072;

/// Starts a pop server. The server has no persistent state to recover.
///
/// `auth` is `None` if the process authenticates no callers. Without `webhooks`, the server sends none.
///
/// # Errors
/// Returns [`StartError`] if the options are invalid.
pub fn start(
    ctx: NodeContext,
    options: Options,
    auth: Option<AuthSettings>,
    webhooks: Option<WebhookPorts>,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        options.validate()?;
        let metrics = Metrics::new(registry);
        let workers = WorkerRegistry::new(options.subscriptions_max, metrics.dispatched.clone());
        let shared = create_shared(ctx.clone(), &options, auth, shutdown.clone(), metrics, &workers);
        let webhooks = Webhooks::new(&shared.peers, &shared.access, &options, webhooks, registry)?;
        let context = WorkerContext::new(&shared, &options, webhooks.clone(), workers, registry);
        let dispatch = DispatchRouter::new(context);
        let lag_scans = LagScans::start(LagScanner::new(shared.clone(), webhooks), &options, registry);
        let scheduler = Arc::new(PollScheduler::new(
            ctx.load.clone(),
            shutdown.clone(),
            shared.metrics.paced_polls.clone(),
        ));

        let pop = Arc::new(PopServer::new(&shared, &dispatch, scheduler.clone(), lag_scans.clone()));
        let pop = pop.into_router(shared.guard.clone());
        let consumer_groups = Arc::new(ConsumerGroupServer::start(&shared, pop.clone(), lag_scans, registry));
        let transactions =
            Arc::new(TransactionServer { shared: shared.clone(), consumer_groups: consumer_groups.clone() });
        let log = Arc::new(LogServer { shared: shared.clone(), scheduler });
        let backup = Arc::new(BackupServer::new(&shared, dispatch.clone(), consumer_groups.clone()));
        let peer = Arc::new(PeerServer { ctx: ctx.clone(), dispatch: dispatch.clone() });
        ctx.process.spawn("release-when-removed", dispatch.clone().release_when_removed());
        ctx.process.spawn("orphan-scan", subscriptions::orphan_scan::run(dispatch.clone()));
        let ready = shutdown.clone();
        Ok(Service {
            internal: peer.into_router().merge(consumer_groups.internal_router()),
            public: pop
                .merge(backup.into_router(shared.guard.clone()))
                .merge(ConsumerGroupService::into_router(consumer_groups.clone(), shared.guard.clone()))
                .merge(GroupMemberService::into_router(consumer_groups, shared.guard.clone()))
                .merge(TransactionService::into_router(transactions.clone(), shared.guard.clone()))
                .merge(ProducerService::into_router(transactions, shared.guard.clone()))
                .merge(log.into_router(shared.guard.clone())),
            topic_names: None,
            status: Arc::new(NodeReport::default),
            ready: Arc::new(move || !ready.is_draining() && is_in_service(&ctx)),
            drained: Box::pin(async move {
                shutdown.draining().await;
                dispatch.release_all().await;
            }),
        })
    })
}

/// Creates the clients of the other services. They notify `workers` of changed topics and subscriptions.
fn create_shared(
    ctx: NodeContext,
    options: &Options,
    auth: Option<AuthSettings>,
    shutdown: Shutdown,
    metrics: Metrics,
    workers: &Arc<WorkerRegistry>,
) -> Arc<Shared> {
    let peers = PeerSelector::new(ctx.clone());
    let (topic_changes, subscription_changes) = watch_changes(&ctx, workers);
    let topic_client = TopicClient::new(peers.clone(), topic_changes);
    let topics = TopicResolver::new(topic_client, TOPICS_CACHED_MAX, options.auto_create_topics);
    let stores = StoreClient::new(peers.clone(), metrics.clone());
    Arc::new(Shared {
        access: AccessControl::new(ctx.clone(), auth, metrics.quota_rejections.clone()),
        guard: ClientGuard::new(
            ctx.map.clone(),
            ctx.identity.datacenter.clone(),
            metrics.quota_rejections.clone(),
            ctx.process.pauses(),
        ),
        positions: PositionClient::new(peers.clone(), subscription_changes),
        offsets: OffsetClient::new(peers.clone()),
        starts: StartResolver::new(stores.clone(), topics.clone()),
        memory: MemoryBudget::new(options.buffer_bytes_max.as_u64()),
        ctx,
        shutdown,
        peers,
        topics,
        stores,
        metrics,
    })
}
