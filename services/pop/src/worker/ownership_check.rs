//! Checks periodically that a worker still owns its subscription.
//!
//! A dispatcher normally learns of a seek, an update or a deletion from the server that made the change, and from the
//! voters' change feed. If both fail, it finds out from its next commit, or from this check.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::in_flight::{InFlight, finished};
use crate::positions::change::SubscriptionChange;
use crate::positions::{PositionClient, SubscriptionKey};

/// A worker that receives calls checks its ownership if no commit has confirmed it for this long.
const INTERVAL: Duration = Duration::from_secs(20);
/// How long after a call the ownership check waits for that call's commit. The commit confirms ownership too,
/// so a subscription that is popped once a minute needs no linearizable read each time.
const COMMIT_GRACE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A rate-limited linearizable read of the subscription.
pub(super) struct OwnershipCheck {
    request: Option<InFlight<Option<SubscriptionChange>>>,
    /// When ownership was last confirmed or checked.
    confirmed_at: Instant,
    /// The time of the first call after `confirmed_at`.
    first_call_at: Option<Instant>,
}

impl OwnershipCheck {
    pub(super) fn new() -> Self {
        Self { request: None, confirmed_at: Instant::now(), first_call_at: None }
    }

    pub(super) fn record_call(&mut self, at: Instant) {
        self.first_call_at.get_or_insert(at);
    }

    /// Postpones the next check, because a commit has succeeded or a check has completed.
    pub(super) fn postpone(&mut self) {
        self.confirmed_at = Instant::now();
        self.first_call_at = None;
    }

    /// Returns when the next check is due, unless a commit succeeds first. Returns `None` if a check is in flight
    /// or there was no call since the last one.
    pub(super) fn due(&self) -> Option<Instant> {
        let first_call_at = self.first_call_at.filter(|_| self.request.is_none())?;
        Some((first_call_at + COMMIT_GRACE).max(self.confirmed_at + INTERVAL))
    }

    /// Starts a check of subscription `key`, whose instance number the worker knows as `instance`.
    pub(super) fn start(&mut self, positions: &Arc<PositionClient>, key: &SubscriptionKey, instance: u64) {
        let (positions, key, until) = (positions.clone(), key.clone(), Instant::now() + TIMEOUT);
        let check = async move {
            // The nearest voter's state may be as outdated as this server's.
            let current = positions.find_confirmed(&key, until).await.ok()?;
            Some(current.map_or(SubscriptionChange::Deleted(instance), |current| {
                SubscriptionChange::Updated(Box::new(current))
            }))
        };
        self.request = Some(InFlight::new(0, check));
    }

    /// Resolves with the subscription's current state, or `None` if the check failed. Pending while no check is in
    /// flight. Cancel safe.
    pub(super) async fn result(&mut self) -> Option<SubscriptionChange> {
        let (_, current) = finished(&mut self.request).await;
        self.postpone();
        current
    }
}
