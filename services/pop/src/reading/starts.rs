//! Resolves a start position (latest, earliest, an ID or a time) to a message ID, for Subscribe, Seek and
//! Read.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trunkline_api::v1::start_position::At;
use trunkline_cluster::topics::TopicResolver;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::convert::timestamp;

use crate::calls::validate::invalid_time;
use crate::error::PopError;
use crate::stores::{ReadError, ReadRange, StoreClient};

/// Push times do not ascend exactly, because messages take different times to be ordered. A search by push time allows
/// for this much difference, which is the freshness objective.
const PUSH_TIME_SKEW_MS: u64 = 1_000;
/// Maximum wait for a message that is ordered but not readable yet.
const PROBE_WAIT: Duration = Duration::from_millis(500);
/// Maximum wait for the end of a topic in a call that must also work without a quorum.
const END_WAIT: Duration = Duration::from_secs(1);

/// The result of a search by time if the ordering group cannot confirm the end of the topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutQuorum {
    /// The search covers the messages that the nearest store has, so it may start too early.
    UseStore,
    Fail,
}

/// Resolves start positions by querying the stores.
pub(crate) struct StartResolver {
    stores: Arc<StoreClient>,
    topics: Arc<TopicResolver>,
}

impl StartResolver {
    pub(crate) fn new(stores: Arc<StoreClient>, topics: Arc<TopicResolver>) -> Arc<Self> {
        Arc::new(Self { stores, topics })
    }

    /// Like [`Self::resolve_to_end`], for the field `to` of a seek. A seek to the end or to the present must leave no
    /// earlier message, so it asks the ordering group, and fails if that has no quorum.
    pub(crate) async fn resolve_seek(
        &self,
        topic: TopicId,
        to: &At,
        deadline: Instant,
    ) -> Result<Range<MessageId>, PopError> {
        let start = async {
            match to {
                At::Latest(_) => Ok(self.topics.client().next_id(topic, deadline).await?),
                At::Time(time) => {
                    let at_ms = timestamp::to_ms(time).ok_or_else(|| invalid_time("to.time"))?;
                    self.search(topic, at_ms, WithoutQuorum::Fail, deadline).await
                }
                At::Earliest(_) | At::MessageId(_) => self.resolve(topic, to, "to", deadline).await,
            }
        };
        self.with_end(topic, to, start, deadline).await
    }

