//! The pop service: delivers the messages of subscriptions and serves reads.
//!
//! One pop server at a time dispatches a subscription. It tracks deliveries in memory and commits
//! acknowledgements asynchronously. It stores nothing on disk, so after a takeover the new dispatcher starts
//! from the committed state.
//!
//! # The path of a Pop
//!
//! `service` receives the request, `validate` and `access` check it, and `deliveries` resolves the topic ID.
//! `dispatch` then passes it to the local `worker`, forwards it to another server, or acquires the subscription through
//! `positions`. The worker drives the state machine [`trunkline_delivery::dispatcher`], which assigns
//! messages to clients, and prefetches messages through `stores`. A Pop that finds prefetched messages
//! usually needs no further RPC. A store is always checked before an empty response is returned.
//!
//! # Modules
//!
//! - Handlers: `deliveries` (Pop, Ack, Nack, Release, ExtendDeadline), `subscriptions` (Subscribe,
//!   GetSubscription, ListSubscriptions), `administration` (Seek, UpdateSubscription, DeleteSubscription),
//!   `consume`, `reading`, `fetching` and `dead_letters::redrive`. `starts` resolves start positions to message IDs.
//! - `backup` serves `BackupService`.
//! - Permissions and quotas: `access`.
//! - Clients and stall reasons in the API: `diagnosis`.
//! - Routing: `table` and `handle` (local dispatchers), `routes` and `peers` (remote dispatchers),
//!   `dispatcher_call` and `reply` (the calls and their results).
//! - Worker state: `ownership`, `memory` and `worker_context`. `filtering` applies a subscription's filter.
//! - Lag and metrics: `backlog` defines lag, `lag_scan` measures it for all subscriptions, and `delivery_counts`
//!   counts redeliveries, dead letters and skipped messages.
//! - Metadata changes: `invalidation` notifies the workers, and `change` determines the effect on them.
//! - Clients of other services: `read_link` (the read stream to a store), `append` and `dead_letters`.

mod access;
mod administration;
mod append;
mod backlog;
mod backup;
mod change;
mod consume;
mod dead_letters;
mod deliveries;
mod delivery_counts;
mod diagnosis;
mod dispatch;
mod dispatcher_call;
mod error;
mod fetching;
mod filtering;
mod handle;
mod invalidation;
mod lag_scan;
mod memory;
mod metrics;
mod options;
mod options_update;
mod outbox;
mod ownership;
mod peers;
mod positions;
mod read_link;
mod reading;
mod reply;
mod routes;
mod service;
mod starts;
mod stores;
mod subscriptions;
mod table;
#[cfg(test)]
mod tests;
mod validate;
mod worker;
mod worker_context;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_cluster::datacenter::{is_in_service, reject_when_out_of_service};
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::{CreationLocks, TopicClient, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_ports::services::{BackupService as _, PopPeerService as _, PopService as _};
use trunkline_runtime::{Service, Shutdown};
use trunkline_wire::internal::GetStatusResponse;

pub use error::StartError;
pub use options::Options;

use access::AccessControl;
use administration::SubscriptionAdmin;
use backup::BackupServer;
use consume::ConsumeHandler;
use dead_letters::{DeadLetterPublisher, RedriveHandler};
use deliveries::DeliveryHandler;
use delivery_counts::DeliveryCountTable;
use dispatch::DispatchRouter;
use fetching::FetchHandler;
use lag_scan::{LagScanner, LagScans};
use memory::MemoryBudget;
use metrics::Metrics;
use positions::PositionClient;
use reading::ReadHandler;
use service::{PeerServer, PopServer};
use starts::StartResolver;
use stores::StoreClient;
use subscriptions::SubscriptionHandler;
use table::DispatcherTable;
use worker_context::WorkerContext;

/// Maximum number of topics whose ID is cached.
const TOPICS_CACHED_MAX: usize = 131_072;

/// Starts a pop server. The server has no persistent state to recover.
///
/// # Errors
/// Returns [`StartError`] if the options are invalid.
#[allow(clippy::unused_async, reason = "every service starts the same way")]
pub async fn start(
    ctx: NodeContext,
    options: Options,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> Result<Service, StartError> {
    options.validate()?;
    let metrics = Metrics::new(registry);
    let access = AccessControl::new(ctx.clone(), metrics.quota_rejections.clone());
    let peers = PeerSelector::new(ctx.clone());
    let context = worker_context(&peers, &access, &options, &shutdown, &metrics, registry);
    let WorkerContext { topics, positions, stores, .. } = context.clone();
    let backup = BackupServer::new(&access, &peers, &context);
    let dispatch = DispatchRouter::new(context);
    let starts = StartResolver::new(stores.clone());
    let administration = SubscriptionAdmin {
        access: access.clone(),
        topics: topics.clone(),
        positions: positions.clone(),
        starts: starts.clone(),
        dispatch: dispatch.clone(),
    };
    let scanner = LagScanner::new(ctx.clone(), positions.clone(), topics.clone());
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
    let deliveries = Arc::new(DeliveryHandler {
        datacenter: ctx.identity.datacenter.clone(),
        process: ctx.process.clone(),
        shutdown: shutdown.clone(),
        topics: topics.clone(),
        dispatch: dispatch.clone(),
    });
    let reader = Arc::new(ReadHandler { topics: topics.clone(), stores, starts });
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
        ctx,
        access,
        deliveries,
        consumer,
        subscriptions,
        administration,
        reader,
        fetcher,
        redrives,
        metrics,
    };
    Ok(into_service(public, backup, internal, shutdown))
}

/// Creates the clients of the other services, and the state that all workers share.
fn worker_context(
    peers: &PeerSelector,
    access: &Arc<AccessControl>,
    options: &Options,
    shutdown: &Shutdown,
    metrics: &Metrics,
    registry: &mut Registry,
) -> WorkerContext {
    let ctx = peers.ctx();
    let table = DispatcherTable::new(options.subscriptions_max, metrics.dispatched.clone());
    let (topic_changes, subscription_changes) = invalidation::watch(ctx, &table);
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
        table,
        memory: MemoryBudget::new(options.buffer_bytes_max.as_u64()),
        metrics: metrics.clone(),
        counts: DeliveryCountTable::register(registry, options.metrics_subscriptions_max),
        shutdown: shutdown.clone(),
        clock_origin: Instant::now(),
        idle_timeout: options.idle_timeout,
    }
}

/// Returns the routers of the gRPC services, and the hook that releases all subscriptions when the server drains.
fn into_service(
    public: PopServer,
    backup: BackupServer,
    internal: PeerServer,
    shutdown: Shutdown,
) -> Service {
    let (ready, dispatch) = (shutdown.clone(), internal.dispatch.clone());
    let ctx = internal.ctx.clone();
    ctx.process.spawn("release-when-removed", dispatch.clone().release_when_removed());
    let public = Arc::new(public).into_router().merge(Arc::new(backup).into_router());
    Service {
        internal: Arc::new(internal).into_router(),
        public: reject_when_out_of_service(&ctx, public),
        status: Arc::new(GetStatusResponse::default),
        ready: Arc::new(move || !ready.is_draining() && is_in_service(&ctx)),
        drained: Box::pin(async move {
            shutdown.draining().await;
            dispatch.release_all().await;
        }),
    }
}
