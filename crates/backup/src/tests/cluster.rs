//! A cluster in memory. Its pages are short, and it accepts only a part of each batch.
//!
//! Partition 2 of `orders` is kept like a topic named `orders:2`. Only partition 0 has options and subscriptions.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use trunkline_api::convert::timestamp;
use trunkline_api::method::Unary;
use trunkline_api::{Status, entries, v1};
use trunkline_types::access::AccessPolicy;
use trunkline_types::transactions::TransactionNumber;
use trunkline_types::{FeatureState, GroupId};

use crate::Cluster;
use crate::format::{describe_payload, id_of};
use crate::producers::Producers;

const PAGE_MESSAGES: usize = 3;

/// Everything that a backup preserves of a topic, apart from its options.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Content {
    pub(super) next_id: u64,
    pub(super) messages: BTreeMap<u64, v1::SavedMessage>,
    pub(super) payloads: BTreeMap<u64, Bytes>,
    pub(super) subscriptions: Vec<v1::SavedSubscription>,
    pub(super) offsets: Vec<v1::SavedOffsets>,
    pub(super) producers: Vec<v1::SavedProducer>,
    /// The delay log, with the large payloads. A message that has got its ID is `None`.
    pub(super) waiting: Vec<Option<(v1::SavedMessage, Option<Bytes>)>>,
}

/// The state of a partition's latest compaction. All fields are 0 if there is none.
#[derive(Clone, Copy, Debug, Default)]
struct Compacted {
    earliest: u64,
    below: u64,
    tombstones_below: u64,
    /// The number of messages that a restore has yet to add below `below`.
    missing: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Topic {
    pub(super) id: u64,
    pub(super) options: v1::TopicOptions,
    pub(super) content: Content,
    compacted: Compacted,
}

impl Topic {
    /// Appends a message whose sequence number is its ID.
    pub(super) fn push(&mut self, payload: &[u8], is_large: bool) -> &mut v1::ReceivedMessage {
        let id = self.content.next_id;
        let message = v1::Message {
            payload: Bytes::copy_from_slice(if is_large { &[] } else { payload }),
            key: format!("key-{id}"),
            attributes: [("topic".to_owned(), self.id.to_string())].into(),
            producer_id: vec![7; 16].into(),
            producer_sequence: id,
            ..Default::default()
        };
        let received = v1::ReceivedMessage {
            message_id: id,
            message: Some(message),
            push_time: Some(timestamp::from_ms(1_700_000_000_000 + id)),
            large: is_large.then(|| describe_payload(payload)),
            expire_time: (id % 2 == 1).then(|| timestamp::from_ms(1_700_000_030_000 + id)),
            ..Default::default()
        };
        let commit_time = Some(timestamp::from_ms(1_700_000_000_500 + id));
        self.append(v1::SavedMessage { received: Some(received), commit_time, ..Default::default() });
        self.content.payloads.extend(is_large.then(|| (id, Bytes::copy_from_slice(payload))));
        let sequences = vec![v1::SequenceRange { from: id, to: id + 1 }];
        self.add_producers(vec![v1::SavedProducer { producer_id: vec![7; 16].into(), sequences }]);
        self.content.messages.get_mut(&id).unwrap().received.as_mut().unwrap()
    }

    /// Appends a message to the delay log.
    pub(super) fn push_delayed(&mut self, payload: &'static [u8], is_large: bool) {
        let message =
            v1::Message { payload: if is_large { &[] } else { payload }.into(), ..Default::default() };
        let received = v1::ReceivedMessage {
            message_id: self.content.waiting.len() as u64 + 1,
            message: Some(message),
            large: is_large.then(|| describe_payload(payload)),
            due_time: Some(timestamp::from_ms(1_800_000_000_000)),
            ..Default::default()
        };
        let saved = v1::SavedMessage { received: Some(received), waiting: true, ..Default::default() };
        self.content.waiting.push(Some((saved, is_large.then(|| payload.into()))));
    }

