//! Implements `AdminService`: the status of the cluster, and the changes of its nodes and datacenters.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use trunkline_api::admin_v1::{
    CancelChangeRequest, CancelChangeResponse, ChangeClusterRequest, ChangeClusterResponse,
    ConfirmCommitTimeRequest, ConfirmCommitTimeResponse, CutRequest, CutResponse, DeclareDatacenterRequest,
    DeclareDatacenterResponse, FinalizeUpgradeRequest, FinalizeUpgradeResponse, GetChangeRequest,
    GetChangeResponse, GetSlosRequest, GetSlosResponse, HealRequest, HealResponse, RecoverClusterRequest,
    RecoverClusterResponse, ScrubRequest, ScrubResponse, ScrubStart, SetArchiveLocationsRequest,
    SetArchiveLocationsResponse, SetChangeRateRequest, SetChangeRateResponse, StartNodeRequest,
    StartNodeResponse, StatusRequest, StatusResponse, StopNodeRequest, StopNodeResponse, admin_service,
};
use trunkline_api::{Code, Status, status};
use trunkline_cluster::respond_by;
use trunkline_ports::services::AdminService;
use trunkline_rpc::declaration::target;
use trunkline_rpc::{Audit, CallContext, CallOptions, Declaration, Peer, TrafficClass};
use trunkline_transport::Wan;
use trunkline_types::{DatacenterName, FeatureVersion, Role};
use trunkline_wire::internal::order_service::{CONFIRM_COMMIT_TIME, DECLARE_DATACENTER};
use trunkline_wire::internal::store_service::START_SCRUB;
use trunkline_wire::internal::{
    MapCancelChangeRequest, MapFinalizeUpgradeRequest, MapSetArchiveLocationsRequest,
    MapSetChangeRateRequest, OrderConfirmCommitTimeRequest, OrderDeclareDatacenterRequest, StartScrubRequest,
    map_service,
};

use crate::archive;
use crate::audit::all_fields;
use crate::change::{self, cluster_id, forward};
use crate::fan_out::{self, query_nodes};
use crate::map_voters;
use crate::recovery;
use crate::state::{AdminState, DevControls, administrative, monitoring, operating, rejected};

/// How long `FinalizeUpgrade` waits for this process to receive the new map, so that a following `Status` call shows it.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The methods that need the certificate of the message-id role.
pub(crate) const CHANGES: &[&str] = &[
    admin_service::CHANGE_CLUSTER.path(),
    admin_service::GET_CHANGE.path(),
    admin_service::CANCEL_CHANGE.path(),
    admin_service::SET_CHANGE_RATE.path(),
    admin_service::SCRUB.path(),
    admin_service::FINALIZE_UPGRADE.path(),
    admin_service::RECOVER_CLUSTER.path(),
    admin_service::SET_ARCHIVE_LOCATIONS.path(),
    admin_service::DECLARE_DATACENTER.path(),
    admin_service::CONFIRM_COMMIT_TIME.path(),
];

impl AdminService for AdminState {
    type Error = Status;

