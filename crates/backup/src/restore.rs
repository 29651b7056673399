//! Restores a backup, or one topic of it.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use trunkline_api::v1;
use trunkline_types::ByteSize;
use trunkline_types::access::AccessPolicy;

use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{Contents, MessageRange, Messages, TopicEntry, TopicIndex, id_of};
use crate::location::Location;
use crate::manifest::{self, Root};
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer};
use crate::verify::verify_topics;
use crate::writer::{RestoredTopic, Writer};

/// The options of [`restore`].
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The number of the backup. Defaults to the newest one or, with `topic`, to the newest one that has the topic.
    pub backup: Option<u64>,
    /// Restores only this topic, and leaves the access policy alone.
    pub topic: Option<String>,
    /// The name under which `topic` is restored. Ignored without `topic`.
    pub rename: Option<String>,
    /// Leaves the access policy alone.
    pub skip_policy: bool,
    /// The limit on the bytes that are sent to the cluster per second.
    pub rate: Option<ByteSize>,
    /// Only verifies the backup and checks that the names are free.
    pub dry_run: bool,
}

/// The result of [`restore`].
#[derive(Clone, Debug, Serialize)]
pub struct RestoreReport {
    /// The number of the backup.
    pub backup: u64,
    /// The topics, sorted by name.
    pub topics: Vec<RestoredTopic>,
    /// Whether the restore includes the grants and quotas.
    pub policy: bool,
}

/// Restores topics with their message IDs, timestamps, waiting delayed messages, subscriptions and producer state, and adds the saved grants
/// and quotas. Each topic gets a new topic ID. Repeating the call resumes an interrupted restore.
///
/// # Errors
/// - [`Error::NoBackup`], [`Error::BackupNotFound`], [`Error::TopicNotSaved`], [`Error::Damaged`],
///   [`Error::TopicExists`] and [`Error::TopicsExist`]. These are checked before the cluster is changed.
/// - [`Error::Cluster`], [`Error::Stalled`] and [`Error::Store`]. Unfinished topics stay hidden from clients.
pub async fn restore(
    cluster: &impl Cluster,
    location: &Location,
    options: &RestoreOptions,
    progress: OnProgress<'_>,
) -> Result<RestoreReport, Error> {
    let (root, Contents { policy, topics }) = select(location, options).await?;
    let policy = (options.topic.is_none() && !options.skip_policy)
        .then(|| serde_json::from_slice::<AccessPolicy>(&policy))
        .transpose()
        .map_err(|problem| Error::damaged(&root.contents.name, problem))?;
    // The names come first, because verification can take hours.
    check_names(cluster, &topics).await?;
    let damaged = verify_topics(location, &topics, progress).await?;
    if !damaged.is_empty() {
        return Err(Error::Damaged(damaged));
    }

    let cluster_id = root.summary.cluster_id;
    let mut report =
        RestoreReport { backup: root.summary.number, topics: Vec::new(), policy: policy.is_some() };
    if options.dry_run {
        for entry in &topics {
            let index: TopicIndex = location.decode(&entry.index).await?;
            report.topics.push(summary(entry, &index));
        }
        return Ok(report);
    }

    // All topics are created first, so that no client takes a name by automatic creation.
    check_names(cluster, &topics).await?;
    let messages = topics.iter().map(TopicEntry::message_count).sum();
    let transfer = &Transfer::start(Stage::Restore, messages, options.rate, progress);
    let begins = stream::iter(&topics).map(|entry| async move {
        let options = location.decode::<TopicIndex>(&entry.index).await?.topic.options.unwrap_or_default();
        let writer =
            Writer::begin(cluster, transfer, &entry.name, options, describe(entry, cluster_id)).await?;
        Ok::<_, Error>((entry, writer))
    });
    let writers: Vec<_> = begins.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    if let Some(policy) = &policy {
        cluster.add_policy(policy).await?;
    }
    let fills = stream::iter(writers).map(|(entry, writer)| fill(location, transfer, entry, writer));
    report.topics = fills.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    report.topics.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(report)
}

