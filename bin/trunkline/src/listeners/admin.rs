//! The admin listener. One port serves AdminService, AccessService, `/metrics`, `/health` and the web console.

mod console;
mod pages;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_admin::{AdminState, DevControls, NodeInfo};
use trunkline_cluster::OsProcess;
use trunkline_cluster::map_sync::MapPoller;
use trunkline_node::MapCache;
use trunkline_transport::{Audience, BoundSocket, Listener, ListenerKind, Routes};
use trunkline_types::{DatacenterName, Role, SupportedVersions};

pub(crate) use self::pages::process_metrics;
use crate::environment::Environment;
use crate::node::NodeMap;
use crate::startup_error::StartupError;

/// A running admin listener.
#[derive(Debug)]
pub(crate) struct AdminListener {
    listener: Listener,
    os_process: OsProcess,
}

/// The settings of one admin listener.
pub(crate) struct AdminSpec {
    pub(crate) address: String,
    pub(crate) datacenter: DatacenterName,
    /// The role whose certificate the listener presents, and with which it calls other nodes.
    pub(crate) role: Role,
    /// The cluster map of a node of this process. Without one, or after the node has stopped, the listener polls for
    /// its own.
    pub(crate) map: Option<NodeMap>,
    /// See [`AdminState::nodes`].
    pub(crate) nodes: Arc<[NodeInfo]>,
    pub(crate) healthy: Arc<dyn Fn() -> bool + Send + Sync>,
    pub(crate) controls: Option<Arc<dyn DevControls>>,
    /// The settings of the web console, with the defaults that depend on other sections filled in.
    pub(crate) console: trunkline_console::Options,
}

impl AdminListener {
    /// Opens the listener.
    pub(crate) async fn open(spec: AdminSpec, env: &Environment) -> Result<Self, StartupError> {
        let AdminSpec { address, datacenter, role, map, nodes, healthy, controls, console } = spec;
        let bound = BoundSocket::bind(&address).await?;
        let os_process = OsProcess::new(|_| ());
        let process = os_process.process();
        let network = env.node_network(&process, &datacenter, role);
        let cache =
            Arc::new(MapCache::new("admin", &env.cluster_name).with_round_trips(env.round_trips.clone()));
        let poller = MapPoller {
            map: cache.watch(),
            network: network.clone(),
            process: process.clone(),
            datacenter: datacenter.clone(),
            own_address: None,
            seeds: env.seeds.clone(),
            caller: None,
            supported: SupportedVersions::RELEASE,
        };
        let mirror = map.map(|NodeMap { map, retired }| (cache.mirror(map), retired));
        let (map, sink) = (cache.watch(), cache.sink());
        process.spawn("follow map", async move {
            if let Some((mirror, retired)) = mirror {
                tokio::select! {
                    biased;
                    () = mirror => {}
                    () = retired.cancelled() => {}
                }
            }
            poller.run(sink).await;
        });
        let pages = pages::pages(env, map.clone(), healthy.clone());
        let kind = ListenerKind::Admin(console::mount(pages, &console, &datacenter, env, &process)?);
        let dials_tls = env.security.as_ref().is_some_and(|security| security.dials_tls());
        let routes = Routes::default().with_http_api(trunkline_http::AdminGateway);
        routes.replace(trunkline_admin::router(AdminState {
            status_rounds: Default::default(),
            network,
            pauses: process.pauses(),
            map: map.clone(),
            nodes,
            datacenter,
            supported: SupportedVersions::RELEASE,
            may_change_cluster: role == Role::MessageId || !dials_tls,
            wan: env.wan.clone(),
            controls,
        }));
        let protection = env.protection(role, Audience::Administrators(map));
        let listener = Listener::serve_protected(bound, kind, protection, routes, healthy, &process);
        Ok(Self { listener, os_process })
    }

    pub(crate) async fn close(self, deadline: Instant) {
        self.listener.drain(deadline).await;
        self.os_process.kill().await;
    }
}
