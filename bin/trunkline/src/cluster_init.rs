//! Implements `trunkline cluster init`: collects the node IDs, builds the first cluster map, sends it to the
//! message-id nodes, and waits until group 0 has committed it.
//!
//! `trunkline cluster add` submits new datacenters to group 0, and waits until they have copied all data and
//! count toward durability.
//!
//! Both commands are safe to repeat and to interrupt, because an existing map is kept and the cluster
//! completes an expansion on its own.

mod differences;

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};
use trunkline_ports::{Backoff, CallOptions, Network, Peer, Process, TrafficClass};
use trunkline_runtime::map_sync::{decode, encode};
use trunkline_types::{ClusterId, ClusterMap, Node, NodeId, Role};
use trunkline_wire::internal::map_service::ADD_DATACENTERS;
use trunkline_wire::internal::{
    AddDatacentersRequest, BootstrapRequest, GetMapRequest, GetStatusRequest, IdentifyRequest,
    IdentifyResponse, node_service,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

use crate::map_file::{MapFile, NodeEntry};
use crate::map_voters;
use crate::startup_error::StartupError;

/// Timeout of one call to one node. Calls are retried until the overall deadline.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const OPERATOR_REQUIRED: &str = "the node requires TLS and a valid operator certificate; pass \
    --ca certs/ca.pem --cert certs/operator/tls.crt --cert-key certs/operator/tls.key";

/// Initializes a new cluster, or adds datacenters to an existing one, by calling the nodes that a [`MapFile`]
/// lists.
#[derive(Clone, Debug)]
pub struct Bootstrapper {
    /// The network over which nodes are called.
    pub network: Network,
    /// The source of randomness for retry backoff.
    pub process: Process,
    /// The deadline of the whole operation.
    pub deadline: Instant,
}

impl Bootstrapper {
    /// Like [`Bootstrapper::ensure_cluster`], but fails if the cluster exists already and differs from
    /// `file`.
    ///
    /// # Errors
    /// Fails if `file` differs from the cluster, or for any reason that `ensure_cluster` fails.
    pub async fn init(&self, file: &MapFile) -> Result<ClusterMap, StartupError> {
        let map = self.ensure_cluster(file).await?;
        if let Some(new) = file.datacenters.iter().find(|listed| map.datacenter(&listed.name).is_none()) {
            let name = &new.name;
            return Err(StartupError::new(format!(
                "the existing cluster does not include {name}; use `trunkline cluster add`"
            )));
        }
        differences::check(file, &map)?;
        Ok(map)
    }

    /// Adds the datacenters that `file` lists and the cluster does not have yet. Waits until they have copied the
    /// existing data and are active, and returns the version of the cluster map at that point.
    ///
    /// # Errors
    /// Fails if no cluster exists, `file` conflicts with it, a node is unreachable, or the deadline passes.
    pub async fn add(&self, file: &MapFile) -> Result<u64, StartupError> {
        let no_cluster =
            || StartupError::new("these nodes do not form a cluster yet; run `trunkline cluster init` first");
        let map = self.existing_map(file).await?.ok_or_else(no_cluster)?;
        differences::check(file, &map)?;
        // The file has either the cluster's numbers of groups, or none.
        let wanted = ClusterMap {
            ordering_groups: map.ordering_groups,
            position_groups: map.position_groups,
            ..self.first_map(file, map.cluster).await?
        };
        differences::check_identities(&wanted, &map)?;
        let request = AddDatacentersRequest { cluster: map.cluster.0, map: encode(&wanted).into() };
        let mut backoff = self.backoff();
        loop {
            let options = || self.call_options();
            let call =
                map_voters::call_any(&self.network, &map, ADD_DATACENTERS, &request, options, is_final);
            let why = match call.await {
                Ok(response) if response.done => return Ok(response.map_version),
                Ok(_) => "they are still copying data in the background".to_owned(),
                Err(error) if is_final(&error) => return Err(StartupError::new(error.message())),
                Err(error) => error.message().to_owned(),
            };
            let timed_out = |()| {
                StartupError::new(format!(
                    "not all datacenters are active yet: {why}. Repeat this command to keep waiting"
                ))
            };
            self.pause(&mut backoff).await.map_err(timed_out)?;
        }
    }

    /// Creates the cluster that `file` describes, unless it already exists. Returns the cluster map once it is
    /// committed.
    ///
    /// # Errors
    /// Fails if a node does not match `file`, belongs to another cluster, or is unreachable until the
    /// deadline.
    pub async fn ensure_cluster(&self, file: &MapFile) -> Result<ClusterMap, StartupError> {
        let map = match self.existing_map(file).await? {
            Some(map) => map,
            None => self.first_map(file, ClusterId(0)).await?,
        };
        let voters: Vec<&Node> = map.nodes_of(Role::MessageId).collect();
        for outcome in join_all(voters.iter().map(|node| self.bootstrap(node, &map))).await {
            outcome?;
        }
        self.wait_for_commit(&voters).await?;
        Ok(map)
    }

    /// Returns the newest map that any message-id node in `file` already has.
    async fn existing_map(&self, file: &MapFile) -> Result<Option<ClusterMap>, StartupError> {
        let voters = file.nodes.iter().filter(|node| node.role == Role::MessageId);
        let maps = join_all(voters.map(|node| self.fetch_map(node))).await;
        let maps: Result<Vec<_>, _> = maps.into_iter().collect();
        let newest = maps?.into_iter().flatten().max_by_key(|map| map.versions());
        match newest {
            Some(map) if map.name != file.name => Err(StartupError::new(format!(
                "these nodes belong to cluster {:?}, not to {:?}",
                map.name, file.name
            ))),
            newest => Ok(newest),
        }
    }

    async fn fetch_map(&self, node: &NodeEntry) -> Result<Option<ClusterMap>, StartupError> {
        let call = async |options| {
            let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
            let response =
                self.network.call(&peer, node_service::GET_MAP, &GetMapRequest::default(), options).await?;
            decode(&response.map)
        };
        self.retry(&node.name, &node.address, call).await
    }

    /// Collects the node IDs and builds version 1 of the map. Fails if a node belongs to a cluster other than
    /// `cluster`.
    async fn first_map(&self, file: &MapFile, cluster: ClusterId) -> Result<ClusterMap, StartupError> {
        let identified =
            join_all(file.nodes.iter().map(|node| self.identify(node, &file.name, cluster))).await;
        let ids: Result<Vec<NodeId>, StartupError> = identified.into_iter().collect();
        let map = file.map(&ids?);
        map.validate()?;
        Ok(map)
    }

    async fn identify(
        &self,
        node: &NodeEntry,
        name: &str,
        cluster: ClusterId,
    ) -> Result<NodeId, StartupError> {
        let call = async |options| {
            let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
            self.network.call(&peer, node_service::IDENTIFY, &IdentifyRequest {}, options).await
        };
        let identity = self.retry(&node.name, &node.address, call).await?;
        check_identity(node, name, &identity)?;
        if identity.cluster != 0 && identity.cluster != cluster.0 {
            let (other, address) = (ClusterId(identity.cluster), &node.address);
            let label = format!("{} ({address}): it belongs to cluster {other}", node.name);
            return Err(StartupError::new(format!(
                "{label}: empty its data directory to reuse it as a new node"
            )));
        }
        Ok(NodeId(identity.node))
    }

    async fn bootstrap(&self, node: &Node, map: &ClusterMap) -> Result<(), StartupError> {
        let request = BootstrapRequest { map: encode(map).into() };
        let call = async |options| {
            let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
            self.network.call(&peer, node_service::BOOTSTRAP, &request, options).await
        };
        self.retry(&node.name, &node.address, call).await.map(|_| ())
    }

    /// Waits until any of the given nodes reports that group 0 has committed a map.
    async fn wait_for_commit(&self, voters: &[&Node]) -> Result<(), StartupError> {
        let mut backoff = self.backoff();
        loop {
            let calls = voters.iter().map(|node| async {
                let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
                let response = self
                    .network
                    .call(
                        &peer,
                        node_service::GET_STATUS,
                        &GetStatusRequest { skip_stats: true },
                        self.call_options(),
                    )
                    .await;
                response.is_ok_and(|status| status.map_committed > 0)
            });
            if join_all(calls).await.contains(&true) {
                return Ok(());
            }
            self.pause(&mut backoff).await.map_err(|()| {
                StartupError::new(
                    "all message-id nodes received the map, but did not commit it in time; check that a majority \
 of them is running, then repeat this command",
                )
            })?;
        }
    }

    /// Retries a call until it succeeds, fails permanently, or the deadline passes.
    async fn retry<T>(
        &self,
        name: &str,
        address: &str,
        call: impl AsyncFn(CallOptions) -> Result<T, Status>,
    ) -> Result<T, StartupError> {
        let mut backoff = self.backoff();
        loop {
            let error = match call(self.call_options()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            // The node's own message suggests a token, which internal listeners do not accept.
            let problem =
                if error.code() == Code::Unauthenticated { OPERATOR_REQUIRED } else { error.message() };
            let failure = StartupError::new(format!("{name} ({address}): {problem}"));
            if !matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) {
                return Err(failure);
            }
            self.pause(&mut backoff).await.map_err(|()| failure)?;
        }
    }

    fn call_options(&self) -> CallOptions {
        CallOptions::until(self.deadline.min(Instant::now() + CALL_TIMEOUT))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(50), Duration::from_secs(1))
    }

    /// Sleeps for the next backoff interval. Fails if that would pass the deadline.
    async fn pause(&self, backoff: &mut Backoff) -> Result<(), ()> {
        let until = Instant::now() + backoff.next(&self.process);
        if until >= self.deadline {
            return Err(());
        }
        sleep_until(until).await;
        Ok(())
    }
}

/// Checks that the responding node has the role, datacenter and cluster name that the map file expects.
fn check_identity(node: &NodeEntry, cluster: &str, identity: &IdentifyResponse) -> Result<(), StartupError> {
    let fields = [
        ("role", node.role.as_str(), identity.role.as_str()),
        ("datacenter", node.datacenter.0.as_str(), identity.datacenter.as_str()),
        ("cluster", cluster, identity.cluster_name.as_str()),
    ];
    match fields.into_iter().find(|(_, expected, found)| expected != found) {
        None => Ok(()),
        Some((label, expected, found)) => {
            let (name, address) = (&node.name, &node.address);
            Err(StartupError::new(format!("{name} ({address}): its {label} is {found:?}, not {expected:?}")))
        }
    }
}

fn is_final(error: &Status) -> bool {
    let is_stale = status::reason_of(error).as_deref() == Some(reason::STALE);
    error.code() == Code::InvalidArgument || (error.code() == Code::FailedPrecondition && !is_stale)
}

#[cfg(test)]
mod tests;
