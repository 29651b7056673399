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

/// Serializes an `Option` that is always set as its value.
pub(super) mod required {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        value: &Option<T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        value.as_ref().expect("a voter sets every field").serialize(to)
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        T::deserialize(from).map(Some)
    }
}

/// Combines [`required`] and [`log_id`].
pub(super) mod required_log_id {
    use serde::{Deserializer, Serializer};
    use trunkline_types::LogId;

    use super::log_id;

    pub(crate) fn serialize<S: Serializer>(log: &Option<LogId>, to: S) -> Result<S::Ok, S::Error> {
        log_id::serialize(&log.expect("a voter sets every field"), to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<LogId>, D::Error> {
        log_id::deserialize(from).map(Some)
    }
}

/// Serializes the content of an `Arc`.
pub(super) mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize + ?Sized, S: Serializer>(
        value: &Arc<T>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        T::serialize(value, to)
    }

    pub(crate) fn deserialize<'de, T: ?Sized, D: Deserializer<'de>>(from: D) -> Result<Arc<T>, D::Error>
    where
        Box<T>: Deserialize<'de>,
    {
        Box::<T>::deserialize(from).map(Arc::from)
    }
}
