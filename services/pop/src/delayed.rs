//! ListDelayedMessages and CancelDelayedMessages. Both read the topic's delay log, whose IDs are the API's *delay IDs*.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, timeout_at};
use trunkline_api::{Message as _, v1};
use trunkline_cluster::topics::{Reach, TopicResolver};
use trunkline_rpc::Caller;
use trunkline_rpc::declaration::target;
use trunkline_types::access::Permission;
use trunkline_types::limits::{CANCEL_IDS_MAX, PAGE_SIZE_MAX, RESPONSE_CONTENT_BYTES_MAX};
use trunkline_types::releases::DueKey;
use trunkline_types::{MessageId, TopicId, TopicName};

use crate::calls::access::{AccessControl, received_bytes};
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::metrics::Metrics;
use crate::stores::memory::CachedMessage;
use crate::stores::{ReadBatch, ReadRange, StoreClient};

/// How long a read waits for a message that is in the delay log but has not reached the store.
const READ_WAIT: Duration = Duration::from_secs(1);
/// Timeout for the number of delayed messages, which only adds to the response of another call.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// Handler of the calls on delayed messages. The router has checked the manage permission.
pub(crate) struct DelayedHandler {
    access: Arc<AccessControl>,
    topics: Arc<TopicResolver>,
    stores: Arc<StoreClient>,
    cancelled: Counter,
}

impl DelayedHandler {
    pub(crate) fn new(
        access: &Arc<AccessControl>,
        topics: &Arc<TopicResolver>,
        stores: &Arc<StoreClient>,
        metrics: &Metrics,
    ) -> Self {
        let cancelled = metrics.delayed_cancelled.clone();
        Self { access: access.clone(), topics: topics.clone(), stores: stores.clone(), cancelled }
    }

    /// Returns the number of waiting messages according to the nearest voter, or 0 if no voter responds.
    pub(crate) async fn count(&self, name: &TopicName, deadline: Instant) -> u64 {
        let until = deadline.min(Instant::now() + COUNT_TIMEOUT);
        self.topics.client().find(name, Reach::Cluster, until).await.map_or(0, |found| found.delayed_messages)
    }

    /// Returns the waiting messages among those of one read, up to about one second of the caller's rate quota. The page
    /// token is the delay ID at which a page starts.
    pub(crate) async fn list(
        &self,
        caller: &Caller,
        request: &v1::ListDelayedMessagesRequest,
        deadline: Instant,
    ) -> Result<v1::ListDelayedMessagesResponse, PopError> {
        let name = validate::topic(&request.topic)?;
        validate::at_most("page_size", request.page_size as usize, PAGE_SIZE_MAX, "messages")?;
        let from = match request.page_token.as_str() {
            "" => 0,
            token => token.parse().map_err(|_| invalid("page_token", "is not from an earlier response"))?,
        };
        self.access.check_rate(caller)?;
        let mut size = if request.page_size == 0 { u32::MAX } else { request.page_size };
        let mut bytes_left = RESPONSE_CONTENT_BYTES_MAX;
        self.access.limit_batch(caller, &mut size, &mut bytes_left);
        let topic = self.find(&name, deadline).await?;
        let (releases, end) = self.topics.client().releases(topic, deadline).await?;
        let from = MessageId(from).max(releases.copied_below()).max(MessageId::FIRST);
        let mut response = v1::ListDelayedMessagesResponse {
            total_size: releases.waiting(end),
            content_hidden: self.access.check(caller, Permission::Consume, &name).is_err(),
            ..Default::default()
        };
        if from >= end || response.total_size == 0 {
            return Ok(response);
        }
        let batch = self.read(caller, topic, from..end, deadline).await?;
        let mut next = batch.first_retained(from);
        for message in &batch.messages {
            if response.messages.len() == size as usize || bytes_left == 0 {
                break;
            }
            let key = due_key(message);
            next = key.id + 1;
            if releases.is_waiting(key) {
                let mut received = v1::ReceivedMessage { message_id: 0, ..message.received() };
                if response.content_hidden {
                    (received.message, received.large) = (None, None);
                }
                self.access.charge(caller, [received_bytes(&received)]);
                bytes_left = bytes_left.saturating_sub(received.encoded_len() as u64);
                response.messages.push(v1::DelayedMessage { delay_id: key.id.0, message: Some(received) });
            }
        }
        if next < end {
            response.next_page_token = next.0.to_string();
        }
        Ok(response)
    }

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
        let topic = self.find(&name, deadline).await?;
        let ids: BTreeSet<MessageId> = request.delay_ids.iter().copied().map(MessageId).collect();
        let keys = if request.all { None } else { Some(self.due_keys(caller, topic, &ids, deadline).await?) };
        let result = self.topics.client().cancel_delayed(topic, keys.as_deref(), deadline).await?;
        self.cancelled.inc_by(result.cancelled);
        let is_cancelled =
            |id: &u64| keys.iter().flatten().any(|key| key.id.0 == *id) && !result.released.contains(id);
        let not_waiting = ids.iter().map(|id| id.0).filter(|id| !is_cancelled(id)).collect();
        Ok(v1::CancelDelayedMessagesResponse { cancelled: result.cancelled, not_waiting })
    }

    /// Returns the keys of those `ids` that the delay log has. The ordering group needs a message's due time to decide
    /// whether it is released.
    async fn due_keys(
        &self,
        caller: &Caller,
        topic: TopicId,
        ids: &BTreeSet<MessageId>,
        deadline: Instant,
    ) -> Result<Vec<DueKey>, PopError> {
        let (releases, end) = self.topics.client().releases(topic, deadline).await?;
        let mut keys = Vec::new();
        for &id in ids {
            if (releases.waiting_from.max(MessageId::FIRST)..end).contains(&id) {
                let batch = self.read(caller, topic, id..id + 1, deadline).await?;
                keys.extend(batch.messages.first().map(due_key).filter(|key| key.id == id));
            }
        }
        Ok(keys)
    }

    async fn find(&self, name: &TopicName, deadline: Instant) -> Result<TopicId, PopError> {
        self.topics.find(name, deadline).await?.ok_or_else(|| PopError::NoTopic(name.clone()))
    }

    /// Reads the first of `ids` from the topic's delay log. Fails if it can neither return nor pass any of them.
    async fn read(
        &self,
        caller: &Caller,
        topic: TopicId,
        ids: Range<MessageId>,
        deadline: Instant,
    ) -> Result<ReadBatch, PopError> {
        let range = ReadRange {
            topic: topic.delay_log(),
            principal: caller.principal_tag(),
            from: ids.start,
            messages_max: (ids.end - ids.start).min(PAGE_SIZE_MAX as u64),
            overrun_max: 0,
            bytes_max: RESPONSE_CONTENT_BYTES_MAX,
            wait: READ_WAIT,
            filter: None,
        };
        let batch =
            timeout_at(deadline, self.stores.read(range)).await.map_err(|_| PopError::StoresUnreadable)??;
        if batch.is_empty(ids.start) { Err(PopError::Stale("delayed messages")) } else { Ok(batch) }
    }
}

/// Returns the target of a cancellation's audit record.
pub(crate) fn audit_target(request: &v1::CancelDelayedMessagesRequest) -> String {
    let ids: Vec<String> = request.delay_ids.iter().take(CANCEL_IDS_MAX).map(u64::to_string).collect();
    let ids = if request.all { "all".to_owned() } else { ids.join(",") };
    format!("{} delay_ids={ids}", target("topic", &request.topic))
}

fn due_key(message: &CachedMessage) -> DueKey {
    DueKey { due_ms: message.properties().due_ms, id: message.id() }
}
