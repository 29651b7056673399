//! Compact serde representations for entries and snapshots. By default, a node ID is serialized as a
//! hexadecimal string.

/// Serializes a node ID as an integer.
pub(super) mod node_id {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};
    use trunkline_types::NodeId;

    pub(crate) fn serialize<S: Serializer>(node: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
        node.0.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeId, D::Error> {
        u64::deserialize(deserializer).map(NodeId)
    }
}

/// Serializes a list of node IDs as integers.
pub(super) mod node_ids {
    use serde::{Deserialize as _, Deserializer, Serializer};
    use trunkline_types::NodeId;

    pub(crate) fn serialize<S: Serializer>(nodes: &[NodeId], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(nodes.iter().map(|node| node.0))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NodeId>, D::Error> {
        Ok(Vec::<u64>::deserialize(deserializer)?.into_iter().map(NodeId).collect())
    }
}

/// Serializes a log ID as a tuple of integers.
pub(super) mod log_id {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};
    use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal};

    pub(crate) fn serialize<S: Serializer>(log: &LogId, serializer: S) -> Result<S::Ok, S::Error> {
        (log.bucket.0, log.node.0, log.incarnation.counter, log.incarnation.random, log.lane.0, log.ordinal.0)
            .serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<LogId, D::Error> {
        let (bucket, node, counter, random, lane, ordinal) =
            <(u16, u64, u32, u64, u8, u32)>::deserialize(deserializer)?;
        let incarnation = Incarnation { counter, random };
        Ok(LogId {
            bucket: Bucket(bucket),
            node: NodeId(node),
            incarnation,
            lane: Lane(lane),
            ordinal: Ordinal(ordinal),
        })
    }
}
