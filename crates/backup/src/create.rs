//! Takes a backup.
//!
//! A message can move while it is saved: from a delay log to its topic, and from a subscription to a dead-letter topic.
//! The backup therefore reads the place that a message leaves before the place that it reaches. It completes each of
//! these steps for all topics before it starts the next:
//!
//! 1. The producer state and the waiting delayed messages.
//! 2. The subscriptions. Steps 1 and 2 are repeated once, for the topics that have appeared meanwhile. Then the
//!    [boundary](crate::boundary) of transactions, together with the offsets of all consumer groups.
//! 3. The last IDs. Steps 2 and 3 copy no messages, so few messages can move between them and be saved in both places.
//! 4. The messages. This waits for the transactions that were open in step 3.
//!
//! Step 2 concerns a whole topic, and the others each partition. Step 3 also decides how many partitions are saved, so
//! they include all those in which a saved subscription has made progress.
//!
//! These steps are one *pass*. A topic at its retention limit loses its oldest messages before the first pass can copy
//! them. Another pass then saves the later state of the cluster. It reuses the saved messages, and copies only new ones.
//!
//! A compaction can remove a message in favor of one that got its ID after step 1. Steps 1, 3 and 4 are then repeated for that
//! partition alone. That is safe, because no message leaves it for a place that was read earlier. If a transaction has
//! committed since the boundary, the compacted messages may include a part of it, so another pass follows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::SystemTime;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use trunkline_api::convert::timestamp;
use trunkline_api::v1::{self, backup_service};
use trunkline_api::{Code, Status};
use trunkline_types::access::PROBE_TOPIC_PREFIX;
use trunkline_types::limits::PEER_NUMBER_MAX;
use trunkline_types::recovery::is_skipped_range;
use trunkline_types::releases::{Cutoff, DueKey};
use trunkline_types::{BACKUP_STATUS_TOPIC, ByteSize, FeatureVersion, MessageId};

use crate::boundary::{Boundary, last_stable_id};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{
    Contents, FORMAT, FORMAT_OF_FIRST_VERSION, MessageRange, Messages, ObjectReference, PartitionEntry,
    TopicEntry, TopicIndex, entry_count, id_count, id_of, large_of, partitioned, progress_in,
};
use crate::gaps::{GapFinder, compacted_part};
use crate::location::Location;
use crate::manifest::{Backup, Gap, Manifest, Root};
use crate::producers::Producers;
use crate::reader::{
    COPY_ATTEMPTS, CopyAttempts, Item, Reader, fetch_payload, offsets, reference_to, subscriptions,
    topic_range,
};
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer, pause};

/// The size limit of a message object, apart from a few bytes of framing per message.
const OBJECT_BYTES_MAX: usize = 16 << 20;
/// The maximum number of messages in an object. A decoded message takes a few hundred bytes, even if it is empty.
const OBJECT_MESSAGES_MAX: usize = 50_000;
/// The memory of a decoded attribute or header besides its content. It counts toward [`OBJECT_BYTES_MAX`].
const ENTRY_BYTES: usize = 64;
/// A message object also ends once its large payloads have this size, because only whole objects are resumed.
const OBJECT_PAYLOAD_BYTES_MAX: u64 = 64 << 20;
/// A progress object lists all objects of its partition so far. It is written after this multiple of its size.
const BYTES_PER_PROGRESS_BYTE: u64 = 200;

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

