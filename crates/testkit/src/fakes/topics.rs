//! The topics and ordered messages of a fake cluster, and the voters that serve them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use trunkline_api::Status;
use trunkline_api::status::{self, reason};
use trunkline_api::v1::{Compression, Message, Topic, TopicOptions, TopicStats};
use trunkline_cluster::metadata::Feed;
use trunkline_ports::NodeContext;
use trunkline_rpc::Router;
use trunkline_types::clock::TimeRange;
use trunkline_types::limits::DEADLINE_MARGIN;
use trunkline_types::{
    ClusterMap, GroupId, Partition, PartitionCount, ProducerSeq, TopicId, TopicName, checksum,
};
use trunkline_wire::convert::{StoredMessage, from_producer_seq};
use trunkline_wire::internal::{
    ChunkedPayload, CommitTimeRow, DescribeTopicsResponse, MeasureStorageResponse, MetadataChange,
    OrderCreateTopicRequest, OrderCreateTopicResponse, OrderDeleteTopicResponse, OrderFindTopicRequest,
    OrderFindTopicResponse, OrderListTopicsRequest, OrderListTopicsResponse, OrderUpdateTopicRequest,
    OrderUpdateTopicResponse, PartitionRange, Range, ReadRequest, ReadResponse, RecordProperties,
    SelectedBatch, StoreFindTimeRequest, StoreFindTimeResponse, StoredBatch, TopicDescription, TopicQuery,
    order_service,
};

/// The chunk size of the large payloads that a [`FakeStore`](super::FakeStore) serves.
pub const CHUNK_BYTES: usize = 10;
/// How long a voter takes to create a topic.
const CREATE_DELAY: Duration = Duration::from_millis(40);

/// The ordered messages of one partition. Message `id` has index `id - 1`.
#[derive(Debug, Default)]
struct Messages {
    /// The batch of each message, and its offset there.
    records: Vec<(Arc<StoredBatch>, u32)>,
    commit_times_ms: Vec<u64>,
    /// The large payloads, by message ID.
    payloads: BTreeMap<u64, Vec<u8>>,
    /// The producer IDs and sequence numbers in `records`.
    dedup_keys: BTreeSet<(Bytes, u64)>,
    /// Messages below this ID have expired.
    earliest: u64,
    /// Whether the stores have applied the topic's deletion.
    is_deleted: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The topics that exist.
    ids: BTreeMap<String, TopicId>,
    /// All partitions that were ever created.
    messages: BTreeMap<TopicId, Messages>,
    /// The number of partitions of each topic that was ever created.
    partitions: BTreeMap<TopicId, PartitionCount>,
    options: TopicOptions,
    /// The options that a request has set for one topic. They take precedence over `options`.
    own_options: BTreeMap<TopicId, TopicOptions>,
    commit_time_ms: u64,
    declared_lost: Option<u64>,
    lookups: u64,
    lacks_quorum: bool,
}

/// The state that all fake voters and stores of a cluster share. Clones share it too.
///
/// Methods that take the name of an existing topic panic if there is none. Those that add, trim or return messages use
/// partition 0, unless [`Self::partition`] has selected another.
#[derive(Clone, Debug)]
pub struct FakeTopics {
    map: Arc<ClusterMap>,
    state: Arc<Mutex<State>>,
    /// Wakes the reads that wait at the stores.
    changed: watch::Sender<()>,
    /// The applied Raft index of every ordering group.
    index: watch::Sender<u64>,
    feed: Feed,
    partition: Partition,
}

impl FakeTopics {
    /// Creates a cluster without topics.
    pub fn new(map: &ClusterMap) -> Self {
        Self {
            map: Arc::new(map.clone()),
            state: Arc::default(),
            changed: watch::Sender::new(()),
            index: watch::Sender::new(0),
            feed: Feed::default(),
            partition: Partition::FIRST,
        }
    }

    /// Returns a clone whose methods use the partition `number`, as in `topics.partition(2).push("orders", 10)`.
    pub fn partition(&self, number: u32) -> Self {
        Self { partition: Partition::new(number).expect("a valid partition"), ..self.clone() }
    }

    /// Creates the topic unless it exists, and returns its ID.
    pub fn create(&self, name: &str) -> TopicId {
        self.find(name).unwrap_or_else(|| {
            let partitions = self.state().options.partitions;
            self.create_partitioned(name, partitions)
        })
    }

