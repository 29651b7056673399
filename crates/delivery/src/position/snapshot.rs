//! Raft snapshots of a position group.

use std::collections::BTreeMap;

use super::Positions;
use super::format::{self, DecodeError};
use super::subscription::{DeadLetterDedupKeys, Subscription};

/// The estimated encoded size of one subscription.
const SUBSCRIPTION_BYTES: usize = 256;

/// Encodes all subscriptions in key order. The appendix holds their dead-letter deduplication keys, by index
/// in that order.
pub fn encode(positions: &Positions) -> Vec<u8> {
    let subscriptions: Vec<&Subscription> = positions.subscriptions.values().collect();
    let keys = (0..).zip(subscriptions.iter().map(|subscription| &subscription.dead_letter_keys));
    let appendix = keys.filter(|(_, keys)| !keys.is_empty()).collect();
    format::append(format::encode_large(&subscriptions, subscriptions.len() * SUBSCRIPTION_BYTES), &appendix)
}

/// Replaces the state with the output of [`encode`].
///
/// # Errors
/// [`DecodeError`] if the bytes are malformed or have another format version. The state is then unchanged.
pub fn restore(positions: &mut Positions, bytes: &[u8]) -> Result<(), DecodeError> {
    let (subscriptions, mut keys): (Vec<Subscription>, BTreeMap<u64, DeadLetterDedupKeys>) =
        format::decode(bytes)?;
    let mut restored = Positions::new(positions.subscriptions_max);
    for (index, mut subscription) in (0..).zip(subscriptions) {
        subscription.dead_letter_keys = keys.remove(&index).unwrap_or_default();
        restored.insert(subscription);
    }
    *positions = restored;
    Ok(())
}
