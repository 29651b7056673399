//! Starts the service for each role. This is the only place that plugs storage and consensus into the ports.

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_consensus::RaftNode as Voter;
use trunkline_ports::NodeContext;
use trunkline_rpc::{Network, Router};
use trunkline_runtime::metrics::computed_counter;
use trunkline_runtime::{Service, Shutdown};
use trunkline_storage::{Directory, RocksStorage};
use trunkline_types::{ClusterMap, Role};

use crate::environment::Environment;
use crate::startup_error::StartupError;

/// Watches the map that group 0 has committed. The value is `None` until the first commit.
pub(super) type MapCommitted = watch::Receiver<Option<Arc<ClusterMap>>>;

pub(super) struct StartedService {
    pub(super) service: Service,
    /// Set only for message-id nodes.
    pub(super) map_committed: Option<MapCommitted>,
}

/// The dependencies from which a service is started.
pub(super) struct ServiceDeps<'a> {
    pub(super) ctx: &'a NodeContext,
    pub(super) storage: Option<Arc<RocksStorage>>,
    pub(super) directory: Option<Directory>,
    pub(super) env: &'a Environment,
    pub(super) shutdown: &'a Shutdown,
    pub(super) registry: &'a mut Registry,
}

impl ServiceDeps<'_> {
    /// Starts the service for the node's role.
    pub(super) async fn start(mut self) -> Result<StartedService, StartupError> {
        let (ctx, shutdown) = (self.ctx.clone(), self.shutdown.clone());
        let service = match self.ctx.identity.role {
            Role::Push => {
                trunkline_push::start(ctx, self.env.options.push.clone(), shutdown, self.registry).await?
            }
            Role::Pop => {
                let superusers = self.env.security.as_ref().map(|security| security.superusers().to_vec());
                let options = &self.env.options;
                let webhooks = self
                    .env
                    .webhooks
                    .as_ref()
                    .map(|files| files.ports(&ctx.process, &options.pubsub.project));
                trunkline_pop::start(ctx, options.pop.clone(), superusers, webhooks, shutdown, self.registry)
                    .await?
            }
            Role::MessageStore => {
                let (storage, options) = (self.storage()?, self.env.options.message_store.clone());
                trunkline_message_store::start(ctx, storage, options, shutdown, self.registry).await?
            }
            Role::SubscriptionPosition => {
                let (consensus, raft) = self.consensus().await?;
                let service =
                    trunkline_subscription_position::start(ctx, consensus.clone(), self.registry).await?;
                // The error text of a nack may quote its message. No other Raft group stores any part of a message.
                let storage = self.storage()?;
                self.ctx.process.spawn("erasure", async move {
                    storage.keep_erasing_rows(|| consensus.purge_logs()).await;
                });
                with_raft(raft, service)
            }
            Role::MessageId => return self.start_message_id().await,
            Role::Probe => return self.start_probe().await,
        };
        let service = crate::gateways::add_methods(service, self.ctx, &self.env.options, self.registry);
        Ok(StartedService { service, map_committed: None })
    }

    async fn start_probe(self) -> Result<StartedService, StartupError> {
        // The probe is a client, so it does not call with the node's certificate.
        let transport = self.env.grpc_transport(&self.ctx.process, &self.ctx.identity.datacenter);
        let transport = transport.with_credentials(&self.env.probe_credentials).map_err(StartupError::new)?;
        let ctx = NodeContext { network: Network::new(transport.clone()), ..self.ctx.clone() };
        let (options, shutdown) = (self.env.options.probe.clone(), self.shutdown.clone());
        let service = trunkline_probe::start(ctx, transport, options, shutdown, self.registry).await?;
        Ok(StartedService { service, map_committed: None })
    }

    async fn start_message_id(mut self) -> Result<StartedService, StartupError> {
        let (ctx, shutdown) = (self.ctx.clone(), self.shutdown.clone());
        let ((consensus, raft), options) = (self.consensus().await?, self.env.options.message_id.clone());
        let started = trunkline_message_id::start(ctx, consensus, options, shutdown, self.registry).await?;
        let service = with_raft(raft, started.service);
        Ok(StartedService { service, map_committed: Some(started.map) })
    }

    fn storage(&self) -> Result<Arc<RocksStorage>, StartupError> {
        self.storage.clone().ok_or_else(|| StartupError::new("this role needs a data directory"))
    }

    /// Opens the node's Raft groups. Returns the voter and the routes that other voters call.
    async fn consensus(&mut self) -> Result<(Arc<Voter>, Router), StartupError> {
        let shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.stopped().await };
        let options = self.env.options.consensus.clone();
        let (node, raft) =
            trunkline_consensus::open(self.ctx.clone(), self.storage()?, options, stopped).await?;
        node.register(self.registry);
        let voter = node.clone();
        let bytes = computed_counter(move || voter.stats().values().map(|group| group.raft_bytes).sum());
        let help = "Bytes of the Raft entries that this node committed as leader, each counted once";
        self.registry.register("raft_bytes", help, bytes);
        if let Some(directory) = self.directory.clone().filter(Directory::is_copy) {
            let (quarantine, name) = (node.quarantine(), self.ctx.identity.name.clone());
            self.ctx.process.spawn("quarantine", async move {
                quarantine.await;
                match super::run_blocking(move || directory.accept_copy()).await {
                    Ok(()) => {
                        tracing::info!(node = name, "the copied data directory is current; voting again")
                    }
                    Err(error) => {
                        tracing::warn!(node = name, %error, "the next start will check the copy again")
                    }
                }
            });
        }
        Ok((node, raft))
    }
}

/// Adds the Raft routes to a service.
fn with_raft(raft: Router, service: Service) -> Service {
    Service { internal: service.internal.merge(raft), ..service }
}
