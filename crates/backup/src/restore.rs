//! Restores a backup, or one topic of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use trunkline_api::v1;
use trunkline_types::ByteSize;

use crate::cluster::Cluster;
use crate::error::Error;
use crate::format::{MessageRange, Messages, TopicEntry, TopicIndex, id_of};
use crate::location::Location;
use crate::manifest::Gap;
use crate::policy::{self, PolicyPlan};
use crate::reader::{reference_to, subscriptions, topic_range};
use crate::selection::Selection;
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
    /// The name under which `topic` is restored. Its subscriptions then have no webhooks. Ignored without `topic`.
    pub rename: Option<String>,
    /// Leaves out the topics whose names are taken when the restore starts, instead of failing.
    pub skip_existing: bool,
    /// Leaves the access policy alone.
    pub skip_policy: bool,
    /// Restores all saved grants and quotas, even those that may have been revoked or changed since.
    pub force_policy: bool,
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
    /// Whether the restore includes the grants and quotas, apart from `withheld`.
    pub policy: bool,
    /// Describes the saved grants and quotas that were not restored, because a later policy lacks them.
    pub withheld: Vec<String>,
    /// The data of the selected topics that the backup lacks.
    pub missing: Vec<Gap>,
    /// The dead-letter topics of the restored subscriptions whose saved messages the cluster does not have.
    pub absent_dead_letter_topics: Vec<String>,
}

/// Restores topics with their message IDs, timestamps, waiting delayed messages, subscriptions and producer state, and
/// adds the saved grants and quotas. Each topic gets a new topic ID. Repeating the call resumes an interrupted restore.
///
/// An incomplete backup is restored too. The caller must check [`RestoreReport::missing`].
///
/// # Errors
/// - [`Error::NoBackup`], [`Error::BackupNotFound`], [`Error::TopicNotSaved`], [`Error::AmbiguousTopic`],
///   [`Error::Damaged`], [`Error::TopicExists`], [`Error::TopicsExist`] and [`Error::TopicChanged`]. These are checked
///   before the cluster is changed.
/// - [`Error::Cluster`], [`Error::Stalled`] and [`Error::Store`]. Unfinished topics stay hidden from clients.
pub async fn restore(
    cluster: &impl Cluster,
    location: &Location,
    options: &RestoreOptions,
    progress: OnProgress<'_>,
) -> Result<RestoreReport, Error> {
    let mut selection =
        Selection::new(location, options.backup, options.topic.as_deref(), options.rename.as_deref()).await?;
    let mut skipped_topics = Vec::new();
    if options.skip_existing {
        skipped_topics = taken_names(&selection.topics, &existing_topics(cluster).await?);
        selection.skip(&skipped_topics);
    }
    let Selection { backup, topics, .. } = &selection;
    // The names come first, because verification can take hours.
    check_names(cluster, topics, options).await?;
    let damaged = verify_topics(location, topics, progress).await?;
    if !damaged.is_empty() {
        return Err(Error::Damaged(damaged));
    }
    let existing = check_names(cluster, topics, options).await?;
    check_repetition(cluster, location, topics, &existing).await?;

    let mut plan = PolicyPlan::default();
    if options.topic.is_none() && !options.skip_policy {
        let saved = selection.policy()?;
        plan = if options.force_policy {
            PolicyPlan { add: Some(saved), withheld: Vec::new() }
        } else {
            let is_resumed = has_progress(cluster, topics, &existing).await?;
            policy::plan(cluster, location, backup, saved, is_resumed).await?
        };
    }
    let mut report = RestoreReport {
        backup: backup.number,
        started: backup.started,
        topics: Vec::new(),
        skipped_topics,
        policy: plan.add.is_some(),
        withheld: plan.withheld,
        missing: selection.missing.clone(),
        absent_dead_letter_topics: absent_dead_letter_topics(cluster, location, &selection, &existing)
            .await?,
    };
    if options.dry_run {
        for entry in topics {
            let index: TopicIndex = location.decode(&entry.index).await?;
            let already_restored = completed(entry, &existing).is_some();
            report.topics.push(RestoredTopic { already_restored, ..summary(entry, &index) });
        }
        return Ok(report);
    }

    // All topics are created first, so that no client takes a name by automatic creation.
    let (cluster_id, messages) = (backup.cluster_id, topics.iter().map(TopicEntry::message_count).sum());
    let transfer = &Transfer::start(Stage::Restore, messages, options.rate, progress);
    let begins = stream::iter(topics).map(|entry| async move {
        let options = location.decode::<TopicIndex>(&entry.index).await?.topic.options.unwrap_or_default();
        let writer =
            Writer::begin(cluster, transfer, &entry.name, options, describe(entry, cluster_id)).await?;
        Ok::<_, Error>((entry, writer))
    });
    let writers: Vec<_> = begins.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    if let Some(policy) = &plan.add {
        cluster.add_policy(policy).await?;
    }
    let fills = stream::iter(writers).map(|(entry, writer)| fill(location, transfer, entry, writer));
    report.topics = fills.buffer_unordered(CONCURRENT_TOPICS).try_collect().await?;
    report.topics.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(report)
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
    let progress = |all: Vec<v1::SavedSubscription>| -> Vec<_> {
        all.into_iter().map(|one| (one.consumer, one.position, one.acknowledged)).collect()
    };
    for (entry, topic) in topics.iter().zip(complete.unwrap_or_default()) {
        let (topic, index) = (reference_to(topic), location.decode::<TopicIndex>(&entry.index).await?);
        let range = topic_range(cluster, &topic).await?;
        if (range.first_id, range.last_id) != (entry.first_id, entry.last_id)
            || progress(subscriptions(cluster, &topic).await?) != progress(index.subscriptions)
        {
            return Err(Error::TopicChanged(topic.name));
        }
    }
    Ok(())
}

