//! The deduplication keys of dead letters: the producer ID and sequence number with which each message is
//! pushed to the dead-letter topic.

use std::collections::BTreeMap;

use trunkline_types::Produced;
use trunkline_types::limits::DELIVERY_COUNTS_MAX;

use super::{Malformed, from_produced, produced};
use crate::internal::LetterName;

/// Converts deduplication keys from their wire form to a map by message ID.
///
/// # Errors
/// [`Malformed`] if there are more than [`DELIVERY_COUNTS_MAX`] keys, or one has no valid producer ID and
/// sequence number.
pub fn letter_names(said: &[LetterName]) -> Result<BTreeMap<u64, Produced>, Malformed> {
    const MALFORMED: Malformed = Malformed("letter_names");
    if said.len() > DELIVERY_COUNTS_MAX {
        return Err(MALFORMED);
    }
    let name = |one: &LetterName| {
        Ok((one.message_id, produced(&one.producer_id, one.producer_sequence)?.ok_or(MALFORMED)?))
    };
    said.iter().map(name).collect()
}

/// Converts deduplication keys to their wire form, in message ID order.
pub fn from_letter_names(names: &BTreeMap<u64, Produced>) -> Vec<LetterName> {
    let said = |(&message_id, &name)| {
        let (producer_id, producer_sequence) = from_produced(Some(name));
        LetterName { message_id, producer_id, producer_sequence }
    };
    names.iter().map(said).collect()
}
