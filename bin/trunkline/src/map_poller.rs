//! Keeps a node's cluster map up to date by long-polling the voters of group 0 and the seeds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_placement::voters_by_distance;
use trunkline_ports::{CallOptions, Network, Peer, Process, TrafficClass};
use trunkline_runtime::Backoff;
use trunkline_types::{ClusterMap, DatacenterName, GroupId};
use trunkline_wire::Status;
use trunkline_wire::internal::{GetMapRequest, node_service};

use crate::map_cache::MapCache;

/// How long a poll waits for a newer map. A node without a map uses a shorter wait, so that it soon tries
/// another source.
const WAIT: Duration = Duration::from_secs(20);
const WAIT_WITHOUT_MAP: Duration = Duration::from_secs(2);
const MARGIN: Duration = Duration::from_secs(2);

/// The background task that polls for newer cluster maps.
#[derive(Clone, Debug)]
pub(crate) struct MapPoller {
    pub(crate) cache: Arc<MapCache>,
    pub(crate) network: Network,
    pub(crate) process: Process,
    pub(crate) datacenter: DatacenterName,
    /// This node's own address, which is never polled.
    pub(crate) own_address: Option<String>,
    pub(crate) seeds: Vec<String>,
}

impl MapPoller {
    /// Runs until the process ends.
    pub(crate) async fn run(self) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut source_index = 0;
        loop {
            let map = self.cache.get();
            let sources = self.sources(&map);
            let Some(source) = sources.get(source_index % sources.len().max(1)) else {
                backoff.wait(&self.process).await;
                continue;
            };
            match self.poll(&map, source).await {
                Ok(Some(newer)) => match self.cache.offer(newer).await {
                    Ok(()) => backoff.reset(),
                    Err(refusal) => {
                        tracing::warn!(%source, %refusal, "rejected a cluster map");
                        source_index += 1;
                        backoff.wait(&self.process).await;
                    }
                },
                // The source has no map either, so try the next one.
                Ok(None) if map.version == 0 => source_index += 1,
                Ok(None) => backoff.reset(),
                Err(error) => {
                    tracing::debug!(%source, %error, "cannot fetch the cluster map");
                    source_index += 1;
                    backoff.wait(&self.process).await;
                }
            }
        }
    }

    /// Returns the addresses to poll: the voters of group 0, nearest first, then the seeds.
    fn sources(&self, map: &ClusterMap) -> Vec<String> {
        let voters = voters_by_distance(map, GroupId::MAP, &self.datacenter);
        let addresses = voters.into_iter().map(|node| node.address.clone()).chain(self.seeds.iter().cloned());
        addresses.filter(|address| self.own_address.as_ref() != Some(address)).collect()
    }

    async fn poll(&self, map: &ClusterMap, source: &str) -> Result<Option<ClusterMap>, Status> {
        let wait = if map.version == 0 { WAIT_WITHOUT_MAP } else { WAIT };
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let request = GetMapRequest { known_version: map.version, wait_ms };
        let options = CallOptions::until(Instant::now() + wait + MARGIN);
        let peer = Peer::new(source, TrafficClass::Calls);
        let response = self.network.call(&peer, node_service::GET_MAP, &request, options).await?;
        let newer = decode(&response.map)?;
        Ok(newer.filter(|newer| newer.version > map.version))
    }
}

/// Decodes the JSON map field of an RPC message. Returns `None` if it is empty.
pub(crate) fn decode(json: &[u8]) -> Result<Option<ClusterMap>, Status> {
    if json.is_empty() {
        return Ok(None);
    }
    let malformed = |error| Status::invalid_argument(format!("malformed message: map: {error}"));
    serde_json::from_slice(json).map(Some).map_err(malformed)
}

/// Encodes a map as JSON for an RPC message. Version 0 (no map yet) is encoded as empty.
pub(crate) fn encode(map: &ClusterMap) -> Vec<u8> {
    if map.version == 0 {
        return Vec::new();
    }
    serde_json::to_vec(map).expect("a map has string keys only")
}
