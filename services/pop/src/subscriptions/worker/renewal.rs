//! Keeps a subscription with the option `delete_after_idle` from being deleted while it has clients.
//!
//! Every commit shows the position group that the subscription is in use. If calls cause no commit, this module asks
//! for an empty one. See [`trunkline_delivery::position::idle`].

use std::time::Duration;

use tokio::time::Instant;
use trunkline_delivery::position::idle::renewal_interval_ms;
use trunkline_wire::internal::StoredSubscription;

/// Decides when the use of a subscription must be committed.
pub(super) struct Renewal {
    /// `None` if the subscription is never deleted.
    interval: Option<Duration>,
    /// The start of the last successful commit, or the time of the acquisition.
    renewed_at: Instant,
    has_reported_holding: bool,
}

/// The shortest interval. The position group's grace period covers it.
const INTERVAL_MIN: Duration = Duration::from_secs(2);

impl Renewal {
    pub(super) fn new(acquired: &StoredSubscription) -> Self {
        Self {
            interval: interval(acquired),
            renewed_at: Instant::now(),
            has_reported_holding: acquired.holds_messages,
        }
    }

    /// Adopts updated options.
    pub(super) fn configure(&mut self, current: &StoredSubscription) {
        self.interval = interval(current);
    }

    /// Records the success of a commit that took `took`.
    pub(super) fn record_commit(&mut self, took: Duration) {
        self.renewed_at = self.renewed_at.max(Instant::now() - took);
    }

    /// Records whether the commit that starts now reports that a client holds a message.
    pub(super) fn record_holding(&mut self, holds_messages: bool) {
        self.has_reported_holding = holds_messages;
    }

    /// Returns whether the latest commit has reported a held message. Until another one corrects that, the position group
    /// adds the longest ack deadline to the idle time.
    pub(super) fn has_reported_holding(&self) -> bool {
        self.has_reported_holding
    }

    /// Returns the time from which a use of the subscription needs another commit, or `None` if it never does.
    pub(super) fn due(&self) -> Option<Instant> {
        self.interval.map(|interval| self.renewed_at + interval)
    }
}

fn interval(subscription: &StoredSubscription) -> Option<Duration> {
    let limit = subscription.options.as_ref()?.idle_limit()?;
    let limit_ms = u64::try_from(limit.as_millis()).ok()?;
    Some(Duration::from_millis(renewal_interval_ms(limit_ms)).max(INTERVAL_MIN))
}
