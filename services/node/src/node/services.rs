//! Starts the service for each role. This is the only place that plugs storage and consensus into the ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_consensus::Node as Voter;
use trunkline_ports::{Host, Router};
use trunkline_runtime::{Service, Shutdown};
use trunkline_storage::{Directory, RocksStorage};
use trunkline_types::{ClusterMap, Role};

use crate::boards::Board;
use crate::options::Options;
use crate::refusal::Refusal;

/// Watches the map that group 0 has committed. The value is `None` until the first commit.
pub(super) type MapCommitted = watch::Receiver<Option<Arc<ClusterMap>>>;

pub(super) struct Started {
    pub(super) service: Service,
    /// Set only for message-id nodes.
    pub(super) map_committed: Option<MapCommitted>,
    /// Set only for probes.
    pub(super) board: Option<Board>,
}

/// The dependencies from which a service is started.
pub(super) struct Given<'a> {
    pub(super) host: &'a Host,
    pub(super) storage: Option<Arc<RocksStorage>>,
    pub(super) directory: Option<Directory>,
    pub(super) options: &'a Options,
    pub(super) shutdown: &'a Shutdown,
    pub(super) registry: &'a mut Registry,
}

impl Given<'_> {
    /// Starts the service for the node's role, and adds storage stats to its status if it has a database.
    pub(super) async fn start(self) -> Result<Started, Refusal> {
        let storage = self.storage.clone();
        let started = self.start_service().await?;
        let service = match storage {
            Some(storage) => with_figures(started.service, storage.figures()),
            None => started.service,
        };
        Ok(Started { service, ..started })
    }

    async fn start_service(mut self) -> Result<Started, Refusal> {
        let (host, shutdown) = (self.host.clone(), self.shutdown.clone());
        let service = match self.host.identity.role {
            Role::Push => {
                trunkline_push::start(host, self.options.push.clone(), shutdown, self.registry).await?
            }
            Role::Pop => {
                trunkline_pop::start(host, self.options.pop.clone(), shutdown, self.registry).await?
            }
            Role::MessageStore => {
                let (storage, options) = (self.storage()?, self.options.message_store.clone());
                trunkline_message_store::start(host, storage, options, shutdown, self.registry).await?
            }
            Role::SubscriptionPosition => {
                let (consensus, raft) = self.consensus().await?;
                let voter = consensus.clone();
                let started = trunkline_subscription_position::start(host, voter, self.registry);
                with(consensus, raft, started.await?)
            }
            Role::MessageId => return self.start_message_id().await,
            Role::Probe => return self.start_probe().await,
        };
        Ok(Started { service, map_committed: None, board: None })
    }

    async fn start_probe(self) -> Result<Started, Refusal> {
        let (host, options, shutdown) =
            (self.host.clone(), self.options.probe.clone(), self.shutdown.clone());
        let started = trunkline_probe::start(host, options, shutdown, self.registry).await?;
        Ok(Started { service: started.service, map_committed: None, board: Some(started.page) })
    }

    async fn start_message_id(mut self) -> Result<Started, Refusal> {
        let (host, shutdown) = (self.host.clone(), self.shutdown.clone());
        let ((consensus, raft), options) = (self.consensus().await?, self.options.message_id.clone());
        let voter = consensus.clone();
        let started = trunkline_message_id::start(host, voter, options, shutdown, self.registry).await?;
        let service = with(consensus, raft, started.service);
        Ok(Started { service, map_committed: Some(started.map), board: None })
    }

    fn storage(&self) -> Result<Arc<RocksStorage>, Refusal> {
        self.storage.clone().ok_or_else(|| Refusal::new("this role needs a data directory"))
    }

    /// Opens the node's Raft groups. Returns the voter and the routes that other voters call.
    async fn consensus(&mut self) -> Result<(Arc<Voter>, Router), Refusal> {
        let shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.stopped().await };
        let options = self.options.consensus.clone();
        let (node, raft) =
            trunkline_consensus::open(self.host.clone(), self.storage()?, options, stopped).await?;
        node.register(self.registry);
        if let Some(directory) = self.directory.clone().filter(Directory::is_copy) {
            let (quarantine, name) = (node.quarantine(), self.host.identity.name.clone());
            self.host.process.spawn("quarantine", async move {
                quarantine.await;
                match super::open::in_background(move || directory.accept_copy()).await {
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

/// Adds the Raft routes and the `raft_bytes` stat to a service.
fn with(voter: Arc<Voter>, raft: Router, service: Service) -> Service {
    let service = Service { internal: service.internal.merge(raft), ..service };
    with_figures(service, move || {
        let bytes: u64 = voter.figures().values().map(|group| group.raft_bytes).sum();
        #[allow(clippy::cast_precision_loss, reason = "informational value")]
        let bytes = bytes as f64;
        BTreeMap::from([("raft_bytes".to_owned(), bytes)])
    })
}

/// Adds `stats` to the status that the service reports.
fn with_figures(
    service: Service,
    figures: impl Fn() -> BTreeMap<String, f64> + Send + Sync + 'static,
) -> Service {
    let own = service.status;
    let status = move || {
        let mut status = own();
        status.figures.extend(figures());
        status
    };
    Service { status: Arc::new(status), ..service }
}
