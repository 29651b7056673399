//! How a dispatcher learns of a seek, an update or a deletion.
//!
//! The server that made the change notifies the dispatcher, and the voters' change feed does too. If both fail, the
//! dispatcher finds out from its next commit, its next read, or a periodic check.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::Event;
use trunkline_wire::internal::StoredSubscription;

use super::Worker;
use crate::change::{ChangeEffect, SubscriptionChange};
use crate::in_flight::InFlight;
use crate::ownership::{dead_letter_topic, ownership};
use crate::routes::Route;

/// A worker that receives calls checks its ownership if no commit has confirmed it for this long.
const OWNERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// How long after a call the ownership check waits for that call's commit. The commit confirms ownership too,
/// so a subscription that is popped once a minute needs no linearizable read each time.
const COMMIT_GRACE: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long cached messages are delivered without evidence that the topic still exists.
const DELETION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which calls wait while the worker reads a changed subscription.
const REVALIDATE_TIMEOUT: Duration = Duration::from_secs(1);

impl Worker {
    /// Applies a change that the feed has reported. The worker delivers nothing in the meantime.
    pub(super) async fn revalidate(&mut self) {
        if self.context.topics.is_known_deleted(self.key.topic) {
            return self.on_topic_deleted();
        }
        match self.context.positions.find(&self.key, Instant::now() + REVALIDATE_TIMEOUT).await {
            Ok(Some(current)) => self.apply_change(SubscriptionChange::Updated(Box::new(current))),
            Ok(None) => self.apply_change(SubscriptionChange::Deleted(self.epoch.instance)),
            Err(_) => self.check_ownership(),
        }
    }

    /// Applies a change. After a seek, deletion or takeover the worker ends, and its pending calls are routed
    /// again. New options take effect immediately if possible, and otherwise with the next dispatcher.
    pub(super) fn apply_change(&mut self, change: SubscriptionChange) {
        match (change.effect_on(self.epoch), change) {
            (ChangeEffect::Outdated, _) => {}
            (ChangeEffect::StillOwner, SubscriptionChange::Updated(current))
                if current.revision > self.revision =>
            {
                self.configure(&current);
            }
            (ChangeEffect::StillOwner, _) => {}
            (ChangeEffect::OwnershipLost, SubscriptionChange::Updated(current)) => {
                self.newer_route = Some(Route::from(*current));
                self.ended = true;
            }
            (ChangeEffect::OwnershipLost, SubscriptionChange::Deleted(_)) => self.ended = true,
        }
    }

    /// Applies new options. Releases the subscription if the state machine cannot adopt them while running.
    fn configure(&mut self, current: &StoredSubscription) {
        let policy = ownership(&self.key, current).policy;
        if !self.dispatcher.configure(policy) {
            return self.step(Event::Release);
        }
        self.revision = current.revision;
        self.ack_deadline = Duration::from_millis(policy.ack_deadline_ms);
        self.dead_letter_topic = current.options.as_ref().and_then(dead_letter_topic);
    }

    /// Restarts the [`OWNERSHIP_CHECK_INTERVAL`] timer, after a successful commit or after an ownership
    /// check, even a failed one.
    pub(super) fn reset_ownership_timer(&mut self) {
        self.confirmed_at = Instant::now();
        self.first_call_at = None;
    }

    /// Returns when the next ownership check is due, unless a commit succeeds first. Returns `None` if a
    /// check is in flight or there was no call since the last one.
    pub(super) fn ownership_check_at(&self) -> Option<Instant> {
        let first_call_at = self.first_call_at.filter(|_| self.ownership_check.is_none());
        first_call_at.map(|first_call_at| {
            (first_call_at + COMMIT_GRACE).max(self.confirmed_at + OWNERSHIP_CHECK_INTERVAL)
        })
    }

    pub(super) fn check_ownership_if_due(&mut self) {
        if self.ownership_check_at().is_some_and(|at| at <= Instant::now()) {
            self.check_ownership();
        }
    }

    /// Starts a linearizable read of the subscription.
    pub(super) fn check_ownership(&mut self) {
        let (positions, key, instance) =
            (self.context.positions.clone(), self.key.clone(), self.epoch.instance);
        let until = Instant::now() + CHECK_TIMEOUT;
        let check = async move {
            // The nearest voter's state may be as outdated as this server's.
            let current = positions.find_confirmed(&key, until).await.ok()?;
            Some(current.map_or(SubscriptionChange::Deleted(instance), |current| {
                SubscriptionChange::Updated(Box::new(current))
            }))
        };
        self.ownership_check = Some(InFlight::new(0, check));
    }

    /// Handles the result of an ownership check. `result` is `None` if the check failed.
    pub(super) fn on_ownership_check(&mut self, result: Option<SubscriptionChange>) {
        self.reset_ownership_timer();
        if let Some(change) = result {
            self.apply_change(change);
        }
    }

    /// Starts a check for the topic's deletion if the worker has served only from its cache for
    /// [`DELETION_CHECK_INTERVAL`].
    pub(super) fn check_deletion_if_due(&mut self) {
        let is_used = self.last_call > self.topic_checked_at && self.dispatcher.cached_bytes() > 0;
        let has_request_in_flight =
            self.read.is_some() || self.long_poll.is_some() || self.deletion_check.is_some();
        if !is_used || has_request_in_flight || self.topic_checked_at.elapsed() < DELETION_CHECK_INTERVAL {
            return;
        }
        let (topics, id, until) =
            (self.context.topics.clone(), self.key.topic, Instant::now() + CHECK_TIMEOUT);
        self.deletion_check = Some(InFlight::new(0, async move { topics.is_deleted(id, until).await }));
    }

    pub(super) fn on_deletion_check(&mut self, deleted: bool) {
        self.topic_checked_at = Instant::now();
        if deleted {
            self.on_topic_deleted();
        }
    }

    /// Ends the worker because its topic is deleted.
    pub(super) fn on_topic_deleted(&mut self) {
        self.context.topics.evict(&self.topic);
        self.topic_deleted = true;
        self.ended = true;
    }
}
