//! ListDeadLetters and RedriveDeadLetters.
//!
//! Each call makes one read of the dead letter topic, which bounds its time and memory. The client continues with the
//! page token or the remaining IDs.
//!
//! A redrive keeps no state of its own. Its deduplication key follows from the dead letter's ID, so the ordering group
//! of the subscription's topic both rejects a second copy and knows which dead letters have been redriven
//! (docs/internals/adr/0018-a-redrive-is-a-copy-that-others-skip.md).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;
use trunkline_api::{status, v1};
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::TopicResolver;
use trunkline_rpc::Caller;
use trunkline_types::access::Permission;
use trunkline_types::limits::{
    PAGE_SIZE_MAX, PEER_NUMBER_MAX, PRODUCER_KEPT_MIN, READ_MESSAGES_MAX, RETENTION_AGE_DEFAULT,
};
use trunkline_types::{ConsumerName, MessageId, TopicId, TopicName};
use trunkline_wire::convert::{duration, timestamp};
use trunkline_wire::internal::{MessageAddress, OrderFindTopicResponse};

use super::content::FailedSubscription;
use super::dedup_keys::redrive_key;
use crate::calls::access::AccessControl;
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::metrics::Metrics;
use crate::positions::ownership::dead_letter_topic;
use crate::positions::{PositionClient, SubscriptionKey};
use crate::reading::ReadHandler;
use crate::stores::append::{Push, PushOutcome};

/// Handler of the calls that list and redrive dead letters.
pub(crate) struct RedriveHandler {
    access: Arc<AccessControl>,
    peers: PeerSelector,
    topics: Arc<TopicResolver>,
    positions: Arc<PositionClient>,
    reader: Arc<ReadHandler>,
    /// Counts the redriven messages.
    redriven: Counter,
}

/// The result of one read of a dead letter topic.
struct Scan {
    topic: TopicId,
    /// The subscription's dead letters among the messages that were read, by their ID in the dead letter topic.
    dead_letters: BTreeMap<MessageId, v1::DeadLetter>,
    /// The first ID that was not read.
    next: u64,
    /// The highest ID that can be read.
    watermark: u64,
}

impl RedriveHandler {
    pub(crate) fn new(
        access: &Arc<AccessControl>,
        peers: &PeerSelector,
        reader: &Arc<ReadHandler>,
        positions: Arc<PositionClient>,
        metrics: &Metrics,
    ) -> Self {
        let (topics, redriven) = (reader.topics.clone(), metrics.redriven.clone());
        Self {
            access: access.clone(),
            peers: peers.clone(),
            topics,
            positions,
            reader: reader.clone(),
            redriven,
        }
    }

    /// Validates, authorizes and serves a ListDeadLetters.
    pub(crate) async fn list(
        &self,
        caller: &Caller,
        request: &v1::ListDeadLettersRequest,
        deadline: Instant,
    ) -> Result<v1::ListDeadLettersResponse, PopError> {
        let names = Names::new(&request.topic, &request.consumer, &request.dead_letter_topic)?;
        validate::at_most("page_size", request.page_size as usize, PAGE_SIZE_MAX, "dead letters")?;
        let size = if request.page_size == 0 { PAGE_SIZE_MAX } else { request.page_size as usize };
        let token = PageToken::parse(&request.page_token)?;
        let check = |permission| self.access.check(caller, permission, &names.topic);
        check(Permission::Manage).or_else(|_| check(Permission::Consume))?;
        let (subscription, source) = self.find(names, false, deadline).await?;

        let (topic_id, from) = token.map_or((0, 0), |token| (token.topic_id, token.next));
        let read = v1::ReadRequest { topic_id, from, ..v1::ReadRequest::default() };
        let scan = self.scan(caller, &subscription, &source, read, deadline).await?;
        if scan.next <= from {
            // The store that served the first page had this message, so the local stores are behind.
            return Err(PopError::StoresUnreadable);
        }
        let last = token.map_or(scan.watermark, |token| token.last);
        let mut listed = scan.dead_letters.into_iter().take_while(|(id, _)| id.0 <= last);
        let dead_letters = listed.by_ref().take(size).map(|(_, dead_letter)| dead_letter).collect();
        let next = listed.next().map_or(scan.next, |(id, _)| id.0);
        let next_page = (next <= last).then_some(PageToken { topic_id: scan.topic.0, next, last });
        Ok(v1::ListDeadLettersResponse {
            dead_letters,
            next_page_token: next_page.map(PageToken::encode).unwrap_or_default(),
            dead_letter_topic: source.as_str().to_owned(),
        })
    }

