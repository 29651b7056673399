//! The encoding of a log entry on disk and on the wire: one tag byte, followed by the content.
//!
//! The index and the leader are not part of the encoding. On disk they are in the key and in the
//! `LogMetadata`. A message carries them once per run of entries.

use std::collections::BTreeSet;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use trunkline_types::NodeId;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal;

use crate::raft::{Command, Entry, EntryPayload, LogId, Membership};

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Encodes a proposed payload as a normal entry.
pub(crate) fn command(content: &[u8]) -> Command {
    let mut bytes = BytesMut::with_capacity(content.len() + 1);
    bytes.put_u8(NORMAL);
    bytes.put_slice(content);
    Command(bytes.freeze())
}

/// Returns the proposed payload, without the tag byte.
pub(crate) fn content(command: &Command) -> &[u8] {
    &command.0[1..]
}

pub(crate) fn encode(entry: &Entry) -> Bytes {
    match &entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        EntryPayload::Normal(command) => command.0.clone(),
        EntryPayload::Membership(membership) => {
            let mut bytes = BytesMut::new();
            bytes.put_u8(MEMBERSHIP);
            bytes.put_slice(&from_membership(membership).encode_to_vec());
            bytes.freeze()
        }
    }
}

pub(crate) fn decode(log_id: LogId, bytes: Bytes) -> Result<Entry, Malformed> {
    let payload = match bytes.first() {
        Some(&BLANK) => EntryPayload::Blank,
        Some(&NORMAL) => EntryPayload::Normal(Command(bytes)),
        Some(&MEMBERSHIP) => {
            let message = internal::RaftMembership::decode(bytes.slice(1..));
            let message = message.map_err(|_| Malformed("entry.membership"))?;
            EntryPayload::Membership(to_membership(&message)?)
        }
        _ => return Err(Malformed("entry.kind")),
    };
    Ok(Entry { log_id, payload })
}

pub(crate) fn from_membership(membership: &Membership) -> internal::RaftMembership {
    let configurations = membership.get_joint_config().iter();
    internal::RaftMembership {
        configurations: configurations
            .map(|voters| internal::RaftVoters { nodes: voters.iter().map(|node| node.0).collect() })
            .collect(),
        nodes: membership.nodes().map(|(node, ())| node.0).collect(),
    }
}

pub(crate) fn to_membership(membership: &internal::RaftMembership) -> Result<Membership, Malformed> {
    let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let configurations =
        membership.configurations.iter().map(|voters| set(&voters.nodes)).collect::<Vec<_>>();
    if configurations.is_empty() && membership.nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configurations, set(&membership.nodes)).map_err(|_| Malformed("membership"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::raft::LeaderId;

    fn log_id() -> LogId {
        LogId::new(LeaderId { term: 3, node_id: NodeId(7) }, 9)
    }

    fn assert_round_trip(payload: EntryPayload<Command, NodeId, ()>) -> Bytes {
        let entry = Entry { log_id: log_id(), payload };
        let bytes = encode(&entry);
        assert_eq!(decode(log_id(), bytes.clone()), Ok(entry));
        bytes
    }

    proptest! {
        #[test]
        fn normal_entry_has_one_byte_overhead(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let stored = assert_round_trip(EntryPayload::Normal(command(&bytes)));
            prop_assert_eq!(stored.len(), bytes.len() + 1);
            let stored = Command(stored);
            prop_assert_eq!(content(&stored), &bytes[..]);
        }

        #[test]
        fn membership_round_trips(voters in prop::collection::btree_set(any::<u64>().prop_map(NodeId), 1..9)) {
            assert_round_trip(EntryPayload::Membership(Membership::new_with_defaults(vec![voters], [])));
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        assert_eq!(assert_round_trip(EntryPayload::Blank)[..], [0]);
        assert_eq!(assert_round_trip(EntryPayload::Normal(command(b"ab")))[..], [1, b'a', b'b']);
        let voters = BTreeSet::from([NodeId(1)]);
        let membership =
            assert_round_trip(EntryPayload::Membership(Membership::new_with_defaults(vec![voters], [])));
        let golden = [2, 10, 10, 10, 8, 1, 0, 0, 0, 0, 0, 0, 0, 18, 8, 1, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(membership[..], golden);
        assert_eq!(decode(log_id(), Bytes::from_static(&[9])), Err(Malformed("entry.kind")));
        assert_eq!(decode(log_id(), Bytes::new()), Err(Malformed("entry.kind")));
    }
}
