//! Maps between message IDs and commit times, using the nearest store that knows the topic.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_types::TopicId;
use trunkline_types::limits::{COMMIT_TIME_STEP, DEFAULT_FAILURE_TIMEOUT};
use trunkline_wire::Status;
use trunkline_wire::convert::timestamp;
use trunkline_wire::internal::store_service::FIND_TIME;
use trunkline_wire::internal::{StoreFindTimeRequest, StoreFindTimeResponse};

use super::{ReadError, ReadRange, StoreClient};
use crate::error;

/// Push times do not ascend exactly, because messages take different times to be ordered. A search by push time allows
/// for this much difference, which is the freshness objective.
const PUSH_TIME_SKEW_MS: u64 = 1_000;
/// Maximum wait for a message that is ordered but not readable yet.
const PROBE_WAIT: Duration = Duration::from_millis(500);

impl StoreClient {
    /// Returns an ID from which a reader gets every message that was ordered at `at_ms` or later. The reader
    /// may also get messages that were ordered up to one step of the commit clock (100 ms) earlier.
    ///
    /// If the push time of the preceding message shows that the commit clock was behind, push times are
    /// searched instead.
    pub(crate) async fn first_at(
        &self,
        topic: TopicId,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<u64, Status> {
        // All messages of one step have the commit time of its start.
        let step_ms = u64::try_from(COMMIT_TIME_STEP.as_millis()).unwrap_or(u64::MAX);
        // `at_ms` = 0 means "not set" in the request, and no message has that commit time.
        let step_at_ms = at_ms.saturating_sub(step_ms - 1).max(1);
        let first = self.find_time(topic, step_at_ms, 0, deadline).await?.first_id.max(1);
        if first == 1 || !self.is_pushed_since(topic, first - 1, at_ms, deadline).await? {
            return Ok(first);
        }
        // Steps backward double in size until a message is older, and then halve. `older` is 0 until one is found.
        let since_ms = at_ms.saturating_sub(PUSH_TIME_SKEW_MS);
        let (mut older, mut newer, mut step) = (0, first - 1, 1_u64);
        while newer - older > 1 {
            let id = newer - step.min((newer - older) / 2);
            if self.is_pushed_since(topic, id, since_ms, deadline).await? {
                (newer, step) = (id, step.saturating_mul(2));
            } else {
                older = id;
            }
        }
        Ok(newer)
    }

    /// Whether the push time of message `id` is `at_ms` or later. `false` if the message is expired or unreadable.
    async fn is_pushed_since(
        &self,
        topic: TopicId,
        id: u64,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let read = self.read(ReadRange { topic, from: id, messages_max: 1, bytes_max: 1, wait: PROBE_WAIT });
        let batch = match timeout_at(deadline, read).await {
            Ok(Err(ReadError::Corrupt(_))) => return Ok(false),
            Ok(batch) => batch?,
            Err(_) => return Err(error::timed_out("no store could be read")),
        };
        let message = batch.messages.first().filter(|message| message.message_id == id);
        Ok(message.and_then(|message| timestamp::to_ms(message.push_time.as_ref()?)) >= Some(at_ms))
    }

    /// Returns the commit time of message `id` in Unix milliseconds, or `None` if no reachable store knows
    /// it.
    pub(crate) async fn commit_time(&self, topic: TopicId, id: u64, deadline: Instant) -> Option<u64> {
        let found = self.find_time(topic, 0, id, deadline).await.ok()?;
        (found.commit_time_ms > 0).then_some(found.commit_time_ms)
    }

    /// Looks up the first ID at time `at_ms`, or the commit time of `id`; the unused argument is 0. Tries the
    /// next store if one does not know the topic or the ID yet.
    async fn find_time(
        &self,
        topic: TopicId,
        at_ms: u64,
        id: u64,
        deadline: Instant,
    ) -> Result<StoreFindTimeResponse, Status> {
        let candidates = self.peers.stores(topic.bucket());
        let envelope = Some(self.peers.ctx().envelope());
        let request = StoreFindTimeRequest { envelope, topic_id: topic.0, at_ms, id };
        let mut fallback = None;
        for (index, candidate) in candidates.iter().enumerate() {
            let only_candidate = std::slice::from_ref(candidate);
            let is_last = index + 1 == candidates.len();
            let until =
                if is_last { deadline } else { deadline.min(Instant::now() + DEFAULT_FAILURE_TIMEOUT) };
            match self.peers.call(only_candidate, FIND_TIME, &request, until).await {
                Ok(found) if found.topic_deleted => return Err(ReadError::Deleted.into()),
                Ok(found) if found.unknown_topic => fallback = Some(found),
                Ok(found) if id > 0 && found.commit_time_ms == 0 => fallback = Some(found),
                Ok(found) => return Ok(found),
                Err(error) if error::is_retryable_elsewhere(&error) && !is_last => {}
                Err(error) => return fallback.ok_or(error),
            }
        }
        fallback.ok_or_else(|| error::timed_out("no store of the topic could be reached"))
    }
}
