//! Decides which of a partition's messages are due for an upload.
//!
//! A message is *eligible* once it exceeds the topic's local retention by age or by size. A short disk lowers that age
//! to [`RECENT`], and on a nearly full one every message is eligible. Eligible messages are *due* once they fill an object. A smaller remainder is due after a wait, unless it is tiny.
//!
//! The sizes are estimates, and the times come from clocks. Neither affects what readers receive.

#[cfg(test)]
mod tests;

use std::time::Duration;

use trunkline_api::convert::duration::to_std;
use trunkline_api::v1::TopicOptions;
use trunkline_types::MessageId;

use crate::mailbox::input::LocalPartition;
use crate::options::ArchiveOptions;

/// A remainder waits for as long as the local retention, but at most for this time.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Messages below this age stay on a short disk until it is nearly full. Most reads are for them.
const RECENT: Duration = Duration::from_secs(600);
/// A size limit removes whole objects, so an object holds at most the limit divided by this number.
const OBJECTS_PER_LIMIT: u64 = 64;
/// An upload is worthwhile if the messages then stay for at least their local retention divided by this number.
const WORTHWHILE_DIVISOR: u32 = 4;
/// While the disk is short, the remainders of all partitions may take its free space divided by this number.
const REMAINDERS_DIVISOR: u64 = 4;

/// The state of a disk that is above `disk-fill-percent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShortDisk {
    /// The space that messages can still use.
    pub(super) free_bytes: u64,
    /// Whether that space is too small to keep the recent messages.
    pub(super) is_nearly_full: bool,
    /// The number of partitions on the disk.
    pub(super) partitions: u64,
}

/// A value for each of the messages whose commit times decide when a partition is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marks<T> {
    pub(super) oldest: T,
    /// The message that completes the smallest object.
    pub(super) small_object: T,
    /// The message that completes the first full object.
    pub(super) full_object: Option<T>,
    /// The message with which the partition has exceeded `local_retention_bytes`.
    pub(super) over_limit: Option<T>,
}

/// The ages of a partition's local messages, as they were read at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ages {
    /// In milliseconds since the Unix epoch. A restored message has the time of its restore.
    pub(super) commit_times: Marks<u64>,
    /// The first ID that was committed after [`Policy::aged_until_ms`].
    pub(super) aged_below: MessageId,
}

/// The messages that are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Due {
    /// The ID after the last eligible message. The objects can end earlier, or at the end of that message's batch.
    pub(super) below: MessageId,
    /// The number of objects to write, and the size of the messages in each.
    pub(super) objects: u64,
    pub(super) object_bytes: u64,
    /// The size of all those messages.
    pub(super) bytes: u64,
}

/// The rules for one partition in one state.
#[derive(Debug)]
pub(super) struct Policy<'a> {
    partition: &'a LocalPartition,
    /// The size of its local messages.
    total_bytes: u64,
    object_bytes: u64,
    object_bytes_min: u64,
    /// The local retention by age and by size. Each is `None` if its messages would expire soon after their upload.
    age_ms: Option<u64>,
    bytes_max: Option<u64>,
    /// How long a remainder waits.
    wait_ms: u64,
    /// Set while the disk is short: the size from which a remainder does not wait.
    urgent_bytes: Option<u64>,
    is_disk_nearly_full: bool,
}

impl<'a> Policy<'a> {
    /// Returns `None` if nothing can be due, whatever the ages of the messages.
    pub(super) fn new(
        settings: &ArchiveOptions,
        partition: &'a LocalPartition,
        disk: Option<ShortDisk>,
    ) -> Option<Self> {
        let (options, object_bytes_min) = (&partition.options, settings.object_bytes_min.0);
        let limit = Some(options.retention_bytes).filter(|limit| *limit > 0).unwrap_or(u64::MAX);
        let is_excluded = options.keep_local || options.is_compacted() || partition.has_compacted_part;
        if is_excluded || partition.sizes.bytes_in(partition.ids.clone()).min(limit) < object_bytes_min {
            return None;
        }
        let object_bytes = (limit / OBJECTS_PER_LIMIT).clamp(object_bytes_min, settings.object_bytes.0);
        let local_retention = options.local_retention_age_or_default();
        let age = if disk.is_some() { local_retention.min(RECENT) } else { local_retention };
        let outlives_age =
            longest_age(options).is_none_or(|longest| longest > age + age / WORTHWHILE_DIVISOR);
        let outlives_bytes = |bytes: &u64| {
            *bytes > 0
                && bytes.saturating_add(object_bytes.max(bytes / u64::from(WORTHWHILE_DIVISOR))) < limit
        };
        let share = |disk: ShortDisk| disk.free_bytes / REMAINDERS_DIVISOR / disk.partitions.max(1);
        let policy = Self {
            partition,
            total_bytes: partition.sizes.bytes_in(partition.ids.start..MessageId::MAX),
            object_bytes,
            object_bytes_min,
            age_ms: outlives_age.then(|| millis(age)),
            bytes_max: Some(options.local_retention_bytes).filter(outlives_bytes),
            wait_ms: millis(local_retention.min(WAIT_MAX)),
            urgent_bytes: disk.map(share),
            is_disk_nearly_full: disk.is_some_and(|disk| disk.is_nearly_full),
        };
        (policy.age_ms.is_some() || policy.bytes_max.is_some() || policy.is_disk_nearly_full)
            .then_some(policy)
    }

