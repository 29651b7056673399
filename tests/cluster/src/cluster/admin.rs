//! An operator of a simulated cluster, who calls the production admin service.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use trunkline_admin::AdminState;
use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{
    CancelChangeRequest, ChangeClusterRequest, ChangeClusterResponse, DeclareDatacenterRequest,
    DesiredCluster, DesiredDatacenter, FinalizeUpgradeRequest, GetChangeRequest, GetChangeResponse,
    NodeReference, RecoverClusterRequest, SetArchiveLocationsRequest, SetChangeRateRequest, admin_service,
};
use trunkline_api::method::Unary;
use trunkline_api::{Message, Status};
use trunkline_rpc::{CallContext, CallOptions, Caller, Network, Peer, Router, TrafficClass};
use trunkline_testkit::SimulatedProcess;
use trunkline_types::{
    ClusterMap, DatacenterName, FeatureVersion, GroupId, Node, PlacementRef, Role, SupportedVersions,
};
use trunkline_wire::internal::{
    GetFenceRequest, MapFinalizeUpgradeRequest, PollStoreRequest, PollStoreResponse, map_service,
    store_change_service,
};

use crate::roles;
use crate::simulation::World;

/// Timeout of a call to one node.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a call to the admin service, which gives its nearest voter half of it.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// An operator's client, and the admin service that it calls. That service runs in the process of the clients, with the
/// newest map of the cluster. Each method makes one call unless its description states otherwise. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admin {
    world: World,
    service: Router,
    network: Network,
    maps: watch::Receiver<Arc<ClusterMap>>,
    /// The number of failed calls to voters that have bypassed the admin service. It selects the next voter.
    failures: Arc<AtomicUsize>,
}

impl Admin {
    pub(super) fn new(
        world: World,
        process: &SimulatedProcess,
        datacenter: DatacenterName,
        maps: watch::Receiver<Arc<ClusterMap>>,
    ) -> Self {
        let network = world.network.network_as(process, roles::authentication(Role::MessageId));
        let service = trunkline_admin::router(AdminState {
            status_rounds: Default::default(),
            network: network.clone(),
            pauses: process.process().pauses(),
            map: maps.clone(),
            nodes: Arc::new([]),
            datacenter,
            supported: SupportedVersions::RELEASE,
            may_change_cluster: true,
            wan: None,
            controls: None,
        });
        Self { world, service, network, maps, failures: Arc::default() }
    }

