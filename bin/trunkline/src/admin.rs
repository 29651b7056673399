//! The admin listener. One port serves AdminService, AccessService, `/metrics`, `/health` and, if a probe runs, its status
//! page at `/`.

mod access;
mod fan_out;
mod operator;
mod pages;
mod replace;
mod state;

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_ports::services::{AccessService, AdminService};
use trunkline_ports::{CallContext, Router};
use trunkline_runtime::OsProcess;
use trunkline_transport::{BindError, BoundSocket, Listener, ListenerKind, Routes, Wan};
use trunkline_types::DatacenterName;
use trunkline_wire::Status;
use trunkline_wire::internal::{
    AdminConfirmCommitTimeRequest, AdminConfirmCommitTimeResponse, CutRequest, CutResponse,
    DeclareDatacenterRequest, DeclareDatacenterResponse, HealRequest, HealResponse, ReplaceRequest,
    ReplaceResponse, StartNodeRequest, StartNodeResponse, StatusRequest, StatusResponse, StopNodeRequest,
    StopNodeResponse,
};

use self::state::rejected;

pub(crate) use state::{AdminState, NodeControls, NodeInfo};

/// A running admin listener.
#[derive(Debug)]
pub(crate) struct AdminListener {
    listener: Listener,
    os_process: OsProcess,
}

impl AdminListener {
    pub(crate) async fn open(
        address: &str,
        state: AdminState,
        os_process: OsProcess,
    ) -> Result<Self, BindError> {
        let bound = BoundSocket::bind(address).await?;
        let routes = Routes::default();
        let healthy = state.healthy.clone();
        let kind = ListenerKind::Admin(pages::pages(&state));
        routes.replace(router(state));
        let listener = Listener::serve(bound, kind, routes, healthy, &os_process.process());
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

impl AdminService for AdminState {
    type Error = Status;

    async fn status(&self, context: CallContext, _: StatusRequest) -> Result<StatusResponse, Status> {
        Ok(fan_out::status(self, context.deadline).await)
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

    async fn replace(
        &self,
        context: CallContext,
        request: ReplaceRequest,
    ) -> Result<ReplaceResponse, Status> {
        replace::replace(self, &request, context.deadline).await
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
