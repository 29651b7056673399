//! Reads a range of messages from a cluster, for a backup or an export.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use trunkline_api::v1::{self, backup_service};
use trunkline_api::{Code, Status};
use trunkline_types::access::PrincipalQuota;
use trunkline_types::recovery::{is_skipped_range, without_skipped_ids};

use crate::boundary::Boundary;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{describe_payload, id_count, id_of, large_of, partitioned, placeholder};
use crate::transfer::{Transfer, pause};

/// The number of compactions that may overtake the copy of a partition while it gets no closer to the end.
pub(crate) const COPY_ATTEMPTS: usize = 10;

/// The next part of a range. The items of a [`Reader`] omit only the IDs that compaction has removed or a recovery has skipped.
pub(crate) enum Item<'a> {
    /// A message, and its payload if that is large.
    Message(Box<v1::SavedMessage>, Option<Payload<'a>>),
    /// These IDs, and all lower ones, have expired.
    Expired(Range<u64>),
    /// A compaction has changed the messages that are still to be read, so the reader cannot continue.
    Overtaken {
        /// Whether it may have removed a tombstone for a message that was read. Those messages are then useless.
        missed_tombstones: bool,
    },
}

/// Decides when to give up a copy that keeps ending with [`Item::Overtaken`].
pub(crate) struct CopyAttempts {
    without_progress: usize,
    least_remaining: u64,
}

impl CopyAttempts {
    pub(crate) fn new() -> Self {
        Self { without_progress: 0, least_remaining: u64::MAX }
    }

    /// Records an attempt that has left the IDs from `next_id` to `last_id`. Returns whether another one may follow.
    pub(crate) fn try_again(&mut self, next_id: u64, last_id: u64) -> bool {
        let remaining = id_count(next_id, last_id);
        self.without_progress += usize::from(remaining >= self.least_remaining);
        self.least_remaining = self.least_remaining.min(remaining);
        self.without_progress < COPY_ATTEMPTS
    }
}

/// A large payload, which counts toward the memory limit until it is dropped.
pub(crate) struct Payload<'a> {
    pub(crate) content: Bytes,
    _room: SemaphorePermit<'a>,
}

/// Reads the messages of one partition in ID order.
pub(crate) struct Reader<'a, C> {
    cluster: &'a C,
    transfer: &'a Transfer<'a>,
    topic: v1::TopicReference,
    next_id: u64,
    last_id: u64,
    /// The highest `compacted_below` at which the reader still reads compacted messages.
    compacted_below_max: u64,
    /// The lowest `compacted_below` of the responses. `None` before the first one.
    compacted_below: Option<u64>,
    /// See [`Self::after_compaction`].
    compaction_min: (u64, u64),
    /// See [`Self::within`].
    boundary: Option<&'a Boundary>,
    /// The first ID whose transaction is not in `boundary`.
    first_excluded: Option<u64>,
    /// The next messages.
    page: VecDeque<v1::SavedMessage>,
}

impl<'a, C: Cluster> Reader<'a, C> {
    pub(crate) fn new(
        cluster: &'a C,
        transfer: &'a Transfer<'a>,
        topic: v1::TopicReference,
        first_id: u64,
        last_id: u64,
    ) -> Self {
        transfer.found(without_skipped_ids(id_count(first_id, last_id)));
        Self {
            cluster,
            transfer,
            topic,
            next_id: first_id,
            last_id,
            compacted_below_max: last_id.saturating_add(1),
            compacted_below: None,
            compaction_min: (0, 0),
            boundary: None,
            first_excluded: None,
            page: VecDeque::new(),
        }
    }

    /// Makes the reader stop with [`Item::Overtaken`] at a compaction that covers this ID. It always does so for the ID after
    /// its last one, because that message may have replaced an earlier one.
    pub(crate) fn with_uncompacted_id(self, id: u64) -> Self {
        Self { compacted_below_max: id.min(self.compacted_below_max), ..self }
    }

    /// Makes the reader wait for a store that has applied the compaction with this `compacted_below` and
    /// `tombstones_removed_below`, so that it returns no message that the compaction has removed.
    pub(crate) fn after_compaction(self, compaction_min: (u64, u64)) -> Self {
        Self { compaction_min, ..self }
    }

