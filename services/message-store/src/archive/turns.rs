//! Decides which due partition this replica uploads next.
//!
//! The replicas of a partition have an order, and each waits one *step* longer than the one before. They exchange no messages.
//! Instead, a replica takes the new objects of the others as a sign that those are working. A wrong decision only wastes an
//! upload, because the ordering group commits one per serial.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::ops::Bound;
use std::time::Duration;

use rustc_hash::FxBuildHasher;
use tokio::time::Instant;
use trunkline_placement::replicas;
use trunkline_types::{ClusterMap, MessageId, NodeId, TopicId, hash64};

/// While the disk is short, the step is `takeover-delay` divided by this number.
const SHORT_DISK_DIVISOR: u32 = 10;
/// A replica waits up to this many times as long for a partition, while the earlier replicas commit other partitions.
const BACKLOG_FACTOR: u32 = 4;
/// Each lost race doubles the step, up to this factor.
const PATIENCE_MAX: u32 = 8;
/// The step returns to normal after this many times `takeover-delay` without a lost race.
const PATIENCE_DELAYS: u32 = 64;
/// The pause after a partition's first failure. It doubles up to [`RETRY_DOUBLINGS_MAX`] times.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 4;
/// The pause is also at least this many times the duration of the failed attempt, up to `takeover-delay`.
const RETRY_COST_FACTOR: u32 = 10;

/// This store's place in the order of a partition's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) first: NodeId,
    /// The number of earlier replicas.
    pub(super) rank: u32,
}

impl Place {
    /// Returns the place of the store `me`, or `None` if it is no replica or its datacenter is declared lost.
    ///
    /// An upload goes to all datacenters, so no replica is nearer than another. The order rotates, which spreads the work.
    pub(super) fn of(map: &ClusterMap, topic: TopicId, me: NodeId) -> Option<Self> {
        let mut stores = replicas(map, topic.bucket());
        stores.retain(|store| map.datacenter(&store.datacenter).is_some_and(|datacenter| !datacenter.lost));
        let first = hash64(&topic.0.to_be_bytes()).checked_rem(stores.len() as u64)?;
        stores.rotate_left(usize::try_from(first).ok()?);
        let rank = stores.iter().position(|store| store.id == me)?;
        Some(Self { first: stores[0].id, rank: u32::try_from(rank).ok()? })
    }
}

/// The state of a partition in a scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) place: Place,
    /// The ID after its last object, or 0.
    pub(super) archived_below: MessageId,
    /// 0 if nothing is due.
    pub(super) due_bytes: u64,
}

/// The result of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This store's objects were committed up to this ID.
    Committed(MessageId),
    /// Another replica's objects were committed up to this ID, while this store wrote its own.
    Lost(MessageId),
    /// The partition was not due, or has changed meanwhile. The next scan decides again.
    Outdated,
    Failed,
}

/// The latest upload of a partition that this store has noticed.
#[derive(Clone, Copy, Debug)]
struct Commit {
    at: Instant,
    is_own: bool,
}

#[derive(Debug)]
struct Partition {
    observed: Observed,
    /// Since when the partition has been due in every scan.
    due_since: Option<Instant>,
    last_commit: Option<Commit>,
    /// Set while this store has its turn.
    started_at: Option<Instant>,
    /// The number of consecutive failures, and the end of the pause after the last one.
    failures: u32,
    retry_at: Instant,
}

/// The turns of one worker's partitions.
#[derive(Debug)]
pub(super) struct Turns {
    me: NodeId,
    takeover_delay: Duration,
    /// The step, before the factor for lost races.
    step: Duration,
    /// That factor, and when it has last grown.
    patience: Option<(u32, Instant)>,
    partitions: BTreeMap<TopicId, Partition>,
    /// When another replica has last committed any partition in which this store has that place.
    others_worked_at: BTreeMap<Place, Instant>,
}

impl Turns {
    pub(super) fn new(me: NodeId, takeover_delay: Duration) -> Self {
        let (partitions, others_worked_at) = Default::default();
        Self { me, takeover_delay, step: takeover_delay, patience: None, partitions, others_worked_at }
    }

    /// Adapts the step. `scan_time` is the time between two scans of a partition, by which a replica can notice it late.
    pub(super) fn set_conditions(&mut self, is_disk_short: bool, scan_time: Duration) {
        let divisor = if is_disk_short { SHORT_DISK_DIVISOR } else { 1 };
        self.step = self.takeover_delay / divisor + scan_time * 2;
    }

    /// Returns the time after which an upload starts no further object, so that the other replicas notice its commit in time.
    pub(super) fn upload_time_max(takeover_delay: Duration) -> Duration {
        takeover_delay / SHORT_DISK_DIVISOR / 2
    }