    /// Gives the message at `index` of the delay log its ID.
    pub(super) fn release(&mut self, index: usize) {
        let (saved, large) = self.content.waiting[index].take().unwrap();
        let small = saved.received.unwrap().message.unwrap().payload;
        self.push(large.as_ref().unwrap_or(&small), large.is_some());
    }

    pub(super) fn subscribe(&mut self, consumer: &str, position: u64) {
        let subscription = v1::SavedSubscription {
            consumer: consumer.into(),
            position,
            instance: self.id,
            ..Default::default()
        };
        self.content.subscriptions.push(subscription);
    }

    /// Adds a subscription at position 0 that has the dead-letter topic `to`.
    pub(super) fn subscribe_with_dead_letters(&mut self, consumer: &str, to: &str) {
        self.subscribe(consumer, 0);
        let dead_letter = Some(v1::DeadLetterPolicy { topic: to.into(), ..Default::default() });
        self.content.subscriptions.last_mut().unwrap().options =
            Some(v1::SubscriptionOptions { dead_letter, ..Default::default() });
    }

    pub(super) fn trim(&mut self, earliest: u64) {
        self.content.messages.retain(|id, _| *id >= earliest);
        self.content.payloads.retain(|id, _| *id >= earliest);
        self.compacted.earliest = earliest;
    }

    /// Compacts all messages, which removes those with the IDs `removed`.
    pub(super) fn compact(&mut self, removed: &[u64], tombstones_below: u64) {
        let (earliest, below) = (self.earliest(), self.content.next_id);
        self.compacted = Compacted { earliest, below, tombstones_below, missing: 0 };
        self.content.messages.retain(|id, _| !removed.contains(id));
        self.content.payloads.retain(|id, _| !removed.contains(id));
    }

    fn next_position(&self) -> u64 {
        self.content.messages.range(..self.compacted.below).count() as u64 + 1
    }

    fn earliest(&self) -> u64 {
        if self.compacted.below > 0 {
            return self.compacted.earliest;
        }
        self.content.messages.keys().next().copied().unwrap_or(self.content.next_id)
    }

    fn append(&mut self, message: v1::SavedMessage) {
        if id_of(&message) == self.content.next_id {
            self.content.messages.insert(self.content.next_id, message);
            self.content.next_id += 1;
        }
    }

    /// Appends a restored message if it has the next number, and returns the next number.
    fn restore(
        &mut self,
        message: v1::SavedMessage,
        place: Option<v1::GapPosition>,
        payload: Option<Bytes>,
    ) -> u64 {
        if let Some(place) = place {
            if place.position == self.next_position() {
                let previous = self.content.messages.keys().next_back();
                assert_eq!(place.from, previous.map_or(self.earliest(), |id| id + 1));
                self.content.payloads.extend(payload.map(|payload| (id_of(&message), payload)));
                self.content.messages.insert(id_of(&message), message);
                self.compacted.missing -= 1;
            }
            return self.next_position();
        }
        if !message.waiting {
            self.content.payloads.extend(payload.map(|payload| (id_of(&message), payload)));
            self.append(message);
            return self.content.next_id;
        }
        if id_of(&message) == self.content.waiting.len() as u64 + 1 {
            self.content.waiting.push(Some((message, payload)));
        }
        self.content.waiting.len() as u64 + 1
    }

    fn add_producers(&mut self, added: Vec<v1::SavedProducer>) {
        let mut producers = Producers::default();
        self.content.producers.drain(..).chain(added).for_each(|producer| producers.add_saved(producer));
        self.content.producers = producers.into_saved();
    }

