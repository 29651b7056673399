//! Under which producer id and sequence messages go to a dead letter topic, by their IDs.

use std::collections::BTreeMap;

use trunkline_types::Produced;
use trunkline_types::limits::DELIVERY_COUNTS_MAX;

use super::{Malformed, from_produced, produced};
use crate::internal::LetterName;

/// # Errors
/// [`Malformed`] for more than [`DELIVERY_COUNTS_MAX`], and for one without a valid producer id and sequence.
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

/// In the order of their IDs.
pub fn from_letter_names(names: &BTreeMap<u64, Produced>) -> Vec<LetterName> {
    let said = |(&message_id, &name)| {
        let (producer_id, producer_sequence) = from_produced(Some(name));
        LetterName { message_id, producer_id, producer_sequence }
    };
    names.iter().map(said).collect()
}
