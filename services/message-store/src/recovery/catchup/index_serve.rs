//! The sending side of an index copy: takes a snapshot of the catalog, then streams the rows on disk that lie
//! between the receiver's cursors and the snapshot.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use tokio::sync::watch;
use trunkline_api::Message;
use trunkline_api::v1::Topic;
use trunkline_ordering::store::{ArchiveIndex, Hold, LogNo};
use trunkline_ports::{Storage, StorageError};
use trunkline_rpc::{Receiver, Responder};
use trunkline_types::limits::{PAGE_BYTES_MAX, PEER_NUMBER_MAX};
use trunkline_types::{Bucket, MessageId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, from_producer_seq};
use trunkline_wire::internal::{
    self, CopiedAborts, CopiedHold, CopiedLog, CopiedObjects, CopiedProducer, CopiedSequences, CopiedTime,
    CopiedTopic, CopyIndexRequest, CopyIndexResponse, IncarnationsEnded, RecordsOrdered,
};

use crate::convert;
use crate::disk::index_cursors::Cursors;
use crate::disk::keys::{self, LogRow, SequenceRow};
use crate::disk::rows::{self, RowScanner};
use crate::error::StoreError;
use crate::mailbox::input::{CatchUpInput, IndexSnapshot};
use crate::rpc_context::{RpcContext, Workers, first_request};
use crate::state::StoreState;

/// The maximum number of index rows per message. A row takes about 40 bytes, and that of an archived object about 70.
const ROWS_MAX: usize = 2_000;

/// Returns the catalog's state for `buckets`. The snapshot holds `guard` until it has been sent.
pub(super) fn snapshot(
    store: &StoreState,
    group: u16,
    buckets: &BTreeSet<Bucket>,
    guard: watch::Receiver<()>,
) -> IndexSnapshot {
    let event_index = store.catalog.groups().events_from(group) - 1;
    let open = store.catalog.logs().unfinished_in(group).map(|log_no| (log_no, store.catalog.log(log_no)));
    let selected = open.filter(|(_, log)| buckets.contains(&log.log_id.bucket) && log.is_known_to_group());
    let logs = selected.map(|(log_no, log)| CopiedLog {
        number: log_no.0,
        log: Some(log.log_id.into()),
        predecessor: convert::to_predecessor(log.predecessor),
        group_number: log.number().unwrap_or(0),
        ordered: log.staged_end().0,
        closed: log.closed.is_some(),
        cut_at: log.cut_at().map_or(0, |end| end.0),
    });
    let topics = store.catalog.topics().iter().filter(|(id, _)| buckets.contains(&id.bucket()));
    let topics: Vec<_> = topics.collect();
    let mut producers = Vec::new();
    for &(id, _) in &topics {
        let known = store.catalog.producers().of_topic(id).filter(|(_, numbers)| !numbers.is_empty());
        producers.extend(known.map(|(producer, numbers)| CopiedProducer {
            topic_id: id.0,
            producer_id: Bytes::copy_from_slice(&producer.0),
            ranges: convert::pack_ranges(numbers),
        }));
    }
    let existing = topics.iter().filter(|(_, topic)| !topic.deleted);
    let archives = existing.filter_map(|(id, topic)| Some((*id, topic.archive_snapshot()?))).collect();
    let topics = topics.into_iter().map(|(id, topic)| CopiedTopic {
        topic: Some(Topic {
            name: topic.name.clone(),
            topic_id: id.0,
            options: Some(topic.options().as_ref().clone()),
        }),
        deleted_at: if topic.deleted { topic.deleted_at.max(1) } else { 0 },
        next_id: topic.staged_next.0,
        earliest: topic.earliest().0,
        compaction: topic.compaction.map(Into::into),
        archive: topic.archive().filter(|_| !topic.deleted).map(|archive| archive.state().into()),
        open_from: topic.transactions.open_from.unwrap_or_default().0,
        aborted_below: if topic.deleted { 0 } else { topic.transactions.aborted_below.0 },
        held_below: if topic.deleted { 0 } else { topic.transactions.held_below.0 },
    });
    // Include fully purged topics, because the logs' ordered runs may still refer to them.
    let purged =
        store.catalog.topics().purged().filter(|id| buckets.contains(&id.bucket())).map(|id| CopiedTopic {
            topic: Some(Topic { topic_id: id.0, ..Topic::default() }),
            deleted_at: 1,
            next_id: 1,
            earliest: 1,
            ..CopiedTopic::default()
        });
    let ended = store.catalog.logs().incarnations_ended(group);
    let ended = ended.map(|(node, counter)| IncarnationsEnded { node: node.0, counter });
    IndexSnapshot {
        event_index,
        logs: logs.collect(),
        in_memory: store.catalog.logs().unfinished_in(group).collect(),
        topics: topics.chain(purged).collect(),
        producers,
        archives,
        incarnations_ended: ended.collect(),
        everywhere: store.catalog.groups().durable_everywhere(group),
        next_log: store.catalog.logs().next_log(),
        guard,
    }
}