    /// Like [`Self::create`], and gives the topic at least `partitions`. Reports nothing in the change feed.
    pub fn create_partitioned(&self, name: &str, partitions: u32) -> TopicId {
        let bucket = TopicName::new(name).expect("a valid name").bucket(self.map.buckets);
        let count = PartitionCount::new(partitions).expect("a valid number of partitions");
        let mut state = self.state();
        let new_id = TopicId::new(state.partitions.len() as u64 + 1, bucket);
        let id = *state.ids.entry(name.to_owned()).or_insert(new_id);
        state.partitions.entry(id).and_modify(|old| *old = count.max(*old)).or_insert(count);
        for partition in count.partitions() {
            state.messages.entry(self.map.partition_layout().partition_id(id, partition)).or_default();
        }
        id
    }

    /// Raises the number of a topic's partitions, and reports that in the change feed.
    pub fn grow(&self, name: &str, partitions: u32) {
        let topic = self.create_partitioned(name, partitions);
        let options = self.describe(name, topic).options.unwrap_or_default();
        let index = *self.index.borrow() + 1;
        self.report(topic, MetadataChange::of_options(index, topic, &options));
    }

    /// Returns the topic ID of the selected partition. Creates the topic unless it exists, and panics if it lacks that
    /// partition.
    pub fn partition_id(&self, name: &str) -> TopicId {
        self.partition_ids(self.create(name))[self.partition.index()]
    }

    /// Deletes a topic at the voters and at the stores, and reports that in the change feed.
    pub fn delete(&self, name: &str) {
        let topic = self.state().ids.remove(name).expect("the topic exists");
        for partition in self.partition_ids(topic) {
            self.change(partition, |messages| messages.is_deleted = true);
        }
        let index = *self.index.borrow() + 1;
        self.report(topic, MetadataChange { index, topic_deleted: true, ..MetadataChange::default() });
    }

    /// Deletes a topic only at the voters, and reports nothing. Returns whether it existed.
    pub fn delete_unreported(&self, name: &str) -> bool {
        self.state().ids.remove(name).is_some()
    }

    /// Reports a change of `topic` in the change feed, and advances the Raft index to that of the change.
    pub fn report(&self, topic: TopicId, change: MetadataChange) {
        let index = change.index;
        self.feed
            .record(self.map.ordering_group(topic.bucket()), MetadataChange { topic_id: topic.0, ..change });
        self.index.send_replace(index);
    }

    /// Makes all voters install a snapshot at Raft index `index`, so that the change feed has a gap.
    pub fn install_snapshot(&self, index: u64) {
        self.index.send_replace(index);
        self.groups().for_each(|group| self.feed.restored(group, index));
    }

    /// Sets the options of every topic. `partitions` applies only to the topics that are created later.
    pub fn set_options(&self, options: TopicOptions) {
        let mut state = self.state();
        state.options = options;
        state.own_options.clear();
    }

    /// Makes every creation at a voter fail with `NO_QUORUM`, just before the caller's deadline.
    pub fn lose_quorum(&self) {
        self.state().lacks_quorum = true;
    }

    /// Returns the number of topics that were ever created.
    pub fn created(&self) -> usize {
        self.state().partitions.len()
    }

    /// Returns the number of lookups by name that the voters have served.
    pub fn lookups(&self) -> u64 {
        self.state().lookups
    }

    /// Appends `count` messages, and creates the topic if necessary. Each payload is the message's ID in decimal.
    pub fn push(&self, name: &str, count: u64) {
        self.push_keys(name, &vec![""; usize::try_from(count).expect("the count fits in usize")]);
    }

    /// Like [`Self::push`], with one message per key.
    pub fn push_keys(&self, name: &str, keys: &[&str]) {
        self.push_dated(name, keys, 1_000);
    }

    /// Like [`Self::push_keys`], with the given push time.
    pub fn push_dated(&self, name: &str, keys: &[&str], push_time_ms: u64) {
        let topic = self.partition_id(name);
        for &key in keys {
            let payload = self.next_id(topic).to_string().into();
            let content = Message { payload, key: key.to_owned(), ..Message::default() };
            let properties = RecordProperties { push_time_ms, ..RecordProperties::default() };
            self.order(alone(topic, content, properties), None);
        }
    }