    /// Validates, authorizes and serves a RedriveDeadLetters.
    pub(crate) async fn redrive(
        &self,
        caller: &Caller,
        request: &v1::RedriveDeadLettersRequest,
        deadline: Instant,
    ) -> Result<v1::RedriveDeadLettersResponse, PopError> {
        let names = Names::new(&request.topic, &request.consumer, &request.dead_letter_topic)?;
        validate::at_most("ids", request.ids.len(), PAGE_SIZE_MAX, "IDs")?;
        let ids = request.ids.iter().map(|&id| validate::message_id("ids", id));
        let ids = ids.collect::<Result<BTreeSet<_>, _>>()?;
        let &first = ids.first().ok_or_else(|| invalid("ids", "must not be empty"))?;
        self.access.check(caller, Permission::Manage, &names.topic)?;
        if request.force {
            self.access.check(caller, Permission::Push, &names.topic)?;
        }
        // A copy for an outdated instance of the subscription would use up the redrive, and reach no consumer.
        let (subscription, source) = self.find(names, true, deadline).await?;

        let last = *ids.range(..first + READ_MESSAGES_MAX as u64).next_back().unwrap_or(&first);
        let max_messages = u32::try_from(last - first + 1).unwrap_or(u32::MAX);
        let read = v1::ReadRequest { from: first.0, max_messages, ..v1::ReadRequest::default() };
        let mut scan = self.scan(caller, &subscription, &source, read, deadline).await?;
        let is_at_end = scan.next > scan.watermark || scan.next <= first.0;

        let mut response = v1::RedriveDeadLettersResponse::default();
        let (mut batch, mut is_full) = (BTreeMap::new(), false);
        for id in ids {
            match scan.dead_letters.remove(&id) {
                None if id.0 < scan.next || is_at_end => response.not_found.push(id.0),
                None => response.remaining.push(id.0),
                Some(found) if found.redriven => response.already_redriven.push(id.0),
                Some(found) if found.unverified && !request.force => response.unverified.push(id.0),
                Some(found) => {
                    // A message with a large payload must be alone in its push.
                    let is_large = large_bytes(&found).is_some();
                    if is_full || (is_large && !batch.is_empty()) {
                        response.remaining.push(id.0);
                    } else {
                        batch.insert(id, found);
                    }
                    is_full |= is_large;
                }
            }
        }
        let duplicates = self.push(caller, &subscription, scan.topic, &batch, deadline).await?;
        response.redriven.extend(batch.keys().filter(|id| !duplicates.contains(id)).map(|id| id.0));
        response.already_redriven.extend(duplicates.iter().map(|id| id.0));
        Ok(response)
    }

    /// Returns the subscription, and the topic that holds its dead letters. If `confirm` is set, the subscription is read
    /// from the leader of its position group.
    async fn find(
        &self,
        Names { topic, consumer, source }: Names,
        confirm: bool,
        deadline: Instant,
    ) -> Result<(FailedSubscription, TopicName), PopError> {
        let id = self.topics.find(&topic, deadline).await?.ok_or_else(|| PopError::NoTopic(topic.clone()))?;
        let key = SubscriptionKey { topic: id, consumer };
        let stored = if confirm {
            self.positions.find_confirmed(&key, deadline).await?
        } else {
            self.positions.find(&key, deadline).await?
        };
        let Some(stored) = stored else { return Err(PopError::NoSubscription(topic, key.consumer)) };
        let source = source.or_else(|| dead_letter_topic(&stored)).ok_or_else(|| {
            invalid("dead_letter_topic", "must be set, because the subscription has no dead-letter policy")
        })?;
        Ok((FailedSubscription { topic, key, instance: stored.instance }, source))
    }

