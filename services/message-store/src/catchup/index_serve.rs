//! The sending side of an index copy: takes a snapshot of the catalog, then streams the rows on disk that the
//! snapshot covers.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_ordering::store::{LogNo, TRIMMED_TOPIC};
use trunkline_ports::{Receiver, Responder, ScanLimit, Storage, StorageError};
use trunkline_types::limits::PAGE_BYTES_MAX;
use trunkline_types::{Bucket, MessageId, Sequence, TopicId};
use trunkline_wire::Message;
use trunkline_wire::convert::{Malformed, from_producer_seq};
use trunkline_wire::internal::{
    self, CopiedLog, CopiedSequences, CopiedTime, CopiedTopic, CopyIndexRequest, CopyIndexResponse,
    IncarnationsEnded, RecordsOrdered,
};
use trunkline_wire::v1::{Topic, TopicOptions};

use crate::catchup::input::{CatchUpInput, IndexSnapshot};
use crate::convert;
use crate::disk::keys::{self, LogRow};
use crate::disk::rows::{self, RowScanner};
use crate::error::StoreError;
use crate::rpc_context::{RpcContext, first_request};
use crate::state::StoreState;

/// The maximum number of index rows per message. A row takes about 40 bytes.
const ROWS_MAX: usize = 2_000;

/// Returns the catalog's state for `buckets`. The snapshot holds `merge_guard` until it has been sent.
pub(super) fn snapshot(
    store: &StoreState,
    group: u16,
    buckets: &BTreeSet<Bucket>,
    merge_guard: Arc<()>,
) -> IndexSnapshot {
    let event_index = store.catalog.groups().events_from(group) - 1;
    let open = store.catalog.logs().open_in(group).map(|log_no| (log_no, store.catalog.log(log_no)));
    let selected = open.filter(|(_, log)| buckets.contains(&log.log_id.bucket) && log.is_registered());
    let logs = selected.map(|(log_no, log)| CopiedLog {
        number: log_no.0,
        log: Some(log.log_id.into()),
        predecessor: convert::to_predecessor(log.predecessor),
        group_number: log.number().unwrap_or(0),
        ordered: log.staged_end().0,
        closed: log.closed.is_some(),
    });
    let topics = store.catalog.topics().iter().filter(|(id, _)| buckets.contains(&id.bucket()));
    let topics = topics.map(|(id, topic)| CopiedTopic {
        topic: Some(Topic {
            name: topic.name.clone(),
            topic_id: id.0,
            options: TopicOptions::decode(&topic.options[..]).ok(),
        }),
        deleted_at: if topic.deleted { topic.deleted_at.max(1) } else { 0 },
        next_id: topic.staged_next.0,
        earliest: topic.earliest().0,
    });
    // Include fully purged topics, because the logs' ordered runs may still refer to them.
    let purged =
        store.catalog.topics().purged().filter(|id| buckets.contains(&id.bucket())).map(|id| CopiedTopic {
            topic: Some(Topic { topic_id: id.0, ..Topic::default() }),
            deleted_at: 1,
            next_id: 1,
            earliest: 1,
        });
    let topics = topics.chain(purged);
    let ended = store.catalog.logs().incarnations_ended(group);
    let incarnations_ended =
        ended.map(|(node, counter)| IncarnationsEnded { node: node.0, counter }).collect();
    let next_log = store.catalog.logs().next_log();
    let everywhere = store.catalog.groups().durable_everywhere(group);
    let (logs, topics) = (logs.collect(), topics.collect());

    IndexSnapshot { event_index, logs, topics, incarnations_ended, everywhere, next_log, merge_guard }
}

