//! The door: how much is under way at once, and that nothing new comes in while the server ends.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use trunkline_ports::{Budget, Reservation};
use trunkline_runtime::Shutdown;
use trunkline_types::TopicId;
use trunkline_wire::Status;
use trunkline_wire::v1::AckLevel;

use crate::error;
use crate::options::Options;

/// A unary push that waits for other datacenters counts as at least this many messages. With the defaults, such pushes
/// therefore cannot take all call slots of the listener.
const WAITING_CALL_MESSAGES: usize = 8;

/// Counts bytes and messages before anything is queued.
///
/// ORDERED and EVERYWHERE pushes stall when other datacenters are unreachable, so each has a pool of its own and cannot
/// block LOCAL pushes (I7). Within a pool, one topic cannot take all the room.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    local: Pool,
    ordered: Pool,
    everywhere: Pool,
    calls: TaskTracker,
    shutdown: Shutdown,
}

#[derive(Clone, Debug)]
struct Pool {
    bytes: Budget,
    messages: Budget,
}

/// Room for the messages of one request; given back when the last of them is done with.
#[derive(Debug)]
pub(crate) struct Room {
    _bytes: Reservation,
    _messages: Reservation,
}

impl Admission {
    pub(crate) fn new(options: &Options, shutdown: Shutdown) -> Self {
        let pool = || Pool {
            bytes: Budget::new(options.inflight_bytes_max.as_usize()),
            messages: Budget::new(options.inflight_messages_max),
        };
        Self { local: pool(), ordered: pool(), everywhere: pool(), calls: TaskTracker::new(), shutdown }
    }

    /// A call begins; draining waits until the token is dropped.
    pub(crate) fn enter(&self) -> Result<TaskTrackerToken, Status> {
        if self.shutdown.is_draining() {
            return Err(error::draining());
        }
        Ok(self.calls.token())
    }

    /// Takes room for a unary push at once or refuses.
    pub(crate) fn take(
        &self,
        topic: TopicId,
        level: AckLevel,
        messages: usize,
        bytes: usize,
    ) -> Result<Arc<Room>, Status> {
        let pool = self.pool(level);
        let messages =
            if level >= AckLevel::Ordered { messages.max(WAITING_CALL_MESSAGES) } else { messages };
        let messages = pool.messages.try_reserve(topic.0, messages).ok_or_else(|| full(level))?;
        let bytes = pool.bytes.try_reserve(topic.0, bytes).ok_or_else(|| full(level))?;
        Ok(Arc::new(Room { _bytes: bytes, _messages: messages }))
    }

    /// Waits for room: what a stream does, so that it slows its sender down.
    pub(crate) async fn wait(
        &self,
        topic: TopicId,
        level: AckLevel,
        messages: usize,
        bytes: usize,
        until: Instant,
    ) -> Result<Arc<Room>, Status> {
        let pool = self.pool(level);
        let taking = async {
            let messages = pool.messages.reserve(topic.0, messages).await;
            Room { _bytes: pool.bytes.reserve(topic.0, bytes).await, _messages: messages }
        };
        timeout_at(until, taking).await.map(Arc::new).map_err(|_| full(level))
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

    /// Ends when draining begins.
    pub(crate) async fn draining(&self) {
        self.shutdown.draining().await;
    }

    /// Ends when every call that entered is over.
    pub(crate) async fn left(&self) {
        self.calls.close();
        self.calls.wait().await;
    }
}

fn full(level: AckLevel) -> Status {
    error::too_much_under_way(&format!("messages at ack level {}", crate::progress::name(level)))
}
