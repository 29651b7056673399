//! Checks that a backup can be restored.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use trunkline_api::v1;

use crate::error::{Damage, Error};
use crate::format::{
    MessageRange, Messages, PartitionEntry, TopicEntry, TopicIndex, describe_payload, id_count, id_of,
    large_of, progress_in,
};
use crate::gaps::GapFinder;
use crate::location::Location;
use crate::manifest::{Gap, Root};
use crate::transfer::{CONCURRENT_TOPICS, OnProgress, Stage, Transfer};

/// The result of [`verify`].
#[derive(Clone, Debug, Serialize)]
pub struct VerifyReport {
    /// The number of the backup.
    pub backup: u64,
    /// The number of topics in the backup.
    pub topics: u64,
    /// The number of messages in the backup.
    pub messages: u64,
    /// The size of the backup's objects.
    pub bytes: u64,
    /// The damaged objects, sorted by name. Empty if the backup can be restored.
    pub damaged: Vec<Damage>,
    /// The data that the backup could not save. Empty if it is complete.
    pub missing: Vec<Gap>,
}

/// Reads every object of the backup with the number `backup`, or of the newest one. Checks the sizes and hashes, and
/// that each partition's messages cover its ID range, with gaps only in the recorded compacted part.
///
/// # Errors
/// [`Error::NoBackup`], [`Error::BackupNotFound`] and [`Error::Store`]. [`Error::Damaged`] only if the manifest is
/// damaged; other damage is in the report.
pub async fn verify(
    location: &Location,
    backup: Option<u64>,
    progress: OnProgress<'_>,
) -> Result<VerifyReport, Error> {
    let root = Root::find(location, backup).await?;
    let mut damaged = Vec::new();
    if let Some(contents) = collect(root.read_contents(location).await, &mut damaged)? {
        damaged = verify_topics(location, &contents.topics, progress).await?;
    }
    let summary = root.summary;
    Ok(VerifyReport {
        backup: summary.number,
        topics: summary.topics,
        messages: summary.messages,
        bytes: summary.bytes,
        damaged,
        missing: summary.missing,
    })
}

/// Returns the damaged objects of `topics`, sorted by name.
pub(crate) async fn verify_topics(
    location: &Location,
    topics: &[TopicEntry],
    progress: OnProgress<'_>,
) -> Result<Vec<Damage>, Error> {
    let transfer =
        Transfer::start(Stage::Verify, topics.iter().map(TopicEntry::message_count).sum(), None, progress);
    let partitions =
        topics.iter().flat_map(|topic| topic.partitions().map(move |partition| (topic, partition)));
    let checks = stream::iter(partitions)
        .map(|(topic, (partition, entry))| verify_partition(location, &transfer, topic, partition, entry));
    let mut damaged: Vec<Damage> = checks.buffer_unordered(CONCURRENT_TOPICS).try_concat().await?;
    damaged.sort_by(|a, b| a.object.cmp(&b.object));
    damaged.dedup();
    Ok(damaged)
}

async fn verify_partition(
    location: &Location,
    transfer: &Transfer<'_>,
    topic: &TopicEntry,
    partition: u32,
    entry: PartitionEntry,
) -> Result<Vec<Damage>, Error> {
    let mut damaged = Vec::new();
    let index =
        location.decode(&entry.index).await.and_then(|index| check_index(topic, partition, &entry, index));
    let Some(index) = collect(index, &mut damaged)? else { return Ok(damaged) };
    if let Some(last) = index.waiting.last() {
        transfer.found(last.last_id);
    }
    let waiting = index.waiting.iter().map(|range| (range, 1));
    let ranges = index.ranges.iter().map(|range| (range, index.first_id)).chain(waiting);
    let mut finder = GapFinder::new(index.first_id);
    for (number, (range, first_id)) in ranges.enumerate() {
        let messages = location.decode(&range.object).await;
        let messages = messages.and_then(|messages| check_messages(range, first_id, messages));
        let messages = collect(messages, &mut damaged)?.unwrap_or_default().messages;
        if number < index.ranges.len() {
            messages.iter().for_each(|message| finder.add(id_of(message)));
        }
        for (&id, object) in &range.payloads {
            let _room = transfer.reserve(object.bytes).await;
            let Some(payload) = collect(location.get(object).await, &mut damaged)? else { continue };
            let message = messages.binary_search_by_key(&id, id_of).ok().map(|at| &messages[at]);
            if message.is_some_and(|message| large_of(message) != Some(describe_payload(&payload))) {
                let problem = format!("the payload does not match the checksum of message {id}");
                damaged.push(Damage { object: object.name.clone(), problem });
            }
            transfer.done(0, object.bytes).await;
        }
        let count = id_count(range.first_id.max(first_id), range.last_id).min(range.message_count());
        transfer.done(count, range.object.bytes).await;
    }
    if damaged.is_empty() && finder.compacted() != entry.compacted {
        let problem = "the gaps between the messages do not match the list of topics".to_owned();
        damaged.push(Damage { object: entry.index.name, problem });
    }
    Ok(damaged)
}

