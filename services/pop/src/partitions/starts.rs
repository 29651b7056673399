//! Resolves a start position (latest, earliest, an ID or a time) to a message ID in each partition, for Subscribe,
//! Seek, a change of the filter, and Read.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::partitions::wrong_partition;
use trunkline_api::v1::start_position::At;
use trunkline_frontend::topics::TopicResolver;
use trunkline_types::{MessageId, Partition, PartitionCount, TopicId, TopicName};
use trunkline_wire::convert::timestamp;
use trunkline_wire::internal::PartitionRange;

use super::timestamps::TimestampSearch;
use crate::calls::validate::invalid_time;
use crate::error::PopError;
use crate::partitions::{self, try_all};
use crate::stores::memory::CachedMessage;
use crate::stores::{Bounds, Isolation, ReadError, ReadRange, StoreClient};

/// Push times do not ascend exactly, because messages take different times to be ordered. A search by push time allows
/// for this much difference, which is the freshness objective.
const PUSH_TIME_SKEW_MS: u64 = 1_000;
/// Maximum wait for a message that is ordered but not readable yet.
const PROBE_WAIT: Duration = Duration::from_millis(500);
/// Maximum wait for the end of a topic in a call that must also work without a quorum.
const END_WAIT: Duration = Duration::from_secs(1);

/// The time of a message that a position by time refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessageTime {
    /// The time at which it got its ID.
    #[default]
    Commit,
    /// The same, or its producer's timestamp if that is earlier.
    Origin,
    /// Its timestamp, as in Kafka.
    Timestamp,
}

impl MessageTime {
    /// Converts the field `use_timestamps` of a request.
    pub(crate) fn requested(use_timestamps: bool) -> Self {
        if use_timestamps { Self::Origin } else { Self::Commit }
    }
}

/// A start position, and the meaning of a time in it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    pub(crate) at: At,
    pub(crate) time: MessageTime,
}

/// The result of a search by time if the ordering group cannot confirm the end of the topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutQuorum {
    /// The search covers the messages that the nearest store has, so it may start too early.
    UseStore,
    Fail,
}

/// The ends of a topic's partitions. All searches of one request share one linearizable read of them, which the first
/// search that needs it makes.
struct ConfirmedEnds {
    without_quorum: WithoutQuorum,
    next_ids: OnceCell<Result<Vec<MessageId>, Status>>,
    /// The ends before open transactions, for searches by timestamp.
    stable_ids: OnceCell<Result<Vec<MessageId>, Status>>,
}

impl ConfirmedEnds {
    fn new(without_quorum: WithoutQuorum) -> Self {
        Self { without_quorum, next_ids: OnceCell::new(), stable_ids: OnceCell::new() }
    }
}

/// A start position in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Start {
    /// The first ID to deliver.
    pub(crate) id: MessageId,
    pub(crate) bounds: Bounds,
}

impl Start {
    /// Returns the IDs from the start to the end of the partition.
    pub(crate) fn replayed(&self) -> Range<MessageId> {
        self.id..self.id.max(self.bounds.watermark + 1)
    }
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

    /// Resolves the field `to` of a seek in `partition`, or in all partitions if that is `None`. Returns the IDs from there
    /// to the end of each. For `known`, see [`partitions::ids`].
    ///
    /// A seek to the end or to the present must leave no earlier message, so it asks the ordering group, and fails if that
    /// has no quorum. The end is before the oldest open transaction, whose messages arrive only when it commits.
    pub(crate) async fn resolve_seek(
        &self,
        name: &TopicName,
        topic: TopicId,
        partition: Option<u32>,
        known: usize,
        to: Point,
        deadline: Instant,
    ) -> Result<Vec<(Partition, Range<MessageId>)>, PopError> {
        let ids = match partition {
            Some(_) => vec![self.topics.partition_id(name, topic, "partition", partition, deadline).await?],
            None => partitions::ids(&self.topics, name, topic, known, deadline).await?,
        };
        if matches!(to.at, At::Latest(_)) {
            // The ordering group may have more partitions than `ids`.
            let next_ids = self.ends(topic, partitions::stable_end, deadline).await?;
            let ends = PartitionCount::MAX.partitions().zip(next_ids);
            let selected = ends.filter(|(one, _)| partition.is_none_or(|number| number == one.get()));
            return Ok(selected.map(|(one, end)| (one, end..end)).collect());
        }
        let starts = self.resolve_with(&ids, to, "to", WithoutQuorum::Fail, deadline).await?;
        Ok(ids.iter().zip(starts).map(|(id, start)| (id.partition(), start.replayed())).collect())
    }

