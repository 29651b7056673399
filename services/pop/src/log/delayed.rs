//! ListDelayedMessages and CancelDelayedMessages. Both read the delay logs of the topic's partitions. The API's
//! *delay IDs* are the [packed](PartitionedId::pack) IDs of those logs, plus the IDs that recoveries have skipped. A delay log
//! skips none itself, so a delay ID from before a recovery could otherwise name another message.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout_at};
use trunkline_api::{Message as _, status, v1};
use trunkline_frontend::topics::delays;
use trunkline_rpc::Caller;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::declaration::target;
use trunkline_types::access::Permission;
use trunkline_types::limits::{CANCEL_IDS_MAX, PAGE_SIZE_MAX, RESPONSE_CONTENT_BYTES_MAX};
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::releases::{DueKey, Releases};
use trunkline_types::{MessageId, Partition, PartitionCount, PartitionedId, TopicId, TopicName};

use crate::calls::access::Allowance;
use crate::calls::amounts::{received_amount, received_bytes};
use crate::calls::egress::{Cleared, Egress, Grant, Payloads};
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::partitions::{CONCURRENCY_MAX, try_all};
use crate::shared::Shared;
use crate::stores::memory::CachedMessage;
use crate::stores::{ReadBatch, ReadRange};

/// How long a read waits for a message that is in the delay log but has not reached the store.
const READ_WAIT: Duration = Duration::from_secs(1);
/// Timeout for the number of delayed messages, which only adds to the response of another call.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of partitions in which one call cancels at the same time. Each needs a Raft entry.
const CANCELLATIONS_MAX: usize = 64;

/// A page of a listing that is being filled.
struct Page {
    response: v1::ListDelayedMessagesResponse,
    messages_max: usize,
    /// The size at which the caller's rate quota ends the page. The last message may exceed it.
    bytes_target: u64,
    bytes: u64,
    recovery: RecoveryNumber,
}

impl Page {
    fn is_full(&self) -> bool {
        self.response.messages.len() >= self.messages_max || self.bytes >= self.bytes_target
    }

    /// Adds the waiting messages of `batch` while they fit. Returns the ID at which the listing continues, or
    /// `None` if the batch has no messages.
    fn add(&mut self, partition: TopicId, releases: &Releases, batch: &ReadBatch) -> Option<MessageId> {
        for message in batch.messages.iter().filter(|message| releases.is_waiting(due_key(message))) {
            let mut received = v1::ReceivedMessage { message_id: 0, ..message.received() };
            if self.response.content_hidden {
                (received.message, received.large) = (None, None);
            }
            let (id, bytes) = (message.id(), received.encoded_len() as u64);
            let fits = self.bytes == 0 || self.bytes + bytes <= RESPONSE_CONTENT_BYTES_MAX;
            if self.is_full() || !fits {
                return Some(id);
            }
            self.bytes += bytes;
            self.response.messages.push(v1::DelayedMessage {
                delay_id: delay_id(partition, id, self.recovery),
                message: Some(received),
            });
        }
        batch.messages.last().map(|last| last.id() + 1)
    }

    /// Returns the response, with the token of a page that starts at `id` in the delay log of `partition`.
    fn continue_at(self, partition: TopicId, id: MessageId) -> v1::ListDelayedMessagesResponse {
        v1::ListDelayedMessagesResponse {
            next_page_token: delay_id(partition, id, RecoveryNumber::NONE).to_string(),
            ..self.response
        }
    }
}

impl Payloads for v1::ListDelayedMessagesResponse {
    fn sizes(&self) -> impl Iterator<Item = u64> {
        self.messages.iter().filter_map(|delayed| delayed.message.as_ref()).map(received_bytes)
    }

    fn amounts(&self) -> impl Iterator<Item = Amount> {
        let shown = self.messages.iter().filter(move |_| !self.content_hidden);
        shown.filter_map(|delayed| delayed.message.as_ref()).map(received_amount)
    }
}

/// Handler of the calls on delayed messages. The router has checked the manage permission.
pub(crate) struct DelayedHandler {
    pub(crate) shared: Arc<Shared>,
}

impl DelayedHandler {
    /// Returns the number of waiting messages according to the nearest voter, or 0 if no voter responds.
    pub(crate) async fn count(&self, name: &TopicName, deadline: Instant) -> u64 {
        let until = deadline.min(Instant::now() + COUNT_TIMEOUT);
        let Ok(Some(topic)) = self.shared.topics.resolve(name, until).await else { return 0 };
        self.waiting(topic, false, until).await.map_or(0, |(total, _)| total)
    }

