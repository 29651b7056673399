//! The Read call: reads a topic from a message ID or a time, without a subscription.

pub(crate) mod fetching;
pub(crate) mod starts;

use std::pin::pin;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use trunkline_api::v1;
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::token::PrincipalTag;
use trunkline_rpc::Caller;
use trunkline_runtime::respond_by;
use trunkline_types::{MessageId, TopicId};

use crate::calls::access::{AccessControl, received_bytes};
use crate::calls::validate::{self, ReadStart};
use crate::calls::waiting::unless_cut_off;
use crate::error::PopError;
use crate::reading::starts::StartResolver;
use crate::stores::memory::response_bytes;
use crate::stores::{ReadBatch, ReadError, ReadRange, StoreClient};

/// Stores limit a read by stored bytes, which include the framing and the push time of each message. A read asks for this
/// many more bytes per message, and the result is cut by its content.
const RECORD_OVERHEAD_BYTES: u64 = 64;

/// Handler of the Read call.
pub(crate) struct ReadHandler {
    pub(crate) topics: Arc<TopicResolver>,
    pub(crate) stores: Arc<StoreClient>,
    pub(crate) starts: Arc<StartResolver>,
}

impl ReadHandler {
    /// Like [`Self::read`], and applies the permissions and the rate quota of `caller`.
    pub(crate) async fn read_as(
        &self,
        access: &AccessControl,
        caller: &Caller,
        mut request: v1::ReadRequest,
        deadline: Instant,
    ) -> Result<v1::ReadResponse, PopError> {
        let (topic, _, messages_max, ..) = validate::read(&request)?;
        // In a Read, 0 stands for the highest limit.
        request.max_messages = u32::try_from(messages_max).unwrap_or(u32::MAX);
        let read = async {
            access.check_rate(caller)?;
            access.limit_batch(caller, &mut request.max_messages, &mut request.max_bytes);
            self.read(&request, caller.principal_tag(), deadline).await
        };
        let response = access.while_consuming(caller, &topic, read).await?;
        access.charge(caller, response.messages.iter().map(received_bytes));
        Ok(response)
    }

    /// Validates and serves a Read. Waits up to the request's `wait` for the first message.
    pub(crate) async fn read(
        &self,
        request: &v1::ReadRequest,
        principal: Option<PrincipalTag>,
        deadline: Instant,
    ) -> Result<v1::ReadResponse, PopError> {
        let (name, .., wait) = validate::read(request)?;
        let is_empty =
            |response: &v1::ReadResponse| response.messages.is_empty() && response.expired.is_empty();
        let call = pin!(self.read_stores(request, principal, deadline));
        unless_cut_off(self.topics.client(), &name, wait, call, is_empty).await
    }

    async fn read_stores(
        &self,
        request: &v1::ReadRequest,
        principal: Option<PrincipalTag>,
        deadline: Instant,
    ) -> Result<v1::ReadResponse, PopError> {
        let (name, mut begin, messages_max, bytes_max, wait) = validate::read(request)?;
        // After the wait, a store must still return the bounds of the topic.
        let until = (Instant::now() + wait).min(respond_by(deadline));
        loop {
            let mut topic = self.topics.resolve(&name, deadline).await?;
            if topic.is_some_and(|topic| request.topic_id > topic.0) {
                // IDs grow, so the reader may know of a re-creation that has not reached this datacenter yet.
                topic = self.topics.confirm(&name, deadline).await?;
            }
            let Some(topic) = topic else {
                return Err(PopError::NoTopic(name));
            };
            if request.topic_id > 0 && request.topic_id != topic.0 {
                return Err(PopError::TopicRecreated(name, TopicId(request.topic_id)));
            }
            let from = match begin {
                ReadStart::Id(id) => id,
                ReadStart::Time(at_ms) => self.starts.at_time(topic, at_ms, deadline).await?,
            };
            // Resolve a time only once, so that messages that arrive during the wait are included.
            begin = ReadStart::Id(from);
            let wait = until.saturating_duration_since(Instant::now());
            let stored_max = bytes_max + messages_max * RECORD_OVERHEAD_BYTES;
            let read = self.stores.read(ReadRange {
                topic,
                principal,
                from,
                messages_max,
                bytes_max: stored_max,
                wait,
                filter: None,
            });
            let mut batch = match timeout_at(deadline, read).await {
                Ok(Err(ReadError::Deleted)) => {
                    self.topics.evict(&name);
                    return Err(PopError::NoTopic(name));
                }
                Ok(Err(error)) => return Err(error.into()),
                Ok(Ok(_)) if self.topics.client().is_known_deleted(topic) => {
                    return Err(PopError::NoTopic(name));
                }
                Ok(Ok(batch)) => batch,
                Err(_) => return Err(PopError::StoresUnreadable),
            };
            truncate(&mut batch.messages, bytes_max);
            // A store ends its wait early if a message is ordered but has not arrived there. Keep waiting in
            // that case.
            if !batch.is_empty(from) || Instant::now() >= until {
                // A read from the earliest message (`from` = 0) reports no expired range.
                let requested = if request.from == 0 { from.max(batch.earliest) } else { from };
                return Ok(response(topic, batch, requested));
            }
        }
    }
}

/// Keeps the first message, and as many more as fit in `bytes_max` bytes, as counted by [`response_bytes`].
fn truncate(messages: &mut Vec<v1::ReceivedMessage>, bytes_max: u64) {
    let mut bytes = 0;
    let fitting = messages.iter().take_while(|received| {
        bytes += response_bytes(received);
        bytes <= bytes_max
    });
    let count = fitting.count().max(1);
    messages.truncate(count);
}

/// Builds the response. IDs from `from` on that are expired or lost are reported as an expired range.
fn response(topic: TopicId, batch: ReadBatch, from: MessageId) -> v1::ReadResponse {
    let first = if batch.messages.is_empty() { batch.first_retained(from) } else { batch.first_id };
    let next = first + batch.messages.len() as u64;
    let expired = if from < first {
        vec![v1::ExpiredRange { from: from.0, to: first.0, token: bytes::Bytes::new() }]
    } else {
        Vec::new()
    };
    v1::ReadResponse {
        messages: batch.messages,
        next: next.0,
        watermark: batch.watermark.0,
        expired,
        topic_id: topic.0,
    }
}
