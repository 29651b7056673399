//! Restores a backup, or one topic of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;
use trunkline_api::v1;
use trunkline_types::access::AccessPolicy;
use trunkline_types::{ByteSize, hash64};

use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{MessageRange, Messages, PartitionEntry, TopicEntry, TopicIndex, id_of, progress_in};
use crate::location::Location;
use crate::manifest::Gap;
use crate::pins;
use crate::reader::{offsets, reference_to, subscriptions, topic_range};
use crate::selection::Selection;
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer};
use crate::verify::verify_topics;
use crate::writer::{PartitionWriter, RestoredTopic, Source, TopicWriter};

/// The options of [`restore`].
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The number of the backup. Defaults to the newest one or, with `topic`, to the newest one that has the topic.
    pub backup: Option<u64>,
    /// Restores only this topic.
    pub topic: Option<String>,
    /// The name under which `topic` is restored. Its subscriptions then have no webhooks. Ignored without `topic`.
    pub rename: Option<String>,
    /// Leaves out the topics whose names are taken when the restore starts, instead of failing.
    pub skip_existing: bool,
    /// The grants, quotas and revocations to add before any topic becomes visible. See [`plan_policy`](crate::plan_policy).
    pub policy: Option<AccessPolicy>,
    /// The limit on the bytes that are sent to the cluster per second.
    pub rate: Option<ByteSize>,
    /// Only verifies the backup and checks that the names are free.
    pub dry_run: bool,
}

/// The result of [`restore`].
#[derive(Clone, Debug)]
pub struct RestoreReport {
    /// The number of the backup.
    pub backup: u64,
    /// When the backup started. Later acknowledgements and revocations may be undone.
    pub started: SystemTime,
    /// The topics, sorted by name.
    pub topics: Vec<RestoredTopic>,
    /// The topics that [`RestoreOptions::skip_existing`] has left out, sorted.
    pub skipped_topics: Vec<String>,
    /// The data of the selected topics that the backup lacks.
    pub missing: Vec<Gap>,
    /// The dead-letter topics of the restored subscriptions whose saved messages the cluster does not have.
    pub absent_dead_letter_topics: Vec<String>,
}

/// Restores topics with their message IDs, timestamps, waiting delayed messages, subscriptions, offsets and producer state,
/// and adds [`RestoreOptions::policy`]. Each topic gets a new topic ID. Repeating the call resumes an interrupted restore.
///
/// An incomplete backup is restored too. The caller must check [`RestoreReport::missing`].
///
/// # Errors
/// - [`Error::NoBackup`], [`Error::BackupNotFound`], [`Error::TopicNotSaved`], [`Error::AmbiguousTopic`],
///   [`Error::OlderCluster`], [`Error::TopicExists`], [`Error::TopicsExist`] and [`Error::TopicChanged`]. These are checked
///   before the cluster is changed.
/// - [`Error::Damaged`]. The topics that this call has created are deleted again, and no client has used them.
/// - [`Error::Cluster`], [`Error::Stalled`] and [`Error::Store`]. Unfinished topics stay hidden from clients.
pub async fn restore(
    cluster: &impl Cluster,
    location: &Location,
    options: &RestoreOptions,
    progress: OnProgress<'_>,
) -> Result<RestoreReport, Error> {
    let mut selection =
        Selection::new(location, options.backup, options.topic.as_deref(), options.rename.as_deref()).await?;
    let (saved, active) =
        (selection.backup.feature_version.unwrap_or_default(), cluster.features().await?.active);
    if saved > active {
        return Err(Error::OlderCluster { saved, active });
    }
    let mut skipped_topics = Vec::new();
    if options.skip_existing {
        skipped_topics = taken_names(&selection.topics, &existing_topics(cluster).await?);
        selection.skip(&skipped_topics);
    }
    let Selection { backup, topics, .. } = &selection;
    let existing = check_names(cluster, topics, options).await?;
    check_repetition(cluster, location, topics, &existing).await?;
    // Verification can take hours. Meanwhile, clients must neither find the topics absent nor create them.
    if !options.dry_run {
        pins::add(location, &selection).await;
        reserve(cluster, location, &selection).await?;
    }
    let damaged = verify_topics(location, topics, progress).await?;
    if !damaged.is_empty() {
        if !options.dry_run {
            release(cluster, topics, &existing).await?;
            pins::remove(location, &selection).await;
        }
        return Err(Error::Damaged(damaged));
    }

    let mut report = RestoreReport {
        backup: backup.number,
        started: backup.started,
        topics: Vec::new(),
        skipped_topics,
        missing: selection.missing.clone(),
        absent_dead_letter_topics: absent_dead_letter_topics(cluster, location, &selection, &existing)
            .await?,
    };
    if options.dry_run {
        for entry in topics {
            let already_restored = completed(entry, &existing).is_some();
            report.topics.push(RestoredTopic { already_restored, ..summary(location, entry).await? });
        }
        return Ok(report);
    }

    let messages = topics.iter().map(TopicEntry::message_count).sum();
    let transfer = &Transfer::start(Stage::Restore, messages, options.rate, progress);
    let writers = begin_all(cluster, location, transfer, &selection).await?;
    if let Some(policy) = &options.policy {
        cluster.add_policy(policy).await?;
    }
    let slots = Semaphore::new(CONCURRENT_TOPICS);
    let fills = stream::iter(writers).map(|(entry, writer)| fill(location, transfer, &slots, entry, writer));
    report.topics = fills.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    report.topics.sort_by(|a, b| a.name.cmp(&b.name));
    pins::remove(location, &selection).await;
    Ok(report)
}

