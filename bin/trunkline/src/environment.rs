//! The settings from which a node is started: its own, and those that it shares with its process.

use std::sync::Arc;

use trunkline_ports::Process;
use trunkline_storage::SharedMemory;
use trunkline_transport::{GrpcTransport, InProcessTransport, Wan, WanDialer};
use trunkline_types::{ClusterMap, DatacenterName, Role};

use crate::map_cache::RoundTrips;
use crate::metrics::Metrics;
use crate::options::Options;

/// The settings that are specific to one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeSpec {
    pub(crate) role: Role,
    pub(crate) datacenter: DatacenterName,
    /// The human-readable name, such as `nyc-store-1`.
    pub(crate) name: String,
    /// The address that the internal listener binds to.
    pub(crate) listen: String,
    /// The address at which other nodes reach the internal listener.
    pub(crate) advertise: String,
    /// The data directory. `None` for stateless roles.
    pub(crate) data: Option<std::path::PathBuf>,
}

/// The settings and resources that all nodes of a process share.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) cluster_name: String,
    pub(crate) seeds: Vec<String>,
    pub(crate) options: Arc<Options>,
    pub(crate) memory: SharedMemory,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) wan: Option<Arc<Wan>>,
    pub(crate) in_process: InProcessTransport,
    pub(crate) round_trips: Option<RoundTrips>,
    /// Whether calls create trace spans.
    pub(crate) traced: bool,
    /// The newest map that other nodes of this process have, used as the starting map.
    pub(crate) newest_map: Option<Arc<ClusterMap>>,
}

impl Environment {
    /// Returns a gRPC transport for a caller in `datacenter`. It passes through the emulated WAN, if there is one.
    pub(crate) fn grpc_transport(&self, process: &Process, datacenter: &DatacenterName) -> GrpcTransport {
        let Some(wan) = self.wan.clone() else { return GrpcTransport::new(process.clone()) };
        GrpcTransport::over(
            process.clone(),
            Arc::new(WanDialer::new(wan, datacenter.clone(), process.clone())),
        )
    }
}