    /// Returns the messages whose commit times [`Ages`] must have.
    pub(super) fn marks(&self) -> Marks<MessageId> {
        let oldest = self.partition.ids.start;
        Marks {
            oldest,
            small_object: self.message_at(self.object_bytes_min - 1).unwrap_or(oldest),
            full_object: self.message_at(self.object_bytes - 1),
            over_limit: self.bytes_max.and_then(|bytes| self.message_at(bytes)),
        }
    }

    /// Returns the local retention in milliseconds and in bytes, as far as it applies.
    pub(super) fn retention(&self) -> (Option<u64>, Option<u64>) {
        (self.age_ms, self.bytes_max)
    }

    /// Returns the latest commit time of a message that is eligible by its age, or `None` if age does not count.
    pub(super) fn aged_until_ms(&self, now_ms: u64) -> Option<u64> {
        now_ms.checked_sub(self.age_ms?)
    }

    /// Returns what is due among the IDs below `permitted_below`. Without `ages`, it ignores the rules that need them.
    pub(super) fn due(&self, ages: Option<&Ages>, permitted_below: MessageId, now_ms: u64) -> Option<Due> {
        let ids = &self.partition.ids;
        let has_waited = ages.and_then(|ages| self.eligible_since_ms(&ages.commit_times));
        let has_waited = has_waited.is_some_and(|since_ms| now_ms >= since_ms.saturating_add(self.wait_ms));
        // At its size limit, a partition expires its oldest messages. They must be much older than the local retention.
        let counts_age = self.age_ms.is_some()
            && (has_waited || self.urgent_bytes.is_some() || !self.is_near_size_limit());
        let by_age = ages.filter(|_| counts_age).map(|ages| ages.aged_below);
        let by_size = self.bytes_max.and_then(|bytes| self.partition.sizes.start_of_last(bytes));
        let by_disk = self.is_disk_nearly_full.then_some(ids.end);
        let below = by_age.max(by_size).max(by_disk)?.min(ids.end).min(permitted_below);

        let eligible_bytes = self.partition.sizes.bytes_in(ids.start..below);
        let (full_objects, remainder) =
            (eligible_bytes / self.object_bytes, eligible_bytes % self.object_bytes);
        let is_urgent = self.urgent_bytes.is_some_and(|urgent| remainder >= urgent);
        let is_remainder_due = remainder >= self.object_bytes_min && (has_waited || is_urgent);
        let objects = full_objects + u64::from(is_remainder_due);
        let bytes = if is_remainder_due { eligible_bytes } else { eligible_bytes - remainder };
        (objects > 0).then_some(Due { below, objects, object_bytes: self.object_bytes, bytes })
    }

    /// Returns the next time after `now_ms` at which enough further messages may be old enough to be due.
    pub(super) fn next_aging_ms(&self, ages: &Ages, now_ms: u64) -> Option<u64> {
        let (times, age_ms) = (&ages.commit_times, self.age_ms?);
        let remainder_ms = times.small_object.max(times.oldest.saturating_add(self.wait_ms));
        let times = [Some(remainder_ms), times.full_object, self.urgent_bytes.map(|_| times.small_object)]
            .into_iter()
            .flatten();
        times.map(|ms| ms.saturating_add(age_ms)).filter(|ms| *ms > now_ms).min()
    }

    /// Returns the time after its commit by which a message is due because of its age, if there are enough.
    pub(super) fn time_until_due_max(&self) -> Duration {
        self.age_ms.map_or(Duration::MAX, |age_ms| Duration::from_millis(age_ms.saturating_add(self.wait_ms)))
    }

    /// Returns when the oldest message has become eligible, or will.
    fn eligible_since_ms(&self, times: &Marks<u64>) -> Option<u64> {
        let by_age = self.age_ms.map(|age_ms| times.oldest.saturating_add(age_ms));
        let by_disk = self.is_disk_nearly_full.then_some(times.oldest);
        [by_age, times.over_limit, by_disk].into_iter().flatten().min()
    }

    fn is_near_size_limit(&self) -> bool {
        let limit = self.partition.options.retention_bytes;
        limit > 0
            && self.total_bytes.saturating_add(self.total_bytes / u64::from(WORTHWHILE_DIVISOR)) >= limit
    }

    /// Returns the message that follows the first `bytes` of the local messages, unless there is none or it is held back.
    fn message_at(&self, bytes: u64) -> Option<MessageId> {
        let rest = self.total_bytes.checked_sub(bytes).filter(|rest| *rest > 0)?;
        let id = self.partition.sizes.start_of_last(rest)?.max(self.partition.ids.start);
        (id < self.partition.ids.end).then_some(id)
    }
}

/// Returns the age up to which the topic can keep a message, or `None` if there is no such limit.
fn longest_age(options: &TopicOptions) -> Option<Duration> {
    let unacknowledged = options.retain_until_acknowledged.and_then(to_std).unwrap_or_default();
    options.expiry_age().map(|age| age.max(unacknowledged))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