/// Takes a backup of all topics and of the access policy. Copies only the messages that the previous backup lacks, and the
/// partitions from which a compaction has removed messages since. Its objects have no message that was deleted before it began.
///
/// If the copy cannot keep up with retention, or a topic has an unreadable message or is compacted again and again, the
/// backup is committed without the expired messages or without that topic.
/// The caller must check [`Backup::missing`].
///
/// Omits the cluster's own topics, topics whose restore is incomplete, and topics that are deleted meanwhile. If the
/// call fails or is dropped, the earlier backups stay valid, and the next call reuses the messages that it has written.
///
/// # Errors
/// - [`Error::OtherCluster`], [`Error::OtherRecipients`], [`Error::RecipientsLost`] and [`Error::NoCreateOnly`] if the
///   location is not suitable.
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
        Some(latest) => {
            // `prepare` would replace a lost list, although other recipients cannot read the earlier objects.
            location.existing_recipients().await?;
            (latest.number + 1, latest.retained)
        }
        None => (1, Vec::new()),
    };

    let mut bases = BTreeMap::new();
    if let Some(&previous) = retained.last().filter(|_| !options.full) {
        let contents = Root::read(location, previous).await?.read_contents(location).await?;
        for topic in contents.topics {
            bases.extend(
                topic.partitions().map(|(partition, entry)| ((topic.topic_id, partition), entry.index)),
            );
        }
    }
    bases.extend(interrupted_partitions(location, number, cluster_id, options.full).await?);

    let policy = serde_json::to_vec(&cluster.policy().await?).expect("a policy has only string keys");
    let transfer = Transfer::start(Stage::Copy, 0, options.rate, progress);
    let (missing, skipped, omitted, prepared, restoring) = Default::default();
    let mut run = Run {
        cluster,
        location,
        transfer: &transfer,
        number,
        cluster_id,
        bases,
        missing,
        skipped,
        omitted,
        restoring,
        prepared,
        copied: BTreeSet::new(),
        overtaken: RefCell::default(),
    };
    let (saved, expired) = run.save_all().await?;
    let topics: Vec<TopicEntry> =
        saved.chunk_by(|a, b| a.topic.topic_id == b.topic.topic_id).map(topic_entry).collect();
    let (mut missing, mut skipped) = (run.missing.take(), run.skipped.take());
    missing.sort_by(|a, b| a.topic.cmp(&b.topic));
    skipped.retain(|name| topics.binary_search_by(|entry| entry.name.cmp(name)).is_err());
    skipped.retain(|name| missing.iter().all(|gap| gap.topic != *name));
    let contents = Contents { policy, topics, restoring: Vec::from_iter(run.restoring.take()) };
    let object = run.put("contents", contents.encode_to_vec().into()).await?;
    // An upgrade may have been finalized during the copy. A node can use a version before the one that responds here knows
    // that it is active, so the required version counts.
    let required = cluster.features().await?.required;
    let format = if required >= FeatureVersion::SECOND { FORMAT } else { FORMAT_OF_FIRST_VERSION };
    let summary = Backup {
        number,
        cluster_id,
        feature_version: Some(required),
        started,
        finished: (options.now)(),
        topics: contents.topics.len() as u64,
        messages: contents.topics.iter().map(TopicEntry::message_count).sum(),
        bytes: object.bytes + saved.iter().map(|topic| topic.bytes).sum::<u64>(),
        new_bytes: object.bytes + saved.iter().map(|topic| topic.new_bytes).sum::<u64>(),
        missing,
        expired,
        skipped_topics: skipped.into_iter().collect(),
    };
    retained.push(number);
    let root = Root { summary: summary.clone(), contents: object };
    Manifest::new(format, number, cluster_id, retained, Some(root)).commit(location).await?;
    Ok(summary)
}

/// The ID of a topic, and the number of one of its partitions.
type PartitionKey = (u64, u32);

fn key(topic: &v1::TopicReference) -> PartitionKey {
    (topic.topic_id, topic.partition)
}

/// Returns the most complete index or progress object of each partition that an interrupted run with the same number has written.
/// An index is written after its objects, and no prune deletes them before that number is taken.
async fn interrupted_partitions(
    location: &Location,
    number: u64,
    cluster_id: u64,
    full: bool,
) -> Result<BTreeMap<PartitionKey, ObjectReference>, Error> {
    let mut found = Vec::new();
    let objects = location.list(&format!("data/{number:020}")).await?;
    let is_index =
        |object: &ObjectReference| object.name.ends_with(".topic") || object.name.ends_with(".progress");
    for object in objects.into_iter().filter(is_index) {
        let index: TopicIndex = match location.decode(&object).await {
            Err(Error::Damaged(_)) => continue,
            other => other?,
        };
        let is_full = index.objects().all(|object| object.number() == Some(number));
        if index.cluster_id == cluster_id && (is_full || !full) {
            // Objects from before a compaction cannot be reused.
            let progress = (index.removed_ids, first_uncopied(&index), index.last_id);
            found.push((progress, (index.topic.topic_id, index.partition), object));
        }
    }
    found.sort_by_key(|(progress, ..)| *progress);
    Ok(found.into_iter().map(|(_, key, object)| (key, object)).collect())
}

