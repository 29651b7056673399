//! Takes a backup.

use std::collections::BTreeMap;
use std::mem;
use std::time::SystemTime;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tokio::time::Instant;
use trunkline_api::{Code, v1};
use trunkline_types::access::PROBE_TOPIC_PREFIX;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::{BACKUP_STATUS_TOPIC, ByteSize};

use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{
    Contents, MessageRange, Messages, ObjectReference, TopicEntry, TopicIndex, id_of, large_of, sha256,
};
use crate::location::Location;
use crate::manifest::{Backup, Manifest, Root};
use crate::producers::Producers;
use crate::reader::{Item, Reader, fetch_payload, reference_to, topic_range};
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer, pause};

/// The size limit of a message object, apart from a few bytes of framing per message.
const OBJECT_BYTES_MAX: usize = 16 << 20;
/// The maximum number of messages in an object. A decoded message takes a few hundred bytes, even if it is empty.
const OBJECT_MESSAGES_MAX: usize = 50_000;

/// The options of [`create`].
#[derive(Clone, Debug)]
pub struct CreateOptions {
    /// Copies all messages again, so that the backup shares no object with earlier ones.
    pub full: bool,
    /// The limit on the bytes that are read from the cluster per second.
    pub rate: Option<ByteSize>,
    /// The clock for the start and end times of the backup.
    pub now: fn() -> SystemTime,
}

impl Default for CreateOptions {
    #[expect(clippy::disallowed_methods, reason = "backups run in the command-line tool, not in a service")]
    fn default() -> Self {
        Self { full: false, rate: None, now: SystemTime::now }
    }
}

/// Takes a backup of all topics and of the access policy. Copies only the messages that the previous backup lacks.
///
/// Omits the cluster's own topics, topics whose restore is incomplete, and topics that are deleted meanwhile. If the
/// call fails or is dropped, the earlier backups stay valid, and the next call reuses the topics that it finished.
///
/// # Errors
/// - [`Error::OtherCluster`] and [`Error::NoCreateOnly`] if the location is not suitable.
/// - [`Error::Conflict`] if another backup or a prune committed first.
/// - [`Error::Damaged`] if the latest manifest or an index of the previous backup is damaged.
/// - [`Error::Cluster`], [`Error::Stalled`] and [`Error::Store`].
pub async fn create(
    cluster: &impl Cluster,
    location: &Location,
    options: &CreateOptions,
    progress: OnProgress<'_>,
) -> Result<Backup, Error> {
    let started = (options.now)();
    let cluster_id = cluster.cluster_id().await?;
    let (number, mut retained) = match Manifest::latest(location).await? {
        Some(latest) if latest.cluster_id != cluster_id => {
            return Err(Error::OtherCluster { saved: latest.cluster_id, current: cluster_id });
        }
        Some(latest) => (latest.number + 1, latest.retained),
        None => (1, Vec::new()),
    };
    location.check_create_only().await?;

    let mut bases = BTreeMap::new();
    if let Some(&previous) = retained.last().filter(|_| !options.full) {
        let contents = Root::read(location, previous).await?.read_contents(location).await?;
        bases.extend(contents.topics.into_iter().map(|entry| (entry.topic_id, entry.index)));
    }
    bases.extend(finished_topics(location, number, cluster_id, options.full).await?);

    let policy = serde_json::to_vec(&cluster.policy().await?).expect("a policy has only string keys");
    let topics = cluster.list_topics().await?.into_iter().filter(|topic| {
        topic.name != BACKUP_STATUS_TOPIC
            && !topic.name.starts_with(PROBE_TOPIC_PREFIX)
            && !topic.is_restoring()
    });
    let transfer = Transfer::start(Stage::Copy, 0, options.rate, progress);
    let run = Run { cluster, location, transfer: &transfer, number, cluster_id, bases };
    let saves = stream::iter(topics).map(|topic| run.save_unless_deleted(reference_to(&topic)));
    let saved: Vec<_> = saves.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;

    let (mut topics, sizes): (Vec<TopicEntry>, Vec<Sizes>) = saved.into_iter().flatten().unzip();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let contents = Contents { policy, topics };
    let object = location.put(number, "contents", contents.encode_to_vec().into()).await?;
    let summary = Backup {
        number,
        cluster_id,
        started,
        finished: (options.now)(),
        topics: contents.topics.len() as u64,
        messages: contents.topics.iter().map(TopicEntry::message_count).sum(),
        bytes: object.bytes + sizes.iter().map(|sizes| sizes.all).sum::<u64>(),
        new_bytes: object.bytes + sizes.iter().map(|sizes| sizes.new).sum::<u64>(),
    };
    retained.push(number);
    let root = Root { summary: summary.clone(), contents: object };
    Manifest::new(number, cluster_id, retained, Some(root)).commit(location).await?;
    Ok(summary)
}