    /// Appends `count` copies of a message without its deduplication key, each in a batch of its own.
    pub fn push_bodies(&self, name: &str, message: &StoredMessage, count: usize) {
        let batch = alone(self.partition_id(name), message.content.clone(), message.properties.clone());
        for batch in std::iter::repeat_n(batch, count) {
            self.order(batch, None);
        }
    }

    /// Appends one message with a large payload.
    pub fn push_large(&self, name: &str, payload: &[u8]) {
        let properties = RecordProperties { large: Some(chunked(payload)), ..RecordProperties::default() };
        self.order(alone(self.partition_id(name), Message::default(), properties), Some(payload.to_vec()));
    }

    /// Advances the commit time by `ms`.
    pub fn advance_commit_time(&self, ms: u64) {
        self.state().commit_time_ms += ms;
    }

    /// Expires all messages below ID `earliest`.
    pub fn trim(&self, name: &str, earliest: u64) {
        let topic = self.find_partition(name).expect("the topic exists");
        self.change(topic, |messages| messages.earliest = earliest);
    }

    /// Makes all stores report message `id` of every topic as lost.
    pub fn declare_lost(&self, id: u64) {
        self.state().declared_lost = Some(id);
    }

    /// Returns the messages of a topic in ID order, or none if the topic does not exist.
    pub fn bodies(&self, name: &str) -> Vec<StoredMessage> {
        let Some(topic) = self.find_partition(name) else { return Vec::new() };
        let state = self.state();
        let records = &state.messages[&topic].records;
        let batches = records.chunk_by(in_same_batch).map(select);
        batches.flat_map(|batch| batch.messages().expect("a valid batch")).collect()
    }

    /// Returns the payload of large message `id`.
    pub fn payload(&self, name: &str, id: u64) -> Vec<u8> {
        let topic = self.find_partition(name).expect("the topic exists");
        self.large_payload(topic, id).expect("the message is large")
    }

    /// Returns the router of one voter, with the change feed and the topic calls of `OrderService`.
    pub fn voter(&self, ctx: &NodeContext) -> Router {
        self.groups().for_each(|group| self.feed.attach_fake(group, self.index.subscribe()));
        for group in self.groups() {
            let state = self.state.clone();
            self.feed.attach_commit_time(group, move || {
                Some(TimeRange::exactly(state.lock().ok()?.commit_time_ms))
            });
        }
        let [find, create, update, delete, list] = std::array::from_fn(|_| self.clone());
        self.feed
            .router(ctx)
            .unary(order_service::FIND_TOPIC, move |_, request| {
                std::future::ready(Ok(find.serve_find(&request)))
            })
            .unary(order_service::CREATE_TOPIC, move |context, request| {
                create.clone().serve_create(request, context.deadline)
            })
            .unary(order_service::UPDATE_TOPIC, move |_, request| {
                std::future::ready(update.serve_update(request))
            })
            .unary(order_service::DELETE_TOPIC, move |_, request| {
                let deleted = delete.delete_unreported(&request.name);
                std::future::ready(Ok(OrderDeleteTopicResponse { deleted, ..Default::default() }))
            })
            .unary(order_service::LIST_TOPICS, move |_, request| {
                std::future::ready(Ok(list.serve_list(&request)))
            })
    }

    fn serve_find(&self, request: &OrderFindTopicRequest) -> OrderFindTopicResponse {
        let (requested, ids) = (TopicId(request.topic_id), self.ids());
        let topic_id = self.map.partition_layout().topic_of(requested);
        let live = ids.iter().find(|&(name, id)| *name == request.name || *id == topic_id);
        let partition_ids = live.map_or(Vec::new(), |(_, id)| self.partition_ids(*id));
        let range = |id: &TopicId| {
            let earliest_id = self.state().messages[id].earliest.max(1);
            PartitionRange { earliest_id, next_id: self.next_id(*id), delayed_messages: 0, compaction: None }
        };
        let found = live.zip(partition_ids.get(requested.partition().index()));
        let PartitionRange { earliest_id, next_id, .. } = found.map(|(_, id)| range(id)).unwrap_or_default();
        let topic = found.map(|((name, _), id)| self.describe(name, *id));
        let partitions = partition_ids.iter().filter(|_| request.with_partitions).map(range).collect();
        let mut state = self.state();
        state.lookups += u64::from(!request.name.is_empty());
        let keys = state.messages.get(&requested).into_iter().flat_map(|topic| &topic.dedup_keys);
        let keys = keys.filter(|(producer, _)| *producer == request.producer_id);
        OrderFindTopicResponse {
            producer_sequences: keys.map(|&(_, from)| Range { from, to: from + 1 }).collect(),
            found: topic.is_some(),
            topic,
            next_id,
            earliest_id,
            deleted: request.topic_id > 0 && live.is_none(),
            index: *self.index.borrow(),
            commit_time_ms: state.commit_time_ms,
            delayed_messages: 0,
            partitions,
            compaction: None,
        }
    }