    /// Returns the first ID to deliver. `field` is the request field to name in errors.
    ///
    /// `Latest` resolves to a store's watermark + 1, so it includes every message whose push starts after
    /// this call. An explicit ID may be at most one above the highest watermark of any reachable store.
    pub(crate) async fn resolve(
        &self,
        topic: TopicId,
        at: &At,
        field: &'static str,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        match at {
            At::Latest(_) => Ok(self.stores.bounds(topic, deadline).await?.watermark + 1),
            At::Earliest(_) => Ok(self.stores.bounds(topic, deadline).await?.earliest.max(MessageId::FIRST)),
            At::MessageId(id) => {
                let id = MessageId(*id);
                let nearest_watermark = self.stores.bounds(topic, deadline).await?.watermark;
                if id <= nearest_watermark + 1 {
                    return Ok(id);
                }
                match self.stores.watermark_highest(topic, deadline).await.max(nearest_watermark) {
                    highest if id <= highest + 1 => Ok(id),
                    highest => Err(PopError::OutOfRange { field, id, highest }),
                }
            }
            At::Time(time) => {
                let at_ms = timestamp::to_ms(time).ok_or_else(|| invalid_time(&format!("{field}.time")))?;
                self.at_time(topic, at_ms, deadline).await
            }
        }
    }

    /// Like [`Self::resolve`], and returns the IDs from there to the end of the topic.
    pub(crate) async fn resolve_to_end(
        &self,
        topic: TopicId,
        at: &At,
        field: &'static str,
        deadline: Instant,
    ) -> Result<Range<MessageId>, PopError> {
        self.with_end(topic, at, self.resolve(topic, at, field, deadline), deadline).await
    }

    /// Returns the IDs from `start`, which resolves `at`, to the end of the topic.
    async fn with_end(
        &self,
        topic: TopicId,
        at: &At,
        start: impl Future<Output = Result<MessageId, PopError>>,
        deadline: Instant,
    ) -> Result<Range<MessageId>, PopError> {
        if matches!(at, At::Latest(_)) {
            return start.await.map(|start| start..start);
        }
        let (start, bounds) = futures::try_join!(start, self.stores.bounds(topic, deadline))?;
        Ok(start..start.max(bounds.watermark + 1))
    }

    /// Returns the first ID that was assigned at `at_ms` or later, or the next ID if there is none.
    ///
    /// If the push time of the preceding message shows that the commit clock was behind, push times are
    /// searched instead.
    pub(crate) async fn at_time(
        &self,
        topic: TopicId,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        self.search(topic, at_ms, WithoutQuorum::UseStore, deadline).await
    }

    async fn search(
        &self,
        topic: TopicId,
        at_ms: u64,
        without_quorum: WithoutQuorum,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        // `at_ms` = 0 means "not set" in the request, and no message has that commit time.
        let first = self.first_committed_at(topic, at_ms.max(1), without_quorum, deadline).await?;
        if first == MessageId::FIRST || !self.is_pushed_since(topic, first - 1, at_ms, deadline).await? {
            return Ok(first);
        }
        // Steps backward double in size until a message is older, and then halve. `older` is 0 until one is found.
        let since_ms = at_ms.saturating_sub(PUSH_TIME_SKEW_MS);
        let (mut older, mut newer, mut step) = (MessageId(0), first - 1, 1_u64);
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

    /// Searches by commit time. A store that has no message from `at_ms` on may be behind, and lack earlier ones too.
    async fn first_committed_at(
        &self,
        topic: TopicId,
        at_ms: u64,
        without_quorum: WithoutQuorum,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        let found = self.stores.committed_since(topic, at_ms, MessageId::FIRST, deadline).await?;
        if !found.is_empty() {
            return Ok(found.start);
        }
        let now = Instant::now();
        let until = match without_quorum {
            WithoutQuorum::UseStore => now + END_WAIT.min(deadline.saturating_duration_since(now) / 2),
            WithoutQuorum::Fail => deadline,
        };
        match self.topics.client().next_id(topic, until).await {
            Ok(end) if end > found.end => {
                Ok(self.stores.committed_since(topic, at_ms, end, deadline).await?.start.max(found.start))
            }
            Err(error) if without_quorum == WithoutQuorum::Fail => Err(error.into()),
            Ok(_) | Err(_) => Ok(found.start),
        }
    }

    /// Whether the push time of message `id` is `at_ms` or later. `false` if the message is expired or unreadable.
    async fn is_pushed_since(
        &self,
        topic: TopicId,
        id: MessageId,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<bool, PopError> {
        let read = self.stores.read(ReadRange {
            topic,
            principal: None,
            from: id,
            messages_max: 1,
            overrun_max: 0,
            bytes_max: 1,
            wait: PROBE_WAIT,
            filter: None,
        });
        let batch = match timeout_at(deadline, read).await {
            Ok(Err(ReadError::Corrupt(_))) => return Ok(false),
            Ok(batch) => batch?,
            Err(_) => return Err(PopError::StoresUnreadable),
        };
        let message = batch.messages.first().filter(|message| message.id() == id);
        // A delayed message joins the topic when it is due, which can be long after its push.
        let time_ms = message.map(|message| message.properties()).map(|properties| {
            if properties.due_ms > 0 { properties.due_ms } else { properties.push_time_ms }
        });
        Ok(time_ms >= Some(at_ms))
    }

    /// Returns the first ID to deliver in a topic that was just created, and so is empty.
    pub(crate) fn resolve_in_new_topic(at: &At, field: &'static str) -> Result<MessageId, PopError> {
        match at {
            At::MessageId(id) if *id > 1 => {
                Err(PopError::OutOfRange { field, id: MessageId(*id), highest: MessageId(0) })
            }
            _ => Ok(MessageId::FIRST),
        }
    }
}