/// Handles a `COPY_INDEX` call.
pub(crate) async fn serve(
    rpc: &RpcContext,
    mut requests: Receiver<CopyIndexRequest>,
    responses: Responder<CopyIndexResponse>,
) -> Result<(), StoreError> {
    let request = first_request(&mut requests).await?;
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    let group = convert::ordering_group(request.group)?;
    let bucket = |&bucket: &u32| u16::try_from(bucket).map(Bucket).map_err(|_| Malformed("buckets"));
    let buckets = request.buckets.iter().map(bucket).collect::<Result<BTreeSet<_>, _>>()?;
    let (requested, storage) = (buckets.clone(), &*rpc.storage);
    let snapshot =
        rpc.handle.request(|reply| CatchUpInput::CopySnapshot { group, buckets: requested, reply }).await??;
    let IndexSnapshot {
        event_index,
        mut logs,
        topics,
        incarnations_ended,
        everywhere,
        next_log,
        merge_guard: _merge_guard,
    } = snapshot;
    let first = CopyIndexResponse {
        event_index,
        incarnations_ended,
        durable_everywhere: everywhere,
        ..CopyIndexResponse::default()
    };
    send(&responses, first).await?;
    logs.extend(closed_logs(storage, &buckets, &logs, next_log).await?);
    let ends: Vec<(LogNo, Sequence)> =
        logs.iter().map(|log| (LogNo(log.number), Sequence(log.ordered))).collect();
    let id_of = |topic: &CopiedTopic| topic.topic.as_ref().map_or(0, |topic| topic.topic_id);
    let next_ids: Vec<(TopicId, MessageId)> =
        topics.iter().map(|topic| (TopicId(id_of(topic)), MessageId(topic.next_id))).collect();
    for topics in pages(topics) {
        send(&responses, CopyIndexResponse { topics, ..CopyIndexResponse::default() }).await?;
    }
    for (topic, next_id) in next_ids {
        send_sequences(&responses, storage, topic, next_id).await?;
        send_times(&responses, storage, topic, next_id).await?;
    }
    for logs in pages(logs) {
        send(&responses, CopyIndexResponse { logs, ..CopyIndexResponse::default() }).await?;
    }
    for (log, ordered) in ends {
        send_orders(&responses, storage, log, ordered).await?;
    }
    send(&responses, CopyIndexResponse { done: true, ..CopyIndexResponse::default() }).await
}

/// Reads the closed and complete logs of `buckets`, which are kept only on disk. Skips logs that are in
/// `in_memory` or not below `next_log`.
async fn closed_logs(
    storage: &dyn Storage,
    buckets: &BTreeSet<Bucket>,
    in_memory: &[CopiedLog],
    next_log: LogNo,
) -> Result<Vec<CopiedLog>, StorageError> {
    let in_memory: BTreeSet<u32> = in_memory.iter().map(|log| log.number).collect();
    let mut closed = Vec::new();
    let mut rows = RowScanner::new(keys::LOGS);
    while let Some((key, value)) = rows.next(storage).await? {
        let corrupt = || StorageError::Corrupt("a row of logs".to_owned());
        let number = keys::decode_log_key(&key).ok_or_else(corrupt)?.0;
        let row: LogRow = keys::decode(&value).ok_or_else(corrupt)?;
        let wanted = row.complete && buckets.contains(&row.name().bucket);
        if let Some(end) =
            row.closed.filter(|_| wanted && number < next_log.0 && !in_memory.contains(&number))
        {
            closed.push(CopiedLog {
                number,
                log: Some(row.name().into()),
                predecessor: convert::to_predecessor(row.predecessor),
                group_number: 0,
                ordered: end.0,
                closed: true,
            });
        }
    }
    Ok(closed)
}

/// Splits entries into pages of at most [`PAGE_BYTES_MAX`]. A larger entry gets a page of its own.
fn pages<M: Message>(entries: Vec<M>) -> Vec<Vec<M>> {
    let mut pages: Vec<Vec<M>> = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let more = entry.encoded_len();
        bytes += more;
        match pages.last_mut() {
            Some(page) if bytes <= PAGE_BYTES_MAX => page.push(entry),
            _ => {
                bytes = more;
                pages.push(vec![entry]);
            }
        }
    }
    pages
}

/// Sends the commit times of a topic's messages below `next_id`.
async fn send_times(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    topic: TopicId,
    next_id: MessageId,
) -> Result<(), StoreError> {
    let mut rows = RowScanner::within(keys::TIMES, keys::topic_key(topic), keys::id_key(topic, next_id));
    let mut times = Vec::new();
    while let Some((key, value)) = rows.next(storage).await? {
        let row = keys::decode_id_key(&key).zip(keys::decode_time(&value));
        let ((_, id), commit_time_ms) = row.ok_or_else(|| rows::corrupt("times"))?;
        times.push(CopiedTime { topic_id: topic.0, id: id.0, commit_time_ms });
        if times.len() == ROWS_MAX {
            let times = std::mem::take(&mut times);
            send(responses, CopyIndexResponse { times, ..CopyIndexResponse::default() }).await?;
        }
    }
    if times.is_empty() {
        return Ok(());
    }
    send(responses, CopyIndexResponse { times, ..CopyIndexResponse::default() }).await
}

