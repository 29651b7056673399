//! Implements `trunkline cluster init`: collects the node IDs, builds the first cluster map, sends it to the
//! message-id nodes, and waits until group 0 has committed it.
//!
//! The command is safe to repeat and to interrupt, because an existing map is kept.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};
use trunkline_api::method::Unary;
use trunkline_api::{Code, Message, Status};
use trunkline_cli::{MapFile, NodeEntry};
use trunkline_cluster::map_sync::{decode, encode};
use trunkline_rpc::{Backoff, CallOptions, Network, Peer, Process, TrafficClass};
use trunkline_types::{
    ClusterId, ClusterMap, Datacenter, DatacenterName, FeatureState, Node, NodeId, Role, SupportedVersions,
};
use trunkline_wire::internal::{
    BootstrapRequest, GetMapRequest, GetStatusRequest, IdentifyRequest, IdentifyResponse, node_service,
};

use crate::startup_error::StartupError;

/// Timeout of one call to one node. Calls are retried until the overall deadline.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const OPERATOR_REQUIRED: &str = "the node requires TLS and a valid operator certificate; pass \
    --ca certs/ca.pem --cert certs/operator/tls.crt --cert-key certs/operator/tls.key, or a --profile that has them";

/// Initializes a new cluster by calling the nodes that a [`MapFile`] lists.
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
        check_differences(file, &map).map_err(StartupError::new)?;
        Ok(map)
    }

    /// Like [`Bootstrapper::ensure_cluster`], but returns as soon as any message-id node in `file` has a committed map.
    /// The other nodes need not respond, so `file` may list nodes that the cluster no longer has.
    ///
    /// # Errors
    /// Fails if the committed map is that of another cluster, or for any reason that `ensure_cluster` fails.
    pub async fn init_if_missing(&self, file: &MapFile) -> Result<ClusterMap, StartupError> {
        let voters: Vec<&NodeEntry> = file.nodes.iter().filter(|node| node.role == Role::MessageId).collect();
        let mut backoff = RETRY;
        loop {
            let statuses = join_all(voters.iter().map(|node| self.has_committed(&node.address))).await;
            if let Some(index) = statuses.iter().position(|status| matches!(status, Ok(true)))
                && let Some(map) = self.fetch_map(voters[index]).await?
            {
                return check_name(map, file);
            }
            // After the deadline, `ensure_cluster` reports the node that is unreachable.
            let is_unreachable = |status: &Result<bool, Status>| status.as_ref().is_err_and(is_transient);
            if !statuses.iter().any(is_unreachable) || self.pause(&mut backoff).await.is_err() {
                return self.ensure_cluster(file).await;
            }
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
            None => self.first_map(file).await?,
        };
        let voters: Vec<&Node> = map.nodes_of(Role::MessageId).collect();
        let (method, request) = (node_service::BOOTSTRAP, BootstrapRequest { map: encode(&map).into() });
        let calls = voters.iter().map(|node| self.call(&node.name, &node.address, method, &request));
        for outcome in join_all(calls).await {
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
        newest.map(|map| check_name(map, file)).transpose()
    }

    async fn fetch_map(&self, node: &NodeEntry) -> Result<Option<ClusterMap>, StartupError> {
        let NodeEntry { name, address, .. } = node;
        let response = self.call(name, address, node_service::GET_MAP, &GetMapRequest::default()).await?;
        decode(&response.map).map_err(|error| failure(name, address, &error))
    }

    /// Collects the node IDs and builds version 1 of the map, with the newest feature version that all nodes support.
    /// Fails if a node belongs to a cluster.
    async fn first_map(&self, file: &MapFile) -> Result<ClusterMap, StartupError> {
        let identified = join_all(file.nodes.iter().map(|node| self.identify(node, &file.name))).await;
        let identified = identified.into_iter().collect::<Result<Vec<_>, StartupError>>()?;
        let (ids, binaries): (Vec<NodeId>, Vec<SupportedVersions>) = identified.into_iter().unzip();
        let newest = binaries.iter().map(|binary| binary.max).min().unwrap_or_default();
        let map = ClusterMap { features: FeatureState::finalized(newest), ..file.map(&ids) };
        for (node, binary) in file.nodes.iter().zip(binaries) {
            binary.check(map.features).map_err(|error| StartupError::new(error).with_prefix(&node.name))?;
        }
        map.validate()?;
        Ok(map)
    }

    async fn identify(
        &self,
        node: &NodeEntry,
        name: &str,
    ) -> Result<(NodeId, SupportedVersions), StartupError> {
        let identity =
            self.call(&node.name, &node.address, node_service::IDENTIFY, &IdentifyRequest {}).await?;
        check_identity(node, name, &identity)?;
        if identity.cluster != 0 {
            let (other, address) = (ClusterId(identity.cluster), &node.address);
            let label = format!("{} ({address}): it belongs to cluster {other}", node.name);
            return Err(StartupError::new(format!(
                "{label}: empty its data directory to reuse it as a new node"
            )));
        }
        Ok((NodeId(identity.node), identity.feature_versions.unwrap_or_default().supported()))
    }

    /// Waits until any of the given nodes reports that group 0 has committed a map.
    async fn wait_for_commit(&self, voters: &[&Node]) -> Result<(), StartupError> {
        let mut backoff = RETRY;
        loop {
            let statuses = join_all(voters.iter().map(|node| self.has_committed(&node.address))).await;
            if statuses.iter().any(|status| matches!(status, Ok(true))) {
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

    /// Returns whether the message-id node at `address` reports that group 0 has committed a map.
    async fn has_committed(&self, address: &str) -> Result<bool, Status> {
        let (peer, request) =
            (Peer::new(address, TrafficClass::Calls), GetStatusRequest { skip_stats: true });
        let status =
            self.network.call(&peer, node_service::GET_STATUS, &request, self.call_options()).await?;
        Ok(status.map_committed > 0)
    }

    /// Retries a call until it succeeds, fails permanently, or the deadline passes.
    async fn call<Q: Message, A: Message + Default>(
        &self,
        name: &str,
        address: &str,
        method: Unary<Q, A>,
        request: &Q,
    ) -> Result<A, StartupError> {
        let (peer, mut backoff) = (Peer::new(address, TrafficClass::Calls), RETRY);
        loop {
            let result = self.network.call(&peer, method, request, self.call_options()).await;
            if !result.as_ref().is_err_and(is_transient) || self.pause(&mut backoff).await.is_err() {
                return result.map_err(|error| failure(name, address, &error));
            }
        }
    }

    fn call_options(&self) -> CallOptions {
        CallOptions::until(self.deadline.min(Instant::now() + CALL_TIMEOUT))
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

fn check_name(map: ClusterMap, file: &MapFile) -> Result<ClusterMap, StartupError> {
    if map.name == file.name {
        return Ok(map);
    }
    Err(StartupError::new(format!("these nodes belong to cluster {:?}, not to {:?}", map.name, file.name)))
}

fn failure(name: &str, address: &str, error: &Status) -> StartupError {
    // The node's own message suggests a token, which internal listeners do not accept.
    let problem = if error.code() == Code::Unauthenticated { OPERATOR_REQUIRED } else { error.message() };
    StartupError::new(format!("{name} ({address}): {problem}"))
}

fn is_transient(error: &Status) -> bool {
    matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
}

const USE_APPLY: &str =
    "use `trunkline cluster apply` to change the cluster, or --if-missing to leave it as it is";

/// Rejects a map file that differs from the existing cluster in a way that `cluster init` would ignore.
/// Compares the settings, the datacenters and the nodes. A file may predate a `nodes replace`, so it may name replaced
/// nodes.
fn check_differences(file: &MapFile, map: &ClusterMap) -> Result<(), String> {
    let counts = [
        ("replicas-per-datacenter", file.replicas_per_datacenter, map.replicas_per_datacenter),
        ("voters-per-datacenter", file.voters_per_datacenter, map.voters_per_datacenter),
    ];
    if let Some((name, listed, actual)) = counts.into_iter().find(|(_, listed, actual)| listed != actual) {
        return Err(format!("{name} is {actual} in this cluster, not {listed}; {USE_APPLY}"));
    }
    if let Some(new) = file.datacenters.iter().find(|listed| map.datacenter(&listed.name).is_none()) {
        let name = &new.name;
        return Err(format!("the existing cluster does not include {name}; use `trunkline cluster add`"));
    }
    if let Some((name, _)) = file
        .archive
        .iter()
        .find(|(name, url)| map.archive.get(*name).is_none_or(|actual| actual.url != **url))
    {
        return Err(format!("{name} does not have the file's archive location; use `trunkline archive set`"));
    }
    let groups = [
        ("ordering-groups", file.ordering_groups, map.ordering_groups),
        ("position-groups", file.position_groups, map.position_groups),
        ("store-workers", file.store_workers.map(u16::from), map.store_worker_count().into()),
    ];
    let groups = groups.map(|(name, listed, actual)| (name, listed.unwrap_or(actual).into(), actual.into()));
    let mut settings = [("buckets", file.buckets, map.buckets)].into_iter().chain(groups);
    if let Some((name, listed, actual)) = settings.find(|(_, listed, actual)| listed != actual) {
        return Err(format!("{name} is {actual} in this cluster and cannot change to {listed}"));
    }
    for datacenter in &map.datacenters {
        let name = &datacenter.name;
        let listed = file.datacenters.iter().find(|listed| listed.name == *name);
        check_round_trips(listed.ok_or_else(|| format!("the file lacks {name}; {USE_APPLY}"))?, map)?;
        check_nodes(file, map, name)?;
    }
    Ok(())
}

fn check_round_trips(listed: &Datacenter, map: &ClusterMap) -> Result<(), String> {
    let name = &listed.name;
    for (other, &ms) in listed.round_trip_ms.iter().filter(|(other, _)| map.datacenter(other).is_some()) {
        let stored = map.datacenter(name).and_then(|existing| existing.round_trip_ms.get(other));
        let actual = stored.map_or_else(|| map.round_trip(name, other).as_millis(), |&ms| ms.into());
        if actual != ms.into() {
            return Err(format!(
                "round-trip-ms between {name} and {other} is {actual} in this cluster and cannot change to {ms}"
            ));
        }
    }
    Ok(())
}

fn check_nodes(file: &MapFile, map: &ClusterMap, datacenter: &DatacenterName) -> Result<(), String> {
    for role in [Role::MessageId, Role::SubscriptionPosition, Role::MessageStore] {
        let listed = || file.nodes.iter().filter(|node| node.role == role && node.datacenter == *datacenter);
        let members = || map.nodes_of(role).filter(|node| node.datacenter == *datacenter);
        let (count, actual) = (listed().count(), members().count());
        if count != actual {
            let unknown = listed().find(|entry| members().all(|member| member.address != entry.address));
            let unknown =
                unknown.map_or_else(String::new, |entry| format!(" ({} is not a member)", entry.name));
            return Err(format!(
                "the file lists {count} {role} nodes in {datacenter}, but the existing cluster has {actual}{unknown}; \
                 {USE_APPLY}"
            ));
        }
        let is_original =
            |node: &&Node| node.inherited_slot.is_none() && map.target().node(node.id).is_some();
        let is_listed =
            |node: &Node| listed().any(|entry| entry.name == node.name && entry.address == node.address);
        if let Some(Node { name, address, .. }) = members().filter(is_original).find(|one| !is_listed(one)) {
            return Err(format!(
                "the cluster has {name} at {address}, but the file does not; only `trunkline nodes replace` changes a \
                 node's name or address"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
