//! The admin listener. One port serves AdminService, AccessService, `/metrics`, `/health` and the web console.

mod access;
mod change;
mod console;
mod fan_out;
mod operator;
mod pages;
mod state;
mod stopped;
mod upgrade;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_ports::services::{AccessService, AdminService};
use trunkline_rpc::declaration::all_fields;
use trunkline_rpc::{Audit, CallContext, Declaration, Handler, Router};
use trunkline_runtime::OsProcess;
use trunkline_runtime::map_sync::MapPoller;
use trunkline_transport::{Audience, BoundSocket, Listener, ListenerKind, Routes, Wan};
use trunkline_types::{DatacenterName, Role};
use trunkline_wire::internal::{
    AdminConfirmCommitTimeRequest, AdminConfirmCommitTimeResponse, CancelChangeRequest, CancelChangeResponse,
    ChangeClusterRequest, ChangeClusterResponse, CutRequest, CutResponse, DeclareDatacenterRequest,
    DeclareDatacenterResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, GetChangeRequest,
    GetChangeResponse, GetSlosRequest, GetSlosResponse, HealRequest, HealResponse, ScrubRequest,
    ScrubResponse, SetChangeRateRequest, SetChangeRateResponse, StartNodeRequest, StartNodeResponse,
    StatusRequest, StatusResponse, StopNodeRequest, StopNodeResponse, access_service, admin_service,
};

use self::state::{monitoring, operating, rejected};
use crate::environment::Environment;
use crate::features::SUPPORTED;
use crate::map_cache::MapCache;
use crate::node::NodeMap;
use crate::node_query::NodeInfo;
use crate::startup_error::StartupError;

pub(crate) use state::{AdminState, NodeControls};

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
    pub(crate) controls: Option<Arc<dyn NodeControls>>,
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
        let cache = Arc::new(MapCache::open("admin", None, &env.cluster_name, env.round_trips.clone())?);
        let poller = MapPoller {
            map: cache.watch(),
            network: network.clone(),
            process: process.clone(),
            datacenter: datacenter.clone(),
            own_address: None,
            seeds: env.seeds.clone(),
            caller: None,
            supported: SUPPORTED,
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
        let (metrics, wan) = (env.metrics.clone(), env.wan.clone());
        let state = AdminState {
            pauses: process.pauses(),
            network,
            map: map.clone(),
            nodes,
            metrics,
            datacenter,
            healthy: healthy.clone(),
            wan,
            controls,
        };
        let pages = console::mount(pages::pages(&state), &console, &state.datacenter, env, &process)?;
        let kind = ListenerKind::Admin(pages);
        let mut router = router(state);
        if role != Role::MessageId && env.security.as_ref().is_some_and(|security| security.dials_tls()) {
            router = router.map(reject_cluster_change);
        }
        let routes = Routes::default();
        routes.replace(router);
        let protection = env.protection(role, Audience::Administrators(map));
        let listener = Listener::serve_protected(bound, kind, protection, routes, healthy, &process);
        Ok(Self { listener, os_process })
    }

    pub(crate) async fn close(self, deadline: Instant) {
        self.listener.drain(deadline).await;
        self.os_process.kill().await;
    }
}

/// Returns the handlers of the admin listener's gRPC services.
pub(crate) fn router(state: AdminState) -> Router {
    let state = Arc::new(state);
    AdminService::into_router(state.clone()).merge(AccessService::into_router(state))
}

/// Replaces the handler of a method that needs the certificate of the message-id role. The error is `UNAVAILABLE`, so that
/// the CLI tries its next address.
fn reject_cluster_change(path: &'static str, handler: Handler) -> Handler {
    const CHANGES: &[&str] = &[
        admin_service::CHANGE_CLUSTER.path(),
        admin_service::GET_CHANGE.path(),
        admin_service::CANCEL_CHANGE.path(),
        admin_service::SET_CHANGE_RATE.path(),
        admin_service::SCRUB.path(),
        admin_service::FINALIZE_UPGRADE.path(),
        admin_service::DECLARE_DATACENTER.path(),
        admin_service::CONFIRM_COMMIT_TIME.path(),
        access_service::GRANT.path(),
        access_service::REVOKE.path(),
        access_service::SET_PRINCIPAL_QUOTA.path(),
        access_service::SET_PREFIX_QUOTA.path(),
        access_service::ADD_REVOCATION.path(),
        access_service::DELETE_REVOCATION.path(),
    ];
    if !CHANGES.contains(&path) {
        return handler;
    }
    Handler::Unary(Arc::new(|_, _| {
        let message = "this process does not run the message-id role, so its certificate may not change the cluster; \
                       pass the admin address of a message-id process to --admin";
        Box::pin(std::future::ready(Err(status::wrong_address(reason::REFUSED, message))))
    }))
}

impl AdminService for AdminState {
    type Error = Status;