    /// Adds or updates the partitions of a scan, and removes the others in the range `ids`.
    pub(super) fn observe(
        &mut self,
        ids: (Bound<TopicId>, Bound<TopicId>),
        scanned: &BTreeMap<TopicId, Observed>,
        now: Instant,
    ) {
        let is_gone = |topic: &TopicId, partition: &mut Partition| {
            partition.started_at.is_none() && !scanned.contains_key(topic)
        };
        self.partitions.extract_if(ids, is_gone).for_each(drop);
        for (&topic, &observed) in scanned {
            let partition = self.partitions.entry(topic).or_insert(Partition {
                observed,
                due_since: None,
                last_commit: None,
                started_at: None,
                failures: 0,
                retry_at: now,
            });
            // The result of the running turn shows whose objects are new.
            if partition.started_at.is_some() {
                continue;
            }
            let known_below = partition.observed.archived_below;
            if observed.archived_below > known_below {
                partition.last_commit = Some(Commit { at: now, is_own: false });
                self.others_worked_at.insert(observed.place, now);
            }
            partition.observed =
                Observed { archived_below: observed.archived_below.max(known_below), ..observed };
            if observed.due_bytes > 0 {
                partition.due_since.get_or_insert(now);
            } else {
                (partition.due_since, partition.failures) = (None, 0);
            }
        }
    }

    /// Starts the turn of the most urgent partition, if any is this store's to upload. The caller must [finish](Self::finish) it.
    pub(super) fn start(&mut self, now: Instant) -> Option<TopicId> {
        let ready = self.partitions.iter().filter(|(_, partition)| self.is_ready(partition, now));
        // Partitions that keep failing must not hold up the others.
        let urgency = |(topic, partition): &(&TopicId, &Partition)| {
            (std::cmp::Reverse(partition.failures), self.weight(**topic, &partition.observed))
        };
        let topic = *ready.max_by_key(urgency)?.0;
        self.partitions.get_mut(&topic)?.started_at = Some(now);
        Some(topic)
    }

    /// Ends the turn of `topic`.
    pub(super) fn finish(&mut self, topic: TopicId, outcome: Outcome, now: Instant) {
        let patience = self.patience(now);
        let partition = self.partitions.get_mut(&topic).expect("a partition stays during its turn");
        let started_at = partition.started_at.take().expect("the turn has started");
        match outcome {
            Outcome::Committed(below) | Outcome::Lost(below) => {
                let is_own = outcome == Outcome::Committed(below);
                partition.observed.archived_below = below;
                partition.last_commit = Some(Commit { at: now, is_own });
                partition.failures = 0;
                // Uploads that have run at the same time count once.
                if !is_own && self.patience.is_none_or(|(_, grown_at)| grown_at <= started_at) {
                    self.patience = Some(((patience * 2).min(PATIENCE_MAX), now));
                }
            }
            Outcome::Outdated => partition.observed.due_bytes = 0,
            Outcome::Failed => {
                let by_count = RETRY_DELAY * (1 << partition.failures.min(RETRY_DOUBLINGS_MAX));
                let by_cost = ((now - started_at) * RETRY_COST_FACTOR).min(self.takeover_delay);
                partition.retry_at = now + by_count.max(by_cost);
                partition.failures = partition.failures.saturating_add(1);
            }
        }
    }

    fn is_ready(&self, partition: &Partition, now: Instant) -> bool {
        let is_free = partition.started_at.is_none() && now >= partition.retry_at;
        let Some(due_since) = partition.due_since.filter(|_| is_free && partition.observed.due_bytes > 0)
        else {
            return false;
        };
        let (place, step) = (partition.observed.place, self.step * self.patience(now));
        let other_commit_at = match partition.last_commit {
            // The replica that has taken over continues, as long as the first one still leaves the partition to it.
            Some(commit) if commit.is_own && now < commit.at + self.step / 2 => return true,
            Some(commit) if !commit.is_own => Some(commit.at),
            Some(_) | None => None,
        };
        if place.rank == 0 {
            return other_commit_at.is_none_or(|at| now >= at + step * 3 / 4);
        }
        let (wait, idle_since) =
            (step * place.rank, other_commit_at.map_or(due_since, |at| at.max(due_since)));
        let are_others_working = self.others_worked_at.get(&place).is_some_and(|at| now < *at + wait);
        now >= idle_since + if are_others_working { wait * BACKLOG_FACTOR } else { wait }
    }

    fn patience(&self, now: Instant) -> u32 {
        let recent =
            self.patience.filter(|(_, grown_at)| now < *grown_at + self.takeover_delay * PATIENCE_DELAYS);
        recent.map_or(1, |(factor, _)| factor)
    }

    /// Large partitions come first. Those of other replicas count with a share of up to a half, which differs from store to
    /// store. Replicas that work on one backlog therefore rarely select the same partition.
    fn weight(&self, topic: TopicId, observed: &Observed) -> u128 {
        let share =
            if observed.place.rank == 0 { 512 } else { 1 + (FxBuildHasher.hash_one((self.me, topic)) >> 56) };
        u128::from(observed.due_bytes) * u128::from(share)
    }
}