/// Creates the selected topics as incomplete ones, unless they exist, and returns their writers.
async fn begin_all<'a, C: Cluster>(
    cluster: &'a C,
    location: &Location,
    transfer: &'a Transfer<'a>,
    selection: &'a Selection,
) -> Result<Vec<(&'a TopicEntry, TopicWriter<'a, C>)>, Error> {
    // All indexes are read first, so that a damaged one leaves no topic behind.
    let reads = stream::iter(&selection.topics).map(|entry| async move {
        let index = location.decode::<TopicIndex>(&entry.index).await?;
        Ok::<_, Error>((entry, index.topic))
    });
    let saved: Vec<(&TopicEntry, v1::Topic)> = reads.buffered(CONCURRENT_TOPICS).try_collect().await?;
    let begins = stream::iter(saved).map(|(entry, topic)| async move {
        let options = topic.options.unwrap_or_default();
        let source = Source {
            name: topic.name,
            restore_id: restore_id(entry),
            cluster_id: selection.backup.cluster_id,
            topic_id: entry.topic_id,
            partitions: entry.ranges(),
        };
        let writer = TopicWriter::begin(cluster, transfer, &entry.name, options, &source).await?;
        Ok::<_, Error>((entry, writer))
    });
    begins.buffer_unordered(CONCURRENT_TOPICS).try_collect().await
}

/// Creates the selected topics with their subscriptions and offsets, so that clients find all of them unavailable.
async fn reserve(cluster: &impl Cluster, location: &Location, selection: &Selection) -> Result<(), Error> {
    let unreported = Transfer::start(Stage::Restore, 0, None, &|_| {});
    let writers = begin_all(cluster, location, &unreported, selection).await?;
    let additions = stream::iter(writers).map(|(entry, writer)| async move {
        let index = index_to_restore(location, entry).await?;
        writer.add_subscriptions(index.subscriptions, &mut RestoredTopic::default()).await?;
        // A copy under another name must not make the consumer groups of the original unavailable.
        if index.topic.name == entry.name {
            writer.add_offsets(index.offsets).await?;
        }
        Ok::<_, Error>(())
    });
    additions.buffer_unordered(CONCURRENT_TOPICS).try_collect().await
}

/// Deletes the topics that [`reserve`] has added to those that existed `before`.
async fn release(cluster: &impl Cluster, topics: &[TopicEntry], before: &Existing) -> Result<(), Error> {
    let current = existing_topics(cluster).await?;
    for entry in topics.iter().filter(|entry| !before.contains_key(&entry.name)) {
        let restore = current.get(&entry.name).and_then(v1::Topic::restore);
        if restore.is_some_and(|restore| !restore.complete && restore.restore_id == restore_id(entry)) {
            cluster.delete_topic(&entry.name).await?;
        }
    }
    Ok(())
}

/// Reads the index of a topic. A copy under another name loses its webhooks, because it must not send old messages to the
/// endpoints of the original.
async fn index_to_restore(location: &Location, entry: &TopicEntry) -> Result<TopicIndex, Error> {
    let mut index = location.decode::<TopicIndex>(&entry.index).await?;
    if index.topic.name != entry.name {
        for options in index.subscriptions.iter_mut().filter_map(|saved| saved.options.as_mut()) {
            options.webhook = None;
        }
    }
    Ok(index)
}

/// The topics of a cluster, by name.
type Existing = BTreeMap<String, v1::Topic>;

async fn existing_topics(cluster: &impl Cluster) -> Result<Existing, Error> {
    Ok(cluster.list_topics().await?.into_iter().map(|topic| (topic.name.clone(), topic)).collect())
}