    /// Returns the start in each of the topic's partitions, in order. `field` is the request field to name in errors. For
    /// `known`, see [`partitions::ids`].
    ///
    /// `Latest` resolves to a store's watermark + 1, so it includes every message whose push starts after
    /// this call. An explicit ID needs a topic with one partition, and may be at most one above the highest watermark of any
    /// reachable store.
    pub(crate) async fn resolve(
        &self,
        name: &TopicName,
        topic: TopicId,
        known: usize,
        point: Point,
        field: &'static str,
        deadline: Instant,
    ) -> Result<Vec<Start>, PopError> {
        let ids = partitions::ids(&self.topics, name, topic, known, deadline).await?;
        self.resolve_with(&ids, point, field, WithoutQuorum::UseStore, deadline).await
    }

    async fn resolve_with(
        &self,
        ids: &[TopicId],
        point: Point,
        field: &'static str,
        without_quorum: WithoutQuorum,
        deadline: Instant,
    ) -> Result<Vec<Start>, PopError> {
        if matches!(point.at, At::MessageId(_)) && ids.len() > 1 {
            let count =
                u32::try_from(ids.len()).ok().and_then(PartitionCount::new).unwrap_or(PartitionCount::MAX);
            let problem = format!(
                "{field}.message_id does not identify a message, because the topic has {count} partitions; use a time, or \
                 a Seek that names a partition"
            );
            return Err(wrong_partition(problem, count).into());
        }
        let bounds = partitions::bounds(&self.topics, &self.stores, ids, deadline).await?;
        let ends = ConfirmedEnds::new(without_quorum);
        let mut calls = Vec::new();
        for (&partition, bounds) in ids.iter().zip(bounds) {
            calls.push(self.resolve_in(partition, bounds, point, field, &ends, deadline));
        }
        try_all(calls).await
    }

    async fn resolve_in(
        &self,
        partition: TopicId,
        bounds: Bounds,
        point: Point,
        field: &'static str,
        ends: &ConfirmedEnds,
        deadline: Instant,
    ) -> Result<Start, PopError> {
        let id = match &point.at {
            At::Latest(_) => bounds.watermark + 1,
            At::Earliest(_) => bounds.earliest.max(MessageId::FIRST),
            At::MessageId(id) => {
                let id = MessageId(*id);
                if id > bounds.watermark + 1 {
                    let highest =
                        self.stores.watermark_highest(partition, deadline).await.max(bounds.watermark);
                    if id > highest + 1 {
                        return Err(PopError::OutOfRange { field, id, highest });
                    }
                }
                id
            }
            At::Time(time) => {
                let at_ms = timestamp::to_ms(time).ok_or_else(|| invalid_time(&format!("{field}.time")))?;
                let found = Box::pin(self.search(partition, at_ms, point.time, ends, deadline)).await?;
                // No time is later than `Latest`.
                if bounds.open_from > MessageId(0) { found.min(bounds.open_from) } else { found }
            }
        };
        Ok(Start { id, bounds })
    }

    /// Returns the first ID whose `time` is `at_ms` or later, or the next ID if there is none.
    pub(crate) async fn at_time(
        &self,
        topic: TopicId,
        at_ms: u64,
        time: MessageTime,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        self.search(topic, at_ms, time, &ConfirmedEnds::new(WithoutQuorum::UseStore), deadline).await
    }

    async fn search(
        &self,
        topic: TopicId,
        at_ms: u64,
        time: MessageTime,
        ends: &ConfirmedEnds,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        if time == MessageTime::Timestamp {
            let earliest = self.stores.bounds(topic, deadline).await?.earliest.max(MessageId::FIRST);
            let stable =
                ends.stable_ids.get_or_init(|| self.ends(topic, partitions::stable_end, deadline)).await;
            let end = stable.as_ref().map_err(Status::clone)?.get(topic.partition().index()).copied();
            return self.first_stamped_since(topic, earliest..end.unwrap_or(earliest), at_ms, deadline).await;
        }
        let first = self.search_commits(topic, at_ms, ends, deadline).await?;
        if time == MessageTime::Commit {
            return Ok(first);
        }
        let end = self.stores.bounds(topic, deadline).await?.watermark + 1;
        if first >= end {
            return Ok(first);
        }
        // Without a timestamp, the search would use the push time, which is before the commit time.
        let message = self.probe(topic, first, deadline).await?.and_then(|found| found.received().message);
        if message.is_some_and(|message| message.timestamp.is_none()) {
            return Ok(first);
        }
        self.first_stamped_since(topic, first..end, at_ms, deadline).await
    }

