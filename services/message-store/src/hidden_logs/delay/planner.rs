//! The part of a scheduler that keeps the index current and proposes rounds. A replica that is not first in line only
//! watches the state, and takes over when nothing gets an ID.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_ordering::store::ReleaseFailover;
use trunkline_types::limits::RELEASES_PENDING_MAX;
use trunkline_types::releases::{DueKey, Releases};
use trunkline_types::{MessageId, NodeId};

use crate::hidden_logs::copies::CopyError;
use crate::hidden_logs::delay::context::{DelayLog, properties_of};
use crate::hidden_logs::delay::index::DelayIndex;
use crate::hidden_logs::delay::voters::SYNC_INTERVAL;

/// The minimum time between two steps. It limits the rounds and the index writes of one topic.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How often a scheduler with waiting messages reads the group's state at least, to notice cancellations.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a store leaves a delay log to the other replicas after one of its copies has failed.
const DEMOTED_FOR: Duration = Duration::from_secs(30);

/// Runs until the scheduler is stopped. `readable_end` is the first ID of the log that this store cannot read.
pub(super) async fn run(log: &DelayLog, readable_end: watch::Receiver<MessageId>) -> Infallible {
    let index = loop {
        match load(log).await {
            Ok(index) => break index,
            Err(error) => tracing::debug!(topic = %log.id.base(), %error, "failed to start a scheduler"),
        }
        sleep(SYNC_INTERVAL).await;
    };
    let refresh_at = Instant::now() + REFRESH_INTERVAL;
    let mut planner = Planner { log, index, readable_end, stall: None, takes_over: false, refresh_at };
    loop {
        let started = Instant::now();
        if let Err(error) = planner.step().await {
            tracing::debug!(topic = %log.id.base(), %error, "failed to release delayed messages");
            sleep(RETRY_DELAY).await;
            // The leader may have changed. If this call fails too, so does the next step.
            let _ = log.refresh().await;
        }
        sleep_until(started + STEP_INTERVAL).await;
    }
}

async fn load(log: &DelayLog) -> Result<DelayIndex<'_>, CopyError> {
    log.refresh().await?;
    DelayIndex::load(log).await
}

/// A period in which messages are due and none gets an ID, or in which the rounds overlook a due message.
#[derive(Clone, Copy)]
struct Stall {
    /// The value of [`Releases::copied`] at `since`.
    copied: u64,
    /// The first message that was due at `since`.
    first_due: Option<MessageId>,
    since: Instant,
    /// The commit time at `since`.
    since_ms: u64,
}

impl Stall {
    fn continues(&self, releases: &Releases) -> bool {
        // An owner that cannot index new messages may still be releasing older ones.
        releases.copied == self.copied || self.first_due.is_some_and(|id| id >= releases.end())
    }
}

struct Planner<'a> {
    log: &'a DelayLog,
    index: DelayIndex<'a>,
    readable_end: watch::Receiver<MessageId>,
    /// `None` while nothing is due or pending.
    stall: Option<Stall>,
    /// The previous step has decided that this store takes over.
    takes_over: bool,
    /// When the group's state must be read again.
    refresh_at: Instant,
}