    async fn serve_create(
        self,
        request: OrderCreateTopicRequest,
        deadline: Instant,
    ) -> Result<OrderCreateTopicResponse, Status> {
        if self.state().lacks_quorum {
            sleep_until(deadline - DEADLINE_MARGIN / 4).await;
            return Err(status::not_stored(&status::unavailable(reason::NO_QUORUM, "there is no quorum")));
        }
        let created = self.find(&request.name).is_none();
        let id = self.create(&request.name);
        if let Some(options) = request.options.filter(|_| created) {
            self.create_partitioned(&request.name, options.partitions);
            self.state().own_options.insert(id, options);
        }
        let topic = Some(self.describe(&request.name, id));
        sleep(CREATE_DELAY).await;
        Ok(OrderCreateTopicResponse { topic, created, index: *self.index.borrow(), ..Default::default() })
    }

    fn serve_update(&self, request: OrderUpdateTopicRequest) -> Result<OrderUpdateTopicResponse, Status> {
        let id = self.find(&request.name).ok_or_else(|| status::not_found("there is no such topic"))?;
        let requested = request.options.unwrap_or_default();
        let current = self.describe(&request.name, id).options.unwrap_or_default();
        let options = trunkline_wire::update_mask::merge_topic(&current, &requested, &request.update_mask)?;
        self.create_partitioned(&request.name, options.partitions);
        self.state().own_options.insert(id, options);
        let topic = Some(self.describe(&request.name, id));
        Ok(OrderUpdateTopicResponse { topic, index: *self.index.borrow(), ..Default::default() })
    }

    fn serve_list(&self, request: &OrderListTopicsRequest) -> OrderListTopicsResponse {
        let ids = self.state().ids.clone();
        let mut matching = ids.iter().filter(|&(name, id)| {
            self.map.ordering_group(id.bucket()).to_u32() == request.group
                && name.starts_with(&request.prefix)
                && *name > request.after
        });
        let topics = matching
            .by_ref()
            .take(request.limit as usize)
            .map(|(name, &id)| self.describe(name, id))
            .collect();
        OrderListTopicsResponse { topics, more: matching.next().is_some(), ..Default::default() }
    }

    pub(super) fn ids(&self) -> BTreeMap<String, TopicId> {
        self.state().ids.clone()
    }

    fn find(&self, name: &str) -> Option<TopicId> {
        self.state().ids.get(name).copied()
    }

    fn find_partition(&self, name: &str) -> Option<TopicId> {
        Some(self.partition_ids(self.find(name)?)[self.partition.index()])
    }

    fn partition_ids(&self, topic: TopicId) -> Vec<TopicId> {
        let count = self.state().partitions[&topic];
        self.map.partition_layout().partition_ids(topic, count).collect()
    }

    pub(super) fn is_deleted(&self, topic: TopicId) -> bool {
        self.state().messages.get(&topic).is_some_and(|messages| messages.is_deleted)
    }

    pub(super) fn next_id(&self, topic: TopicId) -> u64 {
        self.state().messages.get(&topic).map_or(0, |messages| messages.records.len() as u64) + 1
    }

    pub(super) fn large_payload(&self, topic: TopicId, id: u64) -> Option<Vec<u8>> {
        self.state().messages.get(&topic)?.payloads.get(&id).cloned()
    }