    /// Returns the first of `ids` whose timestamp is `at_ms` or later, or else their end.
    async fn first_stamped_since(
        &self,
        topic: TopicId,
        ids: Range<MessageId>,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        let search = TimestampSearch {
            stores: &self.stores,
            payer: None,
            isolation: Isolation::Committed,
            includes_redriven: true,
            deadline,
        };
        let found = search.first_at(topic, ids.clone(), at_ms).await?;
        Ok(found.map_or(ids.end, |(id, _)| id))
    }

    /// Returns the first ID that was assigned at `at_ms` or later, or the next ID if there is none.
    ///
    /// If the push time of the preceding message shows that the commit clock was behind, push times are
    /// searched instead.
    async fn search_commits(
        &self,
        topic: TopicId,
        at_ms: u64,
        ends: &ConfirmedEnds,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        // `at_ms` = 0 means "not set" in the request, and no message has that commit time.
        let first = self.first_committed_at(topic, at_ms.max(1), ends, deadline).await?;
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
        ends: &ConfirmedEnds,
        deadline: Instant,
    ) -> Result<MessageId, PopError> {
        let found = self.stores.committed_since(topic, at_ms, MessageId::FIRST, deadline).await?;
        if !found.is_empty() {
            return Ok(found.start);
        }
        let now = Instant::now();
        let until = match ends.without_quorum {
            WithoutQuorum::UseStore => now + END_WAIT.min(deadline.saturating_duration_since(now) / 2),
            WithoutQuorum::Fail => deadline,
        };
        let next_ids = ends.next_ids.get_or_init(|| self.ends(topic, |range| range.next_id, until)).await;
        match next_ids.as_ref().map(|ids| ids.get(topic.partition().index()).copied()) {
            Ok(Some(end)) if end > found.end => {
                Ok(self.stores.committed_since(topic, at_ms, end, deadline).await?.start.max(found.start))
            }
            Err(error) if ends.without_quorum == WithoutQuorum::Fail => Err(error.clone().into()),
            Ok(_) | Err(_) => Ok(found.start),
        }
    }

    /// Returns the `end` of each partition of the topic to which `id` belongs. The read is linearizable.
    async fn ends(
        &self,
        id: TopicId,
        end: fn(&PartitionRange) -> u64,
        deadline: Instant,
    ) -> Result<Vec<MessageId>, Status> {
        let client = self.topics.client();
        let ranges = client.partition_ranges(client.layout().topic_of(id), true, deadline).await?;
        let ranges = ranges.ok_or_else(|| PopError::TopicDeleted.to_status())?;
        Ok(ranges.iter().map(|range| MessageId(end(range)).max(MessageId::FIRST)).collect())
    }

    /// Whether the push time of message `id` is `at_ms` or later. `false` if the message is expired or unreadable.
    async fn is_pushed_since(
        &self,
        topic: TopicId,
        id: MessageId,
        at_ms: u64,
        deadline: Instant,
    ) -> Result<bool, PopError> {
        let message = self.probe(topic, id, deadline).await?.filter(|message| message.id() == id);
        // A delayed message joins the topic when it is due, which can be long after its push.
        let time_ms = message.as_ref().map(CachedMessage::properties).map(|properties| {
            if properties.due_ms > 0 { properties.due_ms } else { properties.push_time_ms }
        });
        Ok(time_ms >= Some(at_ms))
    }

    /// Returns the first message from `id` on, unless it is unreadable.
    async fn probe(
        &self,
        topic: TopicId,
        id: MessageId,
        deadline: Instant,
    ) -> Result<Option<CachedMessage>, PopError> {
        let range = ReadRange::one(topic, None, id, PROBE_WAIT, deadline);
        let range = ReadRange { isolation: Isolation::Uncommitted, includes_redriven: true, ..range };
        loop {
            match timeout_at(deadline, self.stores.read(range)).await {
                // Treating the message as older would skip it.
                Ok(Ok(batch)) if batch.is_deferred => {}
                Ok(Err(ReadError::Corrupt(..))) => return Ok(None),
                Ok(batch) => return Ok(batch?.messages.into_iter().next()),
                Err(_) => return Err(PopError::StoresUnreadable),
            }
        }
    }

    /// Returns the first ID to deliver in a topic that was just created on first use, and so has one empty partition.
    pub(crate) fn resolve_in_new_topic(at: &At, field: &'static str) -> Result<MessageId, PopError> {
        match at {
            At::MessageId(id) if *id > 1 => {
                Err(PopError::OutOfRange { field, id: MessageId(*id), highest: MessageId(0) })
            }
            _ => Ok(MessageId::FIRST),
        }
    }
}
