//! ListDeadLetters and RedriveDeadLetters.
//!
//! Each call makes one read of the dead letter topic, which bounds its time and memory. The client continues with the
//! page token or the remaining IDs.
//!
//! The deduplication key of a redrive follows from the dead letter's ID, so the ordering group of the subscription's topic
//! both rejects a second copy and knows which dead letters have been redriven
//! (docs/internals/adr/0018-a-redrive-is-a-copy-that-others-skip.md).
//!
//! The position group records the IDs of the copies. If the subscription starts after an unacknowledged
//! copy, it has *skipped* it. The dead letter can then be redriven again, with a key that follows from that copy's ID.
//! If the outcome of a copy is [uncertain](History::is_uncertain), that needs `force`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;
use trunkline_api::{status, v1};
use trunkline_cluster::peers::PeerSelector;
use trunkline_cluster::topics::TopicResolver;
use trunkline_delivery::position::{History, Redrives};
use trunkline_rpc::declaration::dead_letter_target;
use trunkline_rpc::spans::Operation;
use trunkline_rpc::{Caller, trace};
use trunkline_types::access::Permission;
use trunkline_types::limits::{
    DEADLINE_DEFAULT, PAGE_SIZE_MAX, PEER_NUMBER_MAX, PRODUCER_KEPT_MIN, READ_MESSAGES_MAX,
    RETENTION_AGE_DEFAULT,
};
use trunkline_types::{ConsumerName, IntervalSet, MessageId, TopicId, TopicName};
use trunkline_wire::convert::{duration, timestamp};
use trunkline_wire::internal::{MessageAddress, OrderFindTopicResponse};

use super::content::FailedSubscription;
use super::dedup_keys::{forced_redrive_key, redrive_key, repeated_redrive_key};
use super::spans::CopySpans;
use crate::calls::access::{AccessControl, copied_bytes};
use crate::calls::validate;
use crate::error::{PopError, invalid};
use crate::metrics::Metrics;
use crate::positions::ownership::{dead_letter_topic, history};
use crate::positions::{PositionClient, SubscriptionKey};
use crate::reading::ReadHandler;
use crate::stores::append::{Push, PushOutcome, compression_of};

/// Maximum number of redrives of one server that continue if their call is cancelled.
const DETACHED_MAX: usize = 16;
/// Maximum number of messages that one redrive reads from the subscription's topic, to compare them with dead letters.
const COMPARED_MAX: usize = 32;
/// How long such a read waits for a restored message to reach the local store.
const COMPARED_WAIT: Duration = Duration::from_secs(1);

/// Handler of the calls that list and redrive dead letters. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RedriveHandler {
    access: Arc<AccessControl>,
    peers: PeerSelector,
    topics: Arc<TopicResolver>,
    positions: Arc<PositionClient>,
    reader: Arc<ReadHandler>,
    /// Counts the redriven messages.
    redriven: Counter,
    /// Has [`DETACHED_MAX`] permits.
    detached: Arc<Semaphore>,
}

/// The subscription that a request names.
struct Target {
    subscription: FailedSubscription,
    /// The topic that holds its dead letters.
    source: TopicName,
    history: History,
    start_id: MessageId,
    /// The redriven copies that it has skipped, or that may have expired.
    skipped: Redrives,
    /// Set from [`Scan::uncertain`].
    uncertain: BTreeSet<MessageId>,
    /// The restore that has created its topic. Set from [`Scan::restore`].
    restore: Option<v1::TopicRestore>,
}

/// The result of one read of a dead letter topic.
struct Scan {
    topic: TopicId,
    /// The subscription's dead letters among the messages that were read, by their ID in the dead letter topic.
    dead_letters: BTreeMap<MessageId, v1::DeadLetter>,
    /// Those of them that have been redriven with an uncertain outcome.
    uncertain: BTreeSet<MessageId>,
    /// The first ID that was not read.
    next: u64,
    /// The highest ID that can be read.
    watermark: u64,
    /// The restore that has created the subscription's topic. It is only looked up if there are dead letters.
    restore: Option<v1::TopicRestore>,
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
            detached: Arc::new(Semaphore::new(DETACHED_MAX)),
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
        let target = self.find(names, false, deadline).await?;

        let (topic_id, from) = token.map_or((0, 0), |token| (token.topic_id, token.next));
        let read = v1::ReadRequest { topic_id, from, ..v1::ReadRequest::default() };
        let scan = self.scan(caller, &target, read, deadline).await?;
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
            dead_letter_topic: target.source.as_str().to_owned(),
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
        self.access.check(caller, Permission::Push, &names.topic)?;
        // An outdated state of the subscription could show a copy as skipped that it is about to deliver.
        let target = self.find(names, true, deadline).await?;
        caller.add_to_record(|| dead_letter_target(target.source.as_str()));

        let last = *ids.range(..first + READ_MESSAGES_MAX as u64).next_back().unwrap_or(&first);
        let max_messages = u32::try_from(last - first + 1).unwrap_or(u32::MAX);
        let read = v1::ReadRequest { from: first.0, max_messages, ..v1::ReadRequest::default() };
        let mut scan = self.scan(caller, &target, read, deadline).await?;
        let is_at_end = scan.next > scan.watermark || scan.next <= first.0;