    const STATUS: Declaration<StatusRequest> = monitoring();
    const GET_SLOS: Declaration<GetSlosRequest> = monitoring();
    const GET_CHANGE: Declaration<GetChangeRequest> = monitoring();
    const CONFIRM_COMMIT_TIME: Declaration<ConfirmCommitTimeRequest> =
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
    const RECOVER_CLUSTER: Declaration<RecoverClusterRequest> = administrative(Audit::Target(|request| {
        format!("{} dry_run={}", target("datacenters", &request.datacenters.join(",")), request.dry_run)
    }));
    const SET_ARCHIVE_LOCATIONS: Declaration<SetArchiveLocationsRequest> =
        administrative(Audit::Target(archive::audit_target));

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
        controls(self)?.stop_node(&request.node).await.map(|()| StopNodeResponse {}).map_err(rejected)
    }

    async fn start_node(
        &self,
        _: CallContext,
        request: StartNodeRequest,
    ) -> Result<StartNodeResponse, Status> {
        controls(self)?.start_node(&request.node).await.map(|()| StartNodeResponse {}).map_err(rejected)
    }

    /// Sends the confirmation to every message-id node. Leaders of groups with a stalled commit clock then resume
    /// it.
    async fn confirm_commit_time(
        &self,
        _: CallContext,
        _: ConfirmCommitTimeRequest,
    ) -> Result<ConfirmCommitTimeResponse, Status> {
        let (map, request) =
            (self.map.borrow().clone(), OrderConfirmCommitTimeRequest { envelope: Some(self.envelope()) });
        let calls = map.members_of(Role::MessageId).map(|node| {
            let (request, peer) = (&request, Peer::new(node.address.as_str(), TrafficClass::Calls));
            async move {
                let options = CallOptions::until(Instant::now() + NODE_TIMEOUT);
                (node, self.network.call(&peer, CONFIRM_COMMIT_TIME, request, options).await)
            }
        });
        let mut response = ConfirmCommitTimeResponse::default();
        for (node, result) in join_all(calls).await {
            match result {
                Ok(result) => response.groups += result.groups,
                Err(_) => response.unreachable.push(node.name.clone()),
            }
        }
        Ok(response)
    }

    /// Declares a datacenter lost or recovered, through any voter of group 0.
    async fn declare_datacenter(
        &self,
        _: CallContext,
        request: DeclareDatacenterRequest,
    ) -> Result<DeclareDatacenterResponse, Status> {
        let map = self.map.borrow().clone();
        let DeclareDatacenterRequest { datacenter, lost } = request;
        let request = OrderDeclareDatacenterRequest { envelope: Some(self.envelope()), datacenter, lost };
        let options = || CallOptions::until(Instant::now() + NODE_TIMEOUT);
        let is_final = |error: &Status| error.code() == Code::InvalidArgument;
        map_voters::call_any(&self.network, &map, DECLARE_DATACENTER, &request, options, is_final).await?;
        Ok(DeclareDatacenterResponse {})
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
        let request = MapCancelChangeRequest { cluster: cluster_id(self)?, change_id: request.change_id };
        forward(self, map_service::CANCEL_CHANGE, &request, context.deadline).await
    }

    async fn set_change_rate(
        &self,
        context: CallContext,
        SetChangeRateRequest { change_id, rate_limit }: SetChangeRateRequest,
    ) -> Result<SetChangeRateResponse, Status> {
        let request = MapSetChangeRateRequest { cluster: cluster_id(self)?, change_id, rate_limit };
        forward(self, map_service::SET_CHANGE_RATE, &request, context.deadline).await
    }

    async fn recover_cluster(
        &self,
        context: CallContext,
        request: RecoverClusterRequest,
    ) -> Result<RecoverClusterResponse, Status> {
        Box::pin(recovery::recover(self, request, respond_by(context.deadline))).await
    }

    async fn set_archive_locations(
        &self,
        context: CallContext,
        request: SetArchiveLocationsRequest,
    ) -> Result<SetArchiveLocationsResponse, Status> {
        let request = MapSetArchiveLocationsRequest { cluster: cluster_id(self)?, request: Some(request) };
        forward(self, map_service::SET_ARCHIVE_LOCATIONS, &request, context.deadline).await
    }

    /// Starts a scrubbing pass on the requested stores.
    async fn scrub(&self, _: CallContext, request: ScrubRequest) -> Result<ScrubResponse, Status> {
        let map = self.map.borrow().clone();
        let start =
            StartScrubRequest { envelope: Some(self.envelope()), bytes_per_second: request.bytes_per_second };
        let stores = map
            .nodes_of(Role::MessageStore)
            .filter(|node| request.store.is_empty() || node.name == request.store);
        let calls = stores.map(|node| {
            let (start, peer) = (&start, Peer::new(node.address.as_str(), TrafficClass::Calls));
            async move {
                let options = CallOptions::until(Instant::now() + NODE_TIMEOUT);
                let (pass, error) = match self.network.call(&peer, START_SCRUB, start, options).await {
                    Ok(response) => (response.pass, String::new()),
                    Err(error) => (0, format!("{}: {}", error.code().description(), error.message())),
                };
                ScrubStart { store: node.name.clone(), pass, error }
            }
        });
        let stores = join_all(calls).await;
        if stores.is_empty() {
            return Err(rejected(format!(
                "no store is named {:?}; `trunkline status` lists the stores",
                request.store
            )));
        }
        Ok(ScrubResponse { stores })
    }

    /// Checks all nodes, including those that are not in the cluster map, and forwards the request to a voter of group 0.
    async fn finalize_upgrade(
        &self,
        context: CallContext,
        request: FinalizeUpgradeRequest,
    ) -> Result<FinalizeUpgradeResponse, Status> {
        let (feature_version, deadline) = (request.feature_version, context.deadline);
        let (cluster, target) = (cluster_id(self)?, FeatureVersion(feature_version));
        if target < FeatureVersion::FIRST {
            return Err(status::invalid("feature_version", "must be at least 1"));
        }
        let map = self.map.borrow().clone();
        if target > map.features.active {
            let (nodes, _) = query_nodes(self, &map, |_| true, deadline).await;
            let obstacles = trunkline_health::upgrade_obstacles(&nodes, map.features.required, target);
            if let Some(obstacle) = obstacles.first() {
                return Err(rejected(format!(
                    "feature version {target} is not finalized: {obstacle}; `trunkline upgrade status` lists all obstacles"
                )));
            }
        }
        let request = MapFinalizeUpgradeRequest { cluster, feature_version };
        let result = forward(self, map_service::FINALIZE_UPGRADE, &request, deadline).await;
        // A voter can fail after it has committed the first of two steps.
        let response = result.map_err(|error| status::maybe_stored(&error))?;
        let (mut maps, until) = (self.map.clone(), respond_by(deadline).min(Instant::now() + MAP_TIMEOUT));
        let _ = timeout_at(until, maps.wait_for(|map| map.features.active >= target)).await;
        Ok(response)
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

fn controls(state: &AdminState) -> Result<&dyn DevControls, Status> {
    state.controls.as_deref().ok_or_else(not_dev)
}

fn not_dev() -> Status {
    rejected(
        "only `trunkline dev` supports this command; in a real cluster, stop the process or block its network",
    )
}