    fn describe(&self, name: &str) -> v1::Topic {
        v1::Topic { name: name.into(), topic_id: self.id, options: Some(self.options.clone()) }
    }
}

fn partition_name(topic: &str, partition: u32) -> String {
    if partition == 0 { topic.to_owned() } else { format!("{topic}:{partition}") }
}

/// Runs before each call, with the name of the method. It can change the cluster or fail the call.
type Hook = Box<dyn FnMut(&FakeCluster, &str) -> Result<(), Status>>;

#[derive(Default)]
pub(super) struct FakeCluster {
    id: u64,
    last_topic_id: Cell<u64>,
    pub(super) topics: RefCell<BTreeMap<String, Topic>>,
    pub(super) policy: RefCell<AccessPolicy>,
    pub(super) features: Cell<FeatureState>,
    /// The number of messages that `read_saved_messages` has returned.
    pub(super) messages_read: Cell<usize>,
    /// The end of a transaction that holds back all messages.
    pub(super) held_until: Cell<Option<tokio::time::Instant>>,
    /// The cluster has no boundaries while this is `None`.
    pub(super) transactions: RefCell<Option<Transactions>>,
    hook: RefCell<Option<Hook>>,
}

/// The transactions of one producer. Each has the index of its predecessor's commit, and the first has 1.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    pub(super) commits: u64,
    pub(super) is_paused: bool,
    /// The committed transactions whose offsets are still pending.
    pub(super) pending: Vec<u64>,
    /// The transaction of each message that has one, by partition and ID.
    pub(super) numbers: BTreeMap<(String, u64), u64>,
}

impl Transactions {
    /// Returns the number of the open transaction.
    pub(super) fn number(&self) -> u64 {
        TransactionNumber::new(GroupId::position(0), self.commits + 1).0
    }
}

impl FakeCluster {
    pub(super) fn new(id: u64) -> Self {
        Self { id, last_topic_id: Cell::new(id * 1_000), ..Self::default() }
    }

    /// Returns the topic, and creates it if it is missing.
    pub(super) fn topic(&self, name: &str) -> RefMut<'_, Topic> {
        RefMut::map(self.topics.borrow_mut(), |topics| {
            topics.entry(name.into()).or_insert_with(|| {
                self.last_topic_id.set(self.last_topic_id.get() + 1);
                let content = Content { next_id: 1, ..Content::default() };
                Topic {
                    id: self.last_topic_id.get(),
                    options: v1::TopicOptions::default(),
                    content,
                    compacted: Compacted::default(),
                }
            })
        })
    }

    /// Gives a topic this many partitions.
    pub(super) fn grow(&self, name: &str, partitions: u32) {
        self.topic(name).options.partitions = partitions;
        let id = self.topic(name).id;
        (1..partitions).for_each(|partition| self.topic(&partition_name(name, partition)).id = id);
    }

    /// Returns the content of every partition, without the subscriptions' instances, which a restore changes.
    pub(super) fn contents(&self) -> BTreeMap<String, Content> {
        let mut topics = self.topics.borrow().clone();
        let subscriptions = topics.values_mut().flat_map(|topic| &mut topic.content.subscriptions);
        subscriptions.for_each(|subscription| subscription.instance = 0);
        topics.into_iter().map(|(name, topic)| (name, topic.content)).collect()
    }

    pub(super) fn before_calls(&self, hook: impl FnMut(&Self, &str) -> Result<(), Status> + 'static) {
        self.hook.replace(Some(Box::new(hook)));
    }

    /// Runs `action` before the `nth` call of `method`, counting from 1.
    pub(super) fn before(&self, method: &'static str, nth: usize, action: impl Fn(&Self) + 'static) {
        let mut calls = 0;
        self.before_calls(move |cluster, called| {
            calls += usize::from(called == method);
            if called == method && calls == nth {
                action(cluster);
            }
            Ok(())
        });
    }

    fn record_call(&self, method: &str) -> Result<(), Status> {
        self.hook.borrow_mut().as_mut().map_or(Ok(()), |hook| hook(self, method))
    }

    fn find(&self, method: &str, topic: Option<&v1::TopicReference>) -> Result<RefMut<'_, Topic>, Status> {
        self.record_call(method)?;
        let v1::TopicReference { name, topic_id, partition } = topic.unwrap();
        let found = RefMut::filter_map(self.topics.borrow_mut(), |topics| {
            let exists = topics.get(name).is_some_and(|topic| [0, topic.id].contains(topic_id));
            topics.get_mut(&partition_name(name, *partition)).filter(|_| exists)
        });
        found.map_err(|_| Status::not_found("no such topic"))
    }

    fn find_incomplete(&self, topic: Option<&v1::TopicReference>) -> Result<RefMut<'_, Topic>, Status> {
        assert!(self.topic(&topic.unwrap().name).options.is_restoring(), "a complete topic was changed");
        self.find("restore", topic)
    }
}

