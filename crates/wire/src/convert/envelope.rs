use trunkline_types::{ClusterId, FeatureVersion, Incarnation, NodeId};

use crate::internal;

impl internal::Envelope {
    /// Creates the envelope for requests from `node`: the header that identifies the sender and its cluster map
    /// version. `incarnation` identifies the node's current run, and changes at each restart. `supported` is the newest
    /// feature version of its binary.
    pub fn new(
        cluster: ClusterId,
        map_version: u64,
        node: NodeId,
        incarnation: Incarnation,
        supported: FeatureVersion,
    ) -> Self {
        Self {
            cluster: cluster.0,
            map_version,
            node: node.0,
            incarnation: Some(incarnation.into()),
            feature_version_max: supported.0,
            store_worker: 0,
        }
    }

    /// Returns the envelope of a call to one worker of a store.
    #[must_use]
    pub fn for_store_worker(self, worker: u8) -> Self {
        Self { store_worker: worker.into(), ..self }
    }

    /// Returns the sender's incarnation, which changes each time that the sender restarts.
    ///
    /// Returns `Incarnation::default()` if the envelope has no incarnation. Push and pop servers do not need one,
    /// because they get a new node ID at each start.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation.map(Incarnation::from).unwrap_or_default()
    }
}