        let mut response = v1::RedriveDeadLettersResponse::default();
        let (mut batch, mut is_full, mut compared) = (BTreeMap::new(), false, 0);
        for id in ids {
            match scan.dead_letters.remove(&id) {
                None if id.0 < scan.next || is_at_end => response.not_found.push(id.0),
                None => response.remaining.push(id.0),
                Some(found) if found.redriven => response.already_redriven.push(id.0),
                Some(found) if found.unverified && !request.force => response.unverified.push(id.0),
                Some(mut found) => {
                    // A message with a large payload must be alone in its push.
                    let is_large = large_bytes(&found).is_some();
                    if is_full || (is_large && !batch.is_empty()) {
                        response.remaining.push(id.0);
                    } else {
                        if let Some(failed_id) = target.subscription.unconfirmed_id(&found, scan.restore) {
                            self.compare(caller, &target.subscription, &mut found, failed_id, deadline)
                                .await?;
                            compared += 1;
                        }
                        batch.insert(id, found);
                    }
                    is_full |= is_large || compared == COMPARED_MAX;
                }
            }
        }
        if !batch.is_empty() {
            let target = Target { restore: scan.restore, uncertain: scan.uncertain, ..target };
            let outcome = self.push_detached(caller, target, scan.topic, batch, deadline).await?;
            response.redriven.extend(outcome.copies.keys().map(|id| id.0));
            let duplicates = outcome.moved.iter().filter(|id| !outcome.copies.contains_key(*id));
            response.already_redriven.extend(duplicates.map(|id| id.0));
        }
        Ok(response)
    }

    /// Looks up the subscription. If `confirm` is set, it is read from the leader of its position group.
    async fn find(
        &self,
        Names { topic, consumer, source }: Names,
        confirm: bool,
        deadline: Instant,
    ) -> Result<Target, PopError> {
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
        let (history, start_id) = (history(&stored)?, MessageId(stored.start_id));
        let skipped = history.redrives.clone().below(start_id.max(history.expired_end));
        Ok(Target {
            subscription: FailedSubscription { topic, key, instance: stored.instance },
            source,
            history,
            start_id,
            skipped,
            uncertain: BTreeSet::new(),
            restore: None,
        })
    }

    /// Reads the dead letter topic as `caller`, and picks out the dead letters of the subscription.
    async fn scan(
        &self,
        caller: &Caller,
        Target { subscription, source, history, start_id, skipped, .. }: &Target,
        read: v1::ReadRequest,
        deadline: Instant,
    ) -> Result<Scan, PopError> {
        let read = v1::ReadRequest { topic: source.as_str().to_owned(), ..read };
        let response = self.reader.read_as(&self.access, caller, read, deadline).await?;
        let (topic, mut uncertain) = (TopicId(response.topic_id), BTreeSet::new());
        let (mut dead_letters, mut producers) =
            (BTreeMap::new(), BTreeMap::<_, OrderFindTopicResponse>::new());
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
            if found.commit_time_ms == 0 {
                return Err(PopError::Stale("clocks"));
            }
            let age = Duration::from_millis(found.commit_time_ms.saturating_sub(written_ms));
            dead_letter.unverified |= !dead_letter.redriven && age >= remembered_for(found);
            let restore = found.topic.as_ref().and_then(|topic| topic.restore().copied());
            let failed = dead_letter.message.as_ref().and_then(|received| received.provenance.as_deref());
            let failed = failed.filter(|failed| subscription.is_in_topic(failed, restore));
            let failed_id = MessageId(failed.map_or(0, |failed| failed.previous_id));
            if dead_letter.redriven && history.is_uncertain(key, failed_id, *start_id) {
                (dead_letter.redriven, dead_letter.unverified) = (false, true);
                uncertain.insert(id);
            }
            dead_letter.redriven &= skipped.copy_of(key).is_none();
            dead_letters.insert(id, dead_letter);
        }
        let restore = producers.values().find_map(|found| found.topic.as_ref()?.restore().copied());
        let (next, watermark) = (response.next, response.watermark);
        Ok(Scan { topic, dead_letters, uncertain, next, watermark, restore })
    }

    /// Reads message `failed_id` of the subscription's topic, and [links](FailedSubscription::link) `dead_letter` to it.
    /// The caller does not receive that message, and so needs no permission to consume it.
    async fn compare(
        &self,
        caller: &Caller,
        subscription: &FailedSubscription,
        dead_letter: &mut v1::DeadLetter,
        failed_id: u64,
        deadline: Instant,
    ) -> Result<(), PopError> {
        let read = v1::ReadRequest {
            topic: subscription.topic.as_str().to_owned(),
            topic_id: subscription.key.topic.0,
            from: failed_id,
            max_messages: 1,
            wait: COMPARED_WAIT.try_into().ok(),
            ..v1::ReadRequest::default()
        };
        let response = self.reader.read(&read, caller.principal_tag(), deadline).await?;
        if let Some(candidate) = response.messages.first() {
            subscription.link(dead_letter, candidate);
        }
        Ok(())
    }

    /// Runs [`Self::push`] in a task of its own, so that the IDs of the copies are recorded even if the call is cancelled.
    /// At the limit of such tasks, the push is part of the call.
    async fn push_detached(
        &self,
        caller: &Caller,
        target: Target,
        source: TopicId,
        batch: BTreeMap<MessageId, v1::DeadLetter>,
        deadline: Instant,
    ) -> Result<PushOutcome, PopError> {
        let (handler, caller) = (self.clone(), caller.clone());
        let push = Box::pin(async move { handler.push(&caller, &target, source, &batch, deadline).await });
        let Ok(permit) = self.detached.clone().try_acquire_owned() else { return push.await };
        let (result_tx, result) = oneshot::channel();
        let task = async move {
            // The caller may be gone.
            let _ = result_tx.send(push.await);
            drop(permit);
        };
        self.peers.ctx().process.spawn("redrive", trace::scope(trace::current(), task));
        result.await.map_err(|_| PopError::NoReplicaReachable)?
    }

    /// Appends copies of dead letters from the topic with the ID `source` to the subscription's topic, waits until all have
    /// an ID, and records these IDs.
    async fn push(
        &self,
        caller: &Caller,
        target: &Target,
        source: TopicId,
        batch: &BTreeMap<MessageId, v1::DeadLetter>,
        deadline: Instant,
    ) -> Result<PushOutcome, PopError> {
        let subscription = &target.subscription;
        let messages = batch.values().filter_map(|dead_letter| dead_letter.message.as_ref());
        self.access.admit_copies(&subscription.topic, subscription.key.topic, messages.clone(), 0)?;
        self.access.charge(caller, messages.map(copied_bytes));
        let large = batch.first_key_value().filter(|(_, first)| large_bytes(first).is_some());
        let large = large.map(|(id, _)| MessageAddress { topic_id: source.0, message_id: id.0 });
        let first_key = |id: MessageId| redrive_key(source, &batch[&id]);
        let skipped_copy = |id: MessageId| target.skipped.copy_of(first_key(id));
        let passed_end = target.start_id.max(target.history.expired_end);
        let copy = |id: MessageId| {
            let skipped = skipped_copy(id);
            let key = match skipped {
                Some(copy) => repeated_redrive_key(copy),
                None if target.uncertain.contains(&id) => forced_redrive_key(first_key(id), passed_end),
                None => first_key(id),
            };
            subscription.redriven(&batch[&id], skipped, target.restore, key)
        };
        let (topic, principal) = (subscription.key.topic, caller.principal_tag());
        let compression = compression_of(&self.topics, &subscription.topic, caller, deadline).await;
        let push = Push {
            peers: &self.peers,
            topic,
            compression,
            principal,
            copy: &copy,
            large,
            deduplicate: true,
            deadline,
        };
        let mut outcome = PushOutcome::new(batch.keys().copied().collect());
        let spans = self.start_spans(caller, target, batch);
        let append = async {
            push.run(outcome.failed.clone(), &mut outcome).await;
            Ok(())
        };
        let appended = self.access.while_copying(caller, &target.source, &subscription.topic, append).await;
        spans.finish(&outcome, appended.as_ref().err().unwrap_or(&outcome.error));
        self.redriven.inc_by(outcome.copies.len() as u64);

        let copies = outcome.copies.iter().map(|(&id, &copy)| (copy, first_key(id)));
        let copies = Redrives::new(copies.collect());
        let replaced: IntervalSet =
            outcome.moved.iter().filter_map(|&id| skipped_copy(id)).map(|copy| copy.0..copy.0 + 1).collect();
        let is_first = |id: MessageId| !batch[&id].unverified && skipped_copy(id).is_none();
        let first_redrives = outcome.copies.keys().filter(|&&id| is_first(id)).count() as u64;
        if !copies.is_empty() || !replaced.is_empty() {
            let until = deadline.max(Instant::now() + DEADLINE_DEFAULT);
            let recorded = self
                .positions
                .record_redrives(&subscription.key, &copies, &replaced, first_redrives, until)
                .await;
            recorded.map_err(|error| status::maybe_stored(&error.to_status()))?;
        }
        appended?;
        if outcome.failed.is_empty() {
            Ok(outcome)
        } else {
            Err(status::maybe_stored(&outcome.error.to_status()).into())
        }
    }

    fn start_spans(
        &self,
        caller: &Caller,
        target: &Target,
        batch: &BTreeMap<MessageId, v1::DeadLetter>,
    ) -> CopySpans {
        let (topic, consumer) =
            (target.subscription.topic.as_str(), target.subscription.key.consumer.as_str());
        let tracer = self.peers.ctx().traces.messages(&caller.trace, caller.principal_tag(), topic, consumer);
        let messages = batch.values().filter_map(|dead_letter| dead_letter.message.as_ref());
        CopySpans::start(tracer, Operation::Redrive, &target.source, messages)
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
