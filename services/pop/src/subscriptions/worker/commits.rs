//! Executes a dispatcher's commits at its position group.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use tracing::debug;
use trunkline_delivery::dispatcher::Event;

use super::context::Dispatched;
use super::in_flight::RetryDelay;
use crate::shared::positions::{CommitData, CommitResult};
use crate::shared::stores::memory::CachedMessage;

/// The batching interval from which background commits are less frequent.
const BUSY_INTERVAL_MIN: Duration = Duration::from_millis(8);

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
    pub(super) fn start(&mut self, of: &Dispatched, number: u64, mut progress: CommitData, is_urgent: bool) {
        if progress.counts.values().any(|counts| counts.delay.is_some()) {
            let now_ms = of.now_ms();
            let commit_time_ms = of.context.topics.client().estimated_commit_time(of.key.topic);
            for delay in progress.counts.values_mut().filter_map(|counts| counts.delay.as_mut()) {
                *delay = delay.to_commit_time(now_ms, commit_time_ms);
            }
        }
        let (positions, key, epoch) = (of.context.positions.clone(), of.key.clone(), of.epoch);
        let started_at = Instant::now();
        self.in_flight.push(Box::pin(async move {
            let result = positions.commit(&key, epoch, &progress, is_urgent).await;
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
