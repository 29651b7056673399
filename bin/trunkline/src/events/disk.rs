//! Logs a disk that is filling or full, and its recovery.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_health::DISK_TIME_LEFT_MIN;
use trunkline_storage::DiskStatus;

use super::seconds;

const REPEAT_INTERVAL: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Level {
    #[default]
    Enough,
    /// The disk will be full within [`DISK_TIME_LEFT_MIN`], or its free space is less than twice the reserve.
    Filling,
    Full,
}

impl Level {
    /// Returns the level that follows this one. To end a warning, the disk must clear the thresholds by a quarter, so
    /// that a value near a threshold does not log a line at every sample.
    fn next(self, disk: DiskStatus) -> Self {
        let quarters: u32 = if self == Self::Enough { 4 } else { 5 };
        let is_low = disk.free.as_u64() < (disk.reserve.as_u64() / 2).saturating_mul(quarters.into());
        let is_soon = disk.time_left.is_some_and(|left| left < DISK_TIME_LEFT_MIN / 4 * quarters);
        if disk.free < disk.reserve {
            Self::Full
        } else if is_low || is_soon {
            Self::Filling
        } else {
            Self::Enough
        }
    }
}

/// The last line that was logged about one file system.
#[derive(Debug, Default)]
pub(super) struct DiskLog {
    level: Level,
    logged_at: Option<Instant>,
}

impl DiskLog {
    /// Logs a change of the disk's level, and repeats a warning every [`REPEAT_INTERVAL`].
    pub(super) fn update(&mut self, now: Instant, path: &Path, disk: DiskStatus) {
        let level = self.level.next(disk);
        let is_due = level != Level::Enough && self.logged_at.is_some_and(|at| now - at >= REPEAT_INTERVAL);
        if level == self.level && !is_due {
            return;
        }
        (self.level, self.logged_at) = (level, Some(now));
        let (path, free, reserve) = (path.display(), disk.free.to_string(), disk.reserve.to_string());
        match level {
            Level::Enough => tracing::info!(%path, free, "the disk has enough free space again"),
            Level::Filling => tracing::warn!(
                %path,
                free,
                reserve,
                full_in = disk.time_left.map(seconds),
                "the disk is filling; stores will reject pushes when only the reserve is free"
            ),
            Level::Full => tracing::warn!(
                %path,
                free,
                reserve,
                "the disk is full; stores reject pushes until more than the reserve is free"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::ByteSize;

    use super::*;

    #[test]
    fn warning_ends_only_well_above_its_threshold() {
        let mut level = Level::default();
        for (free, days_left, expected) in [
            (210, None, Level::Enough),
            (190, None, Level::Filling),
            (210, None, Level::Filling),
            (99, Some(0), Level::Full),
            (260, None, Level::Enough),
            (900, Some(15), Level::Enough),
            (900, Some(13), Level::Filling),
            (900, Some(15), Level::Filling),
            (900, Some(18), Level::Enough),
        ] {
            let time_left = days_left.map(|days: u64| Duration::from_secs(days * 24 * 3_600));
            let disk = DiskStatus { free: ByteSize(free), reserve: ByteSize(100), time_left, segments: None };
            level = level.next(disk);
            assert_eq!(level, expected, "{free} bytes, {days_left:?} days");
        }
    }
}
