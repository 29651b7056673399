//! How a dispatcher learns of a seek, an update or a deletion.
//!
//! The server that made the change notifies the dispatcher, and the voters' change feed does too. If both fail, the
//! dispatcher finds out from its next commit, its next read, or a periodic check.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::dispatcher::Event;
use trunkline_wire::internal::StoredSubscription;

use super::Worker;
use crate::change::{Bearing, Change};
use crate::lease::{dead_letter_topic, lease};
use crate::routes::Route;
use crate::under_way::UnderWay;

/// A worker that receives calls checks its ownership if no commit has confirmed it for this long.
const LOOK_AFTER: Duration = Duration::from_secs(20);
/// How long after a call the ownership check waits for that call's commit. The commit confirms ownership too,
/// so a subscription that is popped once a minute needs no linearizable read each time.
const COMMITTED_AFTER: Duration = Duration::from_secs(1);
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long cached messages are delivered without evidence that the topic still exists.
const UNHEARD_MAX: Duration = Duration::from_secs(5);
/// Maximum time for which calls wait while the worker reads a changed subscription.
const REVALIDATE_TIMEOUT: Duration = Duration::from_secs(1);

impl Worker {
    /// Applies a change that the feed has reported. The worker delivers nothing in the meantime.
    pub(super) async fn revalidate(&mut self) {
        if self.tools.topics.is_known_deleted(self.key.topic) {
            return self.topic_is_deleted();
        }
        match self.tools.positions.find(&self.key, Instant::now() + REVALIDATE_TIMEOUT).await {
            Ok(Some(present)) => self.changed(Change::Is(Box::new(present))),
            Ok(None) => self.changed(Change::Deleted(self.tenure.instance)),
            Err(_) => self.look(),
        }
    }

    /// Applies a change. After a seek, deletion or takeover the worker ends, and its pending calls are routed
    /// again. New options take effect immediately if possible, and otherwise with the next dispatcher.
    pub(super) fn changed(&mut self, change: Change) {
        match (change.bearing_on(self.tenure), change) {
            (Bearing::Old, _) => {}
            (Bearing::Options, Change::Is(present)) if present.revision > self.revision => {
                self.configure(&present);
            }
            (Bearing::Options, _) => {}
            (Bearing::Over, Change::Is(present)) => {
                self.newer = Some(Route::from(*present));
                self.ended = true;
            }
            (Bearing::Over, Change::Deleted(_)) => self.ended = true,
        }
    }

    /// Applies new options. Releases the subscription if the state machine cannot adopt them while running.
    fn configure(&mut self, present: &StoredSubscription) {
        let policy = lease(&self.key, present).policy;
        if !self.dispatcher.configure(policy) {
            return self.step(Event::Release);
        }
        self.revision = present.revision;
        self.ack_deadline = Duration::from_millis(policy.ack_deadline_ms);
        self.dead_letter_topic = present.options.as_ref().and_then(dead_letter_topic);
    }

    /// Restarts the [`OWNERSHIP_CHECK_INTERVAL`] timer, after a successful commit or after an ownership
    /// check, even a failed one.
    pub(super) fn is_confirmed(&mut self) {
        self.confirmed = Instant::now();
        self.used = None;
    }

    /// Returns when the next ownership check is due, unless a commit succeeds first. Returns `None` if a
    /// check is in flight or there was no call since the last one.
    pub(super) fn look_at(&self) -> Option<Instant> {
        let used = self.used.filter(|_| self.look.is_none());
        used.map(|used| (used + COMMITTED_AFTER).max(self.confirmed + LOOK_AFTER))
    }

    pub(super) fn look_if_due(&mut self) {
        if self.look_at().is_some_and(|at| at <= Instant::now()) {
            self.look();
        }
    }

    /// Starts a linearizable read of the subscription.
    pub(super) fn look(&mut self) {
        let (positions, key, instance) =
            (self.tools.positions.clone(), self.key.clone(), self.tenure.instance);
        let until = Instant::now() + LOOK_TIMEOUT;
        let look = async move {
            // The nearest voter's state may be as outdated as this server's.
            let present = positions.confirmed(&key, until).await.ok()?;
            Some(present.map_or(Change::Deleted(instance), |present| Change::Is(Box::new(present))))
        };
        self.look = Some(UnderWay::new(0, look));
    }

    /// Handles the result of an ownership check. `result` is `None` if the check failed.
    pub(super) fn has_looked(&mut self, found: Option<Change>) {
        self.is_confirmed();
        if let Some(change) = found {
            self.changed(change);
        }
    }

    /// Starts a check for the topic's deletion if the worker has served only from its cache for
    /// [`DELETION_CHECK_INTERVAL`].
    pub(super) fn ask_if_due(&mut self) {
        let is_used = self.last_call > self.heard && self.dispatcher.held_bytes() > 0;
        let hears = self.read.is_some() || self.waiting_read.is_some() || self.asking.is_some();
        if !is_used || hears || self.heard.elapsed() < UNHEARD_MAX {
            return;
        }
        let (topics, id, until) = (self.tools.topics.clone(), self.key.topic, Instant::now() + LOOK_TIMEOUT);
        self.asking = Some(UnderWay::new(0, async move { topics.is_deleted(id, until).await }));
    }

    pub(super) fn has_asked(&mut self, deleted: bool) {
        self.heard = Instant::now();
        if deleted {
            self.topic_is_deleted();
        }
    }

    /// Ends the worker because its topic is deleted.
    pub(super) fn topic_is_deleted(&mut self) {
        self.tools.topics.forget(&self.topic);
        self.deleted = true;
        self.ended = true;
    }
}