fn check_index(
    topic: &TopicEntry,
    partition: u32,
    entry: &PartitionEntry,
    index: TopicIndex,
) -> Result<TopicIndex, Error> {
    let start = index.ranges.first().map_or(index.first_id, |range| range.first_id.min(index.first_id));
    let follow = |next, range: &MessageRange| {
        (range.first_id == next && range.last_id >= next).then(|| range.last_id.saturating_add(1))
    };
    let consecutive_from = entry.range().consecutive_from();
    let end = index.ranges.iter().try_fold(start, |next, range| {
        follow(if (next..=consecutive_from).contains(&range.first_id) { range.first_id } else { next }, range)
    });
    let problem = if (topic.topic_id, partition, entry.first_id, entry.last_id)
        != (index.topic.topic_id, index.partition, index.first_id, index.last_id)
        || (partition == 0
            && index.topic.partition_count().get() as usize != topic.further_partitions.len() + 1)
    {
        "the index does not match the list of topics"
    } else if index.first_id == 0 || end != index.last_id.checked_add(1) {
        "the message objects do not cover the partition's ID range"
    } else if index.waiting.iter().try_fold(1, follow).is_none() {
        "the objects of the waiting messages have a gap"
    } else if index.subscriptions.iter().any(|saved| acknowledges_too_much(saved, topic)) {
        "a subscription has acknowledged a message above the last ID"
    } else {
        return Ok(index);
    };
    Err(Error::damaged(&entry.index.name, problem))
}

fn acknowledges_too_much(saved: &v1::SavedSubscription, topic: &TopicEntry) -> bool {
    let is_above = |(partition, entry): (u32, PartitionEntry)| {
        let (position, acknowledged) = progress_in(saved, partition);
        acknowledged.last().map_or(position, |range| range.to.saturating_sub(1)) > entry.last_id
    };
    saved.further_partitions.len() > topic.further_partitions.len() || topic.partitions().any(is_above)
}

fn check_messages(range: &MessageRange, first_id: u64, object: Messages) -> Result<Messages, Error> {
    let large = object.messages.iter().filter(|message| large_of(message).is_some()).map(id_of);
    let ids = || object.messages.iter().map(id_of);
    let has_ids = ids().is_sorted_by(|a, b| a < b)
        && ids().next().zip(ids().next_back()) == Some((range.first_id, range.last_id))
        && object.messages.len() as u64 == range.message_count();
    let problem = if !has_ids {
        "the messages do not have the IDs that the index gives"
    } else if !large.filter(|id| *id >= first_id).eq(range.payloads.keys().copied()) {
        "the large messages do not match the payloads in the index"
    } else {
        return Ok(object);
    };
    Err(Error::damaged(&range.object.name, problem))
}

/// Moves the damage that `result` reports to `damaged`, so that the check can continue. Returns other errors.
fn collect<T>(result: Result<T, Error>, damaged: &mut Vec<Damage>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Damaged(found)) => {
            damaged.extend(found);
            Ok(None)
        }
        other => other.map(Some),
    }
}
