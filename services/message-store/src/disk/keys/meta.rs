//! The rows of the `meta` column family. The first byte of a key identifies the kind of row.

use bytes::Bytes;
use trunkline_ordering::store::{BucketState, LogNo};
use trunkline_types::{Bucket, Incarnation, NodeId, Sequence};
use trunkline_wire::internal::AppliedHash;

use super::fields::{FieldReader, PayloadNo};

/// The version of the on-disk format.
pub(crate) const FORMAT: u32 = 12;
/// The format without a journal and without pages. Its rows are valid in [`FORMAT`] too.
pub(crate) const PREVIOUS_FORMAT: u32 = 11;

/// The key of the format version.
pub(crate) const FORMAT_KEY: &[u8] = b"format";
const EVENT_INDEX: u8 = b'f';
const NUMBER: u8 = b'n';
const INCARNATIONS_ENDED: u8 = b'b';
const COPYING: u8 = b'c';
const SEEN: u8 = b's';
const EVERYWHERE: u8 = b'e';
const PENDING_PAYLOAD: u8 = b'p';
const CHECKPOINT: u8 = b'h';
const DIVERGED: u8 = b'd';
const PEER_PROGRESS: u8 = b't';
const SCRUB: u8 = b'v';
const ROLES: u8 = b'm';
const BUCKET: u8 = b'i';
/// The states of a bucket, by their byte on disk. An absent bucket has no row.
const BUCKET_STATES: [BucketState; 4] =
    [BucketState::Indexed, BucketState::Gaining, BucketState::Stranded, BucketState::Deleting];
/// Stored instead of a log number if this store does not replicate the log.
const NOT_REPLICATED: u32 = u32::MAX;

pub(crate) fn event_index_key(group: u16) -> Bytes {
    [&[EVENT_INDEX][..], &group.to_be_bytes()].concat().into()
}

pub(crate) fn number_key(group: u16, number: u32) -> Bytes {
    [&[NUMBER][..], &group.to_be_bytes(), &number.to_be_bytes()].concat().into()
}

pub(crate) fn incarnations_ended_key(group: u16, node: NodeId) -> Bytes {
    [&[INCARNATIONS_ENDED][..], &group.to_be_bytes(), &node.0.to_be_bytes()].concat().into()
}

pub(crate) fn seen_key(node: NodeId) -> Bytes {
    [&[SEEN][..], &node.0.to_be_bytes()].concat().into()
}

pub(crate) fn seen_value(incarnation: Incarnation) -> Bytes {
    [&incarnation.counter.to_be_bytes()[..], &incarnation.random.to_be_bytes()].concat().into()
}

pub(crate) fn copying_key(group: u16) -> Bytes {
    [&[COPYING][..], &group.to_be_bytes()].concat().into()
}

pub(crate) fn everywhere_key(group: u16) -> Bytes {
    [&[EVERYWHERE][..], &group.to_be_bytes()].concat().into()
}

pub(crate) fn checkpoint_key(group: u16) -> Bytes {
    [&[CHECKPOINT][..], &group.to_be_bytes()].concat().into()
}

pub(crate) fn diverged_key(group: u16) -> Bytes {
    [&[DIVERGED][..], &group.to_be_bytes()].concat().into()
}

/// The latest progress that another store has reported: in the incarnation `counter`, it had `log` on disk up
/// to `end`.
///
/// One log is enough to expose a rollback, because a rolled-back disk lacks its latest writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerProgress {
    pub(crate) counter: u32,
    pub(crate) log: LogNo,
    pub(crate) end: Sequence,
}

pub(crate) fn peer_progress_key(node: NodeId) -> Bytes {
    [&[PEER_PROGRESS][..], &node.0.to_be_bytes()].concat().into()
}

pub(crate) fn peer_progress_row(node: NodeId, progress: PeerProgress) -> (Bytes, Bytes) {
    let PeerProgress { counter, log, end } = progress;
    let value = [&counter.to_be_bytes()[..], &log.0.to_be_bytes(), &end.0.to_be_bytes()].concat();
    (peer_progress_key(node), value.into())
}

pub(crate) fn pending_payload_key(payload: PayloadNo) -> Bytes {
    [&[PENDING_PAYLOAD][..], &payload.0.to_be_bytes()].concat().into()
}

pub(crate) fn bucket_key(bucket: Bucket) -> Bytes {
    [&[BUCKET][..], &bucket.0.to_be_bytes()].concat().into()
}

/// Returns the inclusive lower and the exclusive upper bound of all [`bucket_key`]s.
pub(crate) fn bucket_keys() -> (Bytes, Bytes) {
    (Bytes::from_static(&[BUCKET]), Bytes::from_static(&[BUCKET + 1]))
}

/// Returns `None` for an absent bucket.
pub(crate) fn bucket_value(state: BucketState, copied_index: u64) -> Option<Bytes> {
    let (byte, _) = (0_u8..).zip(BUCKET_STATES).find(|(_, known)| *known == state)?;
    Some([&[byte][..], &copied_index.to_be_bytes()].concat().into())
}

pub(crate) fn scrub_key() -> Bytes {
    Bytes::from_static(&[SCRUB])
}

pub(crate) fn roles_key() -> Bytes {
    Bytes::from_static(&[ROLES])
}

