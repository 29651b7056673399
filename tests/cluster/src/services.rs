//! The options of the services of a simulated cluster, and the hooks through which a test observes them.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_cluster::{Service, Shutdown};
use trunkline_ports::webhooks::WebhookPorts;
use trunkline_rpc::Router;
use trunkline_testkit::MemoryCluster;
use trunkline_types::{ByteSize, ClusterMap};

/// When the nodes of a cluster that has a WAN wait for ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ticks {
    /// Never, so that the timing of a test does not depend on its traffic.
    #[default]
    Never,
    /// While their traffic is dense, as in production.
    ByTraffic,
    /// At any traffic.
    Always,
}

impl Ticks {
    pub(crate) fn apply_to(self, batching: &trunkline_ports::Batching) {
        match self {
            Self::Never => batching.set_dense_from(u32::MAX),
            Self::ByTraffic => {}
            Self::Always => batching.set_dense_from(0),
        }
    }
}

/// The options of all services of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Options of the Raft layer.
    pub consensus: trunkline_consensus::Options,
    /// Options of the message-id service.
    pub message_id: trunkline_message_id::Options,
    /// Options of the message stores.
    pub message_store: trunkline_message_store::Options,
    /// Options of the push servers.
    pub push: trunkline_push::Options,
    /// Options of the pop servers.
    pub pop: trunkline_pop::Options,
    /// The endpoints of the pop servers' webhooks.
    pub webhooks: Option<WebhookPorts>,
    /// When the nodes wait for ticks.
    pub ticks: Ticks,
    /// The principals that need no grants at the pop servers.
    pub superusers: Vec<String>,
    /// Whether the pop servers stop the webhooks and dead-letter policies that have no owner.
    pub requires_tls: bool,
    /// Replaces Raft, for tests that choose the leaders or commit entries themselves.
    pub memory_consensus: Option<MemoryCluster>,
    /// Whether nodes get new cluster maps only from the test, and not from the voters.
    pub manual_maps: bool,
    /// How often the position groups purge their Raft logs. With `None` they never do, because a run is shorter than the
    /// interval in production.
    pub erasure_interval: Option<Duration>,
    /// Whether a service may fail to start without failing the run.
    pub allows_failed_starts: bool,
}

impl Options {
    /// Lets the stores archive even one message, in objects of 16 KiB, and take over and sweep within seconds. A topic still
    /// needs a short `local_retention_age`.
    #[must_use]
    pub fn with_small_objects(mut self) -> Self {
        let archive = &mut self.message_store.archive;
        (archive.object_bytes, archive.object_bytes_min) = (ByteSize::kib(16), ByteSize(1));
        archive.takeover_delay = Duration::from_secs(2);
        archive.sweep_interval = Duration::from_secs(5);
        self
    }

    /// Returns the options of a node that polls `seeds` for the cluster map.
    pub(crate) fn for_node(&self, seeds: Vec<String>) -> trunkline_node::Options {
        let pop_auth = trunkline_pop::AuthSettings {
            superusers: self.superusers.clone(),
            allows_plaintext: !self.requires_tls,
        };
        trunkline_node::Options {
            seeds: (!self.manual_maps).then_some(seeds),
            push: self.push.clone(),
            pop: self.pop.clone(),
            pop_auth: Some(pop_auth),
            message_store: self.message_store.clone(),
            message_id: self.message_id.clone(),
            consensus: self.consensus.clone(),
        }
    }
}

pub use trunkline_testkit::{NoHooks, PortHooks};

/// A service that has started.
#[derive(Debug)]
pub struct Started {
    /// The service's handle.
    pub service: Service,
    /// All request handlers of the node, including those of Raft and `NodeService`.
    pub router: Router,
    /// The metrics of the service.
    pub metrics: Registry,
    /// Starts the draining of the service.
    pub shutdown: Shutdown,
    /// The cluster map as committed by group 0. `None` except on message-id nodes.
    pub map_committed: Option<watch::Receiver<Option<Arc<ClusterMap>>>>,
}
