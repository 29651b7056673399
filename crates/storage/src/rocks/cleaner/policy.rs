//! Decides which segments the cleaner rewrites. It is the greedy policy of log-structured file systems (Rosenblum and
//! Ousterhout, SOSP '91): the emptiest segments go first, and only while there is too much garbage. In addition, a
//! segment is rewritten when its deleted data is due for erasure.
//!
//! In a store that archives, every segment dies gradually, and the greedy policy would copy its payloads again and again. Such a
//! store *relaxes* the policy while its disk has room: a segment then stays until it is mostly garbage.

#[cfg(test)]
mod staggered;

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use trunkline_types::ByteSize;

use crate::options::{Options, SEGMENT_SIZE_MIN};
use crate::rocks::disk_space::{DiskUsage, SegmentUsage};
use crate::rocks::erasure::has_passed;
use crate::rocks::log::PAYLOADS_MAX;
use crate::rocks::segments::{self, Segment};

const MIB: u64 = 1 << 20;
/// The size of a small store's segments. They grow with the store, so that the number of files stays low.
const SEGMENT_BYTES_FIRST: u64 = 16 * MIB;
/// Dead payloads may take this percentage of the live bytes. Rewriting a segment with less garbage would copy more
/// than twelve bytes for each byte that it frees.
const DEAD_PERCENT: u64 = 8;
const DEAD_BYTES_MIN: u64 = 2 * MIB;
/// The allowance for all garbage, which includes the rows in log segments. They are garbage after a checkpoint.
const GARBAGE_PERCENT: u64 = 10;
const GARBAGE_BYTES_EXTRA: u64 = 64 * MIB;
/// [`GARBAGE_BYTES_EXTRA`] is limited to the size of the disk divided by this number.
const GARBAGE_DISK_DIVISOR: u64 = 20;
/// The relaxed policy rewrites only segments with this percentage of garbage. It thus copies at most two of three bytes that are
/// written, and sorting copies each once.
const RELAXED_PERCENT: u64 = 60;
/// Replaces both allowances when the disk is nearly full.
const NEARLY_FULL_PERCENT: u64 = 1;
/// A sweep rewrites the segments in which more than this percentage of the payload bytes is dead.
const SWEEP_PERCENT: u64 = 1;
/// A log segment with more seeks per MiB than this is worth sorting.
const SEEKS_PER_MIB_MAX: u64 = 8;
/// Small segments are merged once there are this many.
const SMALL_SEGMENTS_MAX: usize = 8;
/// A segment is due for erasure after the deadline divided by this number. Its other payloads often expire in that time,
/// and then need no copy.
const ERASURE_WAIT_DIVISOR: u32 = 2;
/// All segments can be due at once. The cleaner must then rewrite them within the deadline divided by this number.
const ERASURE_WORK_DIVISOR: u32 = 3;
/// During congestion, the cleaner keeps its rate limit divided by this number.
const CONGESTED_RATE_DIVISOR: u64 = 8;

/// The state on which the decisions are based.
#[derive(Debug)]
pub(super) struct Policy<'a> {
    pub(super) segments: &'a BTreeMap<u32, Segment>,
    /// The segments to rewrite regardless of the allowance for garbage.
    pub(super) sweep: &'a BTreeSet<u32>,
    pub(super) options: &'a Options,
    pub(super) disk: Option<DiskUsage>,
    /// The policy is relaxed while less than this percentage of the disk is used.
    pub(super) relaxed_below_percent: u8,
    pub(super) now: Instant,
    /// The wall-clock time in milliseconds.
    pub(super) now_ms: u64,
}