    /// Returns the number of waiting messages, and the topic IDs of the partitions that have any.
    async fn waiting(
        &self,
        topic: TopicId,
        confirmed: bool,
        deadline: Instant,
    ) -> Result<(u64, Vec<TopicId>), PopError> {
        let client = self.shared.topics.client();
        let ranges =
            client.partition_ranges(topic, confirmed, deadline).await?.ok_or(PopError::TopicDeleted)?;
        let (layout, total) =
            (client.layout(), ranges.iter().map(|range| range.delayed_messages).sum::<u64>());
        let waiting =
            PartitionCount::MAX.partitions().zip(ranges).filter(|(_, range)| range.delayed_messages > 0);
        Ok((total, waiting.map(|(partition, _)| layout.partition_id(topic, partition)).collect()))
    }

    /// Returns the waiting messages among those of one read per partition, up to about one second of the caller's rate
    /// quota. The page token is the packed ID at which a page starts.
    pub(crate) async fn list(
        &self,
        caller: &Caller,
        request: &v1::ListDelayedMessagesRequest,
        deadline: Instant,
    ) -> Result<Cleared<v1::ListDelayedMessagesResponse>, PopError> {
        let name = validate::topic(&request.topic)?;
        validate::at_most("page_size", request.page_size as usize, PAGE_SIZE_MAX, "messages")?;
        let from = match request.page_token.as_str() {
            "" => Some(PartitionedId::default()),
            token => token.parse::<u64>().ok().and_then(PartitionedId::unpack),
        };
        let from = from.ok_or_else(|| invalid("page_token", "is not from an earlier response"))?;
        Egress::new(&self.shared.access, caller, &name, Grant::Manage)
            .call(|allowance| self.read_page(caller, &name, from, request.page_size, allowance, deadline))
            .await
    }

    /// Returns the page that starts at `from`. A `page_size` of 0 means no limit.
    async fn read_page(
        &self,
        caller: &Caller,
        name: &TopicName,
        from: PartitionedId,
        page_size: u32,
        allowance: Allowance,
        deadline: Instant,
    ) -> Result<v1::ListDelayedMessagesResponse, PopError> {
        let mut size = if page_size == 0 { u32::MAX } else { page_size };
        let mut bytes_target = RESPONSE_CONTENT_BYTES_MAX;
        allowance.limit(&mut size, &mut bytes_target);
        let topic = self.shared.find_topic(name, deadline).await?;
        let (total_size, mut waiting) = self.waiting(topic, true, deadline).await?;
        waiting.retain(|partition| partition.partition() >= from.partition);
        let content_hidden = self.shared.access.check(caller, Permission::Consume, name).is_err();
        let response = v1::ListDelayedMessagesResponse { total_size, content_hidden, ..Default::default() };
        let (messages_max, recovery) = (PAGE_SIZE_MAX.min(size as usize), self.shared.ctx.map().recovery());
        let mut page = Page { response, messages_max, bytes_target, bytes: 0, recovery };
        let (listed, later) = waiting.split_at(waiting.len().min(CONCURRENCY_MAX));
        let calls = Vec::from_iter(
            listed
                .iter()
                .map(|&partition| delays::releases(self.shared.topics.client(), partition, deadline)),
        );
        let states = try_all(calls).await?;
        for (&partition, (releases, end)) in listed.iter().zip(states) {
            let start = if partition.partition() == from.partition { from.id } else { MessageId(0) };
            let mut next = start.max(releases.copied_below()).max(MessageId::FIRST);
            if next < end && !page.is_full() {
                let batch = self.read(caller, partition, next..end, deadline).await?;
                next = page.add(partition, &releases, &batch).unwrap_or(batch.first_retained(next));
            }
            if next < end {
                return Ok(page.continue_at(partition, next));
            }
        }
        Ok(match later.first() {
            Some(&partition) => page.continue_at(partition, MessageId::FIRST),
            None => page.response,
        })
    }

    /// Cancels messages, atomically in each partition. After an error, those of some partitions may be cancelled.
    pub(crate) async fn cancel(
        &self,
        caller: &Caller,
        request: &v1::CancelDelayedMessagesRequest,
        deadline: Instant,
    ) -> Result<v1::CancelDelayedMessagesResponse, PopError> {
        let name = validate::topic(&request.topic)?;
        validate::at_most("delay_ids", request.delay_ids.len(), CANCEL_IDS_MAX, "IDs")?;
        if request.all != request.delay_ids.is_empty() {
            return Err(invalid("delay_ids", "must be empty if all is set, and must not be empty otherwise"));
        }
        let topic = self.shared.find_topic(&name, deadline).await?;
        let (mut calls, recovery) = (Vec::new(), self.shared.ctx.map().recovery());
        if request.all {
            let (_, waiting) = self.waiting(topic, true, deadline).await?;
            for partition in waiting {
                calls.push(self.cancel_in(caller, partition, None, deadline));
            }
        }
        let mut by_partition: BTreeMap<Partition, BTreeSet<MessageId>> = BTreeMap::new();
        for named in request.delay_ids.iter().copied().filter_map(PartitionedId::unpack) {
            let Some(id) = named.id.0.checked_sub(recovery.skipped_ids()) else {
                return Err(invalid(
                    "delay_ids",
                    "has an ID from before the cluster's recovery; list the messages again",
                ));
            };
            by_partition.entry(named.partition).or_default().insert(MessageId(id));
        }
        for (partition, ids) in by_partition {
            let partition = self.shared.topics.client().layout().partition_id(topic, partition);
            calls.push(self.cancel_in(caller, partition, Some(ids), deadline));
        }
        let is_atomic = calls.len() <= 1;
        let results: Result<Vec<(u64, Vec<u64>)>, PopError> =
            futures::stream::iter(calls).buffered(CANCELLATIONS_MAX).try_collect().await;
        let results = results.map_err(|error| {
            if is_atomic { error } else { status::maybe_stored(&error.to_status()).into() }
        })?;
        let mut not_waiting: BTreeSet<u64> = request.delay_ids.iter().copied().collect();
        not_waiting.retain(|id| !results.iter().any(|(_, cancelled)| cancelled.contains(id)));
        let cancelled = results.iter().map(|(count, _)| count).sum();
        Ok(v1::CancelDelayedMessagesResponse { cancelled, not_waiting: Vec::from_iter(not_waiting) })
    }