    /// Returns the newest map that any node has received.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.maps.borrow().clone()
    }

    /// Requests a change that may lower the redundancy, planned on [`Self::map`]. `rate_limit` is in bytes per second,
    /// and 0 selects the default.
    ///
    /// # Errors
    /// The rejection, or the error of the call.
    pub async fn change(
        &self,
        operation: Operation,
        rate_limit: u64,
    ) -> Result<ChangeClusterResponse, Status> {
        let map = self.map();
        let request = ChangeClusterRequest {
            operation: Some(operation),
            dry_run: false,
            expected_map_version: map.version,
            rate_limit,
            allow_lower_redundancy: true,
        };
        self.call_service(admin_service::CHANGE_CLUSTER, request).await
    }

    /// Repeats `operation` until it is accepted, and waits until its change has ended.
    pub async fn complete(&self, operation: Operation) {
        while let Err(status) = self.change(operation.clone(), 0).await {
            self.world.log(format_args!("the change has not started yet: {status}"));
            sleep(RETRY_INTERVAL).await;
        }
        while !self.is_settled().await {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the progress of the running change, or of the latest immediate edit.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn progress(&self) -> Result<GetChangeResponse, Status> {
        self.call_service(admin_service::GET_CHANGE, GetChangeRequest {}).await
    }

    /// Returns whether a voter confirms that no change is running, all stores are complete and all groups have settled.
    pub async fn is_settled(&self) -> bool {
        let cutover = self.map().cutover;
        self.progress().await.is_ok_and(|progress| {
            progress.map_version >= cutover && progress.change_id == 0 && progress.waiting_for.is_empty()
        })
    }

    /// Cancels a running change.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn cancel(&self, change_id: u64) -> Result<(), Status> {
        self.call_service(admin_service::CANCEL_CHANGE, CancelChangeRequest { change_id }).await.map(drop)
    }

    /// Sets the rate limit of a running change, in bytes per second.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn set_rate(&self, change_id: u64, rate_limit: u64) -> Result<(), Status> {
        let request = SetChangeRateRequest { change_id, rate_limit };
        self.call_service(admin_service::SET_CHANGE_RATE, request).await.map(drop)
    }

    /// Activates a feature version.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn finalize_upgrade(&self, version: FeatureVersion) -> Result<(), Status> {
        let request = FinalizeUpgradeRequest { feature_version: version.0 };
        self.call_service(admin_service::FINALIZE_UPGRADE, request).await.map(drop)
    }

    /// Like [`Self::finalize_upgrade`], without the admin service's check of all binaries. That check misses a node that
    /// is rolled back afterward, and a push or pop server that the voters have forgotten.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn finalize_at_voter(&self, version: FeatureVersion) -> Result<(), Status> {
        let request = MapFinalizeUpgradeRequest { cluster: self.map().cluster.0, feature_version: version.0 };
        self.call_voter(map_service::FINALIZE_UPGRADE, &request).await.map(drop)
    }

    /// Declares a datacenter lost.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn declare_lost(&self, datacenter: &DatacenterName) -> Result<(), Status> {
        let request = DeclareDatacenterRequest { datacenter: datacenter.to_string(), lost: true };
        self.call_service(admin_service::DECLARE_DATACENTER, request).await.map(drop)
    }

    /// Withdraws that a datacenter is lost.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn declare_recovered(&self, datacenter: &DatacenterName) -> Result<(), Status> {
        let request = DeclareDatacenterRequest { datacenter: datacenter.to_string(), lost: false };
        self.call_service(admin_service::DECLARE_DATACENTER, request).await.map(drop)
    }

    /// Gives datacenters these archive locations, or without any checks the current ones. Returns whether the map has changed.
    ///
    /// # Errors
    /// The rejection, or the error of the call.
    pub async fn set_locations(&self, urls: &[(&str, &str)]) -> Result<bool, Status> {
        let urls = urls.iter().map(|&(datacenter, url)| (datacenter.to_owned(), url.to_owned())).collect();
        let request = SetArchiveLocationsRequest { urls, default_url: String::new() };
        Ok(self.call_service(admin_service::SET_ARCHIVE_LOCATIONS, request).await?.changed)
    }

    /// Recovers the cluster with only the datacenter `survivor`.
    ///
    /// # Errors
    /// The rejection, or the error of the call.
    pub async fn recover(&self, survivor: &DatacenterName) -> Result<(), Status> {
        let request = RecoverClusterRequest { datacenters: vec![survivor.to_string()], dry_run: false };
        self.call_service(admin_service::RECOVER_CLUSTER, request).await.map(drop)
    }

    /// Waits until every ordering group has committed a cutover for the map `version` or a later one.
    pub async fn wait_for_cutover(&self, version: u64) {
        let map = self.map();
        for group in (0..map.ordering_groups).map(GroupId::ordering) {
            let request = GetFenceRequest { cluster: map.cluster.0, group: group.to_u32() };
            while !self
                .call_voter(map_service::GET_FENCE, &request)
                .await
                .is_ok_and(|found| found.cutover >= version)
            {
                // This voter may be cut off from its group.
                self.failures.fetch_add(1, Ordering::Relaxed);
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns a store's progress in the running change.
    ///
    /// # Errors
    /// The error of the call.
    pub async fn poll_store(&self, store: &Node) -> Result<PollStoreResponse, Status> {
        let request = PollStoreRequest { cluster: self.map().cluster.0, with_buckets: false };
        self.call(store, store_change_service::POLL_STORE, &request).await
    }

    async fn call_service<Q: 'static, A: 'static>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        let deadline = Instant::now() + ADMIN_TIMEOUT;
        let context = CallContext { deadline, trace: None, meter: None, caller: Caller::UNRESTRICTED };
        self.service.call(method, &context, request).await
    }

    async fn call_voter<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        let map = self.map();
        let voters: Vec<&Node> = map.members_of(Role::MessageId).collect();
        // Each voter gets two attempts, so that callers that also advance the counter do not skip a voter forever.
        let voter = voters[self.failures.load(Ordering::Relaxed) / 2 % voters.len()];
        let response = self.call(voter, method, request).await;
        self.failures.fetch_add(usize::from(response.is_err()), Ordering::Relaxed);
        response
    }

    async fn call<Q: Message, A: Message + Default>(
        &self,
        node: &Node,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, Status> {
        let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
        self.network.call(&peer, method, request, CallOptions::until(Instant::now() + CALL_TIMEOUT)).await
    }
}

/// Returns `node` in the form in which a request names it.
pub fn node_reference(node: &Node) -> NodeReference {
    NodeReference {
        address: node.address.clone(),
        name: node.name.clone(),
        role: node.role.to_string(),
        datacenter: node.datacenter.to_string(),
        id: node.id.0,
    }
}

/// Returns the map file that gives the cluster of `map` this placement.
pub fn desired_cluster(map: &ClusterMap, placement: PlacementRef<'_>) -> DesiredCluster {
    let datacenters = placement.datacenters.iter().map(|datacenter| DesiredDatacenter {
        name: datacenter.name.to_string(),
        round_trip_ms: datacenter.round_trip_ms.iter().map(|(to, ms)| (to.to_string(), *ms)).collect(),
    });
    DesiredCluster {
        name: map.name.clone(),
        datacenters: datacenters.collect(),
        nodes: placement.nodes.iter().map(node_reference).collect(),
        replicas_per_datacenter: placement.replicas_per_datacenter.into(),
        voters_per_datacenter: placement.voters_per_datacenter.into(),
        ..DesiredCluster::default()
    }
}
