//! Serves `DescribeTopics`: the range of IDs, the size and the rates of many topics, and commit times.

use trunkline_api::v1::TopicStats;
use trunkline_types::compaction::Compaction;
use trunkline_types::limits::TOPIC_QUERIES_MAX;
use trunkline_types::recovery::without_skipped_ids;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{DescribeTopicsResponse, StoreFindTimeRequest, TopicDescription, TopicQuery};

use crate::error::{StoreError, WorkerStopped};
use crate::hidden_logs::delay::Schedulers;
use crate::mailbox::input::{DescribeInput, DescribedTopic};
use crate::read::archived::backlog;
use crate::read::compacted::CompactedLog;
use crate::read::lookup::{last_restored, open_bounds};
use crate::read::redriven::{self, LastRuns};
use crate::read::times::{self, CommitTimes};
use crate::retention::sizes::TopicSizes;
use crate::rpc_context::{RpcContext, Workers};
use crate::state::StoreState;

/// The numbers of rows with which the end of a series of aborted ranges is searched, one read after another.
const ABORTED_ROWS: [usize; 4] = [1, 64, 4_096, 1 << 16];

/// Handles the call. Each worker gets the queries for its topics.
pub(crate) async fn serve(
    workers: &Workers,
    queries: &[TopicQuery],
    with_unordered: bool,
) -> Result<DescribeTopicsResponse, StoreError> {
    if queries.len() > TOPIC_QUERIES_MAX {
        return Err(StoreError::Invalid("queries", "must have at most 256 entries"));
    }
    // A full call belongs to a scan, whose further calls must not wait for an object store. The next scan gets the results.
    let may_wait = queries.len() < TOPIC_QUERIES_MAX;
    let mut topics = vec![unavailable(); queries.len()];
    for (worker, rpc) in workers.all().iter().enumerate() {
        let is_own = |index: &usize| workers.index_of(TopicId(queries[*index].topic_id).bucket()) == worker;
        let indexes: Vec<usize> = (0..queries.len()).filter(is_own).collect();
        if indexes.is_empty() {
            continue;
        }
        let own: Vec<TopicQuery> = indexes.iter().map(|&index| queries[index]).collect();
        let described = describe(rpc, &own, with_unordered, may_wait).await?;
        for (index, description) in indexes.into_iter().zip(described) {
            topics[index] = description;
        }
    }
    Ok(DescribeTopicsResponse { topics })
}

/// The worker describes the topics, and this task reads the older commit times from disk. See [`backlog::complete`] for
/// `may_wait`.
async fn describe(
    rpc: &RpcContext,
    queries: &[TopicQuery],
    with_unordered: bool,
    may_wait: bool,
) -> Result<Vec<TopicDescription>, StoreError> {
    let (mut described, on_disk) = rpc
        .handle
        .request(|reply| DescribeInput { queries: queries.to_vec(), with_unordered, reply })
        .await?;
    if let Some(on_disk) = on_disk {
        on_disk.await.map_err(|_| WorkerStopped)?;
    }
    let mut by_topic = Vec::from_iter(queries.iter().zip(&mut described));
    by_topic.sort_by_key(|(query, _)| query.topic_id);
    let mut last_runs = LastRuns::default();
    for (query, DescribedTopic { description: found, last_restored, compaction, archive }) in by_topic {
        let query = &backlog::local_query(query, archive.as_ref());
        let topic = TopicId(query.topic_id);
        if rpc.diverged.check(topic.bucket()).is_err() {
            *found = unavailable();
            continue;
        }
        if lacks_time(query, found) {
            let _permit = rpc.acquire_disk_permit().await?;
            let times = CommitTimes::new(&*rpc.storage, topic, *last_restored);
            found.commit_time_ms = times.time_of(MessageId(query.message_id)).await?;
        }
        if let Some(compaction) = compaction.filter(|_| found.compacted_below > 0)
            && describe_compacted(rpc, query, compaction, found).await.is_err()
            // The range of IDs is valid without the compacted log, for example during its restore.
            && query.message_id > 0
        {
            *found = unavailable();
        }
        if may_have_copies(query, found) {
            // After a failure, the copies count as ordinary messages.
            let _ = Box::pin(describe_redriven(rpc, query, *last_restored, &mut last_runs, found)).await;
        }
        if query.message_id > 0 && describe_aborted(rpc, query, *last_restored, found).await.is_err() {
            *found = unavailable();
        }
    }
    backlog::complete(rpc, queries, &mut described, may_wait).await;
    Ok(described.into_iter().map(|topic| topic.description).collect())
}