/// Handles a `COPY_INDEX` call.
pub(crate) async fn serve(
    workers: &Workers,
    mut requests: Receiver<CopyIndexRequest>,
    responses: Responder<CopyIndexResponse>,
) -> Result<(), StoreError> {
    let request = first_request(&mut requests).await?;
    workers.any().ctx.check_sender(request.envelope.as_ref())?;
    let group = convert::ordering_group(request.group)?;
    // An ordering group has the bucket with its own number.
    let rpc = workers.of_bucket(Bucket(group));
    let bucket = |&bucket: &u32| u16::try_from(bucket).map(Bucket).map_err(|_| Malformed("buckets"));
    let buckets = request.buckets.iter().map(bucket).collect::<Result<BTreeSet<_>, _>>()?;
    let cursors = request.cursors.as_ref().map(Cursors::parse).transpose()?.unwrap_or_default();
    let (requested, storage) = (buckets.clone(), &*rpc.storage);
    let snapshot =
        rpc.handle.request(|reply| CatchUpInput::CopySnapshot { group, buckets: requested, reply }).await??;
    let IndexSnapshot { mut logs, in_memory, topics, producers, archives, next_log, guard, .. } = snapshot;
    // The receiver has no cursor for a log that it has completely, so the whole order would be sent and counted again.
    logs.retain(|log| !convert::log_id(log.log).is_ok_and(|log| cursors.has_closed(&log)));
    let first = CopyIndexResponse {
        event_index: snapshot.event_index,
        incarnations_ended: snapshot.incarnations_ended,
        durable_everywhere: snapshot.everywhere,
        incremental: request.cursors.is_some(),
        ..CopyIndexResponse::default()
    };
    responses.send(&first).await?;
    for bucket in buckets {
        let is_in_snapshot = |log| log < next_log && !in_memory.contains(&log);
        logs.extend(closed_logs(storage, bucket, &cursors, is_in_snapshot).await?);
    }
    let mut orders = Vec::new();
    for log in &logs {
        orders.push((LogNo(log.number), cursors.log(&convert::log_id(log.log)?)..Sequence(log.ordered)));
    }
    let ends = Vec::from_iter(topics.iter().map(TopicEnds::of));
    for topics in pages(topics, PAGE_BYTES_MAX) {
        responses.send(&CopyIndexResponse { topics, ..CopyIndexResponse::default() }).await?;
    }
    for logs in pages(logs, PAGE_BYTES_MAX) {
        responses.send(&CopyIndexResponse { logs, ..CopyIndexResponse::default() }).await?;
    }
    for topic in ends {
        send_topic_rows(&responses, rpc, &cursors, topic).await?;
    }
    for (log, range) in orders {
        send_orders(&responses, storage, log, range).await?;
    }
    for producers in pages(producers, PAGE_BYTES_MAX) {
        responses.send(&CopyIndexResponse { producers, ..CopyIndexResponse::default() }).await?;
    }
    for (topic, archive) in archives {
        for page in object_pages(topic, &archive, cursors.topic(topic).archived_from) {
            responses
                .send(&CopyIndexResponse { objects: vec![page], ..CopyIndexResponse::default() })
                .await?;
        }
    }
    // The rows of a dropped bucket may have been deleted during the copy.
    if guard.has_changed().unwrap_or(true) {
        return Err(StoreError::NotReplica);
    }
    Ok(responses.send(&CopyIndexResponse { done: true, ..CopyIndexResponse::default() }).await?)
}