/// Returns a page with one item, and the token of the next page.
fn page<T: Clone>(items: &[T], token: &str) -> (Vec<T>, String) {
    let at = token.parse().unwrap_or(0);
    let next = if at + 1 < items.len() { (at + 1).to_string() } else { String::new() };
    (items.get(at).cloned().into_iter().collect(), next)
}

impl Cluster for FakeCluster {
    async fn call<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        method: Unary<Q, A>,
        request: Q,
    ) -> Result<A, Status> {
        Ok(match method.path().rsplit('/').next() {
            Some("ListSavedSubscriptions") => convert(&self.list_saved_subscriptions(convert(&request))?),
            Some("ListSavedOffsets") => convert(&self.list_saved_offsets(convert(&request))?),
            Some("GetTransactionBoundary") => convert(&self.get_transaction_boundary(convert(&request))?),
            Some("ListSavedProducers") => convert(&self.list_saved_producers(convert(&request))?),
            Some("GetTopicRange") => convert(&self.get_topic_range(convert(&request))?),
            Some("ReadSavedMessages") => convert(&self.read_saved_messages(convert(&request))?),
            Some("BeginRestore") => convert(&self.begin_restore(convert(&request))?),
            Some("RestoreSubscription") => convert(&self.restore_subscription(convert(&request))?),
            Some("RestoreOffsets") => convert(&self.restore_offsets(convert(&request))?),
            Some("RestoreProducers") => convert(&self.restore_producers(convert(&request))?),
            Some("RestoreMessages") => convert(&self.restore_messages(convert(&request))?),
            Some("FinishRestore") => convert(&self.finish_restore(convert(&request))?),
            _ => panic!("{method:?} is not in BackupService"),
        })
    }

    async fn cluster_id(&self) -> Result<u64, Status> {
        Ok(self.id)
    }

    async fn features(&self) -> Result<FeatureState, Status> {
        Ok(self.features.get())
    }

    async fn list_topics(&self) -> Result<Vec<v1::Topic>, Status> {
        let topics = self.topics.borrow();
        Ok(topics
            .iter()
            .filter(|(name, _)| !name.contains(':'))
            .map(|(name, topic)| topic.describe(name))
            .collect())
    }

    async fn delete_topic(&self, name: &str) -> Result<(), Status> {
        self.topics.borrow_mut().retain(|partition, _| partition.split(':').next() != Some(name));
        Ok(())
    }

    async fn policy(&self) -> Result<AccessPolicy, Status> {
        Ok(self.policy.borrow().clone())
    }

    async fn add_policy(&self, policy: &AccessPolicy) -> Result<(), Status> {
        self.record_call("add_policy")?;
        let revocations =
            self.policy.take().revocations.entries().chain(policy.revocations.entries()).collect();
        self.policy.replace(AccessPolicy { revocations, ..policy.clone() });
        Ok(())
    }

    async fn fetch(
        &self,
        topic: &v1::TopicReference,
        message_id: u64,
        waiting: bool,
    ) -> Result<Vec<u8>, Status> {
        let topic = self.find("fetch", Some(&v1::TopicReference { topic_id: 0, ..topic.clone() }))?;
        if waiting {
            let found = topic.content.waiting.iter().flatten().find(|(saved, _)| id_of(saved) == message_id);
            return found
                .and_then(|(_, large)| Some(large.clone()?.into()))
                .ok_or_else(|| Status::not_found("trimmed"));
        }
        topic
            .content
            .payloads
            .get(&message_id)
            .map(|payload| payload.to_vec())
            .ok_or_else(|| Status::data_loss("no copy"))
    }

    async fn restore_large_message(
        &self,
        topic: v1::TopicReference,
        message: v1::SavedMessage,
        gap_position: Option<v1::GapPosition>,
        payload: Bytes,
    ) -> Result<u64, Status> {
        Ok(self.find_incomplete(Some(&topic))?.restore(message, gap_position, Some(payload)))
    }
}