impl Policy<'_> {
    /// Returns the size that new segments should have.
    pub(super) fn segment_bytes(&self) -> u64 {
        // The default reserve is 5% of a small disk. It must have room for the segments that the cleaner writes.
        let by_disk = self.disk.map_or(u64::MAX, |disk| (disk.used + disk.free) / 80);
        let by_store = (self.live_bytes() / 32).max(SEGMENT_BYTES_FIRST);
        by_store.min(by_disk).clamp(SEGMENT_SIZE_MIN.as_u64(), self.options.segment_size.as_u64())
    }

    /// Returns the bytes per second that a rewrite may read and write. It exceeds the limit if erasure requires that.
    pub(super) fn rate(&self) -> u64 {
        let limit = self.options.reclaim_rate_limit.as_u64();
        if self.due_for_erasure().is_empty() { limit } else { limit.max(self.erasure_rate()) }
    }

    /// Returns the bytes per second that a rewrite keeps while the node is congested, if [`Self::rate`] allows them.
    pub(super) fn rate_min(&self) -> u64 {
        if self.is_nearly_full() {
            return u64::MAX;
        }
        // Segments that become due wait for the running rewrite. It thus takes at most a twelfth of the deadline.
        (self.options.reclaim_rate_limit.as_u64() / CONGESTED_RATE_DIVISOR).max(4 * self.erasure_rate())
    }

    /// Returns the bytes per second that meet the erasure deadline if all segments are due at once.
    fn erasure_rate(&self) -> u64 {
        let seconds = (self.options.erasure_deadline / ERASURE_WORK_DIVISOR).as_secs().max(1);
        // Each byte is read and written.
        2 * self.file_bytes() / seconds
    }

    pub(super) fn usage(&self) -> SegmentUsage {
        SegmentUsage {
            files: self.segments.len() as u64,
            file_bytes: ByteSize(self.file_bytes()),
            live_bytes: ByteSize(self.live_bytes()),
            reclaimable_bytes: ByteSize(self.excess().max(self.swept().map(|(.., garbage)| garbage).sum())),
        }
    }

    /// Returns the segments that can be deleted without being read.
    pub(super) fn empty(&self) -> Vec<u32> {
        let active = segments::active(self.segments);
        let is_empty =
            |&(&number, segment): &(&u32, &Segment)| segment.live_bytes() == 0 && Some(number) != active;
        self.segments.iter().filter(is_empty).map(|(&number, _)| number).collect()
    }

    /// Returns the segments for a sweep, which frees the space of a dropped bucket. The bucket's payloads are spread over
    /// most segments, and are often fewer than the allowance for garbage.
    pub(super) fn worth_sweeping(&self) -> BTreeSet<u32> {
        let has_garbage =
            |segment: &Segment| segment.dead_bytes * 100 > segment.written.payload_bytes * SWEEP_PERCENT;
        self.segments.iter().filter(|(_, segment)| has_garbage(segment)).map(|(&number, _)| number).collect()
    }

    /// Returns the segments whose live payloads should be copied into one new segment. `is_quiet` means that the
    /// disk has bandwidth to spare for sorting.
    pub(super) fn victims(&self, is_quiet: bool) -> Vec<u32> {
        let (active, segment_bytes) = (segments::active(self.segments), self.segment_bytes());
        let sealed = || self.candidates().filter(|(number, ..)| Some(*number) != active);
        // Half of the free space is left to commits.
        let space = self.disk.map_or(u64::MAX, |disk| disk.free / 2);
        let (emptiest, due) = (self.emptiest(space), self.due_for_erasure());
        let mut wanted =
            if self.is_nearly_full() { [emptiest, due].concat() } else { [due, emptiest].concat() };
        wanted.extend(self.swept().map(|(number, ..)| number));
        wanted.extend(sealed().filter(|(_, segment, _)| segment.is_damaged).map(|(number, ..)| number));
        // The payloads of a small store are in the page cache, where their order does not matter.
        if is_quiet
            && self.options.sort_segments
            && self.live_bytes() >= 4 * self.options.segment_size.as_u64()
        {
            let is_scattered = |segment: &Segment| {
                segment.written.seeks * MIB > SEEKS_PER_MIB_MAX * u64::from(segment.written.bytes)
            };
            wanted
                .extend(sealed().filter(|(_, segment, _)| is_scattered(segment)).map(|(number, ..)| number));
        }
        let is_small =
            |segment: &Segment| u64::from(segment.written.bytes) < segment_bytes.min(SEGMENT_BYTES_FIRST) / 4;
        let small: Vec<_> =
            sealed().filter(|(_, segment, _)| is_small(segment)).map(|(number, ..)| number).collect();
        if small.len() >= SMALL_SEGMENTS_MAX && space >= segment_bytes {
            wanted.extend(small);
        }

        let (mut victims, mut live_bytes, mut file_bytes, mut payloads) = (Vec::new(), 0, 0, 0);
        for number in wanted {
            let segment = &self.segments[&number];
            if victims.contains(&number) || segment.live_bytes() > space {
                continue;
            }
            live_bytes += segment.live_bytes();
            file_bytes += u64::from(segment.written.bytes);
            payloads += segment.written.payloads;
            // The victims are read twice, so together they should fit into the page cache.
            let is_full = live_bytes > segment_bytes.min(space)
                || file_bytes > 4 * segment_bytes
                || payloads > PAYLOADS_MAX;
            if is_full && !victims.is_empty() {
                break;
            }
            victims.push(number);
        }
        victims
    }

    /// Returns the segments that must be rewritten to meet the erasure deadline, starting with the oldest deletion.
    fn due_for_erasure(&self) -> Vec<u32> {
        let wait = self.options.erasure_deadline / ERASURE_WAIT_DIVISOR;
        let unerased =
            self.candidates().filter_map(|(number, segment, _)| Some((segment.unerased_since_ms?, number)));
        let due: BTreeSet<_> =
            unerased.filter(|(since_ms, _)| has_passed(wait, *since_ms, self.now_ms)).collect();
        due.into_iter().map(|(_, number)| number).collect()
    }

    /// Returns the segments with the highest share of garbage, as many as it takes to remove the excess.
    fn emptiest(&self, live_bytes_max: u64) -> Vec<u32> {
        let mut excess = self.excess();
        let fits = |(_, segment, _): &(u32, &Segment, u64)| segment.live_bytes() <= live_bytes_max;
        let mut candidates: Vec<_> = self.worth_cleaning().filter(fits).collect();
        candidates.sort_by_key(|(_, segment, garbage)| segment.live_bytes() * 1_000 / garbage);
        let needed = candidates.into_iter().take_while(|(.., garbage)| {
            let is_needed = excess > 0;
            excess = excess.saturating_sub(*garbage);
            is_needed
        });
        needed.map(|(number, ..)| number).collect()
    }

    /// Returns the bytes of garbage above the allowance.
    fn excess(&self) -> u64 {
        let percent = |percent: u64| self.live_bytes() / 100 * percent;
        let dead: u64 = self.candidates().map(|(_, segment, _)| segment.dead_bytes).sum();
        let garbage: u64 = self.candidates().map(|(.., garbage)| garbage).sum();
        if self.is_nearly_full() {
            return garbage.saturating_sub(percent(NEARLY_FULL_PERCENT).max(DEAD_BYTES_MIN));
        }
        let excess_dead = dead.saturating_sub(percent(DEAD_PERCENT).max(DEAD_BYTES_MIN));
        let by_disk = self.disk.map_or(u64::MAX, |disk| (disk.used + disk.free) / GARBAGE_DISK_DIVISOR);
        let allowance = percent(GARBAGE_PERCENT) + GARBAGE_BYTES_EXTRA.min(by_disk);
        let excess = excess_dead.max(garbage.saturating_sub(allowance));
        excess.min(self.worth_cleaning().map(|(.., garbage)| garbage).sum())
    }

    /// Returns the candidates that may be rewritten to remove garbage.
    fn worth_cleaning(&self) -> impl Iterator<Item = (u32, &Segment, u64)> {
        let percent_min = if self.is_relaxed() { RELAXED_PERCENT } else { 0 };
        self.candidates().filter(move |(_, segment, garbage)| {
            *garbage > 0 && garbage * 100 >= (segment.live_bytes() + garbage) * percent_min
        })
    }

    /// Returns the segments that may be rewritten now, each with its bytes of garbage.
    fn candidates(&self) -> impl Iterator<Item = (u32, &Segment, u64)> {
        let active = segments::active(self.segments);
        let ready =
            self.segments.iter().filter(|(_, segment)| segment.retry.is_none_or(|(at, _)| at <= self.now));
        ready.map(move |(&number, segment)| {
            // Rows alone are no reason to seal the active segment early.
            let unused = u64::from(segment.written.bytes) - segment.live_bytes();
            (number, segment, if Some(number) == active { segment.dead_bytes } else { unused })
        })
    }

    /// Returns the candidates that belong to the sweep.
    fn swept(&self) -> impl Iterator<Item = (u32, &Segment, u64)> {
        self.candidates().filter(|(number, ..)| self.sweep.contains(number))
    }

    fn is_relaxed(&self) -> bool {
        let has_room = |disk: DiskUsage| {
            disk.used < (disk.used + disk.free) / 100 * u64::from(self.relaxed_below_percent)
        };
        self.disk.is_some_and(has_room) && !self.is_nearly_full()
    }

    fn is_nearly_full(&self) -> bool {
        self.disk.is_some_and(|disk| disk.above_reserve < disk.reserve)
    }

    fn file_bytes(&self) -> u64 {
        self.segments.values().map(|segment| u64::from(segment.written.bytes)).sum()
    }

    fn live_bytes(&self) -> u64 {
        self.segments.values().map(Segment::live_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::rocks::segments::Written;

    const ROOMY: DiskUsage = DiskUsage { used: 0, free: 1 << 40, reserve: 1 << 30, above_reserve: 1 << 39 };
    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 1_000 * HOUR_MS;

    /// Returns a segment of 16 MiB with one dead byte, which was deleted at `since_ms`.
    fn unerased(since_ms: u64) -> Segment {
        Segment { dead_bytes: 1, unerased_since_ms: Some(since_ms), ..segment(16, 0) }
    }

    fn segment(mib: u32, dead_mib: u64) -> Segment {
        let written = Written { bytes: mib << 20, payload_bytes: u64::from(mib) << 20, ..Written::default() };
        Segment { written, dead_bytes: dead_mib << 20, ..Segment::default() }
    }

    /// Numbers `sealed` 0, 2, 4, … and adds an empty active segment.
    fn table(sealed: impl IntoIterator<Item = Segment>) -> BTreeMap<u32, Segment> {
        (0..).step_by(2).zip(sealed.into_iter().chain([Segment::default()])).collect()
    }

    fn victims(segments: &BTreeMap<u32, Segment>, disk: DiskUsage, is_quiet: bool) -> Vec<u32> {
        Policy {
            segments,
            sweep: &BTreeSet::new(),
            options: &Options::default(),
            disk: Some(disk),
            now: Instant::now(),
            now_ms: NOW_MS,
            relaxed_below_percent: 0,
        }
        .victims(is_quiet)
    }

    #[test]
    fn congestion_endangers_neither_erasure_nor_a_full_disk() {
        let (segments, full) = (table([segment(16, 1); 20]), DiskUsage { above_reserve: 0, ..ROOMY });
        for (disk, seconds, rate_min) in
            [(ROOMY, 86_400, 4 * MIB), (ROOMY, 30, 256 * MIB), (full, 86_400, u64::MAX)]
        {
            let options = &Options { erasure_deadline: Duration::from_secs(seconds), ..Options::default() };
            let (sweep, disk, now) = (&BTreeSet::new(), Some(disk), Instant::now());
            assert_eq!(
                Policy {
                    segments: &segments,
                    sweep,
                    options,
                    disk,
                    now,
                    now_ms: 0,
                    relaxed_below_percent: 0
                }
                .rate_min(),
                rate_min
            );
        }
    }

    #[test]
    fn garbage_within_allowance_stays_until_disk_is_nearly_full() {
        let segments = table([segment(16, 1); 20]);
        assert_eq!(victims(&segments, ROOMY, true), [0; 0]);
        assert_eq!(victims(&segments, DiskUsage { above_reserve: 0, ..ROOMY }, true), [0]);
    }

    #[test]
    fn sweep_rewrites_segments_within_the_allowance() {
        let segments = table([segment(200, 1), segment(200, 12), segment(200, 0)]);
        let (options, none) = (Options::default(), BTreeSet::new());
        let idle = Policy {
            segments: &segments,
            sweep: &none,
            options: &options,
            disk: Some(ROOMY),
            now: Instant::now(),
            now_ms: NOW_MS,
            relaxed_below_percent: 0,
        };
        assert_eq!(idle.victims(false), [0; 0]);
        let sweep = idle.worth_sweeping();
        let sweeping = Policy { sweep: &sweep, ..idle };
        assert_eq!(
            (sweeping.victims(false), sweeping.usage().reclaimable_bytes),
            (vec![2], ByteSize(12 * MIB))
        );
    }

    #[test]
    fn segment_is_due_after_half_of_the_deadline_or_if_the_clock_was_set_back() {
        for (since_ms, is_due) in [
            (NOW_MS, false),
            (NOW_MS - 83 * HOUR_MS, false),
            (NOW_MS - 84 * HOUR_MS, true),
            (NOW_MS + 1, true),
        ] {
            assert_eq!(victims(&table([unerased(since_ms)]), ROOMY, false) == [0], is_due, "{since_ms}");
        }
    }

    #[test]
    fn oldest_deletion_goes_first_unless_disk_is_nearly_full() {
        let segments = table([segment(16, 15), unerased(2), unerased(1)]);
        assert_eq!(victims(&segments, ROOMY, false), [4]);
        assert_eq!(victims(&segments, DiskUsage { above_reserve: 0, ..ROOMY }, false), [0]);
    }

    #[test]
    fn rate_exceeds_the_limit_only_for_erasure() {
        let rate = |since_ms, deadline_seconds| {
            Policy {
                segments: &table([unerased(since_ms); 100]),
                sweep: &BTreeSet::new(),
                options: &Options {
                    erasure_deadline: Duration::from_secs(deadline_seconds),
                    ..Options::default()
                },
                disk: None,
                now: Instant::now(),
                now_ms: NOW_MS,
                relaxed_below_percent: 0,
            }
            .rate()
        };
        assert_eq!([rate(NOW_MS, 30), rate(0, 30), rate(0, 3_600)], [32 * MIB, 320 * MIB, 32 * MIB]);
    }

    #[test]
    fn copies_fit_into_half_of_the_free_space() {
        let (segments, free) = (table([segment(16, 8), segment(4, 1)]), 10 * MIB);
        assert_eq!(
            victims(&segments, DiskUsage { used: 1 << 40, free, above_reserve: 0, ..ROOMY }, true),
            [2]
        );
    }

    #[test]
    fn emptiest_segments_go_first() {
        let segments = table([segment(16, 2), segment(16, 12), segment(16, 0), segment(16, 15)]);
        assert_eq!(victims(&segments, ROOMY, false), [6, 2]);
    }

    #[test]
    fn segment_with_corrupt_payloads_waits_for_its_retry() {
        let delay = Duration::from_secs(3_600);
        let blocked = Segment { retry: Some((Instant::now() + delay, delay)), ..segment(16, 15) };
        assert_eq!(victims(&table([blocked, segment(16, 1)]), ROOMY, false), [0; 0]);
    }

    #[test]
    fn only_large_quiet_store_is_sorted() {
        let mut scattered = segment(64, 0);
        scattered.written.seeks = 10_000;
        assert_eq!(victims(&table([scattered; 20]), ROOMY, true), [0]);
        assert_eq!(victims(&table([scattered; 20]), ROOMY, false), [0; 0]);
        assert_eq!(victims(&table([scattered; 10]), ROOMY, true), [0; 0]);
        assert_eq!(victims(&table([segment(64, 0); 20]), ROOMY, true), [0; 0]);
    }

    #[test]
    fn many_small_segments_are_merged() {
        assert_eq!(victims(&table([segment(1, 0); 7]), ROOMY, false), [0; 0]);
        assert_eq!(victims(&table([segment(1, 0); 8]), ROOMY, false).len(), 8);
    }

    #[test]
    fn segments_grow_with_store_and_fit_small_disks() {
        let size = |segments, disk| {
            let (options, now) = (Options::default(), Instant::now());
            Policy {
                segments: &table(vec![segment(64, 0); segments]),
                sweep: &BTreeSet::new(),
                options: &options,
                disk,
                now,
                now_ms: NOW_MS,
                relaxed_below_percent: 0,
            }
            .segment_bytes()
        };
        assert_eq!([1, 32, 1_000].map(|segments| size(segments, Some(ROOMY)) / MIB), [16, 64, 256]);
        assert_eq!(size(1, Some(DiskUsage { used: 60 * MIB, free: 100 * MIB, ..ROOMY })), 2 * MIB);
    }
}
