//! Decides whether the disk is short of space, and estimates when it is full.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{DiskFill, FreeSpace, Storage};
use trunkline_types::archive::ArchiveLocation;

use crate::options::ArchiveOptions;

/// The time over which the growth is averaged. It covers the bursts in which the storage frees space.
const GROWTH_WINDOW: Duration = Duration::from_secs(3_600);

/// The space of a store's disk at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskSpace {
    fill: DiskFill,
    /// The bytes that messages can still use.
    pub(super) free_bytes: u64,
}

impl DiskSpace {
    pub(super) fn of(storage: &dyn Storage) -> Self {
        let (fill, FreeSpace { bytes, reserve }) = (storage.disk_fill(), storage.free_space());
        let unused = fill.map_or(u64::MAX, |fill| fill.capacity_bytes.saturating_sub(fill.used_bytes));
        Self { fill: fill.unwrap_or_default(), free_bytes: bytes.min(unused).saturating_sub(reserve) }
    }

    /// Returns whether the disk is above `disk-fill-percent`, or has reached its reserve.
    pub(super) fn is_short(&self, options: &ArchiveOptions) -> bool {
        self.free_bytes == 0 || u128::from(self.fill.used_bytes) > self.limit_bytes(options)
    }

    /// Returns whether messages can use at most half of the space above `disk-fill-percent`.
    pub(super) fn is_nearly_full(&self, options: &ArchiveOptions) -> bool {
        2 * u128::from(self.free_bytes) <= u128::from(self.fill.capacity_bytes) - self.limit_bytes(options)
    }

    fn limit_bytes(&self, options: &ArchiveOptions) -> u128 {
        u128::from(self.fill.capacity_bytes) * u128::from(options.disk_fill_percent) / 100
    }
}

/// Returns whether objects go to the stores' own disk. An early upload would then only add a copy to a disk that is short.
pub(super) fn shares_the_disk<'a>(mut locations: impl Iterator<Item = &'a ArchiveLocation>) -> bool {
    locations.any(ArchiveLocation::is_relative)
}

/// The recent use of a disk.
#[derive(Debug, Default)]
pub(super) struct Growth {
    used_bytes: VecDeque<(Instant, u64)>,
}

impl Growth {
    /// Adds a sample, and returns the seconds until the disk is full. They are 0 if it is not growing, and 1 if it is full.
    pub(super) fn update(&mut self, space: DiskSpace, now: Instant) -> u64 {
        self.used_bytes.retain(|(at, _)| now - *at <= GROWTH_WINDOW);
        self.used_bytes.push_back((now, space.fill.used_bytes));
        if space.free_bytes == 0 {
            return 1;
        }
        let (since, used_before) = self.used_bytes[0];
        let grown = u128::from(space.fill.used_bytes.saturating_sub(used_before));
        let left_ms = (u128::from(space.free_bytes) * (now - since).as_millis()).checked_div(grown);
        left_ms.map_or(0, |ms| u64::try_from(ms / 1_000).unwrap_or(u64::MAX).max(1))
    }
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MemoryStorage;

    use super::*;

    fn space(used_bytes: u64) -> DiskSpace {
        let storage = MemoryStorage::new();
        storage.set_fill(DiskFill { used_bytes, capacity_bytes: 1_000 });
        DiskSpace::of(&storage)
    }

    #[tokio::test]
    async fn disk_is_short_above_the_limit_or_without_room() {
        let (options, unknown) = (ArchiveOptions::default(), MemoryStorage::new());
        assert_eq!([700, 701].map(|used| space(used).is_short(&options)), [false, true]);
        assert_eq!([849, 850].map(|used| space(used).is_nearly_full(&options)), [false, true]);
        assert!(!DiskSpace::of(&unknown).is_short(&options));
        unknown.set_has_room(false);
        assert!(DiskSpace::of(&unknown).is_short(&options));
    }

    #[test]
    fn only_a_relative_directory_shares_the_disk() {
        let shares =
            |url| shares_the_disk([ArchiveLocation::new("s3://a"), ArchiveLocation::new(url)].iter());
        assert_eq!(
            ["./archive", "../archive", "/mnt/a", "file:///a"].map(shares),
            [true, true, false, false]
        );
    }

    #[tokio::test]
    async fn time_until_full_follows_the_growth_of_the_last_hour() {
        let (mut growth, started) = (Growth::default(), Instant::now());
        let samples = [(0, 100), (100, 200), (3_000, 100), (3_700, 600), (7_300, 600), (7_310, 1_000)];
        let seconds = samples.map(|(at, used)| growth.update(space(used), started + Duration::from_secs(at)));
        assert_eq!(seconds, [0, 800, 0, 3_600, 0, 1]);
    }
}