/// A decoded row of `meta`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    /// The group's order events are applied up to `index`.
    EventIndex { group: u16, index: u64 },
    /// Maps the group's number for an open log to the local one. `None` if this store does not replicate the
    /// log.
    Number { group: u16, number: u32, log: Option<LogNo> },
    /// The node's incarnations below `counter` have ended.
    IncarnationsEnded { group: u16, node: NodeId, counter: u32 },
    /// An index copy is incomplete. Its rows reflect events up to `upto`.
    Copying { group: u16, upto: u64 },
    /// The newest observed incarnation of another store.
    Seen { node: NodeId, incarnation: Incarnation },
    /// The group's events up to `index` are durable in every datacenter.
    Everywhere { group: u16, index: u64 },
    /// The running hash of the group's latest events.
    Checkpoint { group: u16, applied: AppliedHash },
    /// The group's history here differs from a voter's.
    Diverged { group: u16 },
    /// The latest progress that another store has reported.
    PeerProgress { node: NodeId, progress: PeerProgress },
    /// A payload that has chunks on disk but no record yet.
    PendingPayload(PayloadNo),
    /// The state of a bucket that is not absent, and the event index of its latest index copy.
    Bucket { bucket: Bucket, state: BucketState, copied_index: u64 },
    /// The state of the scrubber, which decodes the row itself.
    Scrub,
    /// The [saved roles](crate::disk::recover), which are read before the other rows.
    Roles,
}

pub(crate) fn decode_meta(key: &[u8], value: &[u8]) -> Option<Meta> {
    let (&kind, key) = key.split_first()?;
    let mut key = FieldReader(key);
    let mut value = FieldReader(value);
    match kind {
        EVENT_INDEX => Some(Meta::EventIndex { group: key.u16()?, index: value.u64()? }),
        NUMBER => {
            let (group, number, log) = (key.u16()?, key.u32()?, value.u32()?);
            Some(Meta::Number { group, number, log: (log != NOT_REPLICATED).then_some(LogNo(log)) })
        }
        EVERYWHERE => Some(Meta::Everywhere { group: key.u16()?, index: value.u64()? }),
        COPYING => Some(Meta::Copying { group: key.u16()?, upto: value.u64()? }),
        SEEN => {
            let incarnation = Incarnation { counter: value.u32()?, random: value.u64()? };
            Some(Meta::Seen { node: NodeId(key.u64()?), incarnation })
        }
        CHECKPOINT => {
            let applied = AppliedHash { index: value.u64()?, hash: value.u64()? };
            Some(Meta::Checkpoint { group: key.u16()?, applied })
        }
        DIVERGED => Some(Meta::Diverged { group: key.u16()? }),
        PEER_PROGRESS => {
            let progress =
                PeerProgress { counter: value.u32()?, log: LogNo(value.u32()?), end: Sequence(value.u64()?) };
            Some(Meta::PeerProgress { node: NodeId(key.u64()?), progress })
        }
        BUCKET => {
            let [state] = value.take()?;
            let state = *BUCKET_STATES.get(usize::from(state))?;
            Some(Meta::Bucket { bucket: Bucket(key.u16()?), state, copied_index: value.u64()? })
        }
        SCRUB => Some(Meta::Scrub),
        ROLES => Some(Meta::Roles),
        PENDING_PAYLOAD => Some(Meta::PendingPayload(PayloadNo(key.u64()?))),
        INCARNATIONS_ENDED => Some(Meta::IncarnationsEnded {
            group: key.u16()?,
            node: NodeId(key.u64()?),
            counter: value.u32()?,
        }),
        _ => None,
    }
}

pub(crate) fn number_value(log: Option<LogNo>) -> Bytes {
    Bytes::copy_from_slice(&log.map_or(NOT_REPLICATED, |log| log.0).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_rows_round_trip() {
        let rows = [
            (
                event_index_key(7),
                Bytes::copy_from_slice(&9u64.to_be_bytes()),
                Meta::EventIndex { group: 7, index: 9 },
            ),
            (
                bucket_key(Bucket(7)),
                bucket_value(BucketState::Deleting, 9).unwrap(),
                Meta::Bucket { bucket: Bucket(7), state: BucketState::Deleting, copied_index: 9 },
            ),
            (number_key(7, 8), number_value(None), Meta::Number { group: 7, number: 8, log: None }),
            (
                number_key(7, 8),
                number_value(Some(LogNo(1))),
                Meta::Number { group: 7, number: 8, log: Some(LogNo(1)) },
            ),
            (
                incarnations_ended_key(7, NodeId(5)),
                Bytes::copy_from_slice(&6u32.to_be_bytes()),
                Meta::IncarnationsEnded { group: 7, node: NodeId(5), counter: 6 },
            ),
            (
                seen_key(NodeId(5)),
                seen_value(Incarnation { counter: 2, random: 9 }),
                Meta::Seen { node: NodeId(5), incarnation: Incarnation { counter: 2, random: 9 } },
            ),
            (
                pending_payload_key(PayloadNo(3 << 32 | 7)),
                Bytes::new(),
                Meta::PendingPayload(PayloadNo::new(Incarnation { counter: 3, random: 0 }, 7)),
            ),
            (
                copying_key(7),
                Bytes::copy_from_slice(&8u64.to_be_bytes()),
                Meta::Copying { group: 7, upto: 8 },
            ),
            (
                everywhere_key(7),
                Bytes::copy_from_slice(&8u64.to_be_bytes()),
                Meta::Everywhere { group: 7, index: 8 },
            ),
        ];
        for (key, value, expected) in rows {
            assert_eq!(decode_meta(&key, &value), Some(expected));
        }
        assert_eq!(decode_meta(b"format", b"1"), None);
    }

    /// A version that does not know a kind of row reports the store as corrupt, so a new kind needs a new format.
    #[test]
    fn format_names_the_kinds_of_rows() {
        let is_known = |kind: &u8| decode_meta(&[*kind; 32], &[0; 32]).is_some();
        let kinds: String = (0..=u8::MAX).filter(is_known).map(char::from).collect();
        assert_eq!((FORMAT, kinds.as_str()), (12, "bcdefhimnpstv"));
    }
}
