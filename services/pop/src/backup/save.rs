//! The calls that read a topic for a backup.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, timeout_at};
use trunkline_api::subscription_options::StoredOptions;
use trunkline_api::{Message as _, v1};
use trunkline_frontend::topics::{backups, delays};
use trunkline_types::limits::{PAGE_BYTES_MAX, READ_MESSAGES_MAX, RESPONSE_CONTENT_BYTES_MAX};
use trunkline_types::recovery::{is_skipped_range, without_skipped_ids};
use trunkline_types::releases::{Cutoff, DueKey, Releases};
use trunkline_types::{GroupId, MessageId, TopicId};
use trunkline_wire::convert::timestamp;
use trunkline_wire::internal::{PartitionProgress, StoredSubscription};

use super::{FoundTopic, record, with_id};
use crate::calls::validate;
use crate::consumer_groups::ConsumerGroupServer;
use crate::error::{PopError, invalid};
use crate::positions::{ListFilter, SubscriptionKey, history, position};
use crate::shared::Shared;
use crate::stores::{Isolation, ReadBatch, ReadRange};
use crate::subscriptions::routing::DispatchRouter;
use crate::subscriptions::worker::diagnosis::{DescribeQuery, Described};

/// How long a read waits for a message that has an ID but has not reached the store.
const READ_WAIT: Duration = Duration::from_secs(1);
/// How long the dispatcher of a subscription may take to report its reserved messages.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of subscriptions on a page. Each needs a linearizable read of its own.
const PAGE_SUBSCRIPTIONS_MAX: usize = 100;
/// The number of subscriptions that one call reads concurrently.
const CONCURRENT_SUBSCRIPTIONS: usize = 16;

/// Handler of the calls that read a topic for a backup.
pub(super) struct Saver {
    pub(super) shared: Arc<Shared>,
    pub(super) dispatch: Arc<DispatchRouter>,
    pub(super) consumer_groups: Arc<ConsumerGroupServer>,
}

impl Saver {
    /// Returns a page of subscriptions, sorted by consumer. The page token is the last consumer of the previous page.
    pub(super) async fn subscriptions(
        &self,
        request: v1::ListSavedSubscriptionsRequest,
        deadline: Instant,
    ) -> Result<v1::ListSavedSubscriptionsResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        if !request.page_token.is_empty() {
            validate::consumer(&request.page_token).map_err(|_| invalid_page_token())?;
        }
        let found = FoundTopic::nearby(self.shared.topics.client(), reference, deadline).await?;
        let filter = ListFilter { topic: found.name.as_str(), confirmed: true, ..ListFilter::default() };
        let after = match request.page_token.as_str() {
            "" => Default::default(),
            token => (found.name.as_str().to_owned(), token.to_owned()),
        };
        // A limit per group could be used up by the subscriptions of a deleted topic with the same name.
        let listings = (0..self.shared.ctx.map().position_groups).map(|group| {
            self.shared.positions.list(GroupId::position(group), filter, after.clone(), usize::MAX, deadline)
        });
        let mut consumers: Vec<String> = try_join_all(listings)
            .await?
            .into_iter()
            .flat_map(|listing| listing.subscriptions)
            .filter(|stored| stored.topic_id == found.id.0)
            .map(|stored| stored.consumer)
            .collect();
        consumers.sort();