    /// Cancels the messages with these `ids` in the delay log of `partition`, or all if it is `None`. Returns the number of
    /// messages that this call has cancelled, and the delay IDs of those of `ids` that are now cancelled.
    async fn cancel_in(
        &self,
        caller: &Caller,
        partition: TopicId,
        ids: Option<BTreeSet<MessageId>>,
        deadline: Instant,
    ) -> Result<(u64, Vec<u64>), PopError> {
        let keys = match ids {
            Some(ids) => Some(self.due_keys(caller, partition, &ids, deadline).await?),
            None => None,
        };
        if keys.as_ref().is_some_and(Vec::is_empty) {
            return Ok((0, Vec::new()));
        }
        let result =
            delays::cancel(self.shared.topics.client(), partition, keys.as_deref(), deadline).await?;
        self.shared.metrics.delayed_cancelled.inc_by(result.cancelled);
        let cancelled =
            keys.unwrap_or_default().into_iter().filter(|key| !result.released.contains(&key.id.0));
        let recovery = self.shared.ctx.map().recovery();
        Ok((result.cancelled, cancelled.map(|key| delay_id(partition, key.id, recovery)).collect()))
    }

    /// Returns the keys of those `ids` that the delay log has. The ordering group needs a message's due time to decide
    /// whether it is released.
    async fn due_keys(
        &self,
        caller: &Caller,
        partition: TopicId,
        ids: &BTreeSet<MessageId>,
        deadline: Instant,
    ) -> Result<Vec<DueKey>, PopError> {
        let (releases, end) = delays::releases(self.shared.topics.client(), partition, deadline).await?;
        let mut keys = Vec::new();
        for &id in ids {
            if (releases.waiting_from.max(MessageId::FIRST)..end).contains(&id) {
                let batch = self.read(caller, partition, id..id + 1, deadline).await?;
                keys.extend(batch.messages.first().map(due_key).filter(|key| key.id == id));
            }
        }
        Ok(keys)
    }

    /// Reads the first of `ids` from the delay log of `partition`. Fails if it can neither return nor pass any of them.
    async fn read(
        &self,
        caller: &Caller,
        partition: TopicId,
        ids: Range<MessageId>,
        deadline: Instant,
    ) -> Result<ReadBatch, PopError> {
        let range = ReadRange {
            messages_max: (ids.end - ids.start).min(PAGE_SIZE_MAX as u64),
            bytes_max: RESPONSE_CONTENT_BYTES_MAX,
            ..ReadRange::one(partition.delay_log(), caller.principal_tag(), ids.start, READ_WAIT, deadline)
        };
        let batch = timeout_at(deadline, self.shared.stores.read(range))
            .await
            .map_err(|_| PopError::StoresUnreadable)??;
        if batch.is_empty(ids.start) { Err(PopError::Stale("delayed messages")) } else { Ok(batch) }
    }
}

/// Returns the target of a cancellation's audit record.
pub(crate) fn audit_target(request: &v1::CancelDelayedMessagesRequest) -> String {
    let ids: Vec<String> = request.delay_ids.iter().take(CANCEL_IDS_MAX).map(u64::to_string).collect();
    let ids = if request.all { "all".to_owned() } else { ids.join(",") };
    format!("{} delay_ids={ids}", target("topic", &request.topic))
}

fn delay_id(partition: TopicId, id: MessageId, recovery: RecoveryNumber) -> u64 {
    PartitionedId { partition: partition.partition(), id: id + recovery.skipped_ids() }.pack()
}

fn due_key(message: &CachedMessage) -> DueKey {
    DueKey { due_ms: message.properties().due_ms, id: message.id() }
}