/// The IDs at which the rows of one topic end in a snapshot.
struct TopicEnds {
    topic: TopicId,
    next_id: MessageId,
    aborted_below: MessageId,
    held_below: MessageId,
}

impl TopicEnds {
    fn of(copied: &CopiedTopic) -> Self {
        Self {
            topic: TopicId(copied.topic.as_ref().map_or(0, |topic| topic.topic_id)),
            next_id: MessageId(copied.next_id),
            aborted_below: MessageId(copied.aborted_below),
            held_below: MessageId(copied.held_below),
        }
    }
}

/// Sends the rows of one topic that lie between the receiver's cursors and `ends`.
async fn send_topic_rows(
    responses: &Responder<CopyIndexResponse>,
    rpc: &RpcContext,
    cursors: &Cursors,
    ends: TopicEnds,
) -> Result<(), StoreError> {
    let TopicEnds { topic, next_id, aborted_below, held_below } = ends;
    let (storage, cursor) = (&*rpc.storage, cursors.topic(topic));
    send_sequences(responses, storage, topic, cursor.sequences_from..next_id).await?;
    send_times(responses, storage, topic, cursor.times_from..next_id).await?;
    send_aborted(responses, rpc, topic, cursor.aborted_from..aborted_below).await?;
    send_holds(responses, storage, topic, cursor.aborted_from..held_below).await?;
    Ok(())
}

/// Reads the closed and complete logs of `bucket` that the receiver lacks. Such logs are kept only on disk.
/// `is_in_snapshot` returns whether a log was already complete when the snapshot was taken.
async fn closed_logs(
    storage: &dyn Storage,
    bucket: Bucket,
    cursors: &Cursors,
    is_in_snapshot: impl Fn(LogNo) -> bool,
) -> Result<Vec<CopiedLog>, StorageError> {
    let prefix = bucket.0.to_be_bytes();
    let after = [&prefix[..], &[0xff; 32]].concat();
    let mut scanner = RowScanner::within(keys::CLOSED, Bytes::copy_from_slice(&prefix), after.into());
    let mut closed = Vec::new();
    while let Some((key, value)) = scanner.next(storage).await? {
        let row = keys::decode_log_id_key(&key).zip(keys::decode_closed(&value));
        let (name, (log, end)) = row.ok_or_else(|| rows::corrupt("closed"))?;
        if cursors.has_closed(&name) || !is_in_snapshot(log) {
            continue;
        }
        let row = storage.get(keys::LOGS, keys::log_key(log)).await?;
        let row: LogRow = row.as_deref().and_then(keys::decode).ok_or_else(|| rows::corrupt("logs"))?;
        let last = rows::order_at(storage, log, Sequence(PEER_NUMBER_MAX)).await?;
        let ordered = last.map_or(end, |(first, run)| end.max(first + run.count));
        closed.push(CopiedLog {
            number: log.0,
            log: Some(name.into()),
            predecessor: convert::to_predecessor(row.predecessor),
            group_number: 0,
            ordered: ordered.0,
            closed: true,
            cut_at: if end < ordered { end.0 } else { 0 },
        });
    }
    Ok(closed)
}

/// Splits entries into pages of at most `bytes_max`. A larger entry gets a page of its own.
pub(super) fn pages<M: Message>(entries: Vec<M>, bytes_max: usize) -> Vec<Vec<M>> {
    let mut pages: Vec<Vec<M>> = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let more = entry.encoded_len();
        bytes += more;
        match pages.last_mut() {
            Some(page) if bytes <= bytes_max => page.push(entry),
            _ => {
                bytes = more;
                pages.push(vec![entry]);
            }
        }
    }
    pages
}

