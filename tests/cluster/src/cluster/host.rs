//! Connects a production node to the simulated network and disk, and applies the hooks of a test or a mutant.

use std::future::ready;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use tokio::time::sleep;
use trunkline_cluster::{Service, Shutdown};
use trunkline_node::{Host, RaftLogs, ServicePorts, StartError};
use trunkline_ports::{Consensus, Identity, NodeContext, Storage};
use trunkline_testkit::fixture::Listener;
use trunkline_testkit::{MemoryObjects, SimulatedProcess};
use trunkline_types::{MutexExt as _, Role};

use super::gateways::Gateways;
use super::map_store::StoredMap;
use crate::roles;
use crate::services::{Options, PortHooks, Started};

pub(super) struct SimulatedHost {
    pub(super) node: trunkline_node::Node,
    pub(super) process: SimulatedProcess,
    pub(super) listener: Listener,
    pub(super) hooks: Arc<dyn PortHooks>,
    pub(super) options: Options,
    pub(super) objects: MemoryObjects,
    pub(super) map: StoredMap,
    pub(super) is_copy: watch::Sender<bool>,
    pub(super) gateways: Gateways,
    /// Receives the service when it has started.
    pub(super) started: Arc<Mutex<Option<Started>>>,
}

impl Host for SimulatedHost {
    fn service_ports(&self, ctx: NodeContext, storage: Option<Arc<dyn Storage>>) -> ServicePorts {
        self.options.ticks.apply_to(&ctx.batching);
        let ctx = self.hooks.ctx(ctx);
        let storage = storage.map(|storage| self.hooks.storage(&ctx.identity, storage));
        let archive = (ctx.identity.role == Role::MessageStore)
            .then(|| self.hooks.archive(&ctx.identity, self.objects.ports(&ctx.identity.datacenter)));
        let webhooks = self.options.webhooks.clone();
        ServicePorts { ctx, storage, archive, webhooks, metrics: Registry::default() }
    }

    /// Serves the internal and the public handlers at the node's one address.
    fn serve(&self, started: trunkline_node::Started) -> Result<(), StartError> {
        let trunkline_node::Started { ctx, service, metrics, map_committed } = started;
        let router = self.node.routes().merge(service.internal.clone()).merge(service.public.clone());
        let router = self.hooks.router(&ctx.identity, roles::checked(router, ctx.identity.role));
        self.listener.listen(router.clone());
        if let Some(committed) = map_committed.clone().filter(|_| !self.options.manual_maps) {
            ctx.process.spawn("newest map", self.map.clone().announce_committed(committed));
        }
        self.gateways.register(self.node.ctx(), &self.process, &service);
        let shutdown = self.node.shutdown().clone();
        *self.started.locked() = Some(Started { service, router, metrics, shutdown, map_committed });
        Ok(())
    }

    fn is_copy(&self) -> bool {
        *self.is_copy.borrow()
    }

    fn accept_copy(&self) -> BoxFuture<'static, ()> {
        self.is_copy.send_replace(false);
        Box::pin(ready(()))
    }

    /// Only purges the logs, because a simulated disk has no files that could keep deleted rows.
    fn keep_erasing(&self, logs: RaftLogs) -> BoxFuture<'static, ()> {
        let Some(interval) = self.options.erasure_interval else { return Box::pin(ready(())) };
        Box::pin(async move {
            loop {
                sleep(interval).await;
                logs.purge().await;
            }
        })
    }

    fn start_probe<'a>(
        &'a self,
        _: NodeContext,
        _: Shutdown,
        _: &'a mut Registry,
    ) -> BoxFuture<'a, Result<Service, StartError>> {
        Box::pin(ready(Err(StartError::from("the probe role is not supported in a simulated cluster"))))
    }

    fn replace_raft(&self, identity: &Identity) -> Option<Arc<dyn Consensus>> {
        let memory = self.options.memory_consensus.as_ref()?;
        Some(Arc::new(memory.consensus(identity.node)))
    }

    fn wrap_raft(&self, identity: &Identity, raft: Arc<dyn Consensus>) -> Arc<dyn Consensus> {
        self.hooks.consensus(identity, raft)
    }
}