    pub(super) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Gives the records of a batch the next IDs of their topic. Returns each record's ID, or `None` for a duplicate.
    pub(super) fn order(&self, batch: StoredBatch, mut payload: Option<Vec<u8>>) -> Vec<Option<u64>> {
        let now_ms = {
            let mut state = self.state();
            // 0 means "unknown" on the wire.
            state.commit_time_ms = state.commit_time_ms.max(1);
            state.commit_time_ms
        };
        let batch = Arc::new(batch);
        self.change(TopicId(batch.topic_id), |messages| {
            let order_one = |(offset, key): (u32, Option<ProducerSeq>)| {
                if key.is_some() && !messages.dedup_keys.insert(from_producer_seq(key)) {
                    return None;
                }
                messages.records.push((batch.clone(), offset));
                messages.commit_times_ms.push(now_ms);
                let id = messages.records.len() as u64;
                messages.payloads.extend(payload.take().map(|payload| (id, payload)));
                Some(id)
            };
            (0_u32..).zip(dedup_keys(&batch)).map(order_one).collect()
        })
    }

    /// Serves a read at a store that has the messages up to ID `watermark_max`.
    pub(super) fn read(&self, request: &ReadRequest, watermark_max: u64) -> ReadResponse {
        let state = self.state();
        let Some(messages) = state.messages.get(&TopicId(request.topic_id)) else {
            return ReadResponse { unknown_topic: true, ..ReadResponse::default() };
        };
        let indexed = messages.records.len() as u64;
        let (watermark, earliest) = (watermark_max.min(indexed), messages.earliest.max(1));
        let from = request.from.max(earliest);
        let lost = state.declared_lost.filter(|id| (from..=watermark).contains(id));
        let readable = messages.records.get(index_of(from)..index_of(lost.unwrap_or(watermark + 1)));
        let (mut batches, mut count) = (Vec::new(), 0);
        for records in readable.unwrap_or_default().chunk_by(in_same_batch) {
            if count >= request.max_messages as usize {
                break;
            }
            count += records.len();
            batches.push(select(records));
        }
        ReadResponse {
            batches,
            first_id: from,
            watermark,
            indexed,
            earliest,
            lost: lost == Some(from),
            unknown_topic: false,
            topic_deleted: messages.is_deleted,
            ..ReadResponse::default()
        }
    }

    pub(super) fn find_time(&self, request: &StoreFindTimeRequest) -> StoreFindTimeResponse {
        let state = self.state();
        let messages = state.messages.get(&TopicId(request.topic_id));
        let times = messages.map_or(&[][..], |messages| &messages.commit_times_ms);
        let commit_time_ms = (request.id > 0).then(|| times.get(index_of(request.id))).flatten();
        let rows = (1..).zip(times).filter(|(id, _)| (request.id..=request.rows_until).contains(id));
        StoreFindTimeResponse {
            unknown_topic: messages.is_none(),
            topic_deleted: messages.is_some_and(|messages| messages.is_deleted),
            first_id: 1 + times.partition_point(|&at_ms| at_ms < request.at_ms) as u64,
            next_id: 1 + times.len() as u64,
            commit_time_ms: commit_time_ms.copied().unwrap_or(0),
            rows: rows
                .map(|(first_id, &commit_time_ms)| CommitTimeRow { first_id, commit_time_ms })
                .collect(),
        }
    }

    /// Returns the bytes of the unexpired messages in `buckets`. A fake knows no quotas, so it reports every prefix of
    /// every topic.
    pub(super) fn measure_storage(&self, buckets: &[u32]) -> MeasureStorageResponse {
        let (state, mut response) = (self.state(), MeasureStorageResponse::default());
        let bytes_of = |topic: TopicId| {
            let Some(messages) = state.messages.get(&topic) else { return 0 };
            let retained = (1_u64..).zip(&messages.records).filter(|(id, _)| *id >= messages.earliest);
            retained
                .map(|(id, (batch, offset))| {
                    let payload_bytes = messages.payloads.get(&id).map_or(0, Vec::len) as u64;
                    batch.stored_bytes_of(*offset..*offset + 1) + payload_bytes
                })
                .sum::<u64>()
        };
        let partitions = state.ids.iter().flat_map(|(name, topic)| {
            self.map
                .partition_layout()
                .partition_ids(*topic, state.partitions[topic])
                .map(move |id| (name, id))
        });
        for (name, topic) in partitions.filter(|(_, id)| buckets.contains(&u32::from(id.bucket().0))) {
            let delayed = bytes_of(topic.delay_log());
            response.delay_logs.insert(topic.0, delayed);
            for length in 0..=name.len() {
                *response.prefixes.entry(name[..length].to_owned()).or_default() += bytes_of(topic) + delayed;
            }
        }
        response
    }