impl Planner<'_> {
    /// Proposes one round, or waits until there may be something to propose.
    async fn step(&mut self) -> Result<(), CopyError> {
        let (log, takes_over) = (self.log, std::mem::take(&mut self.takes_over));
        let end = *self.readable_end.borrow_and_update();
        if let Err(error) = self.index.extend(end).await {
            // The messages before an unreadable one can still be released.
            tracing::debug!(topic = %log.id.base(), %error, "failed to index delayed messages");
        }
        let mut progress = log.progress.subscribe();
        let releases = log.releases();
        let next = self.index.first_waiting(&releases).await?;
        let next_due_ms = next.map(|key| key.due_ms);
        let now_ms = log.context.voters.now_ms(log.id);
        let is_due = next_due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        let Some(stall) = self.track_stall(&releases, next, now_ms) else {
            self.wait(next_due_ms).await;
            return Ok(());
        };
        let (rank, is_first) = self.rank(releases.owner);
        if !is_first && !takes_over {
            return self.stand_by(rank, stall).await;
        }
        let has_room = releases.pending.len() < RELEASES_PENDING_MAX;
        let may_copy_all = releases.pending.is_empty() || releases.released() <= progress.borrow().copy_until;
        if (is_due && has_room) || !may_copy_all {
            return match self.index.next_round(&releases, now_ms).await? {
                Some(round) => log.propose(&round).await,
                None => self.stand_by(rank, stall).await,
            };
        }
        // The copier reports its result within its timeout.
        tokio::select! {
            biased;
            _ = progress.changed() => {}
            () = self.wait(next_due_ms.filter(|_| has_room)) => {}
        }
        Ok(())
    }

    /// Updates and returns the current stall, and publishes since when a message has been due.
    fn track_stall(&mut self, releases: &Releases, next: Option<DueKey>, now_ms: u64) -> Option<Stall> {
        let first_due = next.filter(|key| key.due_ms <= now_ms).map(|key| key.id);
        let is_busy = !releases.pending.is_empty() || first_due.is_some();
        let new = Stall { copied: releases.copied, first_due, since: Instant::now(), since_ms: now_ms };
        self.stall = is_busy.then(|| self.stall.filter(|stall| stall.continues(releases)).unwrap_or(new));
        let due_ms =
            next.map(|key| key.due_ms).into_iter().chain(self.stall.map(|stall| stall.since_ms)).min();
        // Only the gauge reads this field, so no task is woken.
        self.log.progress.send_if_modified(|progress| {
            progress.due_ms = due_ms;
            false
        });
        self.stall
    }

    /// Returns this store's rank among the replicas, and whether it acts without waiting for `owner`.
    fn rank(&self, owner: NodeId) -> (usize, bool) {
        let ctx = &self.log.context.rpc.ctx;
        let (rank, replicas) = self.log.context.voters.rank(self.log.id);
        if self.log.progress.borrow().failed_at.is_some_and(|at| at.elapsed() < DEMOTED_FOR) {
            return (replicas, false);
        }
        let is_nearby =
            ctx.map().member(owner).is_some_and(|owner| owner.datacenter == ctx.identity.datacenter);
        (rank, owner == ctx.identity.node || (rank == 0 && !is_nearby))
    }

    /// Gives the other replicas time, and then decides whether this store takes over.
    async fn stand_by(&mut self, rank: usize, stall: Stall) -> Result<(), CopyError> {
        let (log, ctx) = (self.log, &self.log.context.rpc.ctx);
        let failover = ReleaseFailover {
            rank: u32::try_from(rank).unwrap_or(1),
            round_trip: ctx.map().round_trip_worst(),
        };
        sleep(failover.patience()).await;
        log.refresh().await?;
        let releases = log.releases();
        if !stall.continues(&releases) {
            return Ok(());
        }
        let owner_idle = log.context.voters.idle_time(releases.owner);
        let takes_over =
            |pending_bytes| failover.takes_over(stall.since.elapsed(), pending_bytes, owner_idle);
        self.takes_over = match releases.pending.front() {
            None => takes_over(None),
            // The first check avoids the read while the owner works through a backlog.
            Some(&id) => takes_over(Some(0)) && takes_over(Some(large_bytes(log, id).await)),
        };
        Ok(())
    }

    /// Waits until the log has new messages, or until the commit time `due_ms`.
    async fn wait(&mut self, due_ms: Option<u64>) {
        let (log, is_behind) = (self.log, self.index.end() < *self.readable_end.borrow());
        tokio::select! {
            biased;
            Ok(()) = self.readable_end.changed() => {}
            () = wait_until(log, due_ms, &mut self.refresh_at) => {}
            () = sleep(SYNC_INTERVAL), if is_behind => {}
        }
    }
}

/// Waits until the commit time `due_ms`, or forever without one. Follows jumps of that time. Also returns after a new
/// round or a cancellation of all messages.
async fn wait_until(log: &DelayLog, due_ms: Option<u64>, refresh_at: &mut Instant) {
    let (Some(due_ms), voters) = (due_ms, &log.context.voters) else { return pending().await };
    let round = || log.progress.borrow().releases.round;
    let first_round = round();
    loop {
        let remaining = Duration::from_millis(due_ms.saturating_sub(voters.now_ms(log.id)));
        if remaining.is_zero() || round() != first_round {
            return;
        }
        if voters.claim_sync(log.id) || *refresh_at <= Instant::now() {
            *refresh_at = Instant::now() + REFRESH_INTERVAL;
            // A voter that does not respond must not delay the message. The estimate then continues.
            let _ = tokio::time::timeout(remaining, log.refresh()).await;
        } else {
            sleep(remaining.min(SYNC_INTERVAL)).await;
        }
    }
}

/// Returns the size of a message's large payload, or 0 if it has none or cannot be read.
async fn large_bytes(log: &DelayLog, id: MessageId) -> u64 {
    let response = log.read(id, 1, 1).await.unwrap_or_default();
    let run = response.batches.first().and_then(|selected| properties_of(selected).pop());
    run.and_then(|(_, properties)| properties.large).map_or(0, |large| large.bytes)
}

#[cfg(test)]
mod tests {
    use trunkline_types::releases::Cutoff;

    use super::*;

    #[tokio::test]
    async fn stall_continues_while_the_owner_overlooks_a_due_message() {
        let stall = Stall { copied: 3, first_due: Some(MessageId(10)), since: Instant::now(), since_ms: 0 };
        // The number of copied messages, and the end of the owner's index.
        for (copied, end, continues) in [(3, 11, true), (4, 11, false), (4, 10, true)] {
            let cutoffs = vec![Cutoff { end: MessageId(end), last: DueKey::default() }];
            assert_eq!(stall.continues(&Releases { copied, cutoffs, ..Releases::default() }), continues);
        }
    }
}
