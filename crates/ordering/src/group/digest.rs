//! A checksum of a report session, with which the leader detects that its view differs from the store's.

use trunkline_types::{LogId, Sequence, hash64};

/// Returns a checksum (XXH3-64) of how much of each [origin log](crate#logs) a store has on disk.
///
/// A store reports only changes to the Raft leader. Both sides compute this checksum over the resulting state, and a
/// difference shows that a report was lost.
///
/// `logs` pairs each log's ID with the position of its first record that is not on disk. It must be sorted by log ID.
/// The checksum covers these fields of each pair, in big-endian order: bucket (2 bytes), node (8), incarnation counter
/// (4), incarnation random (8), lane (1), ordinal (4) and sequence (8).
pub fn digest(logs: impl IntoIterator<Item = (LogId, Sequence)>) -> u64 {
    let mut bytes = Vec::new();
    for (log, durable_end) in logs {
        bytes.extend(log.bucket.0.to_be_bytes());
        bytes.extend(log.node.0.to_be_bytes());
        bytes.extend(log.incarnation.counter.to_be_bytes());
        bytes.extend(log.incarnation.random.to_be_bytes());
        bytes.extend(log.lane.0.to_be_bytes());
        bytes.extend(log.ordinal.0.to_be_bytes());
        bytes.extend(durable_end.0.to_be_bytes());
    }
    hash64(&bytes)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Bucket, Incarnation, Lane, NodeId, Ordinal};

    use super::*;

    #[test]
    fn golden_digest() {
        let incarnation = Incarnation { counter: 3, random: 4 };
        let log =
            LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(0), ordinal: Ordinal(5) };
        assert_eq!(digest([]), hash64(b""));
        assert_eq!(
            digest([(log, Sequence(7))]),
            hash64(&[
                0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 5, 0, 0, 0, 0,
                0, 0, 0, 7
            ])
        );
        assert_ne!(digest([(log, Sequence(7))]), digest([(log, Sequence(8))]));
    }
}
