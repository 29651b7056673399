//! Committed changes of a subscription, and their effect on its dispatcher.

use trunkline_wire::internal::{StoredSubscription, SubscriptionChangedRequest};

use crate::positions::Tenure;

/// A committed change of a subscription.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// The subscription's new committed state.
    Is(Box<StoredSubscription>),
    /// The subscription instance with this number was deleted.
    Deleted(u64),
}

/// The effect of a [`SubscriptionChange`] on a dispatcher.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Bearing {
    /// The change predates the dispatcher's epoch and is ignored.
    Old,
    /// The dispatcher still owns the subscription, but the options may have changed.
    Options,
    /// The dispatcher no longer owns the subscription, because of a seek, deletion or takeover.
    Over,
}

impl Change {
    /// Returns the effect of this change on the dispatcher that owns the subscription in `epoch`.
    pub(crate) fn bearing_on(&self, tenure: Tenure) -> Bearing {
        let Tenure { instance, generation, token } = tenure;
        match self {
            Self::Deleted(deleted) if *deleted < instance => Bearing::Old,
            Self::Deleted(_) => Bearing::Over,
            Self::Is(stored) => {
                let present = (stored.instance, stored.generation, stored.fencing_token);
                match present.cmp(&(instance, generation, token)) {
                    std::cmp::Ordering::Less => Bearing::Old,
                    std::cmp::Ordering::Equal => Bearing::Options,
                    std::cmp::Ordering::Greater => Bearing::Over,
                }
            }
        }
    }

    /// Encodes the change as a request. The caller sets the envelope and the target.
    pub(crate) fn to_message(&self) -> SubscriptionChangedRequest {
        let (subscription, deleted) = match self {
            Self::Is(stored) => (Some(StoredSubscription::clone(stored)), 0),
            Self::Deleted(instance) => (None, *instance),
        };
        SubscriptionChangedRequest { subscription, deleted, ..SubscriptionChangedRequest::default() }
    }

    pub(crate) fn from_message(request: SubscriptionChangedRequest) -> Self {
        request.subscription.map_or(Self::Deleted(request.deleted), |present| Self::Is(Box::new(present)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_new_ends_a_tenure_and_what_is_old_does_not() {
        let tenure = Tenure { instance: 9, generation: 1, token: 4 };
        let is = |instance, generation, fencing_token| {
            let stored = StoredSubscription { instance, generation, fencing_token, ..Default::default() };
            Change::Is(Box::new(stored))
        };
        let cases = [
            (is(9, 1, 4), Bearing::Options),
            (is(9, 2, 5), Bearing::Over),
            (is(9, 1, 5), Bearing::Over),
            (is(12, 0, 0), Bearing::Over),
            (is(9, 0, 3), Bearing::Old),
            (is(8, 7, 7), Bearing::Old),
            (Change::Deleted(9), Bearing::Over),
            (Change::Deleted(12), Bearing::Over),
            (Change::Deleted(8), Bearing::Old),
        ];
        for (change, expected) in cases {
            assert_eq!(change.bearing_on(tenure), expected, "{change:?}");
            assert_eq!(Change::from_message(change.to_message()).bearing_on(tenure), expected);
        }
    }
}