/// Returns whether an earlier attempt has restored a message or completed a topic. It has then added the policy too.
async fn has_progress(
    cluster: &impl Cluster,
    topics: &[TopicEntry],
    existing: &Existing,
) -> Result<bool, Error> {
    for entry in topics {
        let Some(topic) = existing.get(&entry.name) else { continue };
        if !topic.is_restoring()
            || topic_range(cluster, &reference_to(topic)).await?.last_id >= entry.first_id
        {
            return Ok(true);
        }
    }
    Ok(false)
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
                topic_range(cluster, &reference_to(topic)).await?.cluster_id == selection.backup.cluster_id
            }
            other => other.is_some_and(|topic| entry.is_restored_in(topic)),
        };
        if !is_present && entry.message_count() > 0 {
            absent.push(entry.name.clone());
        }
    }
    Ok(absent)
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
    RestoredTopic { has_delayed: index.waiting_count() > 0, ..topic }
}

async fn fill<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    entry: &TopicEntry,
    mut writer: Writer<'_, C>,
) -> Result<RestoredTopic, Error> {
    let mut index: TopicIndex = location.decode(&entry.index).await?;
    if index.topic.name != entry.name {
        // A copy under another name must not send old messages to the endpoints of the original.
        for options in index.subscriptions.iter_mut().filter_map(|saved| saved.options.as_mut()) {
            options.webhook = None;
        }
    }
    let restored = RestoredTopic { already_restored: writer.completed().is_some(), ..summary(entry, &index) };
    writer.add_subscriptions(index.subscriptions.clone()).await?;
    writer.add_producers(&index.producers).await?;
    append(location, transfer, &index.ranges, &[], &mut writer).await?;
    writer.begin_waiting(index.waiting_count()).await?;
    append(location, transfer, &index.waiting, &index.released, &mut writer).await?;
    // Repeating a creation counts as use, so that `delete_after_idle` starts when clients can reach the topic.
    let skipped_consumers = writer.add_subscriptions(index.subscriptions).await?;
    let subscriptions = restored.subscriptions - skipped_consumers.len() as u64;
    Ok(RestoredTopic { topic_id: writer.finish().await?, subscriptions, skipped_consumers, ..restored })
}

/// Appends the messages of `ranges`, except those with the ascending IDs in `omitted`. The later ones take their IDs.
async fn append<C: Cluster>(
    location: &Location,
    transfer: &Transfer<'_>,
    ranges: &[MessageRange],
    omitted: &[u64],
    writer: &mut Writer<'_, C>,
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
