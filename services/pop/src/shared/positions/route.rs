//! The address of a subscription's dispatcher.

use trunkline_wire::internal::{Dispatcher, NotDispatcher, StoredSubscription};

/// A subscription's dispatcher and its fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) token: u64,
    /// `None` if the subscription has no dispatcher.
    pub(crate) dispatcher: Option<Dispatcher>,
}

impl From<StoredSubscription> for Route {
    fn from(subscription: StoredSubscription) -> Self {
        Self { token: subscription.fencing_token, dispatcher: subscription.dispatcher }
    }
}

impl Route {
    pub(crate) fn to_message(&self) -> NotDispatcher {
        NotDispatcher { dispatcher: self.dispatcher.clone(), fencing_token: self.token }
    }

    /// Returns the newer route in a `NotDispatcher` response, if it has one.
    pub(crate) fn from_message(message: NotDispatcher) -> Option<Self> {
        message
            .dispatcher
            .is_some()
            .then_some(Self { token: message.fencing_token, dispatcher: message.dispatcher })
    }
}
