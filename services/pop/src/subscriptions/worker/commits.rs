//! Executes a dispatcher's commits at its position group.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::Event;
use trunkline_position::idle::renewal_interval_ms;
use trunkline_wire::internal::StoredSubscription;

use super::context::{Dispatched, RetryDelay};
use crate::positions::{CommitData, CommitResult, Urgency};
use crate::stores::memory::CachedMessage;

/// The batching interval from which background commits are less frequent.
const BUSY_INTERVAL_MIN: Duration = Duration::from_millis(8);
/// The shortest interval between renewals. The position group's grace period covers it.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// Returns whether the server is so busy that background commits should wait longer.
pub(super) fn is_server_busy(of: &Dispatched) -> bool {
    of.context.ctx.batching.interval() >= BUSY_INTERVAL_MIN
}

/// A commit that has completed.
pub(super) struct FinishedCommit {
    /// The event that reports the result to the state machine.
    pub(super) event: Event<CachedMessage>,
    pub(super) result: CommitResult,
    pub(super) took: Duration,
}

/// The commits that one dispatcher has in flight.
pub(super) struct Commits {
    /// Each resolves with its number, its duration and its result.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, Duration, CommitResult)>>,
    retry: RetryDelay,
}

impl Commits {
    pub(super) fn new() -> Self {
        Self { in_flight: FuturesUnordered::new(), retry: RetryDelay::new() }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Starts commit `number`. The delays in `progress` are on the state machine's clock.
    pub(super) fn start(&mut self, of: &Dispatched, number: u64, mut progress: CommitData, urgency: Urgency) {
        if progress.counts.values().any(|counts| counts.delay.is_some()) {
            let now_ms = of.now_ms();
            let commit_time_ms = of.context.topics.client().estimated_commit_time(of.key.topic);
            for delay in progress.counts.values_mut().filter_map(|counts| counts.delay.as_mut()) {
                *delay = delay.to_commit_time(now_ms, commit_time_ms);
            }
        }
        let (positions, key, epoch) = (of.context.positions.clone(), of.key.clone(), of.epoch);
        let started_at = urgency.linger_end().unwrap_or_else(Instant::now);
        self.in_flight.push(Box::pin(async move {
            let result = positions.commit(&key, epoch, &progress, urgency).await;
            (number, started_at.elapsed(), result)
        }));
    }

    /// Waits until a commit completes. Returns `None` if none is in flight. Cancel safe.
    pub(super) async fn next(&mut self, of: &Dispatched) -> Option<FinishedCommit> {
        let (number, took, result) = self.in_flight.next().await?;
        let (outcome, event) = match &result {
            CommitResult::Committed { .. } => {
                self.retry.reset();
                ("committed", Event::Committed { number })
            }
            CommitResult::Rejected(_) => ("rejected", Event::CommitRejected { number }),
            CommitResult::Failed(error) => {
                debug!(topic = %of.key.topic, %error, "commit failed, retrying");
                // Commits in flight together usually fail together. The retry waits for all of their results, so only
                // the last one counts for the backoff.
                let retry_ms = if self.is_idle() { self.retry.next_ms(&of.context.ctx.process) } else { 0 };
                ("failed", Event::CommitFailed { number, retry_ms })
            }
        };
        of.context.metrics.record_commit(outcome, took);
        Some(FinishedCommit { event, result, took })
    }
}

/// Keeps a subscription with the option `delete_after_idle` from being deleted while it has clients.
///
/// Every commit shows the position group that the subscription is in use. If calls cause no commit, this asks
/// for an empty one. See [`trunkline_position::idle`].
pub(super) struct Renewal {
    /// `None` if the subscription is never deleted.
    interval: Option<Duration>,
    /// The start of the last successful commit, or the time of the acquisition.
    renewed_at: Instant,
    has_reported_holding: bool,
}

impl Renewal {
    pub(super) fn new(acquired: &StoredSubscription) -> Self {
        Self {
            interval: renewal_interval(acquired),
            renewed_at: Instant::now(),
            has_reported_holding: acquired.holds_messages,
        }
    }

    /// Adopts updated options.
    pub(super) fn configure(&mut self, current: &StoredSubscription) {
        self.interval = renewal_interval(current);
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

fn renewal_interval(subscription: &StoredSubscription) -> Option<Duration> {
    let limit = subscription.options.as_ref()?.idle_limit()?;
    let limit_ms = u64::try_from(limit.as_millis()).ok()?;
    Some(Duration::from_millis(renewal_interval_ms(limit_ms)).max(RENEWAL_INTERVAL_MIN))
}
