//! Rewrites a partition's first object without its trimmed messages, so that a pass deletes them within the erasure deadline.
//!
//! | step | share of the deadline, at most |
//! |---|---|
//! | A store notices the trim. | 1/64 |
//! | More trims accumulate. If the whole object is about to expire, the store waits for that. | 1/4, or 1/2 |
//! | A later replica notices that the earlier ones have not rewritten the object. | 1/8 |
//! | The next pass deletes the old object. | 1/4 |
//!
//! The times are kept only in memory. After a restart, a store assumes that the trims have accumulated long enough.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::TopicId;
use trunkline_types::archive::{ArchivedObject, ObjectDigest};

use super::metrics::{SweepMetrics, set_seconds};
use super::view::{self, Events};
use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::archive::group::{self, Upload};
use crate::archive::turns::Place;
use crate::archive::upload::write_object;
use crate::mailbox::sweep::ArchivedPartition;

const SCANS_PER_DEADLINE: u32 = 64;
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(250);
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The number of replicas that get a turn of their own, one scan interval after the other.
const RANKS_MAX: u32 = 6;
/// How often one scan repeats a rewrite whose serial an upload has taken.
const ATTEMPTS_MAX: usize = 3;

/// A first object that has trimmed messages.
#[derive(Clone, Copy, Debug)]
struct Trimmed {
    /// An upper bound on the time since its first message was trimmed.
    age: Duration,
    /// The wall-clock time at which its last message reaches the retention age.
    expires_at_ms: Option<u64>,
}

impl Trimmed {
    /// Returns whether the replica with this `rank` must rewrite the object now.
    fn is_due(&self, deadline: Duration, rank: u32, now_ms: u64) -> bool {
        let turn = deadline / SCANS_PER_DEADLINE * (1 + rank.min(RANKS_MAX));
        // Retention may wait for acknowledgements, so an object that is overdue is rewritten.
        let expires_in_time = self.expires_at_ms.is_some_and(|at_ms| {
            let left = Duration::from_millis(at_ms.saturating_sub(now_ms));
            let overdue = Duration::from_millis(now_ms.saturating_sub(at_ms));
            self.age.saturating_add(left) <= deadline / 2 + overdue && overdue < turn
        });
        self.age >= deadline / 4 + turn - deadline / SCANS_PER_DEADLINE && !expires_in_time
    }
}

/// The first objects that the scans have found partly trimmed.
#[derive(Debug, Default)]
struct TrimmedObjects {
    scanned_at: Option<Instant>,
    /// Each with its age at `scanned_at`.
    ages: BTreeMap<TopicId, (ObjectDigest, Duration)>,
}

impl TrimmedObjects {
    /// Returns those of `partitions` whose first object is partly trimmed.
    fn scan(
        &mut self,
        partitions: &[ArchivedPartition],
        deadline: Duration,
        now: Instant,
    ) -> Vec<(TopicId, Trimmed)> {
        let elapsed = self.scanned_at.replace(now).map_or(deadline / 4, |before| now - before);
        let (before, mut found) = (std::mem::take(&mut self.ages), Vec::new());
        for partition in partitions {
            let Some(object) = partition.first_object.filter(|object| object.first < partition.earliest)
            else {
                continue;
            };
            let known = before.get(&partition.topic).filter(|(digest, _)| *digest == object.digest);
            let age = known.map_or(Duration::ZERO, |(_, age)| *age) + elapsed;
            self.ages.insert(partition.topic, (object.digest, age));
            found.push((
                partition.topic,
                Trimmed { age, expires_at_ms: expires_at_ms(&object, partition.expiry_age) },
            ));
        }
        found
    }
}

fn expires_at_ms(object: &ArchivedObject, expiry_age: Option<Duration>) -> Option<u64> {
    object.commit_time_max_ms.checked_add(u64::try_from(expiry_age?.as_millis()).ok()?)
}

