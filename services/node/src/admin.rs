//! The admin listener. One port serves AdminService, `/metrics`, `/health` and, if a probe runs, its status
//! page at `/`.

mod fan_out;
mod operator;
mod pages;
mod replace;

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_ports::{Network, Router};
use trunkline_runtime::OsProcess;
use trunkline_transport::{BindError, Bound, Door, Listener, Routes, Wan};
use trunkline_types::{ClusterMap, DatacenterName};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    AdminConfirmOrderTimeRequest, CutRequest, CutResponse, DeclareDatacenterRequest, HealRequest,
    HealResponse, ReplaceRequest, StartNodeRequest, StartNodeResponse, StatusRequest, StopNodeRequest,
    StopNodeResponse, admin_service,
};
use trunkline_wire::status::failed_precondition;

use crate::metrics::Metrics;
use crate::refusal::Refusal;

pub(crate) use fan_out::Known;

/// Stops and starts individual nodes. Only `trunkline dev` implements this.
pub(crate) trait Controls: Send + Sync + 'static {
    /// Stops a node abruptly, like `kill -9`.
    fn stop(&self, node: String) -> BoxFuture<'static, Result<(), Refusal>>;
    /// Restarts a stopped node from its data directory.
    fn start(&self, node: String) -> BoxFuture<'static, Result<(), Refusal>>;
}

/// The state that the admin handlers of one process use.
#[derive(Clone)]
pub(crate) struct Subject {
    pub(crate) network: Network,
    pub(crate) map: watch::Receiver<Arc<ClusterMap>>,
    /// Nodes of this process. Status reports include them even if the cluster map does not list them.
    pub(crate) nodes: Arc<[Known]>,
    pub(crate) metrics: Arc<Metrics>,
    /// The listener's datacenter. Selects the status page that is served at `/`.
    pub(crate) datacenter: DatacenterName,
    pub(crate) healthy: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The simulated WAN. Set only in `trunkline dev`.
    pub(crate) wan: Option<Arc<Wan>>,
    pub(crate) controls: Option<Arc<dyn Controls>>,
}

impl std::fmt::Debug for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AdminState")
    }
}

/// A running admin listener.
#[derive(Debug)]
pub(crate) struct Admin {
    listener: Listener,
    own: OsProcess,
}

impl Admin {
    pub(crate) async fn open(address: &str, subject: Subject, own: OsProcess) -> Result<Self, BindError> {
        let bound = Bound::to(address).await?;
        let routes = Routes::default();
        let healthy = subject.healthy.clone();
        let door = Door::Admin(pages::pages(&subject));
        routes.replace(router(subject));
        let listener = Listener::serve(bound, door, routes, healthy, &own.process());
        Ok(Self { listener, own })
    }

    pub(crate) async fn close(self, deadline: Instant) {
        self.listener.drain(deadline).await;
        self.own.kill().await;
    }
}

pub(crate) fn router(subject: Subject) -> Router {
    let (status, cut, heal, stop, start) =
        (subject.clone(), subject.clone(), subject.clone(), subject.clone(), subject.clone());
    let (confirm, declare) = (subject.clone(), subject.clone());
    Router::new()
        .unary(admin_service::REPLACE, move |context, request: ReplaceRequest| {
            let subject = subject.clone();
            async move { replace::replace(&subject, &request, context.deadline).await }
        })
        .unary(admin_service::STATUS, move |context, _: StatusRequest| {
            let subject = status.clone();
            async move { Ok(fan_out::status(&subject, context.deadline).await) }
        })
        .unary(admin_service::CUT, move |_, request: CutRequest| {
            let done = link(&cut, request.datacenter, Wan::cut);
            async move { done.map(|()| CutResponse {}) }
        })
        .unary(admin_service::HEAL, move |_, request: HealRequest| {
            let done = link(&heal, request.datacenter, Wan::heal);
            async move { done.map(|()| HealResponse {}) }
        })
        .unary(admin_service::STOP_NODE, move |_, request: StopNodeRequest| {
            let controls = controls(&stop);
            async move { controls?.stop(request.node).await.map(|()| StopNodeResponse {}).map_err(refused) }
        })
        .unary(admin_service::START_NODE, move |_, request: StartNodeRequest| {
            let controls = controls(&start);
            async move { controls?.start(request.node).await.map(|()| StartNodeResponse {}).map_err(refused) }
        })
        .unary(admin_service::CONFIRM_ORDER_TIME, move |_, _: AdminConfirmOrderTimeRequest| {
            let subject = confirm.clone();
            async move { Ok(operator::confirm_order_time(&subject).await) }
        })
        .unary(admin_service::DECLARE_DATACENTER, move |_, request: DeclareDatacenterRequest| {
            let subject = declare.clone();
            async move { operator::declare_datacenter(&subject, request).await }
        })
}

/// Applies `change` (cut or heal) to the simulated WAN links of `datacenter`.
fn link(
    subject: &Subject,
    datacenter: String,
    change: fn(&Wan, &DatacenterName) -> bool,
) -> Result<(), Status> {
    let wan = subject.wan.as_ref().ok_or_else(not_dev)?;
    if change(wan, &DatacenterName(datacenter.clone())) {
        return Ok(());
    }
    let known: Vec<String> =
        subject.map.borrow().datacenters.iter().map(|known| known.name.0.clone()).collect();
    Err(refused(format!("{datacenter:?} is not a datacenter; choose one of {}", known.join(", "))))
}

fn controls(subject: &Subject) -> Result<Arc<dyn Controls>, Status> {
    subject.controls.clone().ok_or_else(not_dev)
}

fn not_dev() -> Status {
    refused("only `trunkline dev` supports this command; in a real cluster, stop the process or block its network")
}

fn refused(why: impl std::fmt::Display) -> Status {
    failed_precondition("REFUSED", why.to_string())
}