    /// Makes the reader return the messages of transactions outside `boundary` as aborted. A compacted message no longer names its
    /// transaction, so the caller must also limit the compactions with [`Self::with_uncompacted_id`].
    pub(crate) fn within(self, boundary: Option<&'a Boundary>) -> Self {
        Self { boundary, ..self }
    }

    /// Returns whether a message up to `id` was replaced because of [`Self::within`].
    pub(crate) fn has_excluded_until(&self, id: u64) -> bool {
        self.first_excluded.is_some_and(|first| first <= id)
    }

    /// Continues an earlier reader, whose [`Self::compacted_below`] was this value.
    pub(crate) fn continuing(self, compacted_below: Option<u64>) -> Self {
        Self { compacted_below, ..self }
    }

    /// Returns an ID below which only messages that a compaction had kept were read.
    pub(crate) fn compacted_below(&self) -> u64 {
        self.compacted_below.unwrap_or(0)
    }

    /// Returns the next item, or `None` after the last ID.
    pub(crate) async fn next(&mut self) -> Result<Option<Item<'a>>, Error> {
        let started = Instant::now();
        let mut since = started;
        while self.next_id <= self.last_id {
            if let Some(message) = self.page.pop_front() {
                return self.with_payload(message).await.map(Some);
            }
            let (from, last_id) = (self.next_id, self.last_id);
            let request = v1::ReadSavedMessagesRequest {
                topic: Some(self.topic.clone()),
                from,
                last_id,
                waiting: false,
            };
            let response = self.cluster.call(backup_service::READ_SAVED_MESSAGES, request).await?;
            if from.max(response.earliest) < self.compaction_min.0
                && (response.compacted_below, response.tombstones_removed_below) < self.compaction_min
            {
                self.wait_for_store(since).await?;
                continue;
            }
            // A store that lags behind returns messages that a later compaction has removed.
            let kept_below = self.compacted_below.unwrap_or(u64::MAX).min(response.compacted_below);
            self.compacted_below = Some(kept_below);
            let missed_tombstones = response.tombstones_removed_below > from.max(kept_below);
            if missed_tombstones || response.compacted_below > from.max(self.compacted_below_max) {
                return Ok(Some(self.stop(missed_tombstones).await));
            }
            let follow = |next: u64, id: u64| {
                let is_skipped = is_skipped_range((id + 1).saturating_sub(next));
                (id == next || is_skipped || (next..response.compacted_below).contains(&id)).then(|| id + 1)
            };
            if response.messages.iter().map(id_of).try_fold(from.max(response.earliest), follow).is_none() {
                let from = partitioned(self.topic.partition, from);
                let problem = format!("topic {} returned messages from {from} with a gap", self.topic.name);
                return Err(Status::internal(problem).into());
            }
            self.transfer.done(0, response.encoded_len() as u64).await;
            self.page = response.messages.into();
            self.exclude_later_transactions(&response.transactions);
            if response.earliest > from {
                return Ok(Some(self.skip_to(response.earliest).await));
            }
            if response.held {
                since = Instant::now().min(started + PrincipalQuota::TRANSACTION_TIMEOUT_HIGHEST);
            }
            if self.page.is_empty() {
                self.wait_for_store(since).await?;
            }
        }
        Ok(None)
    }

    /// Replaces the messages of the page whose transactions are outside the boundary. `transactions` has their numbers.
    fn exclude_later_transactions(&mut self, transactions: &[u64]) {
        let Some(boundary) = self.boundary else { return };
        for (message, &number) in self.page.iter_mut().zip(transactions) {
            if number != 0 && !boundary.contains(number) {
                let id = id_of(message);
                *message = v1::SavedMessage { aborted: true, ..placeholder(id, message.commit_time) };
                self.first_excluded.get_or_insert(id);
            }
        }
    }

    async fn wait_for_store(&self, since: Instant) -> Result<(), Error> {
        // This read needs a quorum, so it moves the client out of a datacenter that is cut off.
        topic_range(self.cluster, &self.topic).await?;
        pause(since, &self.topic, self.next_id).await
    }

    async fn with_payload(&mut self, mut message: v1::SavedMessage) -> Result<Item<'a>, Error> {
        let (id, mut payload) = (id_of(&message), None);
        if let Some(large) = large_of(&message) {
            let room = self.transfer.reserve(large.bytes).await;
            let fetched = fetch_payload(self.cluster, &self.topic, &message).await;
            match fetched {
                Ok(content) => payload = Some(Payload { content, _room: room }),
                Err(status) => {
                    // `Fetch` takes only a name, so this call also detects that the topic was deleted or replaced.
                    let range = topic_range(self.cluster, &self.topic).await?;
                    if id < range.first_id {
                        return Ok(self.skip_to(range.first_id).await);
                    }
                    if status.code() == Code::NotFound && id < range.compacted_below {
                        return Ok(self.stop(false).await);
                    }
                    let options = range.topic.and_then(|topic| topic.options).unwrap_or_default();
                    if status.code() != Code::DataLoss || id >= lost_below(&options, self.topic.partition) {
                        return Err(status.into());
                    }
                    message = placeholder(id, message.commit_time);
                }
            }
        }
        let passed = without_skipped_ids(id_count(self.next_id, id));
        self.next_id = id + 1;
        self.transfer.done(passed, payload.as_ref().map_or(0, |payload| payload.content.len() as u64)).await;
        Ok(Item::Message(Box::new(message), payload))
    }

    async fn stop(&mut self, missed_tombstones: bool) -> Item<'a> {
        self.transfer.done(id_count(self.next_id, self.last_id), 0).await;
        self.next_id = self.last_id + 1;
        Item::Overtaken { missed_tombstones }
    }

    async fn skip_to(&mut self, earliest: u64) -> Item<'a> {
        let expired = self.next_id..earliest.min(self.last_id + 1);
        self.next_id = expired.end;
        self.page.retain(|message| id_of(message) >= earliest);
        self.transfer.done(expired.end - expired.start, 0).await;
        Item::Expired(expired)
    }
}