/// Returns the rows of archived objects that a receiver with this `cursor` needs.
fn object_pages(
    topic: TopicId,
    archive: &ArchiveIndex,
    cursor: MessageId,
) -> impl Iterator<Item = CopiedObjects> + '_ {
    let mut rows = archive.objects_to_copy(cursor);
    std::iter::from_fn(move || {
        let objects: Vec<_> = rows.by_ref().take(ROWS_MAX).map(|object| (*object).into()).collect();
        (!objects.is_empty()).then_some(CopiedObjects { topic_id: topic.0, objects })
    })
}

/// Sends the commit times of a topic's messages `ids`.
async fn send_times(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
) -> Result<(), StoreError> {
    if ids.is_empty() {
        return Ok(());
    }
    let from = rows::commit_time(storage, topic, ids.start).await?.map_or(ids.start, |(first, _)| first);
    let mut rows = RowScanner::within(keys::TIMES, keys::id_key(topic, from), keys::id_key(topic, ids.end));
    let mut times = Vec::new();
    while let Some((key, value)) = rows.next(storage).await? {
        let row = keys::decode_id_key(&key).zip(keys::decode_time(&value));
        let ((_, id), commit_time_ms) = row.ok_or_else(|| rows::corrupt("times"))?;
        times.push(CopiedTime { topic_id: topic.0, id: id.0, commit_time_ms });
        if times.len() == ROWS_MAX {
            let times = std::mem::take(&mut times);
            responses.send(&CopyIndexResponse { times, ..CopyIndexResponse::default() }).await?;
        }
    }
    if times.is_empty() {
        return Ok(());
    }
    Ok(responses.send(&CopyIndexResponse { times, ..CopyIndexResponse::default() }).await?)
}

/// Sends the holds that overlap `ids`.
async fn send_holds(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
) -> Result<(), StoreError> {
    if ids.is_empty() {
        return Ok(());
    }
    let mut rows =
        RowScanner::within(keys::HOLDS, keys::hold_key(topic, ids.start), keys::hold_key(topic, ids.end));
    let mut holds = Vec::new();
    while let Some((key, value)) = rows.next(storage).await? {
        let Hold { ids, ended_ms } =
            keys::decode_hold(&key, &value).ok_or_else(|| rows::corrupt(keys::HOLDS.name))?;
        holds.push(CopiedHold { topic_id: topic.0, first_id: ids.start.0, end_id: ids.end.0, ended_ms });
        if holds.len() == ROWS_MAX {
            let holds = std::mem::take(&mut holds);
            responses.send(&CopyIndexResponse { holds, ..CopyIndexResponse::default() }).await?;
        }
    }
    if holds.is_empty() {
        return Ok(());
    }
    Ok(responses.send(&CopyIndexResponse { holds, ..CopyIndexResponse::default() }).await?)
}

/// Sends the ranges of aborted IDs that overlap `ids`.
async fn send_aborted(
    responses: &Responder<CopyIndexResponse>,
    rpc: &RpcContext,
    topic: TopicId,
    mut ids: Range<MessageId>,
) -> Result<(), StoreError> {
    while !ids.is_empty() {
        let page = rows::aborted(&*rpc.storage, topic, ids.clone(), ROWS_MAX).await?;
        // The ranges of a topic that was deleted after the snapshot may have been purged.
        rpc.repairer.earliest(topic).await.ok_or(StoreError::TopicDeleted)?;
        ids.start = page.last().map_or(ids.end, |last| last.end);
        let ranges = page.iter().flat_map(|range| [range.start.0, range.end.0]).collect();
        let aborted = vec![CopiedAborts { topic_id: topic.0, ranges }];
        responses.send(&CopyIndexResponse { aborted, ..CopyIndexResponse::default() }).await?;
    }
    Ok(())
}

