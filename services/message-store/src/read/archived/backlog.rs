//! Describes the archived part of a backlog, for `DescribeTopics`.
//!
//! The rest of that call describes the backlog from the start of the partition's own log. The facts about the earlier part come from a
//! [cache](crate::rpc_context::archived_starts) that background tasks fill. Until they have, the commit time is unknown.

use std::sync::Arc;

use trunkline_ordering::store::{ArchiveIndex, TopicIndex};
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{TopicDescription, TopicQuery};

use super::{Objects, overlapping};
use crate::error::StoreError;
use crate::mailbox::input::DescribedTopic;
use crate::read::redriven;
use crate::rpc_context::RpcContext;
use crate::rpc_context::archived_starts::ArchivedStart;

/// Returns the archive of `topic` if the backlog of `query` starts in it.
pub(crate) fn archive_of(topic: Option<&TopicIndex>, query: &TopicQuery) -> Option<Arc<ArchiveIndex>> {
    let topic = topic.filter(|topic| query.message_id > 0 && !topic.deleted)?;
    topic
        .is_archived(topic.first_unexpired().max(MessageId(query.message_id)))
        .then(|| topic.archive_snapshot())?
}

/// Returns the query for the part of a backlog that follows the result of [`archive_of`].
pub(crate) fn local_query(query: &TopicQuery, archive: Option<&Arc<ArchiveIndex>>) -> TopicQuery {
    archive.map_or(*query, |archive| TopicQuery { message_id: archive.state().below.0, ..*query })
}

/// Adds the archived part of each backlog to the description of its [`local_query`]. With `may_wait`, it waits briefly for facts
/// that are not cached.
pub(crate) async fn complete(
    rpc: &RpcContext,
    queries: &[TopicQuery],
    described: &mut [DescribedTopic],
    may_wait: bool,
) {
    let mut is_missing = false;
    for (query, topic) in queries.iter().zip(&*described) {
        let Some(archive) = topic.archive.as_ref().filter(|_| !topic.description.unavailable) else {
            continue;
        };
        let key = key_of(query, archive);
        if rpc.archived_starts.get(key, archive.state().below).is_none() {
            is_missing = true;
            spawn_lookup(rpc, key, topic.last_restored, topic.description.has_redrives);
        }
    }
    if is_missing && may_wait {
        rpc.archived_starts.wait().await;
    }
    for (query, DescribedTopic { description: found, archive, .. }) in queries.iter().zip(described) {
        let Some(archive) = archive.as_ref().filter(|_| !found.unavailable) else { continue };
        let ((topic, id), below) = (key_of(query, archive), archive.state().below);
        let Ok(objects) = overlapping(archive, id..below.min(MessageId(found.aborted_below))) else {
            *found = TopicDescription { unavailable: true, ..TopicDescription::default() };
            continue;
        };
        let later_aborted = objects.skip(1).map(|(object, _)| object.aborted).sum();
        let start = rpc.archived_starts.get((topic, id), below).unwrap_or_default();
        prepend(found, &start, below, later_aborted);
        if query.message_id < id.0 {
            found.commit_time_ms = 0;
        }
    }
}

fn key_of(query: &TopicQuery, archive: &ArchiveIndex) -> (TopicId, MessageId) {
    (TopicId(query.topic_id), archive.state().earliest.max(MessageId(query.message_id)))
}

/// Makes the description of the IDs from `below` on include the archived ones before them. `later_aborted` is the number of
/// aborted IDs in the objects after the first.
fn prepend(found: &mut TopicDescription, start: &ArchivedStart, below: MessageId, later_aborted: u64) {
    let is_rest_aborted = (found.watermark + 1).saturating_sub(below.0) <= found.compacted_after;
    found.compacted_after +=
        if found.aborted_below > 0 { start.aborted_in_object + later_aborted } else { 0 };
    found.only_aborted = start.only_aborted && (is_rest_aborted || found.only_aborted);
    if !start.is_all_aborted || is_rest_aborted {
        found.commit_time_ms = start.commit_time_ms;
        let has_only_copies = start.redriven_to != 0 && (is_rest_aborted || found.redriven_to != 0);
        found.redriven_to = if has_only_copies { start.redriven_to | found.redriven_to } else { 0 };
    }
}