/// Scans the partitions of one worker, and rewrites the objects that are due.
pub(super) async fn run(context: Arc<ArchiveContext>, metrics: SweepMetrics) {
    let (rpc, mut objects) = (&context.rpc, TrimmedObjects::default());
    context.until_archiving().await;
    let deadline = rpc.locations.erasure_deadline();
    let interval = (deadline / SCANS_PER_DEADLINE).clamp(SCAN_INTERVAL_MIN, SCAN_INTERVAL_MAX);
    // The first scan waits only until the store has its peers, so that frequent restarts do not prevent it.
    let mut pause = interval.min(context.options.takeover_delay / 10);
    loop {
        sleep(pause).await;
        pause = (pause * 2).clamp(SCAN_INTERVAL_MIN, interval);
        let Ok(partitions) = view::archived_partitions(rpc).await else { return };
        let mut trimmed = objects.scan(&partitions, deadline, Instant::now());
        trimmed.sort_by_key(|(_, object)| std::cmp::Reverse(object.age));
        set_seconds(&metrics.trimmed_age, trimmed.first().map_or(Duration::ZERO, |(_, object)| object.age));
        for (topic, object) in trimmed {
            let Some(place) = Place::of(&rpc.ctx.map(), topic, rpc.ctx.identity.node) else { continue };
            if !object.is_due(deadline, place.rank, rpc.ctx.process.wall_clock_ms()) {
                continue;
            }
            match Box::pin(rewrite(&context, topic, objects.ages[&topic].0)).await {
                Ok(is_rewritten) => _ = metrics.rewritten.inc_by(is_rewritten.into()),
                Err(error) => {
                    tracing::debug!(%error, %topic, "failed to erase trimmed messages from the archive")
                }
            }
        }
    }
}

/// Replaces the partition's first object if it still has this `digest`. Returns whether this call has done so.
async fn rewrite(
    context: &ArchiveContext,
    topic: TopicId,
    digest: ObjectDigest,
) -> Result<bool, UploadError> {
    for _ in 0..ATTEMPTS_MAX {
        let state = group::ask(context, topic).await?.state;
        let mut view = view::of_bucket(&context.rpc, topic.bucket(), [topic].into(), Events::Staged).await?;
        let row = view.archives.remove(&topic).and_then(|archive| archive.object_of(state.first()?).copied());
        let Some(row) = row.filter(|row| row.digest == digest) else { break };
        let written = write_object(context, topic, state.next_serial, state.earliest..row.end).await?;
        let answer = group::propose(context, topic, &Upload { replaces_first: true, ..written }).await?;
        if answer.committed {
            return Ok(true);
        }
        if answer.state.next_serial == state.next_serial {
            return Err(UploadError::Refused);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use trunkline_types::MessageId;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(64);
    const NOW_S: u64 = 1_000;

    fn is_due(age_s: u64, expires_at_s: Option<u64>, rank: u32) -> bool {
        let object =
            Trimmed { age: Duration::from_secs(age_s), expires_at_ms: expires_at_s.map(|at| at * 1_000) };
        object.is_due(DEADLINE, rank, NOW_S * 1_000)
    }

    #[test]
    fn object_is_due_after_a_quarter_of_the_deadline_and_later_for_later_replicas() {
        assert_eq!([15, 16].map(|age| is_due(age, None, 0)), [false, true]);
        assert_eq!([17, 18].map(|age| is_due(age, None, 2)), [false, true]);
        assert!(is_due(22, None, 99));
    }

    #[test]
    fn object_that_expires_within_half_of_the_deadline_is_not_rewritten() {
        assert!(!is_due(16, Some(NOW_S + 16), 0));
        assert!(!is_due(32, Some(NOW_S), 0));
        assert!(is_due(16, Some(NOW_S + 17), 0));
    }

    #[test]
    fn object_that_has_not_expired_on_time_is_rewritten() {
        assert!(is_due(16, Some(NOW_S - 1), 0));
    }

    #[test]
    fn age_counts_from_the_scan_before_the_trim_and_is_assumed_after_a_restart() {
        let partition = |topic, digest, earliest| ArchivedPartition {
            topic: TopicId(topic),
            earliest: MessageId(earliest),
            first_object: Some(ArchivedObject {
                first: MessageId(1),
                end: MessageId(9),
                digest: ObjectDigest([digest; 16]),
                ..ArchivedObject::default()
            }),
            expiry_age: None,
        };
        let (mut objects, start) = (TrimmedObjects::default(), Instant::now());
        let mut ages = |at_s, partitions: [ArchivedPartition; 2]| {
            let found = objects.scan(&partitions, DEADLINE, start + Duration::from_secs(at_s));
            Vec::from_iter(found.iter().map(|(topic, object)| (topic.0, object.age.as_secs())))
        };
        assert_eq!(ages(0, [partition(1, 0, 5), partition(2, 0, 1)]), [(1, 16)]);
        assert_eq!(ages(2, [partition(1, 0, 6), partition(2, 0, 5)]), [(1, 18), (2, 2)]);
        assert_eq!(ages(3, [partition(1, 7, 6), partition(2, 0, 5)]), [(1, 1), (2, 3)]);
    }
}