/// Converts between a generic message and its concrete type.
fn convert<T: Message + Default>(message: &impl Message) -> T {
    T::decode(&message.encode_to_vec()[..]).unwrap()
}

/// The unary methods of `BackupService`.
impl FakeCluster {
    fn list_saved_subscriptions(
        &self,
        request: v1::ListSavedSubscriptionsRequest,
    ) -> Result<v1::ListSavedSubscriptionsResponse, Status> {
        let topic = self.find("subscriptions", request.topic.as_ref())?;
        let (subscriptions, next_page_token) = page(&topic.content.subscriptions, &request.page_token);
        Ok(v1::ListSavedSubscriptionsResponse { subscriptions, next_page_token })
    }

    fn list_saved_offsets(
        &self,
        request: v1::ListSavedOffsetsRequest,
    ) -> Result<v1::ListSavedOffsetsResponse, Status> {
        if request.all_topics {
            self.record_call("offsets")?;
            let mut all = Vec::new();
            for topic in self.topics.borrow().values() {
                all.extend(topic.content.offsets.iter().map(|saved| (topic.id, saved.clone())));
            }
            let (entries, next_page_token) = page(&all, &request.page_token);
            let (topic_ids, consumer_groups) = entries.into_iter().unzip();
            let pending_transactions = self.transactions.borrow().as_ref().unwrap().pending.clone();
            return Ok(v1::ListSavedOffsetsResponse {
                consumer_groups,
                next_page_token,
                topic_ids,
                pending_transactions,
            });
        }
        // A backup reads both in the same step.
        let topic = self.find("subscriptions", request.topic.as_ref())?;
        let (consumer_groups, next_page_token) = page(&topic.content.offsets, &request.page_token);
        Ok(v1::ListSavedOffsetsResponse { consumer_groups, next_page_token, ..Default::default() })
    }

    fn get_transaction_boundary(
        &self,
        request: v1::GetTransactionBoundaryRequest,
    ) -> Result<v1::GetTransactionBoundaryResponse, Status> {
        if self.transactions.borrow().is_none() {
            return Ok(v1::GetTransactionBoundaryResponse::default());
        }
        self.record_call("boundary")?;
        let mut transactions = self.transactions.borrow_mut();
        let Transactions { commits, is_paused, .. } = transactions.as_mut().unwrap();
        *is_paused = request.pause_commits_ms.map_or(*is_paused, |pause_ms| pause_ms > 0);
        let index = *commits + 1;
        let boundary =
            v1::CoordinatorBoundary { last_index: index, last_commit_index: index, unfinished: vec![index] };
        Ok(v1::GetTransactionBoundaryResponse { coordinators: vec![boundary] })
    }

    /// Returns the transaction of a message, or 0.
    fn transaction_of(&self, topic: &v1::TopicReference, id: u64) -> u64 {
        let key = (partition_name(&topic.name, topic.partition), id);
        self.transactions.borrow().as_ref().and_then(|all| all.numbers.get(&key).copied()).unwrap_or(0)
    }

    /// Returns the first ID of the open transaction in a partition, or 0.
    fn open_from(&self, topic: &v1::TopicReference, next_id: u64) -> u64 {
        let Some(open) = self.transactions.borrow().as_ref().map(Transactions::number) else { return 0 };
        (1..next_id).find(|id| self.transaction_of(topic, *id) == open).unwrap_or(0)
    }