    const STATUS: Declaration<StatusRequest> = monitoring();
    const GET_SLOS: Declaration<GetSlosRequest> = monitoring();
    const GET_CHANGE: Declaration<GetChangeRequest> = monitoring();
    const CONFIRM_COMMIT_TIME: Declaration<AdminConfirmCommitTimeRequest> =
        operating(Audit::Target(|_| String::new()));
    const CUT: Declaration<CutRequest> = operating(Audit::Target(all_fields));
    const HEAL: Declaration<HealRequest> = operating(Audit::Target(all_fields));
    const STOP_NODE: Declaration<StopNodeRequest> = operating(Audit::Target(all_fields));
    const START_NODE: Declaration<StartNodeRequest> = operating(Audit::Target(all_fields));
    const DECLARE_DATACENTER: Declaration<DeclareDatacenterRequest> = operating(Audit::Target(all_fields));
    const CHANGE_CLUSTER: Declaration<ChangeClusterRequest> = operating(Audit::Target(all_fields));
    const CANCEL_CHANGE: Declaration<CancelChangeRequest> = operating(Audit::Target(all_fields));
    const SET_CHANGE_RATE: Declaration<SetChangeRateRequest> = operating(Audit::Target(all_fields));
    const SCRUB: Declaration<ScrubRequest> = operating(Audit::Target(all_fields));
    const FINALIZE_UPGRADE: Declaration<FinalizeUpgradeRequest> = operating(Audit::Target(all_fields));

    async fn status(&self, context: CallContext, _: StatusRequest) -> Result<StatusResponse, Status> {
        Ok(fan_out::status(self, context.deadline).await)
    }

    async fn get_slos(&self, context: CallContext, _: GetSlosRequest) -> Result<GetSlosResponse, Status> {
        Ok(fan_out::slos(self, context.deadline).await)
    }

    async fn cut(&self, _: CallContext, request: CutRequest) -> Result<CutResponse, Status> {
        change_link(self, request.datacenter, Wan::cut).map(|()| CutResponse {})
    }

    async fn heal(&self, _: CallContext, request: HealRequest) -> Result<HealResponse, Status> {
        change_link(self, request.datacenter, Wan::heal).map(|()| HealResponse {})
    }

    async fn stop_node(&self, _: CallContext, request: StopNodeRequest) -> Result<StopNodeResponse, Status> {
        controls(self)?.stop(request.node).await.map(|()| StopNodeResponse {}).map_err(rejected)
    }

    async fn start_node(
        &self,
        _: CallContext,
        request: StartNodeRequest,
    ) -> Result<StartNodeResponse, Status> {
        controls(self)?.start(request.node).await.map(|()| StartNodeResponse {}).map_err(rejected)
    }

    async fn confirm_commit_time(
        &self,
        _: CallContext,
        _: AdminConfirmCommitTimeRequest,
    ) -> Result<AdminConfirmCommitTimeResponse, Status> {
        Ok(operator::confirm_commit_time(self).await)
    }

    async fn declare_datacenter(
        &self,
        _: CallContext,
        request: DeclareDatacenterRequest,
    ) -> Result<DeclareDatacenterResponse, Status> {
        operator::declare_datacenter(self, request).await
    }

    async fn change_cluster(
        &self,
        context: CallContext,
        request: ChangeClusterRequest,
    ) -> Result<ChangeClusterResponse, Status> {
        change::change_cluster(self, request, context.deadline).await
    }

    async fn get_change(
        &self,
        context: CallContext,
        _: GetChangeRequest,
    ) -> Result<GetChangeResponse, Status> {
        change::get(self, context.deadline).await
    }

    async fn cancel_change(
        &self,
        context: CallContext,
        request: CancelChangeRequest,
    ) -> Result<CancelChangeResponse, Status> {
        change::cancel(self, request, context.deadline).await
    }

    async fn set_change_rate(
        &self,
        context: CallContext,
        request: SetChangeRateRequest,
    ) -> Result<SetChangeRateResponse, Status> {
        change::set_rate(self, request, context.deadline).await
    }

    async fn scrub(&self, _: CallContext, request: ScrubRequest) -> Result<ScrubResponse, Status> {
        operator::scrub(self, &request).await
    }

    async fn finalize_upgrade(
        &self,
        context: CallContext,
        request: FinalizeUpgradeRequest,
    ) -> Result<FinalizeUpgradeResponse, Status> {
        upgrade::finalize(self, request, context.deadline).await
    }
}

/// Applies `change` (cut or heal) to the simulated WAN links of `datacenter`.
fn change_link(
    state: &AdminState,
    datacenter: String,
    change: fn(&Wan, &DatacenterName) -> bool,
) -> Result<(), Status> {
    let wan = state.wan.as_ref().ok_or_else(not_dev)?;
    if change(wan, &DatacenterName(datacenter.clone())) {
        return Ok(());
    }
    let names: Vec<String> =
        state.map.borrow().datacenters.iter().map(|listed| listed.name.0.clone()).collect();
    Err(rejected(format!("{datacenter:?} is not a datacenter; choose one of {}", names.join(", "))))
}

fn controls(state: &AdminState) -> Result<Arc<dyn NodeControls>, Status> {
    state.controls.clone().ok_or_else(not_dev)
}

fn not_dev() -> Status {
    rejected(
        "only `trunkline dev` supports this command; in a real cluster, stop the process or block its network",
    )
}