/// Downloads and verifies the large payload of `message`.
pub(crate) async fn fetch_payload(
    cluster: &impl Cluster,
    topic: &v1::TopicReference,
    message: &v1::SavedMessage,
) -> Result<Bytes, Status> {
    let id = id_of(message);
    let content = cluster.fetch(topic, id, message.waiting).await?;
    if Some(describe_payload(&content)) != large_of(message) {
        let (id, name) = (partitioned(topic.partition, id), &topic.name);
        return Err(Status::internal(format!("message {id} of topic {name} has the wrong checksum")));
    }
    Ok(content.into())
}

/// Returns the options of `topic` and the ID range of its partition, by a linearizable read.
pub(crate) async fn topic_range(
    cluster: &impl Cluster,
    topic: &v1::TopicReference,
) -> Result<v1::GetTopicRangeResponse, Status> {
    let request = v1::GetTopicRangeRequest { topic: Some(topic.clone()), ..Default::default() };
    cluster.call(backup_service::GET_TOPIC_RANGE, request).await
}

/// Returns all subscriptions of `topic`, sorted by consumer.
pub(crate) async fn subscriptions(
    cluster: &impl Cluster,
    topic: &v1::TopicReference,
) -> Result<Vec<v1::SavedSubscription>, Status> {
    let (mut subscriptions, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListSavedSubscriptionsRequest { topic: Some(topic.clone()), page_token };
        let page = cluster.call(backup_service::LIST_SAVED_SUBSCRIPTIONS, request).await?;
        subscriptions.extend(page.subscriptions);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(subscriptions);
        }
    }
}

/// Returns the offsets of all consumer groups in `topic`, sorted by consumer group.
pub(crate) async fn offsets(
    cluster: &impl Cluster,
    topic: &v1::TopicReference,
) -> Result<Vec<v1::SavedOffsets>, Status> {
    let (mut offsets, mut page_token) = (Vec::new(), String::new());
    loop {
        let request =
            v1::ListSavedOffsetsRequest { topic: Some(topic.clone()), page_token, all_topics: false };
        let page = cluster.call(backup_service::LIST_SAVED_OFFSETS, request).await?;
        offsets.extend(page.consumer_groups);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(offsets);
        }
    }
}

/// Returns the ID below which the messages of a partition are declared lost.
fn lost_below(options: &v1::TopicOptions, partition: u32) -> u64 {
    match partition {
        0 => options.declared_lost_below,
        _ => options.partitions_lost_below.get(&partition).copied().unwrap_or(0),
    }
}

pub(crate) fn reference_to(topic: &v1::Topic, partition: u32) -> v1::TopicReference {
    v1::TopicReference { name: topic.name.clone(), topic_id: topic.topic_id, partition }
}