/// Returns the names of `topics` that are taken by a topic that does not come from an earlier attempt of the same restore.
fn taken_names(topics: &[TopicEntry], existing: &Existing) -> Vec<String> {
    let is_taken = |entry: &&TopicEntry| {
        let found = existing.get(&entry.name).map(v1::Topic::restore);
        found.is_some_and(|restore| restore.is_none_or(|restore| restore.restore_id != restore_id(entry)))
    };
    topics.iter().filter(is_taken).map(|entry| entry.name.clone()).collect()
}

/// Returns the cluster's topics. Fails if there are [`taken_names`].
async fn check_names(
    cluster: &impl Cluster,
    topics: &[TopicEntry],
    options: &RestoreOptions,
) -> Result<Existing, Error> {
    let existing = existing_topics(cluster).await?;
    let mut taken = taken_names(topics, &existing);
    match (taken.is_empty(), &options.topic) {
        (true, _) => Ok(existing),
        (false, Some(_)) => Err(Error::TopicExists(taken.remove(0))),
        (false, None) => Err(Error::TopicsExist(taken)),
    }
}

/// Returns the topic of `entry` if an earlier attempt has completed it.
fn completed<'a>(entry: &TopicEntry, existing: &'a Existing) -> Option<&'a v1::Topic> {
    existing.get(&entry.name).filter(|topic| !topic.is_restoring())
}

/// Fails if there is nothing to resume, and a topic is no longer as it was saved. The caller then expects that state
/// back, which only a restore to a new topic can give.
async fn check_repetition(
    cluster: &impl Cluster,
    location: &Location,
    topics: &[TopicEntry],
    existing: &Existing,
) -> Result<(), Error> {
    let complete: Option<Vec<&v1::Topic>> = topics.iter().map(|entry| completed(entry, existing)).collect();
    for (entry, topic) in topics.iter().zip(complete.unwrap_or_default()) {
        let index = location.decode::<TopicIndex>(&entry.index).await?;
        let (saved, current) = (index.subscriptions, subscriptions(cluster, &reference_to(topic, 0)).await?);
        let current_offsets = offsets(cluster, &reference_to(topic, 0)).await?;
        let mut is_same = topic.partition_count().get() as usize == entry.further_partitions.len() + 1
            && saved.iter().map(|one| &one.consumer).eq(current.iter().map(|one| &one.consumer))
            && restored_offsets(&index.offsets, entry) == restored_offsets(&current_offsets, entry);
        for (partition, entry) in entry.partitions() {
            let range = topic_range(cluster, &reference_to(topic, partition)).await?;
            is_same &= (range.first_id, range.last_id) == (entry.first_id, entry.last_id)
                && saved
                    .iter()
                    .zip(&current)
                    .all(|(a, b)| progress_in(a, partition) == progress_in(b, partition));
        }
        if !is_same {
            return Err(Error::TopicChanged(topic.name.clone()));
        }
    }
    Ok(())
}

/// Returns the consumer group, partition and value of each offset, which a restore lowers to the partition's last ID.
fn restored_offsets<'a>(saved: &'a [v1::SavedOffsets], entry: &TopicEntry) -> Vec<(&'a str, u32, i64)> {
    let (ranges, mut values) = (entry.ranges(), Vec::new());
    for one in saved {
        for offset in &one.offsets {
            let end = ranges.get(offset.partition as usize).map_or(0, |range| range.last_id.cast_signed());
            values.push((one.consumer_group.as_str(), offset.partition, offset.offset.min(end)));
        }
    }
    values
}

/// Returns the names of the topics outside the selection that hold dead letters of its subscriptions, unless the
/// cluster has the original or a restore of it. The subscriptions do not receive those messages again.
async fn absent_dead_letter_topics(
    cluster: &impl Cluster,
    location: &Location,
    selection: &Selection,
    existing: &Existing,
) -> Result<Vec<String>, Error> {
    let (mut names, mut absent) = (BTreeSet::new(), Vec::new());
    if selection.others.is_empty() {
        return Ok(absent);
    }
    for entry in &selection.topics {
        let saved = location.decode::<TopicIndex>(&entry.index).await?.subscriptions;
        names.extend(saved.into_iter().filter_map(|saved| Some(saved.options?.dead_letter?.topic)));
    }
    for entry in selection.others.iter().filter(|entry| names.contains(&entry.name)) {
        let is_present = match existing.get(&entry.name) {
            Some(topic) if topic.topic_id == entry.topic_id => {
                topic_range(cluster, &reference_to(topic, 0)).await?.cluster_id == selection.backup.cluster_id
            }
            other => other.is_some_and(|topic| entry.is_restored_in(topic)),
        };
        if !is_present && entry.message_count() > 0 {
            absent.push(entry.name.clone());
        }
    }
    Ok(absent)
}