/// Adds the values that depend on redriven copies to `found`.
async fn describe_redriven(
    rpc: &RpcContext,
    query: &TopicQuery,
    last_restored: MessageId,
    last_runs: &mut LastRuns,
    found: &mut TopicDescription,
) -> Result<(), StoreError> {
    let (topic, id, end) = (TopicId(query.topic_id), query.message_id, found.watermark + 1);
    let ids = id.max(found.earliest).max(found.compacted_below)..end;
    let copies = redriven::find(rpc, topic, ids, query.recipient, last_runs).await?;
    found.foreign_copies = copies.foreign.len();
    // Compacted and restored copies have no rows.
    if copies.all.contains(id) || id < found.compacted_below.max(last_restored.0 + 1) {
        found.redriven_to = redriven::recipients(rpc, topic, id..end).await?;
    }
    let next = copies.foreign.first_missing(id);
    if id < next && next < end {
        let request = StoreFindTimeRequest { topic_id: topic.0, id: next, ..Default::default() };
        found.commit_time_ms = times::serve(rpc, &request).await?.commit_time_ms;
    }
    Ok(())
}

/// Adds the values that depend on aborted records to `found`.
async fn describe_aborted(
    rpc: &RpcContext,
    query: &TopicQuery,
    last_restored: MessageId,
    found: &mut TopicDescription,
) -> Result<(), StoreError> {
    let (topic, id, end) = (TopicId(query.topic_id), query.message_id, found.watermark + 1);
    let ids = id.max(found.earliest).max(found.compacted_below)..found.aborted_below.min(end);
    found.compacted_after += Box::pin(rpc.count_aborted(topic, ids.clone())).await?;
    let mut next = id;
    for rows in ABORTED_ROWS {
        let aborted = rpc.aborted(topic, MessageId::range(next.max(ids.start)..ids.end), rows).await?;
        let Some(gap) = aborted.iter().next().filter(|gap| gap.start == next) else { break };
        next = gap.end;
    }
    if id < next && next < end {
        // A consumer group's offset can stay before aborted IDs for days, which must not make the next message look old.
        let request = StoreFindTimeRequest { topic_id: topic.0, id: next, ..Default::default() };
        found.commit_time_ms = Box::pin(times::serve(rpc, &request)).await?.commit_time_ms;
    }
    // Only a restore and a compaction write placeholders.
    let restored_end = last_restored.0 + 1;
    if id < restored_end.max(found.compacted_below).min(end) && end <= restored_end.max(found.aborted_below) {
        found.only_aborted = Box::pin(rpc.has_only_aborted(topic, id..end)).await.unwrap_or(false);
    }
    Ok(())
}

/// Adds the values that depend on the compacted log to `found`.
async fn describe_compacted(
    rpc: &RpcContext,
    query: &TopicQuery,
    compaction: Compaction,
    found: &mut TopicDescription,
) -> Result<(), StoreError> {
    let (log, id) =
        (CompactedLog::new(rpc, TopicId(query.topic_id), compaction), MessageId(query.message_id));
    if id >= compaction.below {
        return Ok(());
    }
    let position = if id >= compaction.earliest {
        let (position, kept) = log.find(id).await?;
        found.commit_time_ms = kept.map_or(0, |kept| kept.commit_time_ms);
        position
    } else {
        log.position_of(compaction.earliest).await?
    };
    let kept = compaction.end_position.saturating_since(position);
    found.compacted_after = (compaction.below - id.max(compaction.earliest)).saturating_sub(kept);
    if let Some(stats) = found.stats.as_mut().filter(|_| id <= compaction.earliest) {
        // The worker also counts the kept messages that have expired since the compaction.
        let end = found.watermark.max(found.open_watermark) + 1;
        stats.retained_messages = without_skipped_ids(end.saturating_sub(compaction.below.0)) + kept;
    }
    Ok(())
}

