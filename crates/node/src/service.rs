//! Starts the service of each role. This is the only place that plugs storage and consensus into the services.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use trunkline_cluster::metrics::{computed_counter, computed_gauge};
use trunkline_cluster::{Service, Shutdown};
use trunkline_ports::{ColumnFamily, Consensus, NodeContext, Storage};
use trunkline_rpc::Router;
use trunkline_types::Role;

use crate::host::{Host, RaftLogs, ServicePorts, StartError, Started};

const NO_STORAGE: &str = "this role needs a data directory";

/// The options of a node. Each role uses only its own.
#[derive(Clone, Debug)]
pub struct Options {
    /// The addresses to poll for the cluster map, after the voters that the map lists. With `None`, the node does not
    /// follow the cluster's map, so that a test can publish its own.
    pub seeds: Option<Vec<String>>,
    /// Options of a push server.
    pub push: trunkline_push::Options,
    /// Options of a pop server.
    pub pop: trunkline_pop::Options,
    /// How a pop server's process authenticates its callers. `None` if it does not.
    pub pop_auth: Option<trunkline_pop::AuthSettings>,
    /// Options of a store.
    pub message_store: trunkline_message_store::Options,
    /// Options of a message-id node.
    pub message_id: trunkline_message_id::Options,
    /// Options of Raft, for both kinds of voters.
    pub consensus: trunkline_consensus::Options,
}

/// Returns the column families of a role. All of them are created when the database is first opened.
pub fn column_families(role: Role) -> Vec<ColumnFamily> {
    match role {
        Role::Push | Role::Pop | Role::Probe => Vec::new(),
        Role::MessageId | Role::SubscriptionPosition => trunkline_consensus::COLUMN_FAMILIES.to_vec(),
        Role::MessageStore => trunkline_message_store::COLUMN_FAMILIES.to_vec(),
    }
}

/// Starts the service for the role of the node.
pub(crate) async fn start(
    ports: ServicePorts,
    options: Options,
    shutdown: Shutdown,
    host: &Arc<dyn Host>,
) -> Result<Started, StartError> {
    let ServicePorts { ctx, storage, archive, webhooks, mut metrics } = ports;
    register_feature_versions(&ctx, &mut metrics);
    let mut map_committed = None;
    let service = match ctx.identity.role {
        Role::Push => trunkline_push::start(ctx.clone(), options.push, shutdown, &mut metrics).await?,
        Role::Pop => {
            let (options, auth) = (options.pop, options.pop_auth);
            trunkline_pop::start(ctx.clone(), options, auth, webhooks, shutdown, &mut metrics).await?
        }
        Role::MessageStore => {
            let (storage, options) = (storage.ok_or(NO_STORAGE)?, options.message_store);
            trunkline_message_store::start(ctx.clone(), storage, archive, options, shutdown, &mut metrics)
                .await?
        }
        Role::SubscriptionPosition => {
            let Voter { consensus, routes, logs } =
                open_voter(&ctx, storage, options.consensus, shutdown, host, &mut metrics).await?;
            let service =
                trunkline_subscription_position::start(ctx.clone(), consensus, &mut metrics).await?;
            // The error text of a nack may quote its message. No other Raft group stores any part of a message.
            if let Some(logs) = logs {
                ctx.process.spawn("erasure", host.keep_erasing(logs));
            }
            with_raft(routes, service)
        }
        Role::MessageId => {
            let Voter { consensus, routes, .. } =
                open_voter(&ctx, storage, options.consensus, shutdown.clone(), host, &mut metrics).await?;
            let options = options.message_id;
            let started =
                trunkline_message_id::start(ctx.clone(), consensus, options, shutdown, &mut metrics).await?;
            map_committed = Some(started.map);
            with_raft(routes, started.service)
        }
        Role::Probe => host.start_probe(ctx.clone(), shutdown, &mut metrics).await?,
    };
    Ok(Started { ctx, service, metrics, map_committed })
}

/// The Raft groups of a node.
struct Voter {
    consensus: Arc<dyn Consensus>,
    /// The handlers that other voters call.
    routes: Router,
    /// `None` if the host has replaced Raft.
    logs: Option<RaftLogs>,
}

/// Opens the node's Raft log. If the data directory is a copy, the voter starts in quarantine.
async fn open_voter(
    ctx: &NodeContext,
    storage: Option<Arc<dyn Storage>>,
    options: trunkline_consensus::Options,
    shutdown: Shutdown,
    host: &Arc<dyn Host>,
    metrics: &mut Registry,
) -> Result<Voter, StartError> {
    if let Some(consensus) = host.replace_raft(&ctx.identity) {
        return Ok(Voter { consensus, routes: Router::new(), logs: None });
    }
    let storage = storage.ok_or(NO_STORAGE)?;
    let stopped = async move { shutdown.stopped().await };
    let (raft, routes) = trunkline_consensus::open(ctx.clone(), storage, options, stopped).await?;
    raft.register(metrics);
    let voter = raft.clone();
    let bytes = computed_counter(move || voter.stats().values().map(|group| group.raft_bytes).sum());
    let help = "Bytes of the Raft entries that this node committed as leader, each counted once";
    metrics.register("raft_bytes", help, bytes);
    if host.is_copy() {
        let (quarantine, host) = (raft.quarantine(), host.clone());
        ctx.process.spawn("quarantine", async move {
            quarantine.await;
            host.accept_copy().await;
        });
    }
    let logs = Some(RaftLogs(raft.clone()));
    Ok(Voter { consensus: host.wrap_raft(&ctx.identity, raft), routes, logs })
}

/// Adds the Raft routes to a service.
fn with_raft(raft: Router, service: Service) -> Service {
    Service { internal: service.internal.merge(raft), ..service }
}

fn register_feature_versions(ctx: &NodeContext, metrics: &mut Registry) {
    let (map, supported) = (ctx.map.clone(), ctx.identity.supported);
    let active = computed_gauge(move || map.borrow().features.active.0.into());
    metrics.register("feature_version", "The feature version whose formats this node writes", active);
    let help = "The newest feature version that this node's binary supports";
    metrics.register("feature_version_supported", help, computed_gauge(move || supported.max.0.into()));
}
