//! The encoding of a log entry on disk and on the wire: one tag byte, followed by the content. A forwarded proposal
//! has its ID between the two, in 8 bytes (big endian).
//!
//! The index and the leader are not part of the encoding. On disk they are in the key and in the
//! `LogMetadata`. A message carries them once per run of entries.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use trunkline_types::NodeId;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal;

use crate::raft::{Command, Entry, EntryPayload, LogId, Membership};

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;
const FORWARDED: u8 = 3;

const ID_BYTES: usize = size_of::<u64>();

/// Encodes a proposed payload as a normal entry. `id` is set if a follower has forwarded it.
pub(crate) fn command(content: &[u8], id: Option<NonZeroU64>) -> Command {
    let mut bytes = BytesMut::with_capacity(1 + id.map_or(0, |_| ID_BYTES) + content.len());
    match id {
        Some(id) => {
            bytes.put_u8(FORWARDED);
            bytes.put_u64(id.get());
        }
        None => bytes.put_u8(NORMAL),
    }
    bytes.put_slice(content);
    Command(bytes.freeze())
}

/// Returns the proposed payload, without the tag byte and the ID.
pub(crate) fn content(command: &Command) -> &[u8] {
    &command.0[1 + proposal_id(command).map_or(0, |_| ID_BYTES)..]
}

/// Returns the ID by which the follower that forwarded the proposal recognizes it.
pub(crate) fn proposal_id(command: &Command) -> Option<NonZeroU64> {
    let id = command.0.strip_prefix(&[FORWARDED])?.first_chunk::<ID_BYTES>()?;
    NonZeroU64::new(u64::from_be_bytes(*id))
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
        Some(&FORWARDED) => {
            let command = Command(bytes);
            proposal_id(&command).ok_or(Malformed("entry.id"))?;
            EntryPayload::Normal(command)
        }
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
            let stored = assert_round_trip(EntryPayload::Normal(command(&bytes, None)));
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
    fn forwarded_entry_has_an_id_before_its_content() {
        let id = NonZeroU64::new(258);
        let stored = Command(assert_round_trip(EntryPayload::Normal(command(b"ab", id))));
        assert_eq!(stored.0[..], [3, 0, 0, 0, 0, 0, 0, 1, 2, b'a', b'b']);
        assert_eq!((proposal_id(&stored), content(&stored)), (id, &b"ab"[..]));
        assert_round_trip(EntryPayload::Normal(command(b"", id)));
        for malformed in [vec![3, 1, 1, 1, 1, 1, 1, 1], vec![3, 0, 0, 0, 0, 0, 0, 0, 0, b'a']] {
            assert_eq!(decode(log_id(), malformed.into()), Err(Malformed("entry.id")));
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        assert_eq!(assert_round_trip(EntryPayload::Blank)[..], [0]);
        assert_eq!(assert_round_trip(EntryPayload::Normal(command(b"ab", None)))[..], [1, b'a', b'b']);
        let voters = BTreeSet::from([NodeId(1)]);
        let membership =
            assert_round_trip(EntryPayload::Membership(Membership::new_with_defaults(vec![voters], [])));
        let golden = [2, 10, 10, 10, 8, 1, 0, 0, 0, 0, 0, 0, 0, 18, 8, 1, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(membership[..], golden);
        assert_eq!(decode(log_id(), Bytes::from_static(&[9])), Err(Malformed("entry.kind")));
        assert_eq!(decode(log_id(), Bytes::new()), Err(Malformed("entry.kind")));
    }
}