/// Describes the topics from the worker's memory. `is_copying` returns whether the index of an ordering group is being
/// copied to this store.
pub(crate) fn on_input(
    store: &mut StoreState,
    sizes: &mut TopicSizes,
    schedulers: &Schedulers,
    is_copying: impl Fn(u16) -> bool,
    DescribeInput { mut queries, with_unordered, reply }: DescribeInput,
) {
    let mut describe = |store: &mut StoreState, query: &TopicQuery| {
        let id = TopicId(query.topic_id);
        if !store.layout.is_replica(id.bucket()) || is_copying(store.catalog.groups().group_of(id.bucket())) {
            return unavailable();
        }
        let topic_deleted = store.catalog.topics().is_deleted(id);
        let Some(topic) = store.catalog.topic(id).filter(|_| !topic_deleted) else {
            return TopicDescription { topic_deleted, unknown_topic: !topic_deleted, ..Default::default() };
        };
        let ((end, indexed_end), (open_from, open_watermark)) = (topic.ends(false), open_bounds(topic));
        let found = TopicDescription {
            watermark: end.0 - 1,
            open_from,
            open_watermark,
            aborted_below: topic.transactions.aborted_below.0,
            restoring: topic.options().is_restoring(),
            indexed: indexed_end.0 - 1,
            earliest: topic.first_unexpired().0,
            compacted_below: topic.compaction.map_or(0, |compaction| compaction.below.0),
            commit_time_ms: topic.recent_commit_time(MessageId(query.message_id)).unwrap_or(0),
            ..Default::default()
        };
        let delayed_messages = schedulers.waiting(store, id.delay_log());
        let stats = sizes.stats(store, id).map(|stats| TopicStats { delayed_messages, ..stats });
        TopicDescription { stats, ..found }
    };
    let mut topics = Vec::with_capacity(queries.len());
    for query in &mut queries {
        let archive = backlog::archive_of(store.catalog.topic(TopicId(query.topic_id)), query);
        *query = backlog::local_query(query, archive.as_ref());
        let mut description = describe(store, query);
        description.has_unordered =
            with_unordered && store.catalog.logs().may_have_unordered(TopicId(query.topic_id));
        let topic = store.catalog.topic(TopicId(query.topic_id)).filter(|_| query.message_id > 0);
        let last_restored = topic.map_or(MessageId(0), last_restored);
        if MessageId(query.message_id) <= last_restored {
            // The time in memory is that of the restore.
            description.commit_time_ms = 0;
        }
        let compaction = store.catalog.topic(TopicId(query.topic_id)).and_then(|topic| topic.compaction);
        description.has_redrives = store.catalog.producers().has_redrives(TopicId(query.topic_id));
        topics.push(DescribedTopic { description, last_restored, compaction, archive });
    }
    // If a message's row is not on disk yet, a lookup finds an earlier row, whose time can be days older.
    // Redriven copies are found by their rows too.
    let on_disk = queries
        .iter()
        .zip(&topics)
        .any(|(query, found)| {
            lacks_time(query, &found.description) || may_have_copies(query, &found.description)
        })
        .then(|| store.batcher.when_durable());
    // The caller may be gone.
    let _ = reply.send((topics, on_disk));
}

/// Returns whether the query requests a commit time that this store has only in a row on disk.
fn lacks_time(query: &TopicQuery, found: &TopicDescription) -> bool {
    found.commit_time_ms == 0
        && (found.earliest.max(found.compacted_below).max(1)..=found.indexed).contains(&query.message_id)
}

/// Returns whether the query names a backlog that may have redriven copies.
fn may_have_copies(query: &TopicQuery, found: &TopicDescription) -> bool {
    found.has_redrives && (1..=found.watermark).contains(&query.message_id)
}

fn unavailable() -> TopicDescription {
    TopicDescription { unavailable: true, ..TopicDescription::default() }
}
