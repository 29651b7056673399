//! Admission control: limits the messages and bytes in flight, and rejects new calls while the server drains.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use trunkline_api::v1::{AckLevel, Message};
use trunkline_rpc::{Budget, Reservation};
use trunkline_runtime::Shutdown;
use trunkline_types::limits::CLIENT_STREAM_WINDOW_BYTES;
use trunkline_types::{ByteSizeExt as _, TopicId};

use crate::error::PushError;
use crate::options::Options;

/// A unary push that waits for other datacenters counts as at least this many messages. With the defaults, such pushes
/// therefore cannot take all call slots of the listener.
const WAITING_CALL_MESSAGES: usize = 8;
/// Such a push also counts this many bytes for each attribute, as the listener's request budget does until it returns.
const WAITING_CALL_ATTRIBUTE_BYTES: usize = 128;

/// Reserves capacity, in bytes and messages, before a push is queued.
///
/// ORDERED and EVERYWHERE pushes stall when other datacenters are unreachable, so each has a pool of its own
/// and cannot block LOCAL pushes (I7). Within a pool, one topic cannot take all the capacity.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    local: Pool,
    ordered: Pool,
    everywhere: Pool,
    bytes_max: usize,
    calls: TaskTracker,
    shutdown: Shutdown,
}

/// The budgets of one ack level.
#[derive(Clone, Debug)]
struct Pool {
    bytes: Budget,
    messages: Budget,
    /// Bytes that the listener holds for streams that wait for a permit: their current request and their
    /// receive window.
    waiting: Budget,
}

impl Pool {
    fn try_acquire(&self, topic: TopicId, messages: usize, bytes: usize) -> Option<Arc<Permit>> {
        let _messages = self.messages.try_reserve(topic.0, messages)?;
        Some(Arc::new(Permit { _bytes: self.bytes.try_reserve(topic.0, bytes)?, _messages }))
    }
}

/// Capacity reserved for the messages of one request. It is released when the last of them has completed.
#[derive(Debug)]
pub(crate) struct Permit {
    _bytes: Reservation,
    _messages: Reservation,
}

impl Admission {
    pub(crate) fn new(options: &Options, shutdown: Shutdown) -> Self {
        let bytes_max = options.inflight_bytes_max.as_usize();
        let pool = |waiting_max| Pool {
            bytes: Budget::new(bytes_max),
            messages: Budget::new(options.inflight_messages_max),
            waiting: Budget::new(waiting_max),
        };
        // LOCAL streams wait only for stores in this datacenter, so the listener's own limit is enough for them.
        let (local, ordered, everywhere) = (pool(usize::MAX), pool(bytes_max), pool(bytes_max));
        Self { local, ordered, everywhere, bytes_max, calls: TaskTracker::new(), shutdown }
    }

    /// Registers a call, or fails if the server is draining. Draining waits until the returned token is
    /// dropped.
    pub(crate) fn enter(&self) -> Result<TaskTrackerToken, PushError> {
        if self.shutdown.is_draining() {
            return Err(PushError::Draining);
        }
        Ok(self.calls.token())
    }

    /// Acquires a permit for a unary push. Fails instead of waiting if the pool is full.
    pub(crate) fn try_acquire(
        &self,
        topic: TopicId,
        level: AckLevel,
        messages: &[Message],
    ) -> Result<Arc<Permit>, PushError> {
        let (mut count, mut bytes) = (messages.len(), messages.iter().map(crate::validate::size).sum());
        if level >= AckLevel::Ordered {
            let attributes: usize = messages.iter().map(|message| message.attributes.len()).sum();
            count = count.max(WAITING_CALL_MESSAGES);
            bytes = self.bytes_max.min(bytes + attributes * WAITING_CALL_ATTRIBUTE_BYTES);
        }
        self.pool(level).try_acquire(topic, count, bytes).ok_or(PushError::Overloaded(level))
    }

    /// Waits for a permit, which applies backpressure to the sender of a stream.
    ///
    /// Fails at once if too many ORDERED or EVERYWHERE streams are waiting, because they would otherwise use
    /// up the listener's budgets, which LOCAL streams need too.
    pub(crate) async fn acquire(
        &self,
        topic: TopicId,
        level: AckLevel,
        messages: usize,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Arc<Permit>, PushError> {
        let pool = self.pool(level);
        if let Some(permit) = pool.try_acquire(topic, messages, bytes) {
            return Ok(permit);
        }
        let buffered_bytes = self.bytes_max.min(bytes + CLIENT_STREAM_WINDOW_BYTES as usize);
        let _waiting =
            pool.waiting.try_reserve(topic.0, buffered_bytes).ok_or(PushError::Overloaded(level))?;
        let reserving = async {
            let messages = pool.messages.reserve(topic.0, messages).await;
            Permit { _bytes: pool.bytes.reserve(topic.0, bytes).await, _messages: messages }
        };
        timeout_at(deadline, reserving).await.map(Arc::new).map_err(|_| PushError::Overloaded(level))
    }

    fn pool(&self, level: AckLevel) -> &Pool {
        match level {
            AckLevel::Unspecified | AckLevel::None | AckLevel::Local => &self.local,
            AckLevel::Ordered => &self.ordered,
            AckLevel::Everywhere => &self.everywhere,
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.shutdown.is_draining()
    }

    /// Resolves when draining begins.
    pub(crate) async fn draining(&self) {
        self.shutdown.draining().await;
    }

    /// Resolves when every registered call has finished.
    pub(crate) async fn wait_for_calls(&self) {
        self.calls.close();
        self.calls.wait().await;
    }
}
