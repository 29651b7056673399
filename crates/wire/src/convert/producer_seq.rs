//! Conversion of the fields `producer_id` and `producer_sequence`, which are either both set or both empty.

use std::collections::BTreeMap;

use bytes::Bytes;
use trunkline_types::limits::{DELIVERY_COUNTS_MAX, PRODUCER_ID_BYTES, PRODUCER_SEQUENCE_MAX};
use trunkline_types::{MessageId, ProducerId, ProducerSeq};

use super::malformed::Malformed;
use crate::internal::DeadLetterDedupKey;

/// Converts the protobuf fields `producer_id` and `producer_sequence` to a deduplication key. Returns `None` if the
/// ID is empty and the sequence number is 0, which means that the message has no producer.
///
/// # Errors
/// [`Malformed`] if the ID does not have 16 bytes, or the sequence number is not between 1 and
/// [`PRODUCER_SEQUENCE_MAX`].
pub fn producer_seq(id: &[u8], sequence: u64) -> Result<Option<ProducerSeq>, Malformed> {
    match (id.len(), sequence) {
        (0, 0) => Ok(None),
        (PRODUCER_ID_BYTES, 1..=PRODUCER_SEQUENCE_MAX) => {
            Ok(Some(ProducerSeq { producer: producer(id)?, sequence }))
        }
        (PRODUCER_ID_BYTES, _) => Err(Malformed("producer_sequence")),
        _ => Err(Malformed("producer_id")),
    }
}

/// Converts the producer fields of a batch of `count` messages to the deduplication key of its first message. `id`
/// is the producer ID, and the messages have consecutive sequence numbers that start at `first`.
///
/// Returns `None` if the batch has no producer, which is encoded as an empty `id` and a `first` of 0.
///
/// # Errors
/// [`Malformed`] if the ID does not have 16 bytes, or the first or last sequence number is out of range.
pub fn producer_seq_run(id: &[u8], first: u64, count: u64) -> Result<Option<ProducerSeq>, Malformed> {
    let producer_seq = producer_seq(id, first)?;
    let fits = |first: &ProducerSeq| first.sequence.saturating_add(count) <= PRODUCER_SEQUENCE_MAX + 1;
    if producer_seq.as_ref().is_none_or(fits) {
        Ok(producer_seq)
    } else {
        Err(Malformed("producer_sequence"))
    }
}

/// Converts the bytes of a protobuf `producer_id` field to a [`ProducerId`].
///
/// # Errors
/// [`Malformed`] if the ID does not have 16 bytes.
pub fn producer(id: &[u8]) -> Result<ProducerId, Malformed> {
    id.try_into().map(ProducerId).map_err(|_| Malformed("producer_id"))
}

/// Converts a deduplication key to the values of the protobuf fields `producer_id` and `producer_sequence`. `None`
/// becomes an empty ID and 0.
pub fn from_producer_seq(producer_seq: Option<ProducerSeq>) -> (Bytes, u64) {
    producer_seq.map_or((Bytes::new(), 0), |seq| (Bytes::copy_from_slice(&seq.producer.0), seq.sequence))
}

// The deduplication keys of dead letters: the producer ID and sequence number with which each message is
// pushed to the dead-letter topic.

/// Converts the deduplication keys of dead letters from protobuf to a map by message ID.
///
/// A dead letter is a message that ran out of delivery attempts. Its key is the producer ID and sequence number
/// with which it is pushed to the dead-letter topic.
///
/// # Errors
/// [`Malformed`] if there are more than [`DELIVERY_COUNTS_MAX`] keys, or one has no valid producer ID and
/// sequence number.
pub fn dead_letter_keys(keys: &[DeadLetterDedupKey]) -> Result<BTreeMap<MessageId, ProducerSeq>, Malformed> {
    const MALFORMED: Malformed = Malformed("dead_letter_keys");
    if keys.len() > DELIVERY_COUNTS_MAX {
        return Err(MALFORMED);
    }
    let decode = |entry: &DeadLetterDedupKey| {
        Ok((
            MessageId(entry.message_id),
            producer_seq(&entry.producer_id, entry.producer_sequence)?.ok_or(MALFORMED)?,
        ))
    };
    keys.iter().map(decode).collect()
}

/// Converts the deduplication keys of dead letters (messages that ran out of delivery attempts) to protobuf, in
/// message ID order. The reverse of [`dead_letter_keys`].
pub fn from_dead_letter_keys(keys: &BTreeMap<MessageId, ProducerSeq>) -> Vec<DeadLetterDedupKey> {
    let encode = |(&MessageId(message_id), &key)| {
        let (producer_id, producer_sequence) = from_producer_seq(Some(key));
        DeadLetterDedupKey { message_id, producer_id, producer_sequence }
    };
    keys.iter().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_both_fields_or_neither() {
        let some = ProducerSeq { producer: ProducerId([7; 16]), sequence: 5 };
        assert_eq!(producer_seq(&[7; 16], 5), Ok(Some(some)));
        let (id, sequence) = from_producer_seq(Some(some));
        assert_eq!(producer_seq(&id, sequence), Ok(Some(some)));
        assert_eq!(from_producer_seq(None), (Bytes::new(), 0));
        assert_eq!(producer_seq(&[], 0), Ok(None));
        for (id, sequence, field) in [
            (&[][..], 1, "producer_id"),
            (&[7; 15], 1, "producer_id"),
            (&[7; 17], 1, "producer_id"),
            (&[7; 16], 0, "producer_sequence"),
            (&[7; 16], PRODUCER_SEQUENCE_MAX + 1, "producer_sequence"),
        ] {
            assert_eq!(producer_seq(id, sequence), Err(Malformed(field)), "{id:?} {sequence}");
        }
        let last = PRODUCER_SEQUENCE_MAX;
        assert!(producer_seq_run(&[7; 16], last, 1).is_ok() && producer_seq_run(&[7; 16], last, 2).is_err());
        assert!(producer_seq_run(&[], 0, u64::MAX).is_ok());
    }
}
