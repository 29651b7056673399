//! The settings from which a node is started: its own, and those that it shares with its process.

pub mod archive;
pub(crate) mod metrics;
pub(crate) mod pressure;
pub mod security;
pub(crate) mod signals;
pub(crate) mod threads;
pub(crate) mod webhooks;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use trunkline_admin::NodeInfo;
use trunkline_cluster::OsProcess;
use trunkline_node::RoundTrips;
use trunkline_ports::objects::ArchivePorts;
use trunkline_ports::{Batching, Load};
use trunkline_rpc::{DataAccessLog, Network, Process, Traces};
use trunkline_storage::SharedMemory;
use trunkline_telemetry::Tracer;
use trunkline_transport::{
    Audience, AuditLog, Credentials, GrpcTransport, InProcessTransport, Protection, RetryableDenials, Wan,
    WanDialer,
};
use trunkline_types::{ClusterMap, DatacenterName, NodeId, Role};

use self::metrics::Metrics;
use self::security::ProcessSecurity;
use self::threads::Runtimes;
use self::webhooks::WebhookFiles;
use crate::events::Events;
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
    /// The folder in which a push or pop node saves the cluster map for its next start.
    pub(crate) map_folder: Option<std::path::PathBuf>,
}

impl From<&NodeSpec> for NodeInfo {
    fn from(spec: &NodeSpec) -> Self {
        Self {
            name: spec.name.clone(),
            address: spec.advertise.clone(),
            role: spec.role,
            datacenter: spec.datacenter.clone(),
            id: NodeId(0),
        }
    }
}

/// The settings and resources that all nodes of a process share.
#[derive(Clone, Debug)]
pub(crate) struct Environment {
    pub(crate) cluster_name: String,
    pub(crate) seeds: Vec<String>,
    pub(crate) options: Arc<Options>,
    pub(crate) memory: SharedMemory,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) events: Arc<Events>,
    pub(crate) runtimes: Arc<Runtimes>,
    /// The ticks that the nodes of the process share.
    pub(crate) batching: Batching,
    /// The pressure on the CPU, which they also share.
    pub(crate) load: Load,
    /// Notified when a node has stopped because it was retired. Its owner then releases its files.
    pub(crate) retirements: Arc<Notify>,
    pub(crate) wan: Option<Arc<Wan>>,
    pub(crate) in_process: InProcessTransport,
    pub(crate) round_trips: Option<RoundTrips>,
    pub(crate) tracer: Tracer,
    /// The newest map that other nodes of this process have, used as the starting map.
    pub(crate) newest_map: Option<Arc<ClusterMap>>,
    pub(crate) audit: Option<AuditLog>,
    /// The audit log of pushes and reads. It must be flushed after the nodes have stopped.
    pub(crate) data_access: DataAccessLog,
    /// The setting `telemetry.audit-interval`.
    pub(crate) audit_interval: Duration,
    /// `None` if the process has no certificate.
    pub(crate) security: Option<Arc<ProcessSecurity>>,
    /// `None` if the process sends no webhooks.
    pub(crate) webhooks: Option<WebhookFiles>,
    /// `None` if the process runs no store.
    pub(crate) archive: Option<ArchivePorts>,
    /// The setting `console.hosts`.
    pub(crate) hosts: Arc<[String]>,
    /// The credentials with which a probe calls the client listeners.
    pub(crate) probe_credentials: Credentials,
}

impl Environment {
    /// Starts the tasks that measure the CPU, write the audit log and reload credentials, and registers their metrics and the
    /// tracer's. The tasks run until the process exits.
    pub(crate) fn start(&self) {
        self.runtimes.measure_cpu(&self.load);
        let mut registry = Registry::with_prefix("trunkline");
        self.tracer.register(&mut registry);
        self.metrics.put("tracer of the process".to_owned(), registry);
        let Some(audit) = &self.audit else { return };
        let process = OsProcess::new(|_| ()).process();
        process.spawn("audit", audit.clone().run());
        process.spawn("audit-data-access", self.data_access.clone().run(self.audit_interval));
        let Some(security) = &self.security else { return };
        security.spawn_reloading(&process);
        let mut registry = Registry::with_prefix("trunkline");
        audit.register(&mut registry);
        security.register(&mut registry);
        self.metrics.put("security of the process".to_owned(), registry);
    }

    /// Returns the protection of a listener that presents the certificate of `role`.
    pub(crate) fn protection(&self, role: Role, audience: Audience) -> Protection {
        let security = self.security.as_ref().map(|security| Arc::new(security.listener(role, audience)));
        Protection {
            audit: self.audit.clone(),
            security,
            hosts: self.hosts.clone(),
            origins: self.options.http.cors_origins.as_slice().into(),
            ticket_signer: self.security.as_ref().and_then(|security| security.ticket_signer()),
            traces: Traces::default(),
        }
    }

    /// Returns the network on which a caller in `datacenter` reaches nodes, with the certificate of `role`.
    pub(crate) fn node_network(&self, process: &Process, datacenter: &DatacenterName, role: Role) -> Network {
        let mut remote = self.grpc_transport(process, datacenter);
        if let Some(security) = &self.security {
            remote = security.secure_transport(remote, role);
        }
        let remote = self.events.peers(datacenter).observe(RetryableDenials(remote));
        Network::new(self.in_process.transport(datacenter.clone(), remote))
    }

    /// Returns a gRPC transport without credentials for a caller in `datacenter`. It passes through the emulated WAN, if
    /// there is one.
    pub(crate) fn grpc_transport(&self, process: &Process, datacenter: &DatacenterName) -> GrpcTransport {
        let Some(wan) = self.wan.clone() else { return GrpcTransport::new(process.clone()) };
        GrpcTransport::over(
            process.clone(),
            Arc::new(WanDialer::new(wan, datacenter.clone(), process.clone())),
        )
    }
}