/// The result of a pass for one partition.
struct Saved {
    topic: v1::TopicReference,
    entry: PartitionEntry,
    /// The first ID that the pass should have saved. It is below `entry.first_id` if messages have expired meanwhile.
    wanted_id: u64,
    /// The total size of the partition's objects.
    bytes: u64,
    /// The size of those that have the current number.
    new_bytes: u64,
}

impl Saved {
    fn expired_count(&self) -> u64 {
        self.entry.first_id.saturating_sub(self.wanted_id)
    }
}

/// Combines all partitions of one topic, which are in order.
fn topic_entry(partitions: &[Saved]) -> TopicEntry {
    let (topic, PartitionEntry { first_id, last_id, index, compacted }) =
        (&partitions[0].topic, partitions[0].entry.clone());
    let further_partitions = partitions[1..].iter().map(|saved| saved.entry.clone()).collect();
    TopicEntry {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        first_id,
        last_id,
        index,
        further_partitions,
        compacted,
    }
}

/// The part of a partition that has been read so far.
#[derive(Default)]
struct Draft {
    topic: v1::TopicReference,
    index: TopicIndex,
    producers: Producers,
    /// The producer state covers the messages up to this ID, apart from producers that have been forgotten.
    covered_id: u64,
    /// The transactions of the messages up to this ID had ended when `covered_id` was read. It is at most that ID.
    stable_id: u64,
    /// The due time of each saved waiting message, and its position in the partition's delay log.
    waiting_keys: Vec<DueKey>,
    /// The lowest position of a saved subscription in the partition.
    lowest_position: Option<u64>,
    /// The `compacted_below` and `tombstones_removed_below` of the partition's latest compaction.
    compaction: (u64, u64),
}

impl Draft {
    fn new(topic: &v1::Topic, partition: u32) -> Self {
        Self { topic: reference_to(topic, partition), ..Self::default() }
    }
}

fn lowest_position(subscriptions: &[v1::SavedSubscription], partition: u32) -> Option<u64> {
    subscriptions.iter().map(|saved| progress_in(saved, partition).0).min()
}

/// One attempt to take the backup `number`.
struct Run<'a, C> {
    cluster: &'a C,
    location: &'a Location,
    transfer: &'a Transfer<'a>,
    number: u64,
    cluster_id: u64,
    /// The indexes whose objects can be reused.
    bases: BTreeMap<PartitionKey, ObjectReference>,
    /// The partitions whose entry in `bases` is from an earlier pass.
    copied: BTreeSet<PartitionKey>,
    /// The names of the topics in which the current pass has read compacted messages that may be newer than its boundary.
    overtaken: RefCell<BTreeSet<String>>,
    missing: RefCell<Vec<Gap>>,
    /// The names of the topics that were found deleted, or in the middle of a restore.
    skipped: RefCell<BTreeSet<String>>,
    /// The IDs of the topics of which the current pass cannot save a partition. It then saves none.
    omitted: RefCell<BTreeSet<u64>>,
    /// See [`Contents::restoring`].
    restoring: RefCell<BTreeSet<u64>>,
    /// Set once [`Location::prepare`] has succeeded.
    prepared: OnceCell<()>,
}