/// Returns a hash of the topic's indexes, which cover all its content. For one partition, it is the start of that index's
/// hash.
pub(crate) fn restore_id(entry: &TopicEntry) -> u64 {
    let ids = entry.partitions().map(|(_, partition)| {
        let start = partition.index.hash().and_then(|hash| hash.get(..16));
        start.and_then(|start| u64::from_str_radix(start, 16).ok()).unwrap_or(0)
    });
    ids.reduce(|all, next| hash64([all, next].map(u64::to_be_bytes).as_flattened())).unwrap_or(0)
}

/// Returns the result of a restore of `entry`, without the parts that depend on the cluster.
async fn summary(location: &Location, entry: &TopicEntry) -> Result<RestoredTopic, Error> {
    let indexes = stream::iter(entry.partitions())
        .map(|(_, partition)| async move { location.decode::<TopicIndex>(&partition.index).await });
    let (mut indexes, mut topic) = (
        indexes.buffer_unordered(CONCURRENT_TOPICS),
        RestoredTopic::new(&entry.name, entry.topic_id, entry.ranges()),
    );
    while let Some(index) = indexes.try_next().await? {
        topic.subscriptions += index.subscriptions.len() as u64;
        topic.consumer_groups += index.offsets.len() as u64;
        topic.has_delayed |= index.waiting_count() > 0;
    }
    Ok(topic)
}

/// Fills and completes a topic. Each partition takes one of the `slots`, which all topics share.
async fn fill<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    slots: &Semaphore,
    entry: &TopicEntry,
    writer: TopicWriter<'_, C>,
) -> Result<RestoredTopic, Error> {
    let TopicIndex { subscriptions, offsets, .. } = index_to_restore(location, entry).await?;
    let fills = stream::iter(entry.partitions())
        .map(|(partition, entry)| fill_partition(location, transfer, slots, &writer, partition, entry));
    let have_delayed: Vec<bool> = fills.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    let mut report = RestoredTopic::new(&entry.name, entry.topic_id, entry.ranges());
    // Repeating a creation counts as use, so that `delete_after_idle` starts when clients can reach the topic.
    writer.add_subscriptions(subscriptions, &mut report).await?;
    let (consumer_groups, skipped_consumer_groups) = (offsets.len(), writer.add_offsets(offsets).await?);
    Ok(RestoredTopic {
        consumer_groups: (consumer_groups - skipped_consumer_groups.len()) as u64,
        skipped_consumer_groups,
        has_delayed: have_delayed.contains(&true),
        already_restored: writer.is_complete(),
        topic_id: writer.finish().await?,
        ..report
    })
}

/// Restores the producers and the messages of one partition. Returns whether it has waiting messages.
async fn fill_partition<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    slots: &Semaphore,
    topic: &TopicWriter<'_, C>,
    partition: u32,
    entry: PartitionEntry,
) -> Result<bool, Error> {
    let _slot = slots.acquire().await.expect("the semaphore is never closed");
    let index: TopicIndex = location.decode(&entry.index).await?;
    let mut writer = topic.partition(partition, entry.range()).await?;
    writer.add_producers(&index.producers).await?;
    append(location, transfer, &index.ranges, &[], &mut writer).await?;
    writer.begin_waiting(index.waiting_count()).await?;
    append(location, transfer, &index.waiting, &index.released, &mut writer).await?;
    writer.flush().await?;
    Ok(index.waiting_count() > 0)
}

/// Appends the messages of `ranges`, except those with the ascending IDs in `omitted`. The later ones take their IDs.
async fn append<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    ranges: &[MessageRange],
    omitted: &[u64],
    writer: &mut PartitionWriter<'_, C>,
) -> Result<(), Error> {
    let new_id = |id: u64| id.saturating_sub(omitted.partition_point(|other| *other <= id) as u64);
    for range in ranges {
        if !writer.needs(new_id(range.last_id)) {
            continue;
        }
        for mut message in location.decode::<Messages>(&range.object).await?.messages {
            let id = id_of(&message);
            if omitted.binary_search(&id).is_ok() || !writer.needs(new_id(id)) {
                continue;
            }
            message.received.get_or_insert_default().message_id = new_id(id);
            writer.omit_producer(&mut message);
            match range.payloads.get(&id) {
                Some(object) => {
                    let _room = transfer.reserve(object.bytes).await;
                    writer.append(message, Some(location.get(object).await?)).await?;
                }
                None => writer.append(message, None).await?,
            }
        }
    }
    Ok(())
}
