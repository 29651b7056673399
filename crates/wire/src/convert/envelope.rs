use trunkline_types::{Boot, ClusterId, NodeId};

use crate::internal;

impl internal::Envelope {
    /// Creates the envelope for requests from `node`.
    pub fn new(cluster: ClusterId, map_version: u64, node: NodeId, boot: Boot) -> Self {
        Self { cluster: cluster.0, map_version, node: node.0, boot: Some(boot.into()) }
    }

    /// Returns the sender's incarnation, or the default if it has none. Push and pop servers have none,
    /// because they get a new node ID at each start.
    pub fn boot(&self) -> Boot {
        self.boot.map(Boot::from).unwrap_or_default()
    }
}
