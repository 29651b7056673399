//! The opaque token that a push returns. It encodes the record's position in its origin log and the checksum
//! of its batch.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use thiserror::Error;

use crate::ids::{ClusterId, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence, TopicId};

const FORMAT: u8 = 1;
const BYTES: usize = 1 + 8 + 8 + 8 + 4 + 8 + 1 + 4 + 8 + 8;

/// A token that a push returns to identify the stored record, which may not have a message ID yet. A client can
/// pass it to `GetReceipt` in any datacenter to learn the message's state and ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Receipt {
    /// The cluster that stored the record.
    pub cluster: ClusterId,
    /// The topic to which the record was pushed.
    pub topic: TopicId,
    /// The origin log that holds the record. Its bucket is the topic's bucket.
    pub log: LogId,
    /// The record's position in the log.
    pub sequence: Sequence,
    /// The checksum of the record's batch.
    pub checksum: u64,
}

/// The error of [`Receipt::from_text`]: the text is not a receipt in a format that this version supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("is not a receipt")]
pub struct InvalidReceipt;

impl Receipt {
    /// Returns the receipt of a later record of the same batch.
    #[must_use]
    pub fn skip(self, records: u64) -> Self {
        Self { sequence: self.sequence.saturating_add(records), ..self }
    }

    /// Encodes the receipt as 78 characters of URL-safe base64 without padding.
    pub fn to_text(&self) -> String {
        let (mut bytes, mut at) = ([0_u8; BYTES], 0_usize);
        let mut put = |field: &[u8]| {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        };
        put(&[FORMAT]);
        put(&self.cluster.0.to_be_bytes());
        put(&self.topic.0.to_be_bytes());
        put(&self.log.node.0.to_be_bytes());
        put(&self.log.incarnation.counter.to_be_bytes());
        put(&self.log.incarnation.random.to_be_bytes());
        put(&[self.log.lane.0]);
        put(&self.log.ordinal.0.to_be_bytes());
        put(&self.sequence.0.to_be_bytes());
        put(&self.checksum.to_be_bytes());
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes the result of [`Receipt::to_text`].
    ///
    /// # Errors
    /// Returns [`InvalidReceipt`] if the encoding, length or format version is wrong.
    pub fn from_text(text: &str) -> Result<Self, InvalidReceipt> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| InvalidReceipt)?;
        let mut fields = FieldReader(&bytes);
        if bytes.len() != BYTES || fields.u8()? != FORMAT {
            return Err(InvalidReceipt);
        }
        let cluster = ClusterId(fields.u64()?);
        let topic = TopicId(fields.u64()?);
        let node = NodeId(fields.u64()?);
        let incarnation = Incarnation { counter: fields.u32()?, random: fields.u64()? };
        let (lane, ordinal) = (Lane(fields.u8()?), Ordinal(fields.u32()?));
        let log = LogId { bucket: topic.bucket(), node, incarnation, lane, ordinal };
        Ok(Self { cluster, topic, log, sequence: Sequence(fields.u64()?), checksum: fields.u64()? })
    }
}

/// Reads big-endian fields from the front of a byte slice.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], InvalidReceipt> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(InvalidReceipt)?;
        self.0 = rest;
        Ok(*head)
    }

    fn u8(&mut self) -> Result<u8, InvalidReceipt> {
        self.take::<1>().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Result<u32, InvalidReceipt> {
        self.take().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64, InvalidReceipt> {
        self.take().map(u64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn text_round_trips(
            words in prop::array::uniform6(any::<u64>()), counter: u32, lane: u8, ordinal: u32,
        ) {
            let topic = TopicId(words[1]);
            let log = LogId {
                bucket: topic.bucket(), node: NodeId(words[2]), incarnation: Incarnation { counter, random: words[3] },
                lane: Lane(lane), ordinal: Ordinal(ordinal),
            };
            let receipt = Receipt {
                cluster: ClusterId(words[0]), topic, log, sequence: Sequence(words[4]), checksum: words[5],
            };
            prop_assert_eq!(Receipt::from_text(&receipt.to_text()), Ok(receipt));
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in ".{0,100}") {
            let _ = Receipt::from_text(&text);
        }
    }

    #[test]
    fn golden_text() {
        let log = LogId {
            bucket: TopicId(3 << 16 | 5).bucket(),
            node: NodeId(2),
            incarnation: Incarnation { counter: 1, random: 9 },
            lane: Lane(0),
            ordinal: Ordinal(1),
        };
        let receipt = Receipt {
            cluster: ClusterId(1),
            topic: TopicId(3 << 16 | 5),
            log,
            sequence: Sequence(4),
            checksum: 6,
        };
        assert_eq!(
            receipt.to_text(),
            "AQAAAAAAAAABAAAAAAADAAUAAAAAAAAAAgAAAAEAAAAAAAAACQAAAAABAAAAAAAAAAQAAAAAAAAABg"
        );
    }
}
