//! The storage layout of the Raft log, state and snapshots.
//!
//! All groups share the same column families, with the group ID as key prefix. Numbers are big-endian, so
//! that keys sort numerically.

use bytes::{BufMut as _, Bytes, BytesMut};
use trunkline_ports::ColumnFamily;
use trunkline_types::{GroupId, Incarnation, NodeId};

/// Log entries of all groups: (group, index) → entry.
pub(crate) const LOG: ColumnFamily = ColumnFamily::new("raft-log");
/// A voter's persistent state other than log entries: (group, [`StateKey`]) → value, plus a few node-wide
/// keys.
pub(crate) const STATE: ColumnFamily = ColumnFamily::new("raft-state");
/// Snapshot chunks: (group, snapshot number, chunk index) → bytes.
pub(crate) const SNAPSHOTS: ColumnFamily = ColumnFamily::new("raft-snapshots");

/// The RocksDB column families for the Raft log, state and snapshots. The storage that is passed to
/// [`open`](crate::open) must have them.
pub const COLUMN_FAMILIES: [ColumnFamily; 3] = [LOG, STATE, SNAPSHOTS];

/// Identifies one of a group's rows in [`STATE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateKey {
    Vote = 1,
    Committed = 2,
    LogMetadata = 3,
    Snapshot = 4,
}

/// Version of the storage format. It is stored in [`STATE`], under a key that no group uses.
pub(crate) const FORMAT_VERSION: u32 = 4;

/// Returns the key under which [`FORMAT_VERSION`] is stored.
pub(crate) fn format() -> Bytes {
    Bytes::from_static(&[0xff; 5])
}

/// Key in [`STATE`] that is present once this voter is known to have lost state. The value is the error message.
pub(crate) const ROLLED_BACK: Bytes = Bytes::from_static(&[0xfc]);

/// Key in [`STATE`] of the latest `RaftProgress` of a peer.
pub(crate) fn peer_progress(peer: NodeId) -> Bytes {
    [&[0xfd][..], &peer.0.to_be_bytes()].concat().into()
}

/// Reverses [`peer_progress`].
pub(crate) fn peer_of(key: &[u8]) -> Option<NodeId> {
    Some(NodeId(u64::from_be_bytes(key.get(1..)?.try_into().ok()?)))
}

/// Key in [`STATE`] of the number of log writes in one incarnation of this voter (`u64`, big-endian).
pub(crate) fn own_progress(incarnation: Incarnation) -> Bytes {
    [&[0xfe][..], &incarnation.counter.to_be_bytes(), &incarnation.random.to_be_bytes()].concat().into()
}

/// Returns the key of one of a group's rows in [`STATE`].
pub(crate) fn state(group: GroupId, kind: StateKey) -> Bytes {
    let mut key = BytesMut::with_capacity(5);
    key.put_u32(group.to_u32());
    key.put_u8(kind as u8);
    key.freeze()
}

/// Returns the key of a log entry in [`LOG`].
pub(crate) fn entry(group: GroupId, index: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(12);
    key.put_u32(group.to_u32());
    key.put_u64(index);
    key.freeze()
}

/// Returns the exclusive upper bound for a scan of a group's log. No entry ever reaches this index.
pub(crate) fn entries_end(group: GroupId) -> Bytes {
    entry(group, u64::MAX)
}

/// Extracts the log index from a key built by [`entry`].
pub(crate) fn entry_index(key: &[u8]) -> Option<u64> {
    let index = key.get(4..12)?;
    Some(u64::from_be_bytes(index.try_into().ok()?))
}

/// Returns the key in [`SNAPSHOTS`] of chunk `chunk` of snapshot `number`.
pub(crate) fn chunk(group: GroupId, number: u64, chunk: u32) -> Bytes {
    let mut key = BytesMut::with_capacity(16);
    key.put_u32(group.to_u32());
    key.put_u64(number);
    key.put_u32(chunk);
    key.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_golden_bytes() {
        let group = GroupId::position(3);
        assert_eq!(entry(group, 258)[..], [0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(state(group, StateKey::LogMetadata)[..], [0, 2, 0, 3, 3]);
        assert_eq!(chunk(group, 1, 2)[..], [0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2]);
        assert_eq!(entry_index(&entry(group, 258)), Some(258));
        assert_eq!(entry_index(b"short"), None);
    }
}
