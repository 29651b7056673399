//! The subscription-position service: Raft groups that store each subscription's acknowledgements and its
//! current dispatcher, and each consumer group's members and offsets.
//!
//! The logic is in the state machine [`trunkline_delivery::position`], which every voter runs. This service
//! never sees messages. The path of a commit: `commits` decodes it, `groups` proposes it and applies it
//! on every voter, and `commits` returns the result.
//!
//! - `groups`: this node's members of the position groups.
//! - `offsets`: serves the calls that concern consumer groups.
//! - `transactions`: decides transactions, and passes their outcomes to the participants.
//! - `cleanup`: removes idle subscriptions, expired offsets, and the state of deleted topics.

mod cleanup;
mod commits;
mod convert;
mod error;
mod groups;
mod metrics;
mod offsets;
mod service;
#[cfg(test)]
mod tests;
mod transactions;

use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use trunkline_ports::services::{
    OffsetService as _, PositionService as _, TransactionCoordinatorService as _,
};
use trunkline_ports::{Consensus, NodeContext};
use trunkline_rpc::Router;
use trunkline_runtime::{Service, replaced};

use cleanup::{count_hours, delete_idle, sweep};
use groups::PositionGroups;
use metrics::Metrics;
use offsets::OffsetServer;
use service::PositionServer;
use transactions::TransactionServer;

pub use error::StartError;

/// Starts the subscription-position service, which runs each position group of which this node is a voter.
///
/// # Errors
/// Returns [`StartError`] if a group cannot be started from its state on disk.
pub fn start(
    ctx: NodeContext,
    consensus: Arc<dyn Consensus>,
    metrics: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        let metrics = Metrics::new(metrics);
        let groups = Arc::new(PositionGroups::start(&ctx, consensus.as_ref(), metrics).await?);
        ctx.process.spawn("replaced", replaced::stop_when_replaced(ctx.clone()));
        let (status, ready) = (groups.clone(), groups.clone());
        ctx.process.spawn("hours", count_hours(groups.clone()));
        ctx.process.spawn("idle", delete_idle(ctx.clone(), groups.clone()));
        ctx.process.spawn("sweep", sweep(ctx.clone(), groups.clone()));
        Ok(Service {
            internal: groups
                .feed
                .router(&ctx)
                .merge(Arc::new(OffsetServer::new(ctx.clone(), groups.clone())).into_router())
                .merge(Arc::new(TransactionServer::start(&ctx, groups.clone())).into_router())
                .merge(Arc::new(PositionServer::new(ctx.clone(), groups)).into_router()),
            public: Router::new(),
            status: Arc::new(move || status.status()),
            ready: Arc::new(move || ready.all_have_leaders(&ctx)),
            drained: Box::pin(async move { consensus.transfer_all().await }),
        })
    })
}
