//! Connects the service of a node to the real adapters and to the listeners of its process.

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use trunkline_cluster::metrics::NODE_LABELS;
use trunkline_cluster::{Service, Shutdown};
use trunkline_node::{Host, RaftLogs, ServicePorts, StartError, Started};
use trunkline_ports::{NodeContext, Storage};
use trunkline_rpc::Network;
use trunkline_storage::{Directory, RocksStorage};
use trunkline_transport::Routes;
use trunkline_types::{MutexExt as _, Role};

use super::run_blocking;
use crate::environment::Environment;
use crate::environment::pressure::register_pressure;
use crate::listeners::clients::ClientRoutes;
use crate::listeners::gateways;
use crate::listeners::kafka::ReadyCheck;
use crate::listeners::traced::trace_internal;
use crate::startup_error::StartupError;

/// The future that resolves when the service has drained. It is set when the service starts, and taken once.
pub(super) type Drained = Arc<Mutex<Option<BoxFuture<'static, ()>>>>;

pub(super) struct ProcessHost {
    pub(super) node: trunkline_node::Node,
    pub(super) env: Environment,
    pub(super) storage: Option<Arc<RocksStorage>>,
    pub(super) directory: Option<Directory>,
    /// The routes of the node's internal listener.
    pub(super) routes: Routes,
    pub(super) client_routes: Option<Arc<ClientRoutes>>,
    pub(super) drained: Drained,
}

impl Host for ProcessHost {
    fn service_ports(&self, ctx: NodeContext, storage: Option<Arc<dyn Storage>>) -> ServicePorts {
        let (identity, env) = (&ctx.identity, &self.env);
        let values =
            [identity.name.clone(), identity.role.as_str().to_owned(), identity.datacenter.0.clone()];
        let labels = NODE_LABELS.into_iter().zip(values).map(|(label, value)| (label.into(), value.into()));
        let mut metrics = Registry::with_prefix_and_labels("trunkline", labels);
        env.events.peers(&identity.datacenter).register(&mut metrics);
        register_pressure(&ctx.load, &mut metrics);
        if let Some(storage) = &self.storage {
            storage.register(&mut metrics);
        }
        let files = env.webhooks.as_ref().filter(|_| identity.role == Role::Pop);
        let webhooks = files.map(|files| files.ports(&ctx.process, &env.options.pubsub.project));
        let archive = env.archive.clone().filter(|_| identity.role == Role::MessageStore);
        ServicePorts { ctx, storage, archive, webhooks, metrics }
    }

    fn serve(&self, started: Started) -> Result<(), StartError> {
        let Started { ctx, service, mut metrics, .. } = started;
        let service = gateways::add_methods(service, &ctx, &self.env.options, &mut metrics);
        self.env.metrics.put(ctx.identity.name.clone(), metrics);
        self.routes.replace(self.node.routes().merge(trace_internal(service.internal, &ctx.traces)));
        *self.drained.locked() = Some(service.drained);
        if let Some(client_routes) = &self.client_routes {
            let node = self.node.clone();
            let ready = ReadyCheck(Arc::new(move || node.is_ready()));
            client_routes.register(&ctx, service.public, service.topic_names, ready)?;
        }
        Ok(())
    }

    fn is_copy(&self) -> bool {
        self.directory.as_ref().is_some_and(Directory::is_copy)
    }

    fn accept_copy(&self) -> BoxFuture<'static, ()> {
        let directory = self.directory.clone().expect("a voter has a data directory");
        let name = self.node.ctx().identity.name.clone();
        Box::pin(async move {
            match run_blocking(move || directory.accept_copy()).await {
                Ok(()) => tracing::info!(node = name, "the copied data directory is current; voting again"),
                Err(error) => tracing::warn!(node = name, %error, "the next start will check the copy again"),
            }
        })
    }

    fn keep_erasing(&self, logs: RaftLogs) -> BoxFuture<'static, ()> {
        let storage = self.storage.clone().expect("a voter has a database");
        Box::pin(async move { storage.keep_erasing_rows(|| logs.purge()).await })
    }

    fn start_probe<'a>(
        &'a self,
        ctx: NodeContext,
        shutdown: Shutdown,
        metrics: &'a mut Registry,
    ) -> BoxFuture<'a, Result<Service, StartError>> {
        Box::pin(async move {
            // The probe is a client, so it does not call with the node's certificate.
            let plain = self.env.grpc_transport(&ctx.process, &ctx.identity.datacenter);
            let transport = plain.with_credentials(&self.env.probe_credentials).map_err(StartupError::new)?;
            let ctx = NodeContext { network: Network::new(transport.clone()), ..ctx };
            Ok(trunkline_probe::start(ctx, transport, self.env.options.probe.clone(), shutdown, metrics)
                .await?)
        })
    }
}
