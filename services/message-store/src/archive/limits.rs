//! The memory and the rate that all workers of a store share for writing objects.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use trunkline_ports::{Load, Pacer};

use crate::options::ArchiveOptions;

/// The number of new objects that a store has in memory. Each has up to `object-bytes`, or one larger message.
pub(super) const NEW_OBJECTS_MAX: usize = 4;
/// The memory for the objects that a store repairs or rewrites. A larger object takes all of it.
const REWRITTEN_BYTES_MAX: u32 = 160 << 20;
/// The bytes per second that uploads keep during congestion, even if the store receives fewer.
const CONGESTED_RATE_MIN: u64 = 1 << 20;

/// The limits on the uploads, repairs and rewrites of one store.
#[derive(Debug)]
pub(crate) struct UploadLimits {
    new_objects: Semaphore,
    /// Separate from `new_objects`, which a failing location can hold for as long as it fails.
    rewritten_bytes: Semaphore,
    pacer: Pacer,
    /// In bytes per second.
    rate_max: u64,
    /// The bytes that the workers have received since the last [`Self::adapt_rate`].
    received_bytes: AtomicU64,
    is_disk_short: AtomicBool,
}

impl UploadLimits {
    pub(crate) fn new(options: &ArchiveOptions, load: &Load) -> Self {
        let pacer = Pacer::new(options.upload_rate_limit.0);
        pacer.set_rate_min(CONGESTED_RATE_MIN);
        pacer.yield_to(load);
        Self {
            new_objects: Semaphore::new(NEW_OBJECTS_MAX),
            rewritten_bytes: Semaphore::new(REWRITTEN_BYTES_MAX as usize),
            pacer,
            rate_max: options.upload_rate_limit.0,
            received_bytes: AtomicU64::new(0),
            is_disk_short: AtomicBool::new(false),
        }
    }

    /// Waits for the memory of one new object.
    pub(super) async fn reserve_new(&self) -> SemaphorePermit<'_> {
        self.new_objects.acquire().await.expect("the semaphore is never closed")
    }

    /// Waits for the memory to repair or rewrite an object of this size.
    pub(super) async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(REWRITTEN_BYTES_MAX);
        self.rewritten_bytes.acquire_many(bytes).await.expect("the semaphore is never closed")
    }

    /// Counts `bytes`, and waits until the rate has paid for all earlier ones.
    pub(super) async fn pace(&self, bytes: u64) {
        self.pacer.admit(bytes).await;
    }

    /// Returns whether the node has recently been congested, so that reads should be small.
    pub(super) fn is_yielding(&self) -> bool {
        self.pacer.is_yielding()
    }

    /// Returns whether the disk was short at the last [`Self::adapt_rate`].
    pub(super) fn is_disk_short(&self) -> bool {
        self.is_disk_short.load(Ordering::Relaxed)
    }

    /// Counts the bytes of new messages.
    pub(super) fn add_received(&self, bytes: u64) {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets the rate that remains during congestion. It is the rate at which the store has received messages in the `elapsed`
    /// time since the last call, so that no backlog grows. While the disk is short, it is the rate limit.
    pub(super) fn adapt_rate(&self, elapsed: Duration, is_disk_short: bool) {
        self.is_disk_short.store(is_disk_short, Ordering::Relaxed);
        let received = u128::from(self.received_bytes.swap(0, Ordering::Relaxed));
        let per_second = u64::try_from(received * 1_000 / elapsed.as_millis().max(1)).unwrap_or(u64::MAX);
        self.pacer.set_rate_min(if is_disk_short {
            self.rate_max
        } else {
            per_second.max(CONGESTED_RATE_MIN)
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use trunkline_ports::Resource;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn congested_uploads_keep_up_with_the_pushes_and_do_not_yield_on_a_short_disk() {
        const MIB: u64 = 1 << 20;
        for (received_mib, is_disk_short, expected_seconds) in [(0, false, 64), (80, false, 8), (0, true, 1)]
        {
            let load = Load::default();
            let limits = UploadLimits::new(&ArchiveOptions::default(), &load);
            limits.add_received(received_mib * MIB);
            limits.adapt_rate(Duration::from_secs(10), is_disk_short);
            let started = Instant::now();
            for _ in 0..1_024 {
                load.record(Resource::Cpu, Duration::from_secs(15), Duration::from_secs(30));
                limits.pace(MIB / 16).await;
            }
            let seconds = (started.elapsed() + Duration::from_millis(500)).as_secs();
            assert_eq!(seconds, expected_seconds, "{received_mib} MiB received");
        }
    }
}