/// Returns the most complete index of each topic that an interrupted run with the same number has written, by
/// topic ID. An index is written after its objects, and no prune deletes them before that number is taken.
async fn finished_topics(
    location: &Location,
    number: u64,
    cluster_id: u64,
    full: bool,
) -> Result<BTreeMap<u64, ObjectReference>, Error> {
    let mut found = Vec::new();
    let objects = location.list(&format!("data/{number:020}")).await?;
    for object in objects.into_iter().filter(|object| object.name.ends_with(".topic")) {
        let index: TopicIndex = match location.decode(&object).await {
            Err(Error::Damaged(_)) => continue,
            other => other?,
        };
        let is_full = index.objects().all(|object| object.number() == Some(number));
        if index.cluster_id == cluster_id && (is_full || !full) {
            found.push((index.last_id, index.topic.topic_id, object));
        }
    }
    found.sort_by_key(|(last_id, ..)| *last_id);
    Ok(found.into_iter().map(|(_, topic_id, object)| (topic_id, object)).collect())
}

/// The total size of a topic's objects, and of those that have the current number, in bytes.
struct Sizes {
    all: u64,
    new: u64,
}

/// One attempt to take the backup `number`.
struct Run<'a, C> {
    cluster: &'a C,
    location: &'a Location,
    transfer: &'a Transfer<'a>,
    number: u64,
    cluster_id: u64,
    /// The indexes whose objects can be reused, by topic ID.
    bases: BTreeMap<u64, ObjectReference>,
}