        let (topic, mut page, mut bytes) = (found.id, v1::ListSavedSubscriptionsResponse::default(), 0);
        let reads = stream::iter(consumers).map(|consumer| self.subscription(topic, consumer, deadline));
        let mut reads = pin!(reads.buffered(CONCURRENT_SUBSCRIPTIONS));
        while let Some(read) = reads.try_next().await? {
            let Some(saved) = read else { continue };
            bytes += saved.encoded_len();
            if bytes >= PAGE_BYTES_MAX || page.subscriptions.len() + 1 == PAGE_SUBSCRIPTIONS_MAX {
                page.next_page_token.clone_from(&saved.consumer);
            }
            page.subscriptions.push(saved);
            if !page.next_page_token.is_empty() {
                break;
            }
        }
        Ok(page)
    }

    /// Returns the whole state of a subscription, which a listing omits, or `None` if it has been deleted.
    async fn subscription(
        &self,
        topic: TopicId,
        consumer: String,
        deadline: Instant,
    ) -> Result<Option<v1::SavedSubscription>, PopError> {
        let key = validate::key(topic, &validate::consumer(&consumer)?);
        let Some(stored) = self.shared.positions.find_confirmed(&key, deadline).await? else {
            return Ok(None);
        };
        let reserved = self.first_reserved(&key, &stored, deadline).await.unwrap_or_default();
        let mut partitions = stored.partitions.iter().enumerate().map(|(partition, progress)| {
            saved_progress(
                progress,
                reserved.get(partition).copied().filter(|id| *id > 0).unwrap_or(u64::MAX),
            )
        });
        let first = partitions.next().ok_or(PopError::MalformedResponse("partitions"))??;
        let further_partitions = partitions.collect::<Result<_, _>>()?;
        Ok(Some(v1::SavedSubscription {
            position: first.position,
            acknowledged: first.acknowledged,
            history: first.history,
            further_partitions,
            consumer: stored.consumer,
            options: stored.options.map(StoredOptions::into_known),
            instance: stored.instance,
            dead_letter_owner: stored.dead_letter_owner,
            webhook_owner: stored.webhook_owner,
            share_group: self.consumer_groups.save_share_group(&consumer, deadline).await?,
        }))
    }

    /// In ack mode IMMEDIATE, returns by partition the ID from which the committed acknowledgements may be reservations of
    /// messages that no client has received, or 0. Returns `None` if no dispatcher responds, because its reservations end with it.
    async fn first_reserved(
        &self,
        key: &SubscriptionKey,
        stored: &StoredSubscription,
        deadline: Instant,
    ) -> Option<Vec<u64>> {
        if stored.options.as_ref()?.ack_mode() != v1::AckMode::Immediate {
            return None;
        }
        let query = DescribeQuery { watermarks: Vec::new(), with_clients: false };
        let until = deadline.min(Instant::now() + DESCRIBE_TIMEOUT);
        let Described::Running(status) = self.dispatch.describe(key, stored, query, until).await else {
            return None;
        };
        let is_same = (status.instance, status.generation) == (stored.instance, stored.generation);
        is_same.then(|| status.partitions.iter().map(|progress| progress.first_reserved).collect())
    }

    /// Returns a page of producers. The page token is the ordering group's number of the previous page's last producer.
    pub(super) async fn producers(
        &self,
        request: v1::ListSavedProducersRequest,
        deadline: Instant,
    ) -> Result<v1::ListSavedProducersResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let after = match request.page_token.as_str() {
            "" => 0,
            token => token.parse().map_err(|_| invalid_page_token())?,
        };
        let found = FoundTopic::nearby(self.shared.topics.client(), reference, deadline).await?;
        let page =
            backups::list_producers(self.shared.topics.client(), found.partition_id, after, deadline).await?;
        let next_page_token = if page.more { page.last_number.to_string() } else { String::new() };
        Ok(v1::ListSavedProducersResponse { producers: page.producers, next_page_token })
    }

    pub(super) async fn range(
        &self,
        request: v1::GetTopicRangeRequest,
        deadline: Instant,
    ) -> Result<v1::GetTopicRangeResponse, PopError> {
        let reference = request.topic.unwrap_or_default();
        let found = if request.local {
            FoundTopic::nearby(self.shared.topics.client(), &reference, deadline).await?
        } else {
            FoundTopic::confirmed(self.shared.topics.client(), &reference, deadline).await?
        };
        let (mut next_id, mut released) = (found.next_id, None);
        if request.local {
            let bounds = self.shared.stores.bounds(found.partition_id, deadline).await?;
            next_id = (bounds.watermark + 1).max(found.earliest_id);
        }
        if request.with_released {
            let (releases, current_next_id) =
                delays::releases_and_next_id(self.shared.topics.client(), found.partition_id, deadline)
                    .await?;
            if current_next_id < next_id {
                return Err(PopError::NoTopic(found.name));
            }
            (next_id, released) = (current_next_id, Some(released_messages(&releases)));
        }
        let (compaction, mut next_position) = (found.compaction, 0);
        if compaction.is_some() && found.topic.is_restoring() {
            next_position =
                self.shared.topics.client().next_id(found.partition_id.compacted_log(), deadline).await?.0;
        }
        let kept = compaction.map_or(0, |compaction| compaction.end_position - compaction.first_position);
        Ok(v1::GetTopicRangeResponse {
            topic: Some(found.topic),
            first_id: found.earliest_id.0,
            last_id: next_id.0.saturating_sub(1),
            cluster_id: self.shared.ctx.envelope().cluster,
            released,
            compacted_below: compaction.map_or(0, |compaction| compaction.below.0),
            tombstones_removed_below: compaction.map_or(0, |compaction| compaction.tombstones_below.0),
            messages: kept
                + without_skipped_ids(
                    next_id.saturating_since(
                        compaction.map_or(found.earliest_id, |compaction| compaction.below),
                    ),
                ),
            next_position,
            open_from: found.open_from.0,
        })
    }

    pub(super) async fn messages(
        &self,
        request: v1::ReadSavedMessagesRequest,
        deadline: Instant,
    ) -> Result<v1::ReadSavedMessagesResponse, PopError> {
        let reference = with_id(request.topic.as_ref())?;
        let from = validate::message_id("from", request.from)?.max(MessageId::FIRST);
        let last = validate::message_id("last_id", request.last_id)?;
        if last < from {
            return Err(invalid("last_id", format!("is {last}, must be at least {from}")));
        }
        let FoundTopic { partition_id, topic, .. } =
            FoundTopic::nearby(self.shared.topics.client(), reference, deadline).await?;
        let restored = topic.options.map(|options| options.restored_ranges()).unwrap_or_default();
        let last_restored = restored.get(partition_id.partition().index()).map_or(0, |range| range.last_id);
        let mut response = if request.waiting {
            self.waiting_messages(partition_id, from, last, deadline).await?
        } else {
            self.ordered_messages(partition_id, from, last, MessageId(last_restored), deadline).await?
        };
        if !self.shared.ctx.map().features.allows_version_2() {
            for saved in &mut response.messages {
                (saved.no_timestamp, saved.for_recipient_only) = (false, false);
            }
        }
        Ok(response)
    }

    /// Returns the first messages from `from` to `last` of a partition, whose restore ends at the ID `last_restored`.
    async fn ordered_messages(
        &self,
        topic: TopicId,
        from: MessageId,
        last: MessageId,
        last_restored: MessageId,
        deadline: Instant,
    ) -> Result<v1::ReadSavedMessagesResponse, PopError> {
        // A restored placeholder has the original commit time of its ID.
        let (isolation, read_until) = if from <= last_restored {
            (Isolation::Restored, last.min(last_restored))
        } else {
            (Isolation::WithPlaceholders, last)
        };
        let mut range = ReadRange { isolation, ..read_range(topic, from..read_until + 1, deadline) };
        let batch = loop {
            let read = timeout_at(deadline, self.shared.stores.read(range)).await;
            let batch = read.map_err(|_| PopError::StoresUnreadable)??;
            // A lost message that follows an expired range needs a read of its own.
            if batch.lost || !batch.messages.is_empty() || batch.earliest <= range.from {
                break batch;
            }
            range.from = batch.earliest;
            if range.from > read_until {
                break batch;
            }
        };
        let compacted_below = batch.compacted_below.0;
        // A compacted log has only committed messages, and its next one can be beyond the restored IDs.
        let until = if batch.first_id < batch.compacted_below { last } else { read_until };
        let mut messages =
            if compacted_below > last.0 + 1 { Vec::new() } else { saved_messages(&batch, until) };
        self.add_commit_times(topic, &mut messages, deadline).await?;
        let mut transactions = batch.transactions;
        transactions.truncate(messages.len());
        Ok(v1::ReadSavedMessagesResponse {
            messages,
            transactions,
            earliest: batch.earliest.0,
            held: batch.open_from.is_some_and(|first| first <= range.from),
            compacted_below,
            tombstones_removed_below: batch.tombstones_removed_below.0,
            ..Default::default()
        })
    }

    /// Returns the first messages from `from` to `last` of a partition's delay log, without those that have an ID in the
    /// partition or are cancelled.
    async fn waiting_messages(
        &self,
        topic: TopicId,
        from: MessageId,
        last: MessageId,
        deadline: Instant,
    ) -> Result<v1::ReadSavedMessagesResponse, PopError> {
        let (releases, end) = delays::releases(self.shared.topics.client(), topic, deadline).await?;
        let (from, until) = (from.max(releases.copied_below()), end.min(last + 1));
        let mut response =
            v1::ReadSavedMessagesResponse { waiting_next: from.0, waiting_end: end.0, ..Default::default() };
        if from >= until {
            return Ok(response);
        }
        let range = read_range(topic.delay_log(), from..until, deadline);
        let batch = timeout_at(deadline, self.shared.stores.read(range))
            .await
            .map_err(|_| PopError::StoresUnreadable)??;
        response.waiting_next = batch.first_retained(from).0;
        for saved in saved_messages(&batch, until - 1) {
            let Some(received) = saved.received.as_ref().filter(|_| !saved.lost) else { continue };
            let (id, commit_time) = (MessageId(received.message_id), received.push_time);
            let due_ms = received.due_time.as_ref().and_then(timestamp::to_ms).unwrap_or(0);
            response.waiting_next = id.0 + 1;
            if releases.is_waiting(DueKey { due_ms, id }) {
                response.messages.push(v1::SavedMessage { commit_time, waiting: true, ..saved });
            }
        }
        Ok(response)
    }

    /// Sets the commit times that `messages` lack. Their IDs ascend.
    async fn add_commit_times(
        &self,
        topic: TopicId,
        messages: &mut [v1::SavedMessage],
        deadline: Instant,
    ) -> Result<(), PopError> {
        if messages.iter().all(|saved| saved.commit_time.is_some()) {
            return Ok(());
        }
        let id_of =
            |saved: &v1::SavedMessage| saved.received.as_ref().map_or(0, |received| received.message_id);
        let (first, last) = (MessageId(id_of(&messages[0])), MessageId(id_of(&messages[messages.len() - 1])));
        let rows = self.shared.stores.commit_times(topic, first, last, deadline).await?;
        for saved in messages.iter_mut().filter(|saved| saved.commit_time.is_none()) {
            let id = id_of(saved);
            // The row is missing if the message has just expired. The retry then starts after it.
            let row = rows[..rows.partition_point(|row| row.first_id <= id)].last();
            // A lost batch of a compacted log took its commit times with it.
            let row = row.or(rows.first().filter(|_| saved.lost)).ok_or(PopError::Stale("commit times"))?;
            saved.commit_time = Some(record::saved_time(row.commit_time_ms));
        }
        Ok(())
    }
}