    fn list_saved_producers(
        &self,
        request: v1::ListSavedProducersRequest,
    ) -> Result<v1::ListSavedProducersResponse, Status> {
        let topic = self.find("producers", request.topic.as_ref())?;
        let (producers, next_page_token) = page(&topic.content.producers, &request.page_token);
        Ok(v1::ListSavedProducersResponse { producers, next_page_token })
    }

    fn get_topic_range(
        &self,
        request: v1::GetTopicRangeRequest,
    ) -> Result<v1::GetTopicRangeResponse, Status> {
        let topic = self.find("range", request.topic.as_ref())?.clone();
        let open_from = self.open_from(request.topic.as_ref().unwrap(), topic.content.next_id);
        let name = request.topic.unwrap().name;
        let described = self.topic(&name).describe(&name);
        let waiting = topic.content.waiting.iter().flatten().map(|(saved, _)| id_of(saved));
        let all = v1::ReleasedCutoff { end: u64::MAX, last_due_ms: u64::MAX, last_position: u64::MAX };
        Ok(v1::GetTopicRangeResponse {
            released: request.with_released.then(|| v1::ReleasedMessages {
                cutoffs: vec![all],
                pending: waiting.collect(),
                ..Default::default()
            }),
            topic: Some(described),
            first_id: topic.earliest(),
            last_id: topic.content.next_id - 1,
            cluster_id: self.id,
            compacted_below: topic.compacted.below,
            tombstones_removed_below: topic.compacted.tombstones_below,
            messages: topic.content.messages.len() as u64,
            next_position: topic.next_position(),
            open_from,
        })
    }

    fn read_saved_messages(
        &self,
        request: v1::ReadSavedMessagesRequest,
    ) -> Result<v1::ReadSavedMessagesResponse, Status> {
        if request.waiting {
            let topic = self.find("waiting", request.topic.as_ref())?;
            let waiting_end = topic.content.waiting.len() as u64 + 1;
            let waiting_next = waiting_end.min(request.from + 2).min(request.last_id + 1);
            let all = topic.content.waiting.iter().flatten().map(|(saved, _)| saved.clone());
            let messages = all.filter(|saved| (request.from..waiting_next).contains(&id_of(saved))).collect();
            return Ok(v1::ReadSavedMessagesResponse {
                messages,
                waiting_next,
                waiting_end,
                ..Default::default()
            });
        }
        if self.held_until.get() > Some(tokio::time::Instant::now()) {
            return Ok(v1::ReadSavedMessagesResponse { held: true, ..Default::default() });
        }
        let topic = self.find("read", request.topic.as_ref())?;
        let messages = topic.content.messages.range(request.from..=request.last_id).take(PAGE_MESSAGES);
        let messages: Vec<_> = messages.map(|(_, message)| message.clone()).collect();
        self.messages_read.set(self.messages_read.get() + messages.len());
        let number = |id| {
            if id < topic.compacted.below {
                0
            } else {
                self.transaction_of(request.topic.as_ref().unwrap(), id)
            }
        };
        Ok(v1::ReadSavedMessagesResponse {
            transactions: messages.iter().map(id_of).map(number).collect(),
            messages,
            earliest: topic.earliest(),
            compacted_below: topic.compacted.below,
            tombstones_removed_below: topic.compacted.tombstones_below,
            ..Default::default()
        })
    }