impl<C: Cluster> Run<'_, C> {
    /// Runs passes until one has whole transactions, and loses no message or more than half as many as the previous one.
    /// Returns the partitions of the last pass, sorted by name and number, and [`Backup::expired`].
    async fn save_all(&mut self) -> Result<(Vec<Saved>, Vec<Gap>), Error> {
        // By partition: the first ID and the number of the messages that the first pass with a loss should have saved.
        let mut wanted = BTreeMap::new();
        let (mut expired_before, mut overtaken_passes) = (u64::MAX, 0);
        let mut saved = loop {
            let saved = self.pass().await?;
            for Saved { topic, entry, wanted_id, .. } in
                saved.iter().filter(|saved| saved.expired_count() > 0)
            {
                wanted
                    .entry(key(topic))
                    .or_insert((*wanted_id, entry.first_id - *wanted_id + entry.range().count()));
            }
            let expired: u64 = saved.iter().map(Saved::expired_count).sum();
            let overtaken = self.overtaken.take();
            overtaken_passes += usize::from(!overtaken.is_empty());
            let loses_fewer = expired > 0 && expired <= expired_before / 2;
            if !loses_fewer && (overtaken.is_empty() || overtaken_passes >= COPY_ATTEMPTS) {
                let problem = format!(
                    "transactions may be saved in part, because a compaction has overtaken the copy {COPY_ATTEMPTS} times"
                );
                let gaps = overtaken.into_iter().map(|topic| Gap { topic, problem: problem.clone() });
                self.missing.get_mut().extend(gaps);
                break saved;
            }
            if loses_fewer {
                expired_before = expired;
            }
            self.missing.get_mut().clear();
            self.omitted.get_mut().clear();
            for Saved { topic, entry, .. } in saved {
                self.bases.insert(key(&topic), entry.index);
                self.copied.insert(key(&topic));
                // The name is removed again if the last pass has the topic.
                self.skipped.get_mut().insert(topic.name);
            }
        };
        saved.sort_by(|a, b| (&a.topic.name, key(&a.topic)).cmp(&(&b.topic.name, key(&b.topic))));
        let mut replaced = Vec::new();
        for one in &saved {
            let Some(&(wanted_id, count)) = wanted.get(&key(&one.topic)) else { continue };
            let [first, last] =
                [wanted_id, one.entry.first_id - 1].map(|id| partitioned(one.topic.partition, id));
            let problem = format!("messages {first} to {last} expired during the backup");
            // The later state of a partition that has run empty is no substitute for the state that was to be saved.
            let is_replaced = one.expired_count() == 0 && 2 * one.entry.range().count() >= count;
            let gaps = if is_replaced { &mut replaced } else { self.missing.get_mut() };
            gaps.push(Gap { topic: one.topic.name.clone(), problem });
        }
        Ok((saved, replaced))
    }

    /// Runs the steps that the module's documentation lists.
    async fn pass(&self) -> Result<Vec<Saved>, Error> {
        // The drafts of each topic's partition 0, and those of the other partitions.
        let (mut seen, mut topics, mut others) = (BTreeSet::new(), Vec::new(), BTreeMap::new());
        // A subscription can have passed a message whose dead letter is in a topic that the first listing lacks.
        for _ in 0..2 {
            let new = self.new_topics(&mut seen).await?;
            let mut new = self.each(new, |draft| self.read_producers_and_waiting(draft)).await?;
            let further = new.extract_if(.., |draft| draft.topic.partition > 0);
            others.extend(further.map(|draft| (key(&draft.topic), draft)));
            topics.extend(self.each(new, |draft| self.read_subscriptions(draft)).await?);
        }
        let boundary = match Boundary::read_with_offsets(self.cluster).await? {
            Some((boundary, mut offsets)) => {
                for draft in &mut topics {
                    draft.index.offsets = offsets.remove(&draft.topic.topic_id).unwrap_or_default();
                }
                Some(boundary)
            }
            None => {
                topics = self.each(topics, |draft| self.read_offsets(draft)).await?;
                None
            }
        };
        let mut drafts = self.each(topics, |draft| self.read_last_id(draft)).await?;
        let mut further = Vec::new();
        for TopicIndex { topic, subscriptions, .. } in drafts.iter().map(|draft| &draft.index) {
            for partition in 1..topic.partition_count().get() {
                // A partition that was added meanwhile gets its producer state from its messages.
                let draft = others
                    .remove(&(topic.topic_id, partition))
                    .unwrap_or_else(|| Draft::new(topic, partition));
                further.push(Draft { lowest_position: lowest_position(subscriptions, partition), ..draft });
            }
        }
        drafts.extend(self.each(further, |draft| self.read_last_id(draft)).await?);
        let mut saved = self.each(drafts, |draft| self.copy_messages(draft, boundary.as_ref())).await?;
        let is_overtaken = !self.overtaken.borrow().is_empty();
        let may_have_parts = match boundary {
            Some(boundary) if is_overtaken => boundary.is_outdated(self.cluster).await?,
            _ => false,
        };
        if !may_have_parts {
            self.overtaken.borrow_mut().clear();
        }
        saved.retain(|saved| !self.omitted.borrow().contains(&saved.topic.topic_id));
        Ok(saved)
    }

    /// Returns the partitions of the topics to save whose IDs are not in `seen`, and adds those IDs.
    async fn new_topics(&self, seen: &mut BTreeSet<u64>) -> Result<Vec<Draft>, Error> {
        let mut drafts = Vec::new();
        for topic in self.cluster.list_topics().await? {
            let is_own = topic.name == BACKUP_STATUS_TOPIC || topic.name.starts_with(PROBE_TOPIC_PREFIX);
            if topic.is_restoring() {
                self.restoring.borrow_mut().extend(topic.restore().map(|restore| restore.restore_id));
                self.skipped.borrow_mut().insert(topic.name);
            } else if !is_own && seen.insert(topic.topic_id) {
                drafts.extend(
                    (0..topic.partition_count().get()).map(|partition| Draft::new(&topic, partition)),
                );
            }
        }
        Ok(drafts)
    }

    /// Runs one step for all `drafts`, and returns the results of those that the backup can still save.
    async fn each<T, F>(&self, drafts: Vec<Draft>, step: impl Fn(Draft) -> F) -> Result<Vec<T>, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let steps = stream::iter(drafts).map(|draft| self.unless_omitted(draft.topic.clone(), step(draft)));
        let results: Vec<Option<T>> = steps.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
        Ok(results.into_iter().flatten().collect())
    }

    /// Runs `step`, unless `topic` is omitted. If it fails for a reason that concerns only that topic, omits the topic and
    /// returns `None`.
    async fn unless_omitted<T>(
        &self,
        topic: v1::TopicReference,
        step: impl Future<Output = Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        if self.omitted.borrow().contains(&topic.topic_id) {
            return Ok(None);
        }
        match step.await {
            // A node that lags behind can also return NOT_FOUND, so a linearizable read must confirm it.
            Err(Error::Cluster(status)) if status.code() == Code::NotFound => {
                let confirmed = topic_range(self.cluster, &topic).await;
                if !confirmed.is_err_and(|error| error.code() == Code::NotFound) {
                    return Err(status.into());
                }
                self.skipped.borrow_mut().insert(topic.name);
            }
            Err(Error::Cluster(status)) if status.code() == Code::DataLoss => {
                let place = if topic.partition > 0 {
                    format!(" in partition {}", topic.partition)
                } else {
                    String::new()
                };
                let problem = format!("the whole topic is missing, because{place} {}", status.message());
                self.missing.borrow_mut().push(Gap { topic: topic.name, problem });
            }
            other => return other.map(Some),
        }
        self.omitted.borrow_mut().insert(topic.topic_id);
        Ok(None)
    }

    /// The producers come first. The key of a message that the backup lacks would make a restored topic discard a retry.
    async fn read_producers_and_waiting(&self, mut draft: Draft) -> Result<Draft, Error> {
        let range = topic_range(self.cluster, &draft.topic).await?;
        (draft.index.first_id, draft.covered_id) = (range.first_id, range.last_id);
        draft.stable_id = last_stable_id(&range);
        draft.producers = self.producers(&draft.topic).await?;
        draft.index.waiting =
            self.waiting(&draft.topic, &mut draft.producers, &mut draft.waiting_keys).await?;
        Ok(draft)
    }

    async fn read_subscriptions(&self, mut draft: Draft) -> Result<Draft, Error> {
        draft.index.subscriptions = subscriptions(self.cluster, &draft.topic).await?;
        draft.lowest_position = lowest_position(&draft.index.subscriptions, 0);
        Ok(draft)
    }

    /// Reads the offsets in a cluster that has no boundary, because it lacks feature version 2.
    async fn read_offsets(&self, mut draft: Draft) -> Result<Draft, Error> {
        draft.index.offsets = offsets(self.cluster, &draft.topic).await?;
        Ok(draft)
    }

    /// Decides which messages the backup must have.
    async fn read_last_id(&self, mut draft: Draft) -> Result<Draft, Error> {
        let (topic, keys) = (Some(draft.topic.clone()), mem::take(&mut draft.waiting_keys));
        let request = v1::GetTopicRangeRequest { topic, with_released: !keys.is_empty(), local: false };
        let range = self.cluster.call(backup_service::GET_TOPIC_RANGE, request).await?;
        let index = &mut draft.index;
        // A message that has expired since the first step is still needed if a saved subscription has not passed it.
        let unfinished = draft.lowest_position.map_or(u64::MAX, |position| position + 1);
        index.first_id = range.first_id.min(unfinished).max(index.first_id);
        index.last_id = range.last_id;
        draft.compaction = (range.compacted_below, range.tombstones_removed_below);
        index.removed_ids =
            if range.compacted_below > 0 { range.last_id.saturating_sub(range.messages) } else { 0 };
        index.released = released_numbers(&keys, &range.released.unwrap_or_default());
        (index.cluster_id, index.topic) = (self.cluster_id, range.topic.unwrap_or_default());
        index.partition = draft.topic.partition;
        if index.partition > 0 {
            index.topic.options = None;
        }
        Ok(draft)
    }

    async fn copy_messages(&self, mut draft: Draft, boundary: Option<&Boundary>) -> Result<Saved, Error> {
        let (mut base, wanted_id) = (None, draft.index.first_id);
        if let Some(object) = self.bases.get(&key(&draft.topic)) {
            let earlier: TopicIndex = self.location.decode(object).await?;
            base = Some((object, earlier.clone()));
            if self.copied.contains(&key(&draft.topic)) {
                // These objects only have messages that existed when the backup began.
                draft.index.removed_ids = earlier.removed_ids;
            }
            reuse(&mut draft.index, earlier);
            self.drop_expired(&mut draft.index).await?;
        }
        let mut attempts = CopyAttempts::new();
        while !self.copy_new_messages(&mut draft, boundary).await? {
            if !attempts.try_again(first_uncopied(&draft.index), draft.index.last_id) {
                return Err(Status::data_loss(format!(
                    "a compaction has overtaken the copy {COPY_ATTEMPTS} times"
                ))
                .into());
            }
            // The options stay, because they have decided how many partitions are saved.
            let (first_id, topic) = (draft.index.first_id, mem::take(&mut draft.index.topic));
            let removed_ids = draft.index.removed_ids;
            draft = self.read_last_id(self.read_producers_and_waiting(draft).await?).await?;
            (draft.index.first_id, draft.index.topic, draft.index.removed_ids) =
                (first_id, topic, removed_ids);
            self.overtaken.borrow_mut().insert(draft.topic.name.clone());
        }
        let index = TopicIndex { producers: draft.producers.into_saved(), ..draft.index };
        self.put_index(index, base, wanted_id).await
    }

    /// Replaces the first object of `index` if some of its messages have expired.
    async fn drop_expired(&self, index: &mut TopicIndex) -> Result<(), Error> {
        let first_id = index.first_id;
        let Some(first) = index.ranges.first_mut().filter(|first| first.first_id < first_id) else {
            return Ok(());
        };
        let mut messages = self.location.decode::<Messages>(&first.object).await?.messages;
        messages.retain(|message| id_of(message) >= first_id);
        let rest = self
            .put_batch(Batch { messages, payloads: first.payloads.split_off(&first_id), bytes: 0 })
            .await?;
        *first = rest.ok_or_else(|| Error::damaged(&first.object.name, "its last message is missing"))?;
        Ok(())
    }

    /// Copies the messages that the draft's objects lack. Returns `false` if a compaction has overtaken the copy.
    async fn copy_new_messages(&self, draft: &mut Draft, boundary: Option<&Boundary>) -> Result<bool, Error> {
        let (index, covered_id) = (&mut draft.index, draft.covered_id);
        let from = first_uncopied(index);
        // A compacted message has no deduplication key, so the producer state must cover it. It names no transaction either.
        let mut reader = Reader::new(self.cluster, self.transfer, draft.topic.clone(), from, index.last_id)
            .with_uncompacted_id(draft.stable_id + 1)
            .within(boundary)
            .after_compaction(draft.compaction)
            .continuing(index.ranges.last().map(|_| index.compacted_below));
        let (mut batch, mut is_complete) = (Batch::default(), true);
        // The size of the objects that no progress object lists yet.
        let mut unlisted_bytes = 0;
        while let Some(item) = reader.next().await? {
            match item {
                Item::Expired(expired) => {
                    (index.first_id, batch) = (expired.end, Batch::default());
                    index.ranges.clear();
                }
                Item::Overtaken { missed_tombstones } => {
                    is_complete = false;
                    if missed_tombstones {
                        (index.ranges, batch) = (Vec::new(), Batch::default());
                    }
                }
                Item::Message(message, payload) => {
                    if id_of(&message) > covered_id {
                        draft.producers.add_message(&message);
                    }
                    if index.excluded_from == 0 && reader.has_excluded_until(id_of(&message)) {
                        // The next backup can reuse the objects before this message.
                        index.ranges.extend(self.put_batch(mem::take(&mut batch)).await?);
                        index.excluded_from = id_of(&message);
                    }
                    let content = payload.as_ref().map(|payload| payload.content.clone());
                    let Some(range) = self.add(&mut batch, *message, content).await? else { continue };
                    unlisted_bytes += range.object.bytes + total_bytes(&range.payloads);
                    index.ranges.push(range);
                    let progress = progress_of(index, reader.compacted_below());
                    if unlisted_bytes >= BYTES_PER_PROGRESS_BYTE * progress.encoded_len() as u64 {
                        self.put("progress", progress.encode_to_vec().into()).await?;
                        unlisted_bytes = 0;
                    }
                }
            }
        }
        index.ranges.extend(self.put_batch(batch).await?);
        index.compacted_below = reader.compacted_below();
        Ok(is_complete)
    }

    /// Saves the delayed messages that have no ID yet, numbered from 1. Adds their deduplication keys to `producers`,
    /// and their places in the order of release to `keys`.
    async fn waiting(
        &self,
        topic: &v1::TopicReference,
        producers: &mut Producers,
        keys: &mut Vec<DueKey>,
    ) -> Result<Vec<MessageRange>, Error> {
        let read = |from, last_id| {
            let request =
                v1::ReadSavedMessagesRequest { topic: Some(topic.clone()), from, last_id, waiting: true };
            self.cluster.call(backup_service::READ_SAVED_MESSAGES, request)
        };
        let (mut ranges, mut batch) = (Vec::new(), Batch::default());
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
                    match fetch_payload(self.cluster, topic, &message).await {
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
                let received = message.received.get_or_insert_default();
                let due_ms = received.due_time.as_ref().and_then(timestamp::to_ms).unwrap_or(0);
                keys.push(DueKey { due_ms, id: MessageId(position) });
                received.message_id = keys.len() as u64;
                producers.add_message(&message);
                ranges.extend(self.add(&mut batch, message, payload).await?);
            }
            if page.waiting_next > from {
                (from, since) = (page.waiting_next, Instant::now());
            } else if from <= last {
                pause(since, topic, from).await?;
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
        let (bytes, mut written) = (message.encoded_len() + ENTRY_BYTES * entry_count(&message), None);
        if batch.bytes + bytes > OBJECT_BYTES_MAX
            || batch.messages.len() == OBJECT_MESSAGES_MAX
            || total_bytes(&batch.payloads) >= OBJECT_PAYLOAD_BYTES_MAX
        {
            written = self.put_batch(mem::take(batch)).await?;
        }
        if let Some(payload) = payload {
            batch.payloads.insert(id_of(&message), self.put("payload", payload).await?);
        }
        batch.bytes += bytes;
        batch.messages.push(message);
        Ok(written)
    }

    async fn producers(&self, topic: &v1::TopicReference) -> Result<Producers, Error> {
        let (mut producers, mut page_token) = (Producers::default(), String::new());
        loop {
            let request = v1::ListSavedProducersRequest { topic: Some(topic.clone()), page_token };
            let page = self.cluster.call(backup_service::LIST_SAVED_PRODUCERS, request).await?;
            page.producers.into_iter().for_each(|producer| producers.add_saved(producer));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(producers);
            }
        }
    }

    /// Writes a data object. Only the first one fixes the recipients of a new location, so a run that fails earlier has no effect.
    async fn put(&self, kind: &str, content: Bytes) -> Result<ObjectReference, Error> {
        self.prepared.get_or_try_init(|| self.location.prepare()).await?;
        self.location.put(self.number, kind, content).await
    }

    /// Writes the messages of `batch`, unless it is empty.
    async fn put_batch(&self, batch: Batch) -> Result<Option<MessageRange>, Error> {
        let Batch { messages, payloads, .. } = batch;
        let Some((first_id, last_id)) = messages.first().map(id_of).zip(messages.last().map(id_of)) else {
            return Ok(None);
        };
        let mut finder = GapFinder::new(first_id);
        messages.iter().for_each(|message| finder.add(id_of(message)));
        let gaps_below = finder.compacted().map_or(0, |part| part.below);
        let removed = id_count(first_id, last_id) - messages.len() as u64;
        let content = Messages { messages }.encode_to_vec();
        let object = self.put("messages", content.into()).await?;
        Ok(Some(MessageRange { first_id, last_id, object, payloads, removed, gaps_below }))
    }

    /// Writes `index`, unless it equals `base`.
    async fn put_index(
        &self,
        index: TopicIndex,
        base: Option<(&ObjectReference, TopicIndex)>,
        wanted_id: u64,
    ) -> Result<Saved, Error> {
        let object = match base {
            Some((object, earlier)) if earlier == index => object.clone(),
            _ => self.put("topic", index.encode_to_vec().into()).await?,
        };
        let objects = || index.objects().chain([&object]);
        let bytes = objects().map(|object| object.bytes).sum();
        let new_bytes =
            objects().filter(|object| object.number() == Some(self.number)).map(|object| object.bytes).sum();
        let compacted = compacted_part(self.location, &index).await?;
        let entry =
            PartitionEntry { first_id: index.first_id, last_id: index.last_id, index: object, compacted };
        Ok(Saved { topic: reference_to(&index.topic, index.partition), entry, wanted_id, bytes, new_bytes })
    }
}

