use trunkline_types::{ClusterId, Incarnation, NodeId};

use crate::internal;

impl internal::Envelope {
    /// Creates the envelope for requests from `node`: the header that identifies the sender and its cluster map
    /// version. `incarnation` identifies the node's current run, and changes at each restart.
    pub fn new(cluster: ClusterId, map_version: u64, node: NodeId, incarnation: Incarnation) -> Self {
        Self { cluster: cluster.0, map_version, node: node.0, incarnation: Some(incarnation.into()) }
    }

    /// Returns the sender's incarnation, which distinguishes the runs of a node that keeps its ID across restarts.
    ///
    /// Returns the default value if the sender has none. Push and pop servers have none, because they get a new
    /// node ID at each start.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation.map(Incarnation::from).unwrap_or_default()
    }
}
