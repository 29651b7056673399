//! The deduplication keys of dead letters: the producer ID and sequence number with which each message is
//! pushed to the dead-letter topic.

use std::collections::BTreeMap;

use trunkline_types::limits::DELIVERY_COUNTS_MAX;
use trunkline_types::{MessageId, ProducerSeq};

use super::malformed::Malformed;
use super::producer_seq::{from_producer_seq, producer_seq};
use crate::internal::DeadLetterDedupKey;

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
