//! Implements `trunkline cluster init`: collects the node IDs, builds the first cluster map, sends it to the
//! message-id nodes, and waits until group 0 has committed it.
//!
//! The procedure is safe to repeat and to interrupt at any point, because an existing map is kept. The `add`
//! module adds datacenters.

mod add;
mod differences;

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep_until};
use trunkline_ports::{CallOptions, Class, Network, Peer, Process};
use trunkline_runtime::Backoff;
use trunkline_types::{ClusterId, ClusterMap, Node, NodeId, Role};
use trunkline_wire::internal::{
    BootstrapRequest, GetMapRequest, GetStatusRequest, IdentifyRequest, IdentifyResponse, node_service,
};
use trunkline_wire::{Code, Status};

use crate::follow_map::{decode, encode};
use crate::map_file::{FirstNode, MapFile};
use crate::refusal::Refusal;

/// Timeout of one call to one node. Calls are retried until the overall deadline.
const QUESTION: Duration = Duration::from_secs(3);

/// A client that initializes a cluster or adds datacenters to it.
#[derive(Clone, Debug)]
pub struct Founder {
    /// The network over which nodes are called.
    pub network: Network,
    /// The source of randomness for retry backoff.
    pub process: Process,
    /// The deadline of the whole operation.
    pub deadline: Instant,
}

impl Founder {
    /// Like [`Bootstrapper::ensure_cluster`], but fails if the cluster exists already and differs from
    /// `file`.
    ///
    /// # Errors
    /// Fails if `file` differs from the cluster, or for any reason that `ensure_cluster` fails.
    pub async fn init(&self, file: &MapFile) -> Result<ClusterMap, Refusal> {
        let map = self.found(file).await?;
        if let Some(new) = file.datacenters.iter().find(|listed| map.datacenter(&listed.name).is_none()) {
            let name = &new.name;
            return Err(Refusal::new(format!(
                "the cluster exists without {name}; use `trunkline cluster add`"
            )));
        }
        differences::check(file, &map)?;
        Ok(map)
    }

    /// Creates the cluster unless it exists, and returns its map once group 0 has committed one.
    ///
    /// # Errors
    /// Fails if a node does not match `file`, belongs to another cluster, or is unreachable until the
    /// deadline.
    pub async fn found(&self, file: &MapFile) -> Result<ClusterMap, Refusal> {
        let map = match self.known_map(file).await? {
            Some(map) => map,
            None => self.first_map(file, ClusterId(0)).await?,
        };
        let founders: Vec<&Node> = map.nodes_of(Role::MessageId).collect();
        for outcome in join_all(founders.iter().map(|node| self.bootstrap(node, &map))).await {
            outcome?;
        }
        self.committed(&founders).await?;
        Ok(map)
    }

    /// Returns the newest map that any message-id node in `file` already has.
    async fn known_map(&self, file: &MapFile) -> Result<Option<ClusterMap>, Refusal> {
        let founders = file.nodes.iter().filter(|node| node.role == Role::MessageId);
        let known = join_all(founders.map(|node| self.map_of(node))).await;
        let known: Result<Vec<_>, _> = known.into_iter().collect();
        let newest = known?.into_iter().flatten().max_by_key(|map| map.version);
        match newest {
            Some(map) if map.name != file.name => Err(Refusal::new(format!(
                "these nodes belong to cluster {:?}, not to {:?}",
                map.name, file.name
            ))),
            newest => Ok(newest),
        }
    }

    async fn map_of(&self, node: &FirstNode) -> Result<Option<ClusterMap>, Refusal> {
        let ask = async |options| {
            let peer = Peer::new(node.address.as_str(), Class::Calls);
            let answer =
                self.network.call(&peer, node_service::GET_MAP, &GetMapRequest::default(), options).await?;
            decode(&answer.map)
        };
        self.insist(&node.name, &node.address, ask).await
    }