/// Sends the ordered runs of a log below the sequence `ordered`.
async fn send_orders(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    log: LogNo,
    ordered: Sequence,
) -> Result<(), StoreError> {
    let mut from = Sequence::FIRST;
    while from < ordered {
        let limit = ScanLimit::rows(ROWS_MAX);
        let rows = storage
            .scan(keys::ORDERS, keys::record_key(log, from), keys::record_key(log, ordered), limit)
            .await;
        let rows = rows?;
        let mut runs = Vec::with_capacity(rows.len());
        let mut next = from;
        for (key, value) in rows {
            let run = keys::decode_ordered_run(&value).ok_or_else(|| rows::corrupt("orders"))?;
            if keys::decode_record_key(&key) != Some((log, next)) {
                return Err(StoreError::IndexGap);
            }
            let discarded = if run.is_discarded() && run.topic != TRIMMED_TOPIC {
                storage.get(keys::DISCARDED, keys::record_key(log, next)).await?
            } else {
                None
            };
            let discard_index =
                discarded.as_deref().and_then(keys::decode_discarded).map_or(0, |discarded| discarded.index);
            // Discarded records that have been purged are sent as trimmed. Duplicates keep their topic and
            // deduplication key.
            let is_purged = run.is_discarded() && discard_index == 0 && !run.is_duplicate();
            let topic = if is_purged { TRIMMED_TOPIC } else { run.topic };
            next += run.count;
            let ordered = convert::ordered_run(&run);
            runs.push(internal::OrderedRun { topic_id: topic.0, discard_index, ..ordered });
        }
        if next == from {
            return Err(StoreError::IndexGap);
        }
        let ordered = vec![RecordsOrdered { number: log.0, from: from.0, runs }];
        send(responses, CopyIndexResponse { ordered, ..CopyIndexResponse::default() }).await?;
        from = next;
    }
    Ok(())
}

/// Sends a topic's mapping from producer sequence numbers to the IDs below `next_id`.
async fn send_sequences(
    responses: &Responder<CopyIndexResponse>,
    storage: &dyn Storage,
    topic: TopicId,
    next_id: MessageId,
) -> Result<(), StoreError> {
    let mut rows = RowScanner::within(keys::SEQUENCES, keys::topic_key(topic), keys::topic_end_key(topic));
    let mut sequences = Vec::new();
    while let Some((key, value)) = rows.next(storage).await? {
        let corrupt = || rows::corrupt("sequences");
        let (_, of) = keys::decode_sequence_key(&key).ok_or_else(corrupt)?;
        let (first_id, count) = keys::decode_pair(&value).ok_or_else(corrupt)?;
        let count = count.min(next_id.saturating_since(MessageId(first_id)));
        if count > 0 {
            let (producer_id, producer_sequence) = from_producer_seq(Some(of));
            let topic_id = topic.0;
            sequences.push(CopiedSequences { topic_id, producer_id, producer_sequence, first_id, count });
        }
        if sequences.len() == ROWS_MAX {
            let sequences = std::mem::take(&mut sequences);
            send(responses, CopyIndexResponse { sequences, ..CopyIndexResponse::default() }).await?;
        }
    }
    if sequences.is_empty() {
        return Ok(());
    }
    send(responses, CopyIndexResponse { sequences, ..CopyIndexResponse::default() }).await
}

async fn send(responses: &Responder<CopyIndexResponse>, frame: CopyIndexResponse) -> Result<(), StoreError> {
    Ok(responses.send(&frame).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_topics_span_several_pages() {
        let labels = [("team".to_owned(), "x".repeat(16_000))].into();
        let options = Some(TopicOptions { labels, ..TopicOptions::default() });
        let topic = |topic_id| CopiedTopic {
            topic: Some(Topic { name: format!("t{topic_id}"), topic_id, options: options.clone() }),
            ..CopiedTopic::default()
        };
        let paged = pages((0..550).map(topic).collect());
        assert!(paged.len() > 8);
        for page in &paged {
            assert!(page.iter().map(Message::encoded_len).sum::<usize>() <= PAGE_BYTES_MAX);
        }
        assert_eq!(paged.concat().len(), 550);
        let large = vec![Topic { name: "x".repeat(2 * PAGE_BYTES_MAX), ..Topic::default() }; 2];
        assert_eq!(pages(large).len(), 2, "an oversized entry gets its own page");
    }
}
