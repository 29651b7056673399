//! The subscription-position service: Raft groups that store each subscription's acknowledgements and its
//! current dispatcher, and each consumer group's members and offsets.
//!
//! The logic is in the state machine [`trunkline_position`], which every voter runs. This service
//! never sees messages. The path of a commit: `commits` decodes it, `groups` proposes it and applies it
//! on every voter, and `commits` returns the result.
//!
//! - `groups`: this node's members of the position groups.
//! - `pace`: lets frequent creations and acquisitions share Raft appends.
//! - `offsets`: serves the calls that concern consumer groups.
//! - `transactions`: decides transactions, and passes their outcomes to the participants.
//! - `cleanup`: removes idle subscriptions, expired offsets, and the state of deleted topics.

mod cleanup;
mod commits;
mod convert;
mod decoded;
mod error;
mod groups;
mod metrics;
mod offsets;
mod pace;
mod service;
#[cfg(test)]
mod tests;
mod transactions;

use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use trunkline_cluster::metrics::collector;
use trunkline_cluster::{Service, replaced};
use trunkline_ports::services::{
    OffsetService as _, PositionService as _, TransactionCoordinatorService as _,
};
use trunkline_ports::{Consensus, NodeContext};
use trunkline_rpc::{Process, Router};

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
    registry: &mut Registry,
) -> BoxFuture<'_, Result<Service, StartError>> {
    Box::pin(async move {
        let metrics = Metrics::new(registry);
        let groups = Arc::new(PositionGroups::start(&ctx, consensus.as_ref(), metrics).await?);
        ctx.process.spawn("replaced", replaced::stop_when_replaced(ctx.clone()));
        register_transaction_ages(registry, groups.clone(), ctx.process.clone());
        let (status, ready, process) = (groups.clone(), groups.clone(), ctx.process.clone());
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
            topic_names: None,
            status: Arc::new(move || status.status(process.wall_clock_ms())),
            ready: Arc::new(move || ready.members.are_ready(|member| member.leadership().leader.is_some())),
            drained: Box::pin(async move { consensus.transfer_all().await }),
        })
    })
}

fn register_transaction_ages(registry: &mut Registry, groups: Arc<PositionGroups>, process: Process) {
    registry.sub_registry_with_prefix("position").register_collector(collector(move |writer| {
        // The empty topic hides a series from those who may list only some topics.
        let series = groups.long_transactions(process.wall_clock_ms()).into_iter().map(|one| {
            ([("topic", one.topic), ("transactional_id", one.transactional_id)], one.age_ms / 1_000)
        });
        let help =
            "Age of an open transaction that has only offsets, from 5 s on. A leader reports its 20 oldest";
        writer.gauges("transaction_age_seconds", help, series)
    }));
}
