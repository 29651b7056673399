//! Committed changes of a subscription, and their effect on its dispatcher.

use trunkline_wire::internal::{StoredSubscription, SubscriptionChangedRequest};

use crate::shared::positions::OwnerEpoch;

/// A committed change of a subscription.
#[derive(Clone, Debug)]
pub(crate) enum SubscriptionChange {
    /// The subscription's new committed state.
    Updated(Box<StoredSubscription>),
    /// The subscription instance with this number was deleted.
    Deleted(u64),
}

/// The effect of a [`SubscriptionChange`] on a dispatcher.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChangeEffect {
    /// The change predates the dispatcher's epoch and is ignored.
    Outdated,
    /// The dispatcher still owns the subscription, but the options may have changed.
    StillOwner,
    /// The dispatcher no longer owns the subscription, because of a seek, deletion or takeover.
    OwnershipLost,
}

impl SubscriptionChange {
    /// Returns the effect of this change on the dispatcher that owns the subscription in `epoch`.
    pub(crate) fn effect_on(&self, epoch: OwnerEpoch) -> ChangeEffect {
        let OwnerEpoch { instance, generation, token } = epoch;
        match self {
            Self::Deleted(deleted) if *deleted < instance => ChangeEffect::Outdated,
            Self::Deleted(_) => ChangeEffect::OwnershipLost,
            Self::Updated(stored) => {
                let current = (stored.instance, stored.generation, stored.fencing_token);
                match current.cmp(&(instance, generation, token)) {
                    std::cmp::Ordering::Less => ChangeEffect::Outdated,
                    std::cmp::Ordering::Equal => ChangeEffect::StillOwner,
                    std::cmp::Ordering::Greater => ChangeEffect::OwnershipLost,
                }
            }
        }
    }

    /// Encodes the change as a request. The caller sets the envelope and the target.
    pub(crate) fn to_message(&self) -> SubscriptionChangedRequest {
        let (subscription, deleted) = match self {
            Self::Updated(stored) => (Some(StoredSubscription::clone(stored)), 0),
            Self::Deleted(instance) => (None, *instance),
        };
        SubscriptionChangedRequest {
            subscription,
            deleted_instance: deleted,
            ..SubscriptionChangedRequest::default()
        }
    }

    pub(crate) fn from_message(request: SubscriptionChangedRequest) -> Self {
        Self::from_lookup(request.subscription, request.deleted_instance)
    }

    /// Converts the result of looking up the subscription whose instance number was `instance`.
    pub(crate) fn from_lookup(current: Option<StoredSubscription>, instance: u64) -> Self {
        current.map_or(Self::Deleted(instance), |current| Self::Updated(Box::new(current)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_changes_end_ownership() {
        let epoch = OwnerEpoch { instance: 9, generation: 1, token: 4 };
        let updated = |instance, generation, fencing_token| {
            let stored = StoredSubscription { instance, generation, fencing_token, ..Default::default() };
            SubscriptionChange::Updated(Box::new(stored))
        };
        let cases = [
            (updated(9, 1, 4), ChangeEffect::StillOwner),
            (updated(9, 2, 5), ChangeEffect::OwnershipLost),
            (updated(9, 1, 5), ChangeEffect::OwnershipLost),
            (updated(12, 0, 0), ChangeEffect::OwnershipLost),
            (updated(9, 0, 3), ChangeEffect::Outdated),
            (updated(8, 7, 7), ChangeEffect::Outdated),
            (SubscriptionChange::Deleted(9), ChangeEffect::OwnershipLost),
            (SubscriptionChange::Deleted(12), ChangeEffect::OwnershipLost),
            (SubscriptionChange::Deleted(8), ChangeEffect::Outdated),
        ];
        for (change, expected) in cases {
            assert_eq!(change.effect_on(epoch), expected, "{change:?}");
            assert_eq!(SubscriptionChange::from_message(change.to_message()).effect_on(epoch), expected);
        }
    }
}