    /// Reads the dead letter topic `source` as `caller`, and picks out the dead letters of `subscription`.
    async fn scan(
        &self,
        caller: &Caller,
        subscription: &FailedSubscription,
        source: &TopicName,
        read: v1::ReadRequest,
        deadline: Instant,
    ) -> Result<Scan, PopError> {
        let read = v1::ReadRequest { topic: source.as_str().to_owned(), ..read };
        let response = self.reader.read_as(&self.access, caller, read, deadline).await?;
        let topic = TopicId(response.topic_id);
        let now_ms = self.peers.ctx().process.wall_clock_ms();
        let (mut dead_letters, mut producers) = (BTreeMap::new(), BTreeMap::new());
        for received in response.messages {
            let id = MessageId(received.message_id);
            let written_ms = received.push_time.as_ref().and_then(timestamp::to_ms).unwrap_or(0);
            let Some(mut dead_letter) = subscription.parse(received) else { continue };
            let key = redrive_key(topic, &dead_letter);
            let found = match producers.entry(key.producer) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let client = self.topics.client();
                    entry.insert(
                        client.find_with_producer(subscription.key.topic, key.producer, deadline).await?,
                    )
                }
            };
            dead_letter.redriven =
                found.producer_sequences.iter().any(|range| (range.from..range.to).contains(&key.sequence));
            let age = Duration::from_millis(now_ms.saturating_sub(written_ms));
            dead_letter.unverified |= !dead_letter.redriven && age >= remembered_for(found);
            dead_letters.insert(id, dead_letter);
        }
        Ok(Scan { topic, dead_letters, next: response.next, watermark: response.watermark })
    }

    /// Appends copies of dead letters from topic `source` to the subscription's topic, and waits until all have an ID.
    /// Returns those that already had a copy.
    async fn push(
        &self,
        caller: &Caller,
        subscription: &FailedSubscription,
        source: TopicId,
        batch: &BTreeMap<MessageId, v1::DeadLetter>,
        deadline: Instant,
    ) -> Result<BTreeSet<MessageId>, PopError> {
        let mut large = None;
        if let Some((id, first)) = batch.first_key_value()
            && let Some(bytes) = large_bytes(first)
        {
            self.access.charge_bytes(caller, usize::try_from(bytes).unwrap_or(usize::MAX));
            large = Some(MessageAddress { topic_id: source.0, message_id: id.0 });
        }
        let copy = |id: MessageId| (redrive_key(source, &batch[&id]), subscription.redriven(&batch[&id]));
        let topic = subscription.key.topic;
        let push = Push { peers: &self.peers, topic, copy: &copy, large, deduplicate: true, deadline };
        let mut outcome = PushOutcome::new(batch.keys().copied().collect());
        push.run(outcome.failed.clone(), &mut outcome).await;
        self.redriven.inc_by((outcome.moved.len() - outcome.duplicates.len()) as u64);
        if outcome.failed.is_empty() {
            Ok(outcome.duplicates)
        } else {
            Err(status::maybe_stored(&outcome.error.to_status()).into())
        }
    }
}

/// Returns the size of the dead letter's payload in bytes, if it is a large payload.
fn large_bytes(dead_letter: &v1::DeadLetter) -> Option<u64> {
    Some(dead_letter.message.as_ref()?.large.as_ref()?.bytes)
}

/// Returns how long, at least, the ordering group remembers a redrive to the topic in `found`.
fn remembered_for(found: &OrderFindTopicResponse) -> Duration {
    let age = found.topic.as_ref().and_then(|topic| duration::to_std(topic.options.as_ref()?.retention_age?));
    age.unwrap_or(RETENTION_AGE_DEFAULT).max(PRODUCER_KEPT_MIN)
}

/// The validated names in a request.
struct Names {
    topic: TopicName,
    consumer: ConsumerName,
    /// The dead letter topic, if the request names one.
    source: Option<TopicName>,
}

impl Names {
    fn new(topic: &str, consumer: &str, source: &str) -> Result<Self, PopError> {
        let (topic, consumer) = (validate::topic(topic)?, validate::consumer(consumer)?);
        let source = (!source.is_empty()).then(|| TopicName::new(source)).transpose();
        let source = source.map_err(|problem| invalid("dead_letter_topic", problem.to_string()))?;
        Ok(Self { topic, consumer, source })
    }
}

/// The point at which a listing continues.
#[derive(Clone, Copy)]
struct PageToken {
    /// The ID of the dead letter topic, which changes if that topic is re-created.
    topic_id: u64,
    /// The first message ID of the page.
    next: u64,
    /// The last message ID of the whole listing.
    last: u64,
}

impl PageToken {
    /// Parses the field `page_token`. Returns `None` if it is empty.
    fn parse(text: &str) -> Result<Option<Self>, PopError> {
        if text.is_empty() {
            return Ok(None);
        }
        let numbers: Result<Vec<u64>, _> = text.splitn(3, '-').map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[topic_id, next, last]) if next <= last && last <= PEER_NUMBER_MAX => {
                Ok(Some(Self { topic_id, next, last }))
            }
            _ => Err(invalid("page_token", "is not the next_page_token of an earlier response")),
        }
    }

    fn encode(self) -> String {
        format!("{}-{}-{}", self.topic_id, self.next, self.last)
    }
}