    /// Describes topics at a store that has the messages up to ID `watermark_max`. Reports no bytes and no rates.
    pub(super) fn describe_topics(
        &self,
        queries: &[TopicQuery],
        watermark_max: u64,
    ) -> DescribeTopicsResponse {
        let describe = |&TopicQuery { topic_id, message_id }: &TopicQuery| {
            let read = self.read(&ReadRequest { topic_id, from: 1, ..Default::default() }, watermark_max);
            let time =
                self.find_time(&StoreFindTimeRequest { topic_id, id: message_id, ..Default::default() });
            let retained_messages = (read.watermark + 1).saturating_sub(read.earliest);
            TopicDescription {
                unavailable: false,
                unknown_topic: read.unknown_topic,
                topic_deleted: read.topic_deleted,
                watermark: read.watermark,
                indexed: read.indexed,
                earliest: read.earliest,
                stats: (!read.unknown_topic).then(|| TopicStats { retained_messages, ..Default::default() }),
                commit_time_ms: time.commit_time_ms,
                ..TopicDescription::default()
            }
        };
        DescribeTopicsResponse { topics: queries.iter().map(describe).collect() }
    }

    /// Changes the messages of a topic, and wakes the waiting reads.
    fn change<T>(&self, topic: TopicId, change: impl FnOnce(&mut Messages) -> T) -> T {
        let result = change(self.state().messages.entry(topic).or_default());
        self.changed.send_replace(());
        result
    }

    fn describe(&self, name: &str, id: TopicId) -> Topic {
        let state = self.state();
        let topic = self.map.partition_layout().topic_of(id);
        let options = state.own_options.get(&topic).unwrap_or(&state.options).clone();
        let count = state.partitions[&topic];
        let partitions = if count == PartitionCount::ONE { 0 } else { count.get() };
        let options =
            TopicOptions { partitions, ..options }.per_partition().swap_remove(id.partition().index());
        Topic { name: name.to_owned(), topic_id: id.0, options: Some(options) }
    }

    fn groups(&self) -> impl Iterator<Item = GroupId> {
        (0..self.map.ordering_groups).map(GroupId::ordering)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }
}

fn index_of(id: u64) -> usize {
    usize::try_from(id - 1).expect("the ID fits in usize")
}

/// Returns a batch of one message.
fn alone(topic: TopicId, content: Message, properties: RecordProperties) -> StoredBatch {
    let message = StoredMessage { content, properties, producer_seq: None };
    StoredBatch::encode(topic, &[message], Compression::Unspecified)
}

fn in_same_batch(one: &(Arc<StoredBatch>, u32), next: &(Arc<StoredBatch>, u32)) -> bool {
    Arc::ptr_eq(&one.0, &next.0)
}

/// Selects some records of one batch.
fn select(records: &[(Arc<StoredBatch>, u32)]) -> SelectedBatch {
    let runs = records.chunk_by(|one, next| one.1 + 1 == next.1);
    let ranges = runs.flat_map(|run| [run[0].1, run[run.len() - 1].1 + 1]).collect();
    SelectedBatch { batch: Some(StoredBatch::clone(&records[0].0)), ranges }
}

/// Returns the deduplication key of each record.
pub(super) fn dedup_keys(batch: &StoredBatch) -> Vec<Option<ProducerSeq>> {
    let mut keys = Vec::new();
    for (offsets, first) in batch.producer_runs().expect("valid producers") {
        keys.extend((0..offsets.len() as u64).map(|count| first.map(|first| first.plus(count))));
    }
    keys
}

/// Returns the description of a large payload.
pub(super) fn chunked(payload: &[u8]) -> ChunkedPayload {
    let chunks = payload.chunks(CHUNK_BYTES).map(checksum).collect();
    let (bytes, chunk_bytes) = (payload.len() as u64, u32::try_from(CHUNK_BYTES).expect("a small number"));
    ChunkedPayload { bytes, chunk_bytes, checksum: checksum(payload), chunks }
}
