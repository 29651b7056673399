//! A checksum of a report session, with which the leader detects that its view differs from the store's.

use trunkline_types::{LogName, hash64};

/// Returns the XXH3-64 checksum of (log ID, exclusive durable end) pairs, which must be sorted by log ID.
///
/// Each pair is encoded in big-endian order as bucket (2 bytes), node (8), incarnation counter (4),
/// incarnation random (8), lane (1), ordinal (4) and durable end (8).
pub fn digest(logs: impl IntoIterator<Item = (LogName, u64)>) -> u64 {
    let mut bytes = Vec::new();
    for (log, held) in logs {
        bytes.extend(log.bucket.0.to_be_bytes());
        bytes.extend(log.node.0.to_be_bytes());
        bytes.extend(log.boot.counter.to_be_bytes());
        bytes.extend(log.boot.random.to_be_bytes());
        bytes.extend(log.lane.0.to_be_bytes());
        bytes.extend(log.ordinal.0.to_be_bytes());
        bytes.extend(held.to_be_bytes());
    }
    hash64(&bytes)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Boot, Bucket, Lane, NodeId, Ordinal};

    use super::*;

    #[test]
    fn golden_digest() {
        let boot = Boot { counter: 3, random: 4 };
        let log = LogName { bucket: Bucket(1), node: NodeId(2), boot, lane: Lane(0), ordinal: Ordinal(5) };
        assert_eq!(digest([]), hash64(b""));
        assert_eq!(
            digest([(log, 7)]),
            hash64(&[
                0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 5, 0, 0, 0, 0,
                0, 0, 0, 7
            ])
        );
        assert_ne!(digest([(log, 7)]), digest([(log, 8)]));
    }
}