/// The messages for the next object, and their large payloads, which have already been written.
#[derive(Default)]
struct Batch {
    messages: Vec<v1::SavedMessage>,
    payloads: BTreeMap<u64, ObjectReference>,
    bytes: usize,
}

/// Returns the numbers, counted from 1, of those `keys` that `released` contains.
fn released_numbers(keys: &[DueKey], released: &v1::ReleasedMessages) -> Vec<u64> {
    let pending: BTreeSet<u64> = released.pending.iter().copied().collect();
    let cancelled: BTreeSet<u64> = released.cancelled.iter().copied().collect();
    let covers = |cutoff: &v1::ReleasedCutoff, key: DueKey| {
        let last = DueKey { due_ms: cutoff.last_due_ms, id: MessageId(cutoff.last_position) };
        Cutoff { end: MessageId(cutoff.end), last }.covers(key)
    };
    let is_gone = |key: DueKey| {
        let is_listed = key.id.0 < released.waiting_from || cancelled.contains(&key.id.0);
        !pending.contains(&key.id.0)
            && (is_listed || released.cutoffs.iter().any(|cutoff| covers(cutoff, key)))
    };
    (1_u64..).zip(keys).filter(|(_, key)| is_gone(**key)).map(|(number, _)| number).collect()
}

/// Returns the ID after the messages in the objects of `index`.
fn first_uncopied(index: &TopicIndex) -> u64 {
    index.ranges.last().map_or(index.first_id, |range| range.last_id + 1)
}