    /// Collects the node IDs and builds version 1 of the map. Fails if a node belongs to a cluster other than
    /// `cluster`.
    async fn first_map(&self, file: &MapFile, cluster: ClusterId) -> Result<ClusterMap, Refusal> {
        let identified =
            join_all(file.nodes.iter().map(|node| self.identify(node, &file.name, cluster))).await;
        let ids: Result<Vec<NodeId>, Refusal> = identified.into_iter().collect();
        let map = file.map(&ids?);
        map.validate()?;
        Ok(map)
    }

    async fn identify(&self, node: &FirstNode, name: &str, cluster: ClusterId) -> Result<NodeId, Refusal> {
        let ask = async |options| {
            let peer = Peer::new(node.address.as_str(), Class::Calls);
            self.network.call(&peer, node_service::IDENTIFY, &IdentifyRequest {}, options).await
        };
        let said = self.insist(&node.name, &node.address, ask).await?;
        fits(node, name, &said)?;
        if said.cluster != 0 && said.cluster != cluster.0 {
            let (other, address) = (ClusterId(said.cluster), &node.address);
            let what = format!("{} ({address}): it belongs to cluster {other}", node.name);
            return Err(Refusal::new(format!("{what}: empty its data directory to reuse it as a new node")));
        }
        Ok(NodeId(said.node))
    }

    async fn bootstrap(&self, node: &Node, map: &ClusterMap) -> Result<(), Refusal> {
        let request = BootstrapRequest { map: encode(map).into() };
        let ask = async |options| {
            let peer = Peer::new(node.address.as_str(), Class::Calls);
            self.network.call(&peer, node_service::BOOTSTRAP, &request, options).await
        };
        self.insist(&node.name, &node.address, ask).await.map(|_| ())
    }

    /// Waits until any of the given nodes reports that group 0 has committed a map.
    async fn committed(&self, founders: &[&Node]) -> Result<(), Refusal> {
        let mut backoff = self.backoff();
        loop {
            let asked = founders.iter().map(|node| async {
                let peer = Peer::new(node.address.as_str(), Class::Calls);
                let answer = self
                    .network
                    .call(&peer, node_service::GET_STATUS, &GetStatusRequest {}, self.question())
                    .await;
                answer.is_ok_and(|status| status.map_committed > 0)
            });
            if join_all(asked).await.contains(&true) {
                return Ok(());
            }
            self.pause(&mut backoff).await.map_err(|()| {
                Refusal::new(
                    "all message-id nodes received the map, but did not commit it in time; check that a majority \
 of them is running, then repeat this command",
                )
            })?;
        }
    }

    /// Retries a call until it succeeds, fails permanently, or the deadline passes.
    async fn insist<T>(
        &self,
        name: &str,
        address: &str,
        ask: impl AsyncFn(CallOptions) -> Result<T, Status>,
    ) -> Result<T, Refusal> {
        let mut backoff = self.backoff();
        loop {
            let error = match ask(self.question()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let refusal = Refusal::new(format!("{name} ({address}): {}", error.message()));
            if !matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) {
                return Err(refusal);
            }
            self.pause(&mut backoff).await.map_err(|()| refusal)?;
        }
    }

    fn question(&self) -> CallOptions {
        CallOptions::until(self.deadline.min(Instant::now() + QUESTION))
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
fn fits(node: &FirstNode, cluster: &str, said: &IdentifyResponse) -> Result<(), Refusal> {
    let told = [
        ("role", node.role.as_str(), said.role.as_str()),
        ("datacenter", node.datacenter.0.as_str(), said.datacenter.as_str()),
        ("cluster", cluster, said.cluster_name.as_str()),
    ];
    match told.into_iter().find(|(_, wanted, found)| wanted != found) {
        None => Ok(()),
        Some((what, wanted, found)) => {
            let (name, address) = (&node.name, &node.address);
            Err(Refusal::new(format!("{name} ({address}): its {what} is {found:?}, not {wanted:?}")))
        }
    }
}

#[cfg(test)]
mod tests;