impl<C: Cluster> Run<'_, C> {
    async fn save_unless_deleted(
        &self,
        topic: v1::TopicReference,
    ) -> Result<Option<(TopicEntry, Sizes)>, Error> {
        match self.save(&topic).await {
            // A node that lags behind can also return NOT_FOUND, so a linearizable read must confirm it.
            Err(Error::Cluster(status)) if status.code() == Code::NotFound => {
                match topic_range(self.cluster, &topic).await {
                    Err(confirmed) if confirmed.code() == Code::NotFound => Ok(None),
                    _ => Err(status.into()),
                }
            }
            other => other.map(Some),
        }
    }

    /// The order of the reads matters. Positions and producers are read before the last ID, so that neither refers
    /// to a message that the backup lacks. The waiting messages are read in between, so that one that gets its ID
    /// meanwhile is saved at least once.
    async fn save(&self, topic: &v1::TopicReference) -> Result<(TopicEntry, Sizes), Error> {
        let subscriptions = self.subscriptions(topic).await?;
        // The producer state covers the messages up to this ID, apart from producers that have been forgotten.
        let covered_id = topic_range(self.cluster, topic).await?.last_id;
        let mut producers = self.producers(topic).await?;
        let waiting = self.waiting(topic, &mut producers).await?;
        let range = topic_range(self.cluster, topic).await?;
        let mut index = TopicIndex {
            cluster_id: self.cluster_id,
            topic: range.topic.unwrap_or_default(),
            first_id: range.first_id,
            last_id: range.last_id,
            subscriptions,
            waiting,
            ..TopicIndex::default()
        };
        let base = self.bases.get(&topic.topic_id);
        if let Some(base) = base {
            reuse(&mut index, self.location.decode(base).await?);
        }

        let from = index.ranges.last().map_or(index.first_id, |range| range.last_id + 1);
        let mut reader = Reader::new(self.cluster, self.transfer, topic.clone(), from, index.last_id);
        let mut batch = Batch::default();
        while let Some(item) = reader.next().await? {
            match item {
                Item::Expired(expired) => {
                    (index.first_id, batch) = (expired.end, Batch::default());
                    index.ranges.clear();
                }
                Item::Message(message, payload) => {
                    if id_of(&message) > covered_id {
                        producers.add_message(&message);
                    }
                    let content = payload.as_ref().map(|payload| payload.content.clone());
                    index.ranges.extend(self.add(&mut batch, *message, content).await?);
                }
            }
        }
        index.ranges.extend(self.put_batch(batch).await?);
        index.producers = producers.into_saved();
        self.put_index(index, base).await
    }

    /// Saves the delayed messages that have no ID yet, numbered from 1, and adds their keys to `producers`.
    async fn waiting(
        &self,
        topic: &v1::TopicReference,
        producers: &mut Producers,
    ) -> Result<Vec<MessageRange>, Error> {
        let read = |from, last_id| {
            let request =
                v1::ReadSavedMessagesRequest { topic: Some(topic.clone()), from, last_id, waiting: true };
            self.cluster.read_saved_messages(request)
        };
        let (mut ranges, mut batch, mut count) = (Vec::new(), Batch::default(), 0);
        let (mut from, mut last, mut since) = (1, PEER_NUMBER_MAX, Instant::now());
        while from <= last {
            let page = read(from, last).await?;
            last = last.min(page.waiting_end.saturating_sub(1));
            self.transfer.done(0, page.encoded_len() as u64).await;
            for mut message in page.messages.into_iter().filter(|message| message.waiting) {
                let (position, bytes) = (id_of(&message), large_of(&message).map(|large| large.bytes));
                let _room = self.transfer.reserve(bytes.unwrap_or(0)).await;
                let mut payload = None;
                if let Some(bytes) = bytes {
                    match fetch_payload(self.cluster, &topic.name, &message).await {
                        Ok(content) => payload = Some(content),
                        Err(status) => {
                            let again = read(position, position).await?;
                            if again.messages.is_empty() && again.waiting_next > position {
                                continue; // The message has got its ID since.
                            }
                            return Err(status.into());
                        }
                    }
                    self.transfer.done(0, bytes).await;
                }
                count += 1;
                message.received.get_or_insert_default().message_id = count;
                producers.add_message(&message);
                ranges.extend(self.add(&mut batch, message, payload).await?);
            }
            if page.waiting_next > from {
                (from, since) = (page.waiting_next, Instant::now());
            } else if from <= last {
                pause(since, &topic.name, from).await?;
            }
        }
        ranges.extend(self.put_batch(batch).await?);
        Ok(ranges)
    }

    /// Adds a message to `batch`, and writes its large payload. If the batch is full, writes and returns it first.
    async fn add(
        &self,
        batch: &mut Batch,
        message: v1::SavedMessage,
        payload: Option<Bytes>,
    ) -> Result<Option<MessageRange>, Error> {
        let (bytes, mut written) = (message.encoded_len(), None);
        if batch.bytes + bytes > OBJECT_BYTES_MAX || batch.messages.len() == OBJECT_MESSAGES_MAX {
            written = self.put_batch(mem::take(batch)).await?;
        }
        if let Some(payload) = payload {
            batch.payloads.insert(id_of(&message), self.location.put(self.number, "payload", payload).await?);
        }
        batch.bytes += bytes;
        batch.messages.push(message);
        Ok(written)
    }

    async fn subscriptions(&self, topic: &v1::TopicReference) -> Result<Vec<v1::SavedSubscription>, Error> {
        let (mut subscriptions, mut page_token) = (Vec::new(), String::new());
        loop {
            let request = v1::ListSavedSubscriptionsRequest { topic: Some(topic.clone()), page_token };
            let page = self.cluster.list_saved_subscriptions(request).await?;
            subscriptions.extend(page.subscriptions);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(subscriptions);
            }
        }
    }

    async fn producers(&self, topic: &v1::TopicReference) -> Result<Producers, Error> {
        let (mut producers, mut page_token) = (Producers::default(), String::new());
        loop {
            let request = v1::ListSavedProducersRequest { topic: Some(topic.clone()), page_token };
            let page = self.cluster.list_saved_producers(request).await?;
            page.producers.into_iter().for_each(|producer| producers.add_saved(producer));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(producers);
            }
        }
    }

    /// Writes the messages of `batch`, unless it is empty.
    async fn put_batch(&self, batch: Batch) -> Result<Option<MessageRange>, Error> {
        let Batch { messages, payloads, .. } = batch;
        let Some((first_id, last_id)) = messages.first().map(id_of).zip(messages.last().map(id_of)) else {
            return Ok(None);
        };
        let content = Messages { messages }.encode_to_vec();
        let object = self.location.put(self.number, "messages", content.into()).await?;
        Ok(Some(MessageRange { first_id, last_id, object, payloads }))
    }

    /// Writes `index`, unless it equals `base`.
    async fn put_index(
        &self,
        index: TopicIndex,
        base: Option<&ObjectReference>,
    ) -> Result<(TopicEntry, Sizes), Error> {
        let content = index.encode_to_vec();
        let object = match base {
            Some(base) if base.hash() == Some(sha256(&content).as_str()) => base.clone(),
            _ => self.location.put(self.number, "topic", content.into()).await?,
        };
        let objects = || index.objects().chain([&object]);
        let sizes = Sizes {
            all: objects().map(|object| object.bytes).sum(),
            new: objects()
                .filter(|object| object.number() == Some(self.number))
                .map(|object| object.bytes)
                .sum(),
        };
        let TopicIndex { topic, first_id, last_id, .. } = index;
        Ok((
            TopicEntry { name: topic.name, topic_id: topic.topic_id, first_id, last_id, index: object },
            sizes,
        ))
    }
}

/// The messages for the next object, and their large payloads, which have already been written.
#[derive(Default)]
struct Batch {
    messages: Vec<v1::SavedMessage>,
    payloads: BTreeMap<u64, ObjectReference>,
    bytes: usize,
}

/// Gives `index` those objects of `base`, an earlier index of the same topic, whose messages have not all expired.
fn reuse(index: &mut TopicIndex, base: TopicIndex) {
    // A topic never shrinks, unless the whole cluster was reset to a copy of its disks.
    if base.last_id > index.last_id || base.topic.name != index.topic.name {
        return;
    }
    index.first_id = index.first_id.max(base.first_id);
    index.ranges = base.ranges;
    index.ranges.retain(|range| range.last_id >= index.first_id);
    if let Some(first) = index.ranges.first_mut() {
        first.payloads = first.payloads.split_off(&index.first_id);
    }
}