    fn begin_restore(&self, request: v1::BeginRestoreRequest) -> Result<v1::BeginRestoreResponse, Status> {
        self.record_call("begin")?;
        let (is_new, restore) =
            (!self.topics.borrow().contains_key(&request.topic), request.restore.unwrap());
        if is_new {
            let restored_partitions = request.further_partitions;
            let options =
                v1::TopicOptions { restore: Some(restore), restored_partitions, ..request.options.unwrap() };
            assert_eq!(options.restored_ranges().len(), options.partition_count().get() as usize);
            self.grow(&request.topic, options.partitions);
            for (partition, range) in (0_u32..).zip(options.restored_ranges()) {
                let mut topic = self.topic(&partition_name(&request.topic, partition));
                topic.content.next_id = range.gaps.map_or(range.first_id, |gaps| gaps.below);
                if let Some(v1::RestoredGaps { below, messages }) = range.gaps {
                    topic.compacted = Compacted {
                        earliest: range.first_id,
                        below,
                        tombstones_below: below,
                        missing: messages,
                    };
                }
            }
            self.topic(&request.topic).options = options;
        }
        let topic = self.topic(&request.topic);
        if topic.options.restore.map(|existing| existing.restore_id) != Some(restore.restore_id) {
            return Err(Status::already_exists("the topic exists"));
        }
        Ok(v1::BeginRestoreResponse {
            topic: Some(topic.describe(&request.topic)),
            next_id: topic.content.next_id,
        })
    }

    fn restore_subscription(
        &self,
        request: v1::RestoreSubscriptionRequest,
    ) -> Result<v1::RestoreSubscriptionResponse, Status> {
        let mut topic = self.find_incomplete(request.topic.as_ref())?;
        let instance = topic.id;
        let subscription = v1::SavedSubscription { instance, ..request.subscription.unwrap() };
        if !topic.content.subscriptions.contains(&subscription) {
            topic.content.subscriptions.push(subscription);
        }
        Ok(v1::RestoreSubscriptionResponse { instance, ..Default::default() })
    }

    fn restore_offsets(
        &self,
        request: v1::RestoreOffsetsRequest,
    ) -> Result<v1::RestoreOffsetsResponse, Status> {
        let mut topic = self.find_incomplete(request.topic.as_ref())?;
        let saved = request.offsets.unwrap();
        if saved.consumer_group == "full" {
            return Err(Status::out_of_range("full"));
        }
        if !topic.content.offsets.contains(&saved) {
            topic.content.offsets.push(saved);
        }
        Ok(v1::RestoreOffsetsResponse {})
    }

    fn restore_producers(
        &self,
        request: v1::RestoreProducersRequest,
    ) -> Result<v1::RestoreProducersResponse, Status> {
        self.find_incomplete(request.topic.as_ref())?.add_producers(request.producers);
        Ok(v1::RestoreProducersResponse {})
    }

    fn restore_messages(
        &self,
        request: v1::RestoreMessagesRequest,
    ) -> Result<v1::RestoreMessagesResponse, Status> {
        assert!(request.messages.len() <= 1_000 && request.encoded_len() <= 3 << 20);
        entries::check(v1::backup_service::RESTORE_MESSAGES.path(), &request.encode_to_vec())?;
        let mut topic = self.find_incomplete(request.topic.as_ref())?;
        let accepted = request.messages.len().div_ceil(2);
        let (mut next_id, mut place) = (0, request.gap_position);
        for message in request.messages.into_iter().take(accepted) {
            let from = id_of(&message) + 1;
            next_id = topic.restore(message, place, None);
            place = place.map(|place| v1::GapPosition { position: place.position + 1, from });
        }
        Ok(v1::RestoreMessagesResponse { next_id })
    }

    fn finish_restore(&self, request: v1::FinishRestoreRequest) -> Result<v1::FinishRestoreResponse, Status> {
        let ranges = self.find("finish", request.topic.as_ref())?.options.restored_ranges();
        let name = request.topic.unwrap().name;
        for (partition, range) in (0_u32..).zip(ranges) {
            let topic = self.topic(&partition_name(&name, partition));
            assert_eq!((topic.content.next_id, topic.compacted.missing), (range.last_id + 1, 0));
        }
        let mut topic = self.topic(&name);
        topic.options.restore.as_mut().unwrap().complete = true;
        Ok(v1::FinishRestoreResponse { topic: Some(topic.describe(&name)) })
    }
}