/// Sends the ordered runs of a log's records `range`.
async fn send_orders(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    log: LogNo,
    range: Range<Sequence>,
) -> Result<(), StoreError> {
    let mut from = range.start;
    while from < range.end {
        let page = rows::orders(storage, log, from).await?;
        let (mut runs, mut next) = (Vec::new(), from);
        let unsent = page.runs.iter().skip_while(|(seq, run)| *seq + run.count <= from);
        for &(seq, run) in unsent.take_while(|(seq, _)| *seq < range.end) {
            if seq.max(from) != next {
                return Err(StoreError::IndexGap);
            }
            let discard_index = page.discarded_runs.get(&seq).map_or(0, |discarded| discarded.index);
            // The receiver's cursor can lie inside a row, because each store merges its trimmed rows on its own.
            let rest = convert::ordered_run(&run.without_first(next - seq));
            runs.push(internal::OrderedRun { discard_index, ..rest });
            next = seq + run.count;
        }
        if next == from {
            return Err(StoreError::IndexGap);
        }
        let ordered = vec![RecordsOrdered { number: log.0, from: from.0, runs }];
        responses.send(&CopyIndexResponse { ordered, ..CopyIndexResponse::default() }).await?;
        from = next;
    }
    Ok(())
}

/// Sends the producer sequence numbers of a topic's messages `ids`.
async fn send_sequences(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
) -> Result<(), StoreError> {
    let copied = |row: SequenceRow| {
        let (producer_id, producer_sequence) = from_producer_seq(Some(row.first));
        let (topic_id, first_id, count) = (topic.0, row.first_id.0, row.count);
        CopiedSequences { topic_id, producer_id, producer_sequence, first_id, count }
    };
    let mut next = Some(ids.start);
    while let Some(from) = next.filter(|from| *from < ids.end) {
        let page;
        (page, next) = rows::sequences_from(storage, topic, from, ids.end, ROWS_MAX).await?;
        // An empty page in the middle is sent too, so that the receiver does not time out.
        if !page.is_empty() || next.is_some() {
            let sequences = page.into_iter().map(copied).collect();
            responses.send(&CopyIndexResponse { sequences, ..CopyIndexResponse::default() }).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::TopicOptions;
    use trunkline_ordering::store::Catalog;
    use trunkline_types::archive::{ArchiveState, ArchivedObject};

    use super::*;

    #[test]
    fn archived_objects_span_several_pages() {
        let (topic, count, mut catalog) = (TopicId(1), 5_000, Catalog::new(vec![true], 1));
        let state = ArchiveState { next_serial: 1, earliest: MessageId::FIRST, below: MessageId(count + 1) };
        catalog.topics_mut().recover_archive(topic, state);
        for id in (1..=count).map(MessageId) {
            let object = ArchivedObject { first: id, end: id + 1, ..ArchivedObject::default() };
            catalog.topics_mut().recover_archived_object(topic, object);
        }
        let archive = catalog.topic(topic).unwrap().archive().unwrap();
        for (cursor, expected) in [(0, vec![2_000, 2_000, 1_000]), (4_001, vec![1_001]), (5_001, vec![1])] {
            let pages = object_pages(topic, archive, MessageId(cursor));
            assert_eq!(Vec::from_iter(pages.map(|page| page.objects.len())), expected, "{cursor}");
        }
    }

    #[test]
    fn large_topics_span_several_pages() {
        let labels = [("team".to_owned(), "x".repeat(16_000))].into();
        let options = Some(TopicOptions { labels, ..TopicOptions::default() });
        let topic = |topic_id| CopiedTopic {
            topic: Some(Topic { name: format!("t{topic_id}"), topic_id, options: options.clone() }),
            ..CopiedTopic::default()
        };
        let paged = pages((0..550).map(topic).collect(), PAGE_BYTES_MAX);
        assert!(paged.len() > 8);
        for page in &paged {
            assert!(page.iter().map(Message::encoded_len).sum::<usize>() <= PAGE_BYTES_MAX);
        }
        assert_eq!(paged.concat().len(), 550);
        let large = vec![Topic { name: "x".repeat(2 * PAGE_BYTES_MAX), ..Topic::default() }; 2];
        assert_eq!(pages(large, PAGE_BYTES_MAX).len(), 2, "an oversized entry gets its own page");
    }
}