/// Returns the backup, and its contents with only the selected topics, under the names that they will get.
async fn select(location: &Location, options: &RestoreOptions) -> Result<(Root, Contents), Error> {
    let mut root = Root::find(location, options.backup).await?;
    let mut contents = root.read_contents(location).await?;
    let Some(topic) = &options.topic else { return Ok((root, contents)) };
    let mut older = if options.backup.is_none() { manifest::retained(location).await? } else { Vec::new() };
    older.retain(|number| *number < root.summary.number);
    loop {
        contents.topics.retain(|entry| entry.name == *topic);
        if let Some(entry) = contents.topics.first_mut() {
            entry.name.clone_from(options.rename.as_ref().unwrap_or(topic));
            return Ok((root, contents));
        }
        root = Root::read(location, older.pop().ok_or_else(|| Error::TopicNotSaved(topic.clone()))?).await?;
        contents = root.read_contents(location).await?;
    }
}

/// Fails if a name is taken by a topic that does not come from an earlier attempt of the same restore.
async fn check_names(cluster: &impl Cluster, topics: &[TopicEntry]) -> Result<(), Error> {
    let wanted: BTreeMap<&str, u64> =
        topics.iter().map(|entry| (entry.name.as_str(), restore_id(entry))).collect();
    let mut taken = Vec::new();
    for topic in cluster.list_topics().await? {
        let existing = topic.restore().map(|restore| restore.restore_id);
        if wanted.get(topic.name.as_str()).is_some_and(|id| existing != Some(*id)) {
            taken.push(topic.name);
        }
    }
    match taken.len() {
        0 => Ok(()),
        1 => Err(Error::TopicExists(taken.remove(0))),
        count => Err(Error::TopicsExist { count, first: taken.remove(0) }),
    }
}

/// Returns the start of the index's hash, which covers all content of the topic.
fn restore_id(entry: &TopicEntry) -> u64 {
    let start = entry.index.hash().and_then(|hash| hash.get(..16));
    start.and_then(|start| u64::from_str_radix(start, 16).ok()).unwrap_or(0)
}

fn describe(entry: &TopicEntry, source_cluster_id: u64) -> v1::TopicRestore {
    v1::TopicRestore {
        restore_id: restore_id(entry),
        source_cluster_id,
        source_topic_id: entry.topic_id,
        first_id: entry.first_id,
        last_id: entry.last_id,
        complete: false,
    }
}

fn summary(entry: &TopicEntry, index: &TopicIndex) -> RestoredTopic {
    let topic =
        RestoredTopic::new(&entry.name, &describe(entry, index.cluster_id), index.subscriptions.len());
    RestoredTopic { has_delayed: !index.waiting.is_empty(), ..topic }
}

async fn fill<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    entry: &TopicEntry,
    mut writer: Writer<'_, C>,
) -> Result<RestoredTopic, Error> {
    let index: TopicIndex = location.decode(&entry.index).await?;
    let restored = summary(entry, &index);
    writer.add_subscriptions(index.subscriptions.clone()).await?;
    writer.add_producers(&index.producers).await?;
    append(location, transfer, &index.ranges, &mut writer).await?;
    writer.begin_waiting(index.waiting.last().map_or(0, |range| range.last_id)).await?;
    append(location, transfer, &index.waiting, &mut writer).await?;
    // Repeating a creation counts as use, so that `delete_after_idle` starts when clients can reach the topic.
    let skipped_consumers = writer.add_subscriptions(index.subscriptions).await?;
    let subscriptions = restored.subscriptions - skipped_consumers.len() as u64;
    Ok(RestoredTopic { topic_id: writer.finish().await?, subscriptions, skipped_consumers, ..restored })
}

async fn append<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    ranges: &[MessageRange],
    writer: &mut Writer<'_, C>,
) -> Result<(), Error> {
    for range in ranges {
        if !writer.needs(range.last_id) {
            continue;
        }
        for message in location.decode::<Messages>(&range.object).await?.messages {
            let id = id_of(&message);
            match range.payloads.get(&id).filter(|_| writer.needs(id)) {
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
