//! The push service accepts messages and topic calls from clients, and sends them to their primaries in batches.
//!
//! It is stateless and has no disk. It crosses the WAN to store a message only after a write conflict. It contacts voters
//! in other datacenters only about topics, such as one that is neither cached nor known locally.
//!
//! `push_service` and `topic_service` implement the services. `unary`, `stream` and `receipt` handle Push, the streams and
//! GetReceipt. A push passes through:
//! 1. `admission`, which checks it and charges its quotas. It turns the push into batches with the parts in `request`, and
//!    delays or rejects it by the limits in `overload`.
//! 2. `stores`, which sends the batches and collects their results.
//!
//! Topic names are resolved by [`trunkline_frontend::topics`]. Permissions and the quotas of principals are checked
//! with [`trunkline_frontend::access`], and stored bytes with [`trunkline_frontend::storage_quotas`].

mod admission;
mod context;
mod drain;
mod error;
mod metrics;
mod options;
mod overload;
mod push_service;
mod receipt;
mod request;
mod stores;
mod stream;
mod topic_service;
mod unary;

use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use thiserror::Error;
use tokio::time::Instant;
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::metadata::Watcher;
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::{Service, Shutdown};
use trunkline_frontend::access::{Authorizer, QuotaTracker};
use trunkline_frontend::datacenter::is_in_service;
use trunkline_frontend::guard::ClientGuard;
use trunkline_frontend::storage_quotas::StorageQuotas;
use trunkline_frontend::topics::{TopicClient, TopicResolver};
use trunkline_ports::NodeContext;
use trunkline_ports::services::{BatchService, PushService, TopicService as _};
use trunkline_rpc::Router;
use trunkline_rpc::rejections::Rejections;
use trunkline_types::{ByteSizeExt as _, GroupId};

use context::PushContext;
use drain::Drain;
use metrics::Metrics;
use overload::capacity::Capacity;
use push_service::PushHandlers;
use request::sequences::{FirstBatches, Gaps};
use stores::lanes::LaneBarriers;
use stores::primary::Primaries;
use stores::replicas::Replicas;
use stores::writers::Writers;
use topic_service::TopicHandlers;

pub use options::Options;

/// The reason why the push service failed to start.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StartError {
    /// The options are invalid. The message names the configuration key.
    #[error("push: {0}")]
    Options(String),
}

/// Starts a push server. The node must already have joined a cluster, so that `ctx` has a cluster map.
///
/// # Errors
/// Returns [`StartError::Options`] if `options` is invalid. No task has been started in that case.
pub fn start(
    ctx: NodeContext,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        options.validate().map_err(StartError::Options)?;
        let primaries = Primaries::start(&ctx);
        let changes = Watcher::start(&ctx, (0..ctx.map().ordering_groups).map(GroupId::ordering), |_| {});
        let peers = PeerSelector::new(ctx.clone());
        let client = TopicClient::new(peers.clone(), changes);
        let topics = TopicResolver::new(client, options.topics_cached_max, options.auto_create_topics);
        let quotas = QuotaTracker::new(ctx.map.clone());
        let storage = StorageQuotas::start(&ctx);
        let metrics = Metrics::new(metrics, storage.clone());
        let context = Arc::new(PushContext {
            listings: Default::default(),
            writers: Writers::new(ctx.clone(), primaries.clone(), metrics.clone()),
            capacity: Capacity::new(&options),
            rejections: Rejections::new(options.inflight_bytes_max.as_usize()),
            drain: Drain::new(shutdown),
            lanes: LaneBarriers::new(primaries.clone()),
            gaps: Gaps::new(),
            first_batches: FirstBatches::new(),
            replicas: Replicas::new(&ctx),
            metrics,
            authorizer: Authorizer::new(ctx.map.clone()),
            stream_quotas: quotas.for_streams(),
            quotas,
            started_at: Instant::now(),
            node: ctx,
            peers,
            options,
            storage,
            topics,
            primaries,
        });
        let (ready, drained) = (context.clone(), context.drain.clone());
        let guard = ClientGuard::new(
            context.node.map.clone(),
            context.node.identity.datacenter.clone(),
            context.metrics.quota_rejections(),
            context.node.process.pauses(),
        );
        let topic_methods = Arc::new(TopicHandlers(context.clone())).into_router(guard.clone());
        let handlers = Arc::new(PushHandlers(context.clone()));
        let push_methods = PushService::into_router(handlers.clone(), guard.clone());
        let batch_methods = BatchService::into_router(handlers, guard);
        Ok(Service {
            internal: Router::new(),
            public: push_methods.merge(batch_methods).merge(topic_methods),
            topic_names: Some(context.topics.clone()),
            status: Arc::new(NodeReport::default),
            ready: Arc::new(move || {
                !ready.drain.has_begun() && is_in_service(&ready.node) && ready.primaries.any_reachable()
            }),
            drained: Box::pin(async move { drained.wait_for_calls().await }),
        })
    })
}
