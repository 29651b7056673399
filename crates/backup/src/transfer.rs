//! The limits and the progress reports that the topics of one operation share.

use std::cell::RefCell;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use trunkline_api::v1;
use trunkline_types::{ByteSize, RateLimiter};

use crate::error::Error;
use crate::format::partitioned;

/// The number of topics or partitions that are processed concurrently. Each buffers one message object.
pub(crate) const CONCURRENT_TOPICS: usize = 16;
/// The total size of the large payloads that are in memory at a time.
const PAYLOAD_BUFFER_BYTES: u32 = 256 << 20;
/// How long a topic may make no progress although the cluster's calls succeed.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after a call that made no progress.
const STALL_PAUSE: Duration = Duration::from_millis(100);

/// A part of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Messages are read from the cluster.
    Copy,
    /// A backup is checked.
    Verify,
    /// Messages are written to the cluster.
    Restore,
}

/// A report on the progress of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A stage starts.
    Stage {
        /// The new stage.
        stage: Stage,
        /// The number of messages that the stage is known to process.
        messages: u64,
    },
    /// The stage has more messages to process.
    Found {
        /// The number of additional messages.
        messages: u64,
    },
    /// More messages have been processed or skipped.
    Done {
        /// The number of messages since the previous report.
        messages: u64,
        /// The number of bytes transferred since the previous report.
        bytes: u64,
    },
}

/// Receives the progress reports of an operation.
pub type OnProgress<'a> = &'a dyn Fn(Progress);

/// The rate limit, the memory limit and the progress callback of one stage.
pub(crate) struct Transfer<'a> {
    progress: OnProgress<'a>,
    /// Limits the bytes, unless the stage has no limit.
    rate: Option<RefCell<RateLimiter<Instant>>>,
    payload_buffer: Semaphore,
}

impl<'a> Transfer<'a> {
    /// Starts a stage. A `rate` of zero means no limit.
    pub(crate) fn start(
        stage: Stage,
        messages: u64,
        rate: Option<ByteSize>,
        progress: OnProgress<'a>,
    ) -> Self {
        progress(Progress::Stage { stage, messages });
        // Up to one second of unused time counts, because the transfer itself takes time.
        let limiter = |rate| RefCell::new(RateLimiter::new(rate, Duration::from_secs(1), Instant::now()));
        Self {
            progress,
            rate: rate.map(|rate| rate.as_u64()).filter(|rate| *rate > 0).map(limiter),
            payload_buffer: Semaphore::new(PAYLOAD_BUFFER_BYTES as usize),
        }
    }

    pub(crate) fn found(&self, messages: u64) {
        (self.progress)(Progress::Found { messages });
    }

    /// Reports progress, and waits until the rate limit allows more.
    pub(crate) async fn done(&self, messages: u64, bytes: u64) {
        (self.progress)(Progress::Done { messages, bytes });
        let (Some(rate), now) = (&self.rate, Instant::now()) else { return };
        rate.borrow_mut().charge(bytes, now);
        let wait = rate.borrow().wait(now);
        // Even a sleep of zero lasts until the timer's next millisecond, and a reader calls this for every message.
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Waits until a payload of `bytes` fits in memory. Dropping the result releases the room.
    pub(crate) async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(PAYLOAD_BUFFER_BYTES);
        self.payload_buffer.acquire_many(bytes).await.expect("the semaphore is never closed")
    }
}

/// Pauses before another attempt at `message_id`, or fails if the first attempt at `since` was too long ago.
pub(crate) async fn pause(since: Instant, topic: &v1::TopicReference, message_id: u64) -> Result<(), Error> {
    if since.elapsed() > STALL_TIMEOUT {
        let message_id = partitioned(topic.partition, message_id);
        return Err(Error::Stalled { topic: topic.name.clone(), message_id });
    }
    tokio::time::sleep(STALL_PAUSE).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn transfer_waits_only_above_its_rate() {
        let transfer = Transfer::start(Stage::Copy, 0, Some(ByteSize(10)), &|_| {});
        assert!(transfer.done(1, 0).now_or_never().is_some());
        assert!(transfer.done(1, 1_000_000).now_or_never().is_none());
    }
}
