//! Reads the commit times that the [policy](super::policy) needs, and decides when a scan must read them again.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::MessageId;

use crate::archive::policy::{Ages, Marks, Policy};
use crate::error::StoreError;
use crate::mailbox::input::{LocalPartition, ReadInput};
use crate::read::times::CommitTimes;
use crate::rpc_context::RpcContext;

/// The longest time for which ages are cached. It bounds the effect of a clock that jumps, and of estimated sizes.
const CACHED_MAX: Duration = Duration::from_secs(6 * 3_600);
/// The ages of a due partition are cached for the time that it has been due, divided by this number. A long backlog thus
/// causes few reads.
const DUE_DIVISOR: u32 = 4;

/// Waits until the commit times of all readable messages are on disk. A message without one would count as old.
pub(super) async fn flush(rpc: &RpcContext) -> Result<(), StoreError> {
    Ok(rpc.handle.request(|reply| ReadInput::Flush { reply }).await?)
}

/// Reads the ages of a partition whose state precedes a [`flush`].
pub(super) async fn read(
    rpc: &RpcContext,
    partition: &LocalPartition,
    policy: &Policy<'_>,
) -> Result<Ages, StoreError> {
    let _permit = rpc.acquire_disk_permit().await?;
    // Restored messages count as new, as they do for retention.
    let (times, marks) = (CommitTimes::new(&*rpc.storage, partition.topic, MessageId(0)), policy.marks());
    // A message that a wrong clock has dated in the future must not hold back the later ones.
    let time_of = |id| times.corrected_time_of(id, partition.ids.end);
    let mut commit_times = Marks {
        oldest: time_of(marks.oldest).await?,
        small_object: time_of(marks.small_object).await?,
        full_object: None,
        over_limit: None,
    };
    if let Some(id) = marks.full_object {
        commit_times.full_object = Some(time_of(id).await?);
    }
    if let Some(id) = marks.over_limit {
        commit_times.over_limit = Some(time_of(id).await?);
    }
    let aged_below = match policy.aged_until_ms(rpc.ctx.process.wall_clock_ms()) {
        Some(ms) if commit_times.oldest <= ms => times.first_at(ms + 1, partition.ids.clone()).await?,
        _ => partition.ids.start,
    };
    Ok(Ages { commit_times, aged_below })
}

/// The facts whose change makes cached ages useless. New messages and trims do not change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Basis {
    archived_below: MessageId,
    /// The policy's [`Policy::retention`].
    retention: (Option<u64>, Option<u64>),
    has_full_object: bool,
    is_over_limit: bool,
}

impl Basis {
    fn new(partition: &LocalPartition, policy: &Policy<'_>) -> Self {
        let marks = policy.marks();
        Self {
            archived_below: partition.archived_below(),
            retention: policy.retention(),
            has_full_object: marks.full_object.is_some(),
            is_over_limit: marks.over_limit.is_some(),
        }
    }
}

/// The ages of one partition, as an earlier scan has read them.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedAges {
    ages: Ages,
    basis: Basis,
    read_at: Instant,
    /// When more messages may be due because of their age.
    aging_at: Instant,
    /// Since when the partition has been due after every read.
    due_since: Option<Instant>,
}

impl CachedAges {
    /// Caches ages that have just been read. `earlier` is the entry that they replace.
    pub(super) fn new(
        partition: &LocalPartition,
        policy: &Policy<'_>,
        ages: Ages,
        earlier: Option<&Self>,
        now_ms: u64,
    ) -> Self {
        let (now, basis) = (Instant::now(), Basis::new(partition, policy));
        let wait =
            policy.next_aging_ms(&ages, now_ms).map_or(CACHED_MAX, |ms| Duration::from_millis(ms - now_ms));
        // With correct clocks, every message is old enough after this time.
        let wait = wait.min(policy.time_until_due_max());
        let is_due = policy.due(Some(&ages), MessageId::MAX, now_ms).is_some();
        let due_since =
            earlier.filter(|earlier| earlier.basis == basis).and_then(|earlier| earlier.due_since);
        let due_since = is_due.then(|| due_since.unwrap_or(now));
        Self { ages, basis, read_at: now, aging_at: now + wait.min(CACHED_MAX), due_since }
    }

    /// Returns the ages, unless the partition has changed too much.
    pub(super) fn get(&self, partition: &LocalPartition, policy: &Policy<'_>) -> Option<&Ages> {
        (self.basis == Basis::new(partition, policy)).then_some(&self.ages)
    }

    /// Returns whether to read the ages again.
    pub(super) fn is_stale(&self, partition: &LocalPartition, policy: &Policy<'_>, now_ms: u64) -> bool {
        let Some(ages) = self.get(partition, policy) else { return true };
        let cached_while_due =
            self.due_since.map_or(Duration::ZERO, |since| (self.read_at - since) / DUE_DIVISOR);
        let now = Instant::now();
        now >= self.aging_at
            || (now >= self.read_at + cached_while_due
                && policy.due(Some(ages), MessageId::MAX, now_ms).is_some())
    }

    pub(super) fn read_at(&self) -> Instant {
        self.read_at
    }
}
