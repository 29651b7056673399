//! The whole state as bytes.

use std::collections::BTreeMap;

use super::Positions;
use super::format::{self, Unreadable};
use super::subscription::{LetterNames, Subscription};

/// A subscription with names of usual length.
const SUBSCRIPTION_BYTES: usize = 256;

/// All subscriptions, in the order of their keys; as an appendix the names of their dead letters, by places in that order.
pub fn encode(positions: &Positions) -> Vec<u8> {
    let subscriptions: Vec<&Subscription> = positions.subscriptions.values().collect();
    let names = (0..).zip(subscriptions.iter().map(|subscription| &subscription.letter_names));
    let appendix = names.filter(|(_, names)| !names.is_empty()).collect();
    format::append(format::encode_large(&subscriptions, subscriptions.len() * SUBSCRIPTION_BYTES), &appendix)
}

/// Replaces the state by what [`encode`] has written.
///
/// # Errors
/// [`Unreadable`] for what this version has not written; the state is then as before.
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
