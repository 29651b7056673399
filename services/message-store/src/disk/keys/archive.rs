//! The rows of a partition's archive in [`ARCHIVE`](super::ARCHIVE).

use bytes::Bytes;
use trunkline_types::archive::{ArchiveState, ArchivedObject, ObjectDigest};
use trunkline_types::{MessageId, TopicId};

use super::fields::{FieldReader, Fields};
use super::{decode_id_key, id_key};

/// Takes the place of an object's end in the key of the state, which therefore precedes the objects.
const STATE: MessageId = MessageId(0);

/// A row that describes a partition's archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArchiveRow {
    /// (partition, 0) → (next serial, first ID, end ID).
    State(ArchiveState),
    /// (partition, end ID) → (serial, first ID, digest, bytes, footer bytes, message bytes, highest commit time, aborted IDs). The
    /// highest timestamp follows if there is one.
    Object(ArchivedObject),
}

impl ArchiveRow {
    /// Returns the key of the row of the object that ends at `end`.
    pub(crate) fn object_key(topic: TopicId, end: MessageId) -> Bytes {
        id_key(topic, end)
    }

    /// Returns the inclusive lower and the exclusive upper bound of a partition's rows.
    pub(crate) fn keys(topic: TopicId) -> (Bytes, Bytes) {
        (id_key(topic, STATE), id_key(topic, MessageId::MAX))
    }

    /// Returns whether `key` is that of such a row, and not that of a [`TopicRow`](super::TopicRow).
    pub(crate) fn has_key(key: &[u8]) -> bool {
        decode_id_key(key).is_some()
    }

    /// Returns the key and the value.
    pub(crate) fn encode(&self, topic: TopicId) -> (Bytes, Bytes) {
        match self {
            Self::State(state) => {
                let value = Fields::EMPTY.with_u64(state.next_serial).with_u64(state.earliest.0);
                (id_key(topic, STATE), value.with_u64(state.below.0).into())
            }
            Self::Object(object) => {
                let name =
                    Fields::EMPTY.with_u64(object.serial).with_u64(object.first.0).with(&object.digest.0);
                let sizes = Fields::EMPTY.with_u64(object.bytes).with_u32(object.footer_bytes);
                let rest = sizes.with_u64(object.message_bytes).with_u64(object.commit_time_max_ms);
                let rest = rest.with_u64(object.aborted);
                let rest = object.timestamp_max_ms.map_or(rest, |ms| rest.with_u64(ms));
                (Self::object_key(topic, object.end), [&name[..], &rest[..]].concat().into())
            }
        }
    }

    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (end, mut value) = (MessageId(FieldReader(key.get(8..)?).number()?), FieldReader(value));
        if end == STATE {
            let (next_serial, earliest, below) = (value.number()?, value.number()?, value.number()?);
            let state = ArchiveState { next_serial, earliest: MessageId(earliest), below: MessageId(below) };
            return (earliest <= below).then_some(Self::State(state));
        }
        let object = ArchivedObject {
            serial: value.number()?,
            first: MessageId(value.number()?),
            end,
            digest: ObjectDigest(value.take()?),
            bytes: value.u64()?,
            footer_bytes: value.u32()?,
            message_bytes: value.u64()?,
            commit_time_max_ms: value.u64()?,
            aborted: value.u64()?,
            timestamp_max_ms: value.u64(),
        };
        (object.first < end).then_some(Self::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use super::super::topic_key;
    use super::*;

    const TOPIC: TopicId = TopicId(3);

    fn number(value: u8) -> [u8; 8] {
        [0, 0, 0, 0, 0, 0, 0, value]
    }

    fn object() -> ArchivedObject {
        ArchivedObject {
            serial: 1,
            first: MessageId(2),
            end: MessageId(9),
            digest: ObjectDigest([7; 16]),
            bytes: 40,
            footer_bytes: 5,
            message_bytes: 30,
            commit_time_max_ms: 6,
            timestamp_max_ms: None,
            aborted: 3,
        }
    }

    #[test]
    fn golden_bytes() {
        let state = ArchiveState { next_serial: 2, earliest: MessageId(4), below: MessageId(9) };
        let plain = [
            &number(1)[..],
            &number(2),
            &[7; 16],
            &number(40),
            &[0, 0, 0, 5],
            &number(30),
            &number(6),
            &number(3),
        ]
        .concat();
        let with_timestamp = ArchivedObject { timestamp_max_ms: Some(0), ..object() };
        for (row, id, value) in [
            (ArchiveRow::State(state), 0, [number(2), number(4), number(9)].concat()),
            (ArchiveRow::Object(object()), 9, plain.clone()),
            (ArchiveRow::Object(with_timestamp), 9, [&plain[..], &number(0)].concat()),
        ] {
            let key = [number(3), number(id)].concat();
            assert_eq!(ArchiveRow::decode(&key, &value), Some(row));
            assert!(ArchiveRow::has_key(&key));
            assert_eq!(row.encode(TOPIC), (Bytes::from(key), Bytes::from(value)));
        }
        assert!(!ArchiveRow::has_key(&topic_key(TOPIC)));
    }

    #[test]
    fn truncated_rows_and_reversed_ranges_are_corrupt() {
        let (key, value) = ArchiveRow::Object(object()).encode(TOPIC);
        assert_eq!(ArchiveRow::decode(&key, &value[..value.len() - 1]), None);
        let state = ArchiveState { next_serial: 2, earliest: MessageId(9), below: MessageId(4) };
        for row in
            [ArchiveRow::State(state), ArchiveRow::Object(ArchivedObject { first: MessageId(9), ..object() })]
        {
            let (key, value) = row.encode(TOPIC);
            assert_eq!(ArchiveRow::decode(&key, &value), None, "{row:?}");
        }
    }
}
