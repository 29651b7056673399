//! Raft snapshots of a position group.

use std::collections::BTreeMap;

use super::Positions;
use super::format::{self, Unreadable};
use super::subscription::{LetterNames, Subscription};

/// The estimated encoded size of one subscription.
const SUBSCRIPTION_BYTES: usize = 256;

/// Encodes all subscriptions in key order. The appendix holds their dead-letter deduplication keys, by index
/// in that order.
pub fn encode(positions: &Positions) -> Vec<u8> {
    let subscriptions: Vec<&Subscription> = positions.subscriptions.values().collect();
    let names = (0..).zip(subscriptions.iter().map(|subscription| &subscription.letter_names));
    let appendix = names.filter(|(_, names)| !names.is_empty()).collect();
    format::append(format::encode_large(&subscriptions, subscriptions.len() * SUBSCRIPTION_BYTES), &appendix)
}

/// Replaces the state with the output of [`encode`].
///
/// # Errors
/// [`DecodeError`] if the bytes are malformed or have another format version. The state is then unchanged.
pub fn restore(positions: &mut Positions, bytes: &[u8]) -> Result<(), Unreadable> {
    let (subscriptions, mut names): (Vec<Subscription>, BTreeMap<u64, LetterNames>) = format::decode(bytes)?;
    let mut restored = Positions::new(positions.subscriptions_max);
    for (place, mut subscription) in (0..).zip(subscriptions) {
        subscription.letter_names = names.remove(&place).unwrap_or_default();
        restored.insert(subscription);
    }
    *positions = restored;
    Ok(())
}