/// Returns a subscription's progress in one partition, without its acknowledgements from the ID `end` on.
fn saved_progress(progress: &PartitionProgress, end: u64) -> Result<v1::SavedProgress, PopError> {
    let position = position(progress).min(end - 1);
    let ranges = progress.acknowledged.iter().filter(|range| range.from < end);
    let ranges = ranges.map(|range| range.from..range.to.min(end));
    let mut history = history(progress)?;
    history.finish(&ranges.clone().collect());
    Ok(v1::SavedProgress {
        position,
        acknowledged: ranges
            .filter(|range| position < range.start)
            .map(|range| v1::MessageIdRange { from: range.start, to: range.end })
            .collect(),
        history: Some(history.to_message()),
    })
}

fn released_messages(releases: &Releases) -> v1::ReleasedMessages {
    let cutoff = |&Cutoff { end, last }: &Cutoff| v1::ReleasedCutoff {
        end: end.0,
        last_due_ms: last.due_ms,
        last_position: last.id.0,
    };
    v1::ReleasedMessages {
        cutoffs: releases.cutoffs.iter().map(cutoff).collect(),
        pending: releases.pending.iter().map(|id| id.0).collect(),
        waiting_from: releases.waiting_from.0,
        cancelled: releases.cancelled.iter().map(|id| id.0).collect(),
    }
}