fn total_bytes(payloads: &BTreeMap<u64, ObjectReference>) -> u64 {
    payloads.values().map(|payload| payload.bytes).sum()
}

/// Returns the part of an unfinished `index` that [`reuse`] needs.
fn progress_of(index: &TopicIndex, compacted_below: u64) -> TopicIndex {
    let TopicIndex { cluster_id, partition, first_id, last_id, removed_ids, excluded_from, .. } = *index;
    TopicIndex {
        cluster_id,
        topic: v1::Topic { options: None, ..index.topic.clone() },
        partition,
        first_id,
        last_id,
        ranges: index.ranges.clone(),
        compacted_below,
        removed_ids,
        excluded_from,
        ..TopicIndex::default()
    }
}

/// Gives `index` those objects of `base`, an earlier index of the same partition, whose messages have not all expired
/// and precede its [`TopicIndex::excluded_from`].
/// Gives it none if a compaction has removed messages since, because any object may have one of those.
fn reuse(index: &mut TopicIndex, base: TopicIndex) {
    // A topic never shrinks, unless the whole cluster was reset to a copy of its disks.
    if base.last_id > index.last_id || base.topic.name != index.topic.name {
        return;
    }
    // After a recovery, `base` can have IDs that the survivor has skipped, and whose messages now have other IDs.
    if index.removed_ids > base.removed_ids || is_skipped_range(index.last_id - base.last_id) {
        return;
    }
    index.first_id = index.first_id.max(base.first_id);
    index.compacted_below = base.compacted_below;
    index.ranges = base.ranges;
    let end = if base.excluded_from > 0 { base.excluded_from } else { u64::MAX };
    index.ranges.retain(|range| (index.first_id..end).contains(&range.last_id));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_messages_are_omitted_like_released_ones() {
        let keys = [11, 12, 13, 14].map(|id| DueKey { due_ms: 5, id: MessageId(id) });
        let released = v1::ReleasedMessages {
            cutoffs: Vec::new(),
            pending: vec![11],
            waiting_from: 13,
            cancelled: vec![14],
        };
        assert_eq!(released_numbers(&keys, &released), [2, 4]);
    }
}
