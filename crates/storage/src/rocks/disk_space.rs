//! Monitors the free space of the disk, which is checked before commits and once per second.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ports::{DiskFill, FreeSpace};
use trunkline_types::{ByteSize, MutexExt as _};

use crate::forecast::Forecast;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RESERVE_MAX: u64 = 20 << 30;
const RESERVE_DIVISOR: u64 = 20;
/// Added to the reserve, because a caller accepts one more message as long as any space is free above it.
const LAST_WRITE_BYTES: u64 = 2 << 20;
/// Writes reuse a query for [`REUSE_MAX`] while this much is free above the reserve. No disk writes as much in that time.
const AMPLE_BYTES: u64 = 1 << 30;
const REUSE_MAX: Duration = Duration::from_millis(50);

/// The result of the last check of the free space.
#[derive(Debug)]
pub(super) struct DiskSpace {
    path: PathBuf,
    reserve: Option<ByteSize>,
    free_bytes: AtomicU64,
    reserve_bytes: AtomicU64,
    queried_at: Mutex<Option<Instant>>,
    fill: Mutex<Option<DiskFill>>,
    status: Mutex<Option<DiskStatus>>,
    segments: Mutex<Option<SegmentUsage>>,
}

/// The free space of the file system that holds a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskStatus {
    /// The free space, including the reserve.
    pub free: ByteSize,
    /// The free space below which a store accepts no messages.
    pub reserve: ByteSize,
    /// The time until only the reserve is free. `None` if there is no forecast yet, or if it exceeds a year.
    pub time_left: Option<Duration>,
    /// The space that payloads take. `None` for a database without payloads.
    pub segments: Option<SegmentUsage>,
}

/// The size of a store's segment files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The number of files.
    pub files: u64,
    /// Their total size.
    pub file_bytes: ByteSize,
    /// The part of `file_bytes` that holds payloads that have not been deleted.
    pub live_bytes: ByteSize,
    /// The garbage that the store is reclaiming. It falls to 0 when the remaining garbage is within the allowance.
    pub reclaimable_bytes: ByteSize,
}

/// The usage of the whole file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DiskUsage {
    pub(super) used: u64,
    pub(super) free: u64,
    pub(super) reserve: u64,
    /// The free bytes that can be used before pushes are rejected.
    pub(super) above_reserve: u64,
}

impl DiskSpace {
    pub(super) fn new(path: &Path, reserve: Option<ByteSize>) -> Self {
        let disk_space = Self {
            path: path.to_owned(),
            reserve,
            free_bytes: AtomicU64::new(u64::MAX),
            reserve_bytes: AtomicU64::new(0),
            queried_at: Mutex::default(),
            fill: Mutex::default(),
            status: Mutex::default(),
            segments: Mutex::default(),
        };
        disk_space.refresh();
        disk_space
    }

    pub(super) fn is_enough(&self) -> bool {
        let free = self.free_space();
        free.bytes > free.reserve
    }

    pub(super) fn free_space(&self) -> FreeSpace {
        FreeSpace {
            bytes: self.free_bytes.load(Ordering::Relaxed),
            reserve: self.reserve_bytes.load(Ordering::Relaxed),
        }
    }

    /// Queries the file system unless a recent query found ample space, and counts `bytes` as used until the next query.
    /// Returns the free bytes that remain, or `None` if the query fails.
    pub(super) fn charge(&self, bytes: u64) -> Option<u64> {
        let known = self.free_space();
        let queried_at = *self.queried_at.locked();
        let is_ample = known.bytes.saturating_sub(bytes) > known.reserve.saturating_add(AMPLE_BYTES);
        let is_recent = queried_at.is_some_and(|at| at.elapsed() < REUSE_MAX);
        let free = if is_ample && is_recent { known.bytes } else { self.refresh()?.free };
        let free = free.saturating_sub(bytes);
        self.free_bytes.store(free, Ordering::Relaxed);
        Some(free)
    }

    pub(super) fn fill(&self) -> Option<DiskFill> {
        *self.fill.locked()
    }

    /// Queries the file system and updates the result. If the query fails, returns `None` and keeps the
    /// previous result.
    pub(super) fn refresh(&self) -> Option<DiskUsage> {
        let disk = fs2::statvfs(&self.path).ok()?;
        let (total, free) = (disk.total_space(), disk.available_space());
        let reserve = self.reserve(total).saturating_add(LAST_WRITE_BYTES);
        self.free_bytes.store(free, Ordering::Relaxed);
        self.reserve_bytes.store(reserve, Ordering::Relaxed);
        *self.queried_at.locked() = Some(Instant::now());
        // As in `df`, the blocks that only root may use count as neither used nor free.
        let used = total.saturating_sub(disk.free_space());
        let fill = DiskFill { used_bytes: used, capacity_bytes: used.saturating_add(free) };
        *self.fill.locked() = Some(fill);
        Some(DiskUsage { used, free, reserve, above_reserve: free.saturating_sub(reserve) })
    }

    /// Sets the value of [`Self::status`].
    pub(super) fn publish(&self, disk: DiskUsage, forecast: Forecast) {
        let reserve = ByteSize(disk.reserve);
        let status = DiskStatus {
            free: ByteSize(disk.free),
            reserve,
            time_left: forecast.time_left(),
            segments: None,
        };
        *self.status.locked() = Some(status);
    }

    /// Sets [`DiskStatus::segments`].
    pub(super) fn publish_segments(&self, usage: SegmentUsage) {
        *self.segments.locked() = Some(usage);
    }

    pub(super) fn status(&self) -> Option<DiskStatus> {
        let segments = *self.segments.locked();
        let status = *self.status.locked();
        status.map(|status| DiskStatus { segments, ..status })
    }

    fn reserve(&self, total: u64) -> u64 {
        self.reserve.map_or_else(|| default_reserve(total), |reserve| reserve.as_u64())
    }
}

fn default_reserve(total: u64) -> u64 {
    (total / RESERVE_DIVISOR).min(RESERVE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_reserve_is_capped() {
        assert_eq!(default_reserve(100 << 30), 5 << 30);
        assert_eq!(default_reserve(4 << 40), 20 << 30);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_query_with_ample_space_is_reused() {
        let directory = tempfile::tempdir().unwrap();
        let disk_space = DiskSpace::new(directory.path(), Some(ByteSize(0)));
        let is_reused = |free: u64| {
            disk_space.free_bytes.store(free, Ordering::Relaxed);
            disk_space.charge(1) == Some(free - 1)
        };
        assert_eq!([2 * AMPLE_BYTES, AMPLE_BYTES].map(is_reused), [true, false]);
        tokio::time::advance(REUSE_MAX).await;
        assert!(!is_reused(2 * AMPLE_BYTES));
    }

    #[test]
    fn space_below_reserve_is_insufficient() {
        let directory = tempfile::tempdir().unwrap();
        let (all, none) = (ByteSize(0), ByteSize(u64::MAX));
        for (reserve, is_enough) in [(all, true), (none, false)] {
            let disk_space = DiskSpace::new(directory.path(), Some(reserve));
            let disk = disk_space.refresh().expect("the file system answers");
            assert_eq!((disk_space.is_enough(), disk.above_reserve > 0), (is_enough, is_enough), "{disk:?}");
        }
    }
}