/// Returns the messages of `batch` up to ID `last`. Each aborted ID gets a placeholder, because a restore assigns
/// consecutive IDs. Of the IDs that a recovery has skipped, only the last gets one, and they are restored as a gap.
fn saved_messages(batch: &ReadBatch, last: MessageId) -> Vec<v1::SavedMessage> {
    if batch.lost && batch.placeholder.is_none() {
        // A compacted batch always ends with a message. Its other IDs may be gaps, so they get no placeholders.
        let id = batch.next_id() - 1;
        return Vec::from_iter((id <= last).then(|| record::placeholder(id)));
    }
    let messages = batch.placeholder.iter().chain(&batch.messages).take_while(|message| message.id() <= last);
    let aborted = batch.trailing_gap().unwrap_or_default();
    let end = aborted.end.min(last + 1);
    let is_skipped = is_skipped_range(end.saturating_since(aborted.start));
    // The next read returns that placeholder, because one lookup of commit times cannot span the skipped IDs.
    let has_messages = batch.placeholder.is_some() || !batch.messages.is_empty();
    let first = match (is_skipped, has_messages) {
        (true, true) => end,
        (true, false) => end - 1,
        (false, _) => aborted.start,
    };
    let aborted = first.up_to(end);
    let aborted = aborted.map(|id| v1::SavedMessage { aborted: true, ..record::placeholder(id) });
    messages
        .map(|message| {
            let saved = record::save(message.id(), message.stored());
            let no_timestamp = !saved.lost && message.shows_no_timestamp();
            let for_recipient_only = message.properties().is_hidden_copy(batch.is_compacted);
            v1::SavedMessage { no_timestamp, for_recipient_only, ..saved }
        })
        .chain(aborted)
        .take(READ_MESSAGES_MAX)
        .collect()
}

fn invalid_page_token() -> PopError {
    invalid("page_token", "is not from an earlier response")
}

/// Returns a read of as many of `ids` as fit in a response.
fn read_range(topic: TopicId, ids: Range<MessageId>, deadline: Instant) -> ReadRange<'static> {
    let wait = READ_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
    ReadRange {
        messages_max: (ids.end - ids.start).min(READ_MESSAGES_MAX as u64),
        bytes_max: RESPONSE_CONTENT_BYTES_MAX,
        isolation: Isolation::WithPlaceholders,
        includes_redriven: true,
        ..ReadRange::one(topic, None, ids.start, wait, deadline)
    }
}