fn spawn_lookup(
    rpc: &RpcContext,
    (topic, id): (TopicId, MessageId),
    last_restored: MessageId,
    has_redrives: bool,
) {
    if !rpc.archived_starts.begin((topic, id)) {
        return;
    }
    let owned = rpc.clone();
    rpc.ctx.process.spawn("store-archive-backlog", async move {
        let lookup = || async {
            let found = look_up(&owned, topic, id, last_restored, has_redrives).await;
            found
                .inspect_err(
                    |error| tracing::debug!(%topic, %id, %error, "cannot describe an archived backlog"),
                )
                .ok()
        };
        owned.archived_starts.run((topic, id), lookup).await;
    });
}

async fn look_up(
    rpc: &RpcContext,
    topic: TopicId,
    id: MessageId,
    last_restored: MessageId,
    has_redrives: bool,
) -> Result<ArchivedStart, StoreError> {
    let archive = rpc.archive_index(topic).await?.ok_or(StoreError::MessageNotFound(id))?;
    let first = archive.object_of(id).ok_or(StoreError::MessageNotFound(id))?;
    let (objects, below) = (Objects::new(rpc, topic, None), archive.state().below);
    let aborted = objects.aborted(&archive, id..first.end, usize::MAX).await?;
    let mut committed = id;
    while let Some(object) = archive.object_of(committed).filter(|object| object.aborted > 0) {
        committed =
            MessageId(objects.footer(object).await?.value.reader.aborted().first_missing(committed.0));
        if committed < object.end {
            break;
        }
    }
    let is_all_aborted = committed >= below;
    Ok(ArchivedStart {
        below,
        aborted_in_object: aborted.iter().map(|range| range.end - range.start).sum(),
        is_all_aborted,
        commit_time_ms: objects.commit_time(&archive, if is_all_aborted { id } else { committed }).await?,
        // Only a restore has written placeholders to a partition that is archived.
        only_aborted: id <= last_restored && rpc.has_only_aborted(topic, id.0..below.0).await?,
        redriven_to: if has_redrives { redriven::recipients(rpc, topic, id.0..below.0).await? } else { 0 },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the description of the ten local IDs from 11 on.
    fn local(aborted: u64, redriven_to: u64) -> TopicDescription {
        TopicDescription {
            watermark: 20,
            aborted_below: 21,
            commit_time_ms: 900,
            compacted_after: aborted,
            redriven_to,
            ..TopicDescription::default()
        }
    }

    fn prepended(mut found: TopicDescription, start: ArchivedStart) -> TopicDescription {
        prepend(&mut found, &ArchivedStart { commit_time_ms: 100, ..start }, MessageId(11), 3);
        found
    }

    #[test]
    fn backlog_has_the_time_of_its_first_committed_message() {
        let some_aborted =
            prepended(local(1, 0), ArchivedStart { aborted_in_object: 2, ..Default::default() });
        assert_eq!((some_aborted.commit_time_ms, some_aborted.compacted_after), (100, 6));
        let all_aborted = ArchivedStart { is_all_aborted: true, ..Default::default() };
        assert_eq!(prepended(local(1, 0), all_aborted).commit_time_ms, 900);
        assert_eq!(prepended(local(10, 0), all_aborted).commit_time_ms, 100);
    }

    #[test]
    fn backlog_is_empty_only_if_both_parts_are() {
        let (copies, ordinary) =
            (ArchivedStart { redriven_to: 1, ..Default::default() }, ArchivedStart::default());
        for (found, start, expected) in [
            (local(0, 2), copies, 3),
            (local(10, 0), copies, 1),
            (local(0, 0), copies, 0),
            (local(0, 2), ordinary, 0),
        ] {
            assert_eq!(prepended(found, start).redriven_to, expected);
        }
        let placeholders = ArchivedStart { only_aborted: true, ..Default::default() };
        assert!(prepended(local(10, 0), placeholders).only_aborted);
        assert!(!prepended(local(9, 0), placeholders).only_aborted);
        assert!(!prepended(TopicDescription { only_aborted: true, ..local(0, 0) }, ordinary).only_aborted);
    }
}
