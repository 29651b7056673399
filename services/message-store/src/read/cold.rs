//! Disk reads that run outside the worker: messages that have left the cache, and the state of records for
//! `Resolve`.

use std::ops::Range;
use std::time::Duration;

use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{IndexRun, LogNo, TRIMMED_TOPIC};
use trunkline_ports::{ScanLimit, Storage, StorageError};
use trunkline_types::{LogId, MessageId, ProducerSeq, Sequence, TopicId};
use trunkline_wire::internal::{ReadRequest, ReadResponse, ResolveRequest, ResolveResponse, SelectedBatch};

use crate::disk::selection::IndexPage;
use crate::disk::{keys, rows};
use crate::error::{RepairError, StoreError};
use crate::mailbox::WorkerHandle;
use crate::mailbox::input::{LogLocation, ReadInput, ReadLookup};
use crate::read::duplicates::{ArchiveComparison, Comparisons, Location};
use crate::read::lookup::{cold_rows, read_limits};
use crate::repair::Repairer;
use crate::rpc_context::RpcContext;

/// The delay between index lookups. Index rows reach the disk shortly after their messages become readable.
const INDEX_RETRY_DELAY: Duration = Duration::from_millis(10);
const INDEX_ATTEMPTS_MAX: usize = 10;
/// A reader that is at most this many messages behind is merely late, and is not limited like a replay. At the planned
/// load, an average topic receives them in seven minutes.
const LATE_MESSAGES_MAX: u64 = 64;
/// The number of rows in which a transactional producer's sequence number is looked up. The rows of aborted batches stay, and
/// the producer can reuse the numbers of the five that it had in flight.
const TRANSACTIONAL_ROWS_MAX: usize = 64;

/// Reads messages that have consecutive IDs. Fails with [`StoreError::NotIndexed`] if they have been compacted or archived, or if
/// the read would have to skip aborted ones.
pub(crate) async fn read_own_log(rpc: &RpcContext, request: ReadRequest) -> Result<ReadResponse, StoreError> {
    let lookup = rpc.look_up(request).await?;
    complete_in_own_log(rpc, &request, lookup).await
}

/// Like [`read_own_log`], after the lookup.
pub(crate) async fn complete_in_own_log(
    rpc: &RpcContext,
    request: &ReadRequest,
    lookup: ReadLookup,
) -> Result<ReadResponse, StoreError> {
    match lookup {
        ReadLookup::Ready(response) => Ok(response),
        ReadLookup::Cold { response: found, runs } => {
            let _permit = rpc.acquire_disk_permit().await?;
            read(&*rpc.storage, &rpc.repairer, *request, found, runs).await
        }
        ReadLookup::Compacted { .. } | ReadLookup::Archived { .. } | ReadLookup::MaybeAborted(_) => {
            Err(StoreError::NotIndexed(MessageId(request.from)))
        }
    }
}

/// Looks up a log in the catalog, or among the closed logs on disk.
pub(crate) async fn locate(rpc: &RpcContext, log: LogId) -> Result<Option<LogLocation>, StoreError> {
    match rpc.handle.request(|reply| ReadInput::Locate { log, reply }).await? {
        Some(location) => Ok(Some(location)),
        None => locate_closed(&*rpc.storage, &log).await,
    }
}

/// Fills `response` with messages from disk, from its `first_id` up to its watermark. `cached_runs` are the
/// index runs that the worker had in memory.
async fn read(
    storage: &dyn Storage,
    repairer: &Repairer,
    request: ReadRequest,
    mut response: ReadResponse,
    cached_runs: Vec<IndexRun>,
) -> Result<ReadResponse, StoreError> {
    let (topic, requested_id) = (TopicId(request.topic_id), MessageId(request.from));
    // Start at `first_id`, which skips expired messages.
    let request = &ReadRequest { from: response.first_id, ..request };
    let (from, watermark) = (MessageId(request.from), MessageId(response.watermark));
    let (messages, bytes_max) = read_limits(request);
    let until = (watermark + 1).min(from.saturating_add(messages));
    let limit = ScanLimit { rows: cold_rows(messages), bytes: bytes_max };
    let runs = find_index_runs(storage, request, until, limit.rows, cached_runs).await?;
    let record_ranges = record_ranges(&runs, from, until);
    let mut index = IndexPage::new(storage, topic, watermark + 1, runs);
    let (mut next, mut bytes) = (from, 0);
    let is_bulk = watermark.saturating_since(from) >= LATE_MESSAGES_MAX;
    for (log, batch) in rows::replay(storage, &record_ranges, limit, is_bulk).await? {
        let Some(selection) = index.select(log, batch, next).await? else { break };
        bytes += selection.read_bytes();
        if next >= until || (bytes > bytes_max && !response.batches.is_empty()) {
            break;
        }
        next = selection.end();
        response.batches.push(selection.into());
    }
    // Valid batches are returned right away. A corrupt batch is repaired only when it is the first one of a
    // read.
    if response.batches.is_empty()
        && let Some((log, seqs)) = record_ranges.first()
    {
        // The message may have been trimmed or archived since the worker responded. The next read reports that.
        let earliest = repairer.earliest(topic).await;
        if earliest.is_none_or(|earliest| from < earliest) {
            return Ok(response);
        }
        repairer.flush().await;
        if rows::is_cut_off(storage, *log, seqs.start).await? {
            let end = index.find(from).map_or(from, |run| run.end().min(watermark + 1));
            if topic.is_hidden() {
                // Its readers replace each lost message with a placeholder.
                response.lost = requested_id == from;
            } else {
                response.aborted = end - from;
            }
            return Ok(response);
        }
        match repairer.repair(*log, seqs.start).await {
            Ok(batch) => {
                response.batches.extend(index.select(*log, batch, from).await?.map(SelectedBatch::from))
            }
            // Report the expired range before the lost message first.
            Err(RepairError::Lost) if requested_id < from => {}
            Err(RepairError::Lost) if repairer.is_declared_lost(topic, requested_id).await => {
                response.lost = true
            }
            Err(error) => {
                let subject = format!("message {} of topic {}", request.from, request.topic_id);
                return Err(StoreError::Repair(subject, error));
            }
        }
    }
    Ok(response)
}

/// Returns the log and sequence ranges that hold the IDs `from..until`, stopping at the first gap in `runs`.
fn record_ranges(runs: &[IndexRun], from: MessageId, until: MessageId) -> Vec<(LogNo, Range<Sequence>)> {
    let (mut record_ranges, mut next) = (Vec::<(LogNo, Range<Sequence>)>::new(), from);
    for run in runs.iter().filter(|run| run.end() > from) {
        if run.first > next || next >= until {
            break;
        }
        let seq = run.seq_of(next);
        let end = run.end().min(until);
        match record_ranges.last_mut() {
            Some((log, seqs)) if (*log, seqs.end) == (run.log, seq) => seqs.end += end - next,
            _ => record_ranges.push((run.log, seq..seq + (end - next))),
        }
        next = end;
    }
    record_ranges
}

/// Returns the index runs from the request's first ID on. Uses `cached_runs` if they cover that ID. Otherwise
/// reads from disk, and retries briefly because the rows may not have been written yet.
pub(crate) async fn find_index_runs(
    storage: &dyn Storage,
    request: &ReadRequest,
    until: MessageId,
    max: usize,
    cached_runs: Vec<IndexRun>,
) -> Result<Vec<IndexRun>, StorageError> {
    let from = MessageId(request.from);
    let covers = |runs: &[IndexRun]| runs.iter().any(|run| run.first <= from && from < run.end());
    let mut runs = cached_runs;
    for _ in 0..INDEX_ATTEMPTS_MAX {
        if covers(&runs) {
            break;
        }
        runs = rows::index_runs(storage, TopicId(request.topic_id), from, until, max).await?;
        if !covers(&runs) {
            tokio::time::sleep(INDEX_RETRY_DELAY).await;
        }
    }
    Ok(runs)
}

/// Looks up a log that is closed and complete. Such logs are kept only on disk.
pub(crate) async fn locate_closed(
    storage: &dyn Storage,
    log: &LogId,
) -> Result<Option<LogLocation>, StoreError> {
    let row = storage.get(keys::CLOSED, keys::log_id_key(log)).await?;
    let Some(row) = row else { return Ok(None) };
    let (log, end) = keys::decode_closed(&row).ok_or_else(|| rows::corrupt("closed"))?;
    Ok(Some(LogLocation { log, durable: end, ordered: end, closed: Some(end) }))
}

/// Returns the state of a record according to this store's disk, and the number of records from there on that share it.
/// `earliest` is the first ID of the topic's own log, or `None` if the topic is unknown or deleted.
pub(crate) async fn resolve(
    rpc: &RpcContext,
    comparisons: &Comparisons,
    request: &ResolveRequest,
    location: LogLocation,
    earliest: Option<MessageId>,
) -> Result<ResolveResponse, StoreError> {
    let (storage, handle, seq) = (&*rpc.storage, &rpc.handle, Sequence(request.sequence));
    // A log is durable and closed only at the ends of batches, so those states hold for all requested records.
    let mut response = ResolveResponse {
        beyond_end: location.closed.is_some_and(|end| seq >= end),
        count: request.count.max(1),
        ..ResolveResponse::default()
    };
    let run = if seq < location.ordered {
        find_ordered_run(storage, handle, location.log, seq).await?
    } else {
        None
    };
    if let Some(run) = run
        // Topics share logs, so a forged receipt can point to a record of a topic that its sender may not see.
        && (run.topic.0 == request.topic_id || run.topic == TRIMMED_TOPIC)
    {
        if run.is_discarded() && !run.is_duplicate() && run.topic != TRIMMED_TOPIC && earliest.is_some() {
            // The topic exists, so the records have lost a write conflict.
            response.beyond_end = true;
            limit_count(&mut response, run.count);
            return Ok(response);
        }
        describe_order(&mut response, &run, earliest);
        if let Some(key) = run.producer_seq.filter(|_| run.is_duplicate()) {
            let original =
                resolve_duplicates(storage, handle, run.topic, key, earliest.is_some(), &mut response)
                    .await?;
            if key.producer.is_kafka() && response.expired {
                let duplicate = (location.log, seq);
                let comparison =
                    comparisons.compare_with_archive(rpc, duplicate, (run.topic, key), response.count);
                describe_archive_comparison(&mut response, Box::pin(comparison).await?);
            } else if let Some(original) = original.filter(|_| key.producer.is_kafka()) {
                if response.on_disk
                    && seq < location.durable
                    && let Some(compared) =
                        comparisons.compare(storage, (location.log, seq), original, response.count).await?
                {
                    (response.differs, response.count) = (compared.differs, compared.count);
                } else {
                    // The caller must wait for a replica that can compare them.
                    response.message_id = 0;
                }
            }
        }
    }
    if seq < location.durable && !response.duplicate {
        response.on_disk = is_on_disk(storage, location.log, request).await?;
    }
    // A purged record stays readable for a while.
    response.on_disk &= !response.expired;
    if response.expired {
        let topic = TopicId(request.topic_id);
        check_archive(
            &mut response,
            &handle.request(|reply| ReadInput::MaybeArchived { topic, reply }).await?,
        );
    }
    Ok(response)
}

/// Completes the `response` for a Kafka producer's duplicates whose originals have left the disk.
fn describe_archive_comparison(response: &mut ResolveResponse, comparison: Option<ArchiveComparison>) {
    match comparison {
        Some(ArchiveComparison::Found(id, compared)) => {
            (response.message_id, response.differs, response.count) =
                (id.0, compared.differs, compared.count);
        }
        // Nothing shows that these are the same records, and a success would drop them if they are not.
        Some(ArchiveComparison::NoOriginal) => response.differs = true,
        // The caller must wait for a replica that can compare them.
        None => (response.message_id, response.expired) = (0, false),
    }
}

/// Like [`read_ordered_run`], and flushes the worker's writes if the row is missing. The producer can learn an ID before its
/// row is written.
async fn find_ordered_run(
    storage: &dyn Storage,
    handle: &WorkerHandle,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<OrderedRun>, StoreError> {
    if let Some(run) = read_ordered_run(storage, log, seq).await? {
        return Ok(Some(run));
    }
    handle.request(|reply| ReadInput::Flush { reply }).await?;
    Ok(read_ordered_run(storage, log, seq).await?)
}

/// Sets the ID, the count and the expiry of the requested records, which start `run`.
fn describe_order(response: &mut ResolveResponse, run: &OrderedRun, earliest: Option<MessageId>) {
    // A trimmed run no longer identifies its topic or IDs. For a deleted topic, only the deletion is known.
    let is_trimmed = run.topic == TRIMMED_TOPIC;
    response.sequenced = !is_trimmed || earliest.is_none();
    response.message_id = run.first_id.0;
    response.expired = is_trimmed && earliest.is_some();
    limit_count(response, run.count);
    if !run.is_discarded() {
        check_expiry(response, run.first_id, earliest);
    }
}

/// Returns whether `log` has an intact batch with the sequence, the checksum and the topic that `request` names.
async fn is_on_disk(storage: &dyn Storage, log: LogNo, request: &ResolveRequest) -> Result<bool, StoreError> {
    let stored = rows::read_intact(storage, log, Sequence(request.sequence)).await?.map(|batch| batch.stored);
    Ok(stored
        .is_some_and(|stored| (stored.checksum, stored.topic_id) == (request.checksum, request.topic_id)))
}

fn limit_count(response: &mut ResolveResponse, count: u64) {
    response.count = response.count.min(u32::try_from(count).unwrap_or(u32::MAX));
}

/// Reports the messages from `id` on as expired if that is below `earliest`.
fn check_expiry(response: &mut ResolveResponse, id: MessageId, earliest: Option<MessageId>) {
    if let Some(earliest) = earliest.filter(|earliest| id < *earliest) {
        response.expired = true;
        limit_count(response, earliest - id);
    }
}

/// Reports trimmed messages as archived if they are among the `archived` IDs, or may be because their ID is no longer known.
fn check_archive(response: &mut ResolveResponse, archived: &Range<MessageId>) {
    let id = MessageId(response.message_id);
    if archived.is_empty() {
        return;
    }
    response.archived = id.0 == 0 || archived.contains(&id);
    if !response.archived && id < archived.start {
        limit_count(response, archived.start - id);
    }
}

/// Makes `response` describe the originals of the duplicates whose deduplication keys start at `key`. Returns the location
/// of the first original, if it is certain.
async fn resolve_duplicates(
    storage: &dyn Storage,
    handle: &WorkerHandle,
    topic: TopicId,
    key: ProducerSeq,
    is_topic_live: bool,
    response: &mut ResolveResponse,
) -> Result<Option<Location>, StoreError> {
    (response.duplicate, response.expired) = (true, false);
    let (mut originals, mut had_ids) = (None, 0);
    // The row may not be written before `CountSequenced` returns. Until then, a lookup could find that of an aborted batch.
    if !key.producer.is_transactional() || !is_topic_live {
        originals = find_originals(storage, topic, key).await?;
    }
    if originals.is_none() && is_topic_live {
        had_ids = handle.request(|reply| ReadInput::CountSequenced { topic, key, reply }).await?;
        originals = find_originals(storage, topic, key).await?;
    }
    let Some(OriginalIds { topic, id, count }) = originals else {
        // If a key had an ID and has no row even after all writes, the row was trimmed with its message, or the message was
        // restored. Both are reported as expired, because the ID is unknown.
        if had_ids > 0 {
            response.expired = true;
            limit_count(response, had_ids);
            let without_rows = count_without_rows(storage, topic, key, response.count.into()).await?;
            limit_count(response, without_rows);
        }
        return Ok(None);
    };
    limit_count(response, count);
    check_expiry(response, id, handle.request(|reply| ReadInput::Earliest { topic, reply }).await?);
    response.original_is_delayed = topic.is_delay_log();
    response.message_id = if topic.is_delay_log() { 0 } else { id.0 };
    let runs = rows::index_runs(storage, topic, id, id + 1, 1).await?;
    let Some(run) = runs.first().filter(|run| run.first <= id && id < run.end()) else { return Ok(None) };
    limit_count(response, run.end() - id);
    // A log is durable up to some sequence, so the last original stands for all.
    let (log, seq) = (run.log, run.seq_of(id + u64::from(response.count - 1)));
    response.on_disk = handle.request(|reply| ReadInput::IsDurable { log, seq, reply }).await?;
    // During an index copy, `had_ids` is 0, and the only row can be that of an aborted batch.
    Ok((had_ids > 0 || !key.producer.is_transactional()).then(|| (log, run.seq_of(id))))
}

/// Messages that have consecutive deduplication keys and consecutive IDs.
struct OriginalIds {
    /// The topic or the delay log in which the first has the ID `id`.
    topic: TopicId,
    id: MessageId,
    count: u64,
}

/// Looks up the messages from the deduplication key `of` on, in a topic and in its delay log, which share their producers.
/// Returns `None` if the first has been purged, or if the producer was forgotten.
async fn find_originals(
    storage: &dyn Storage,
    topic: TopicId,
    of: ProducerSeq,
) -> Result<Option<OriginalIds>, StorageError> {
    for topic in [topic.base(), topic.delay_log()] {
        let from = keys::sequence_key(topic, &ProducerSeq { sequence: 0, ..of });
        let to = keys::sequence_key(topic, &of.plus(1));
        let limit = ScanLimit::rows(if of.producer.is_transactional() { TRANSACTIONAL_ROWS_MAX } else { 1 });
        let mut latest = None;
        for (key, value) in &storage.scan_reverse(keys::SEQUENCES, from, to, limit).await? {
            let (_, first) = keys::decode_sequence_key(key).ok_or_else(|| rows::corrupt("sequences"))?;
            let (first_id, count) = keys::decode_pair(value).ok_or_else(|| rows::corrupt("sequences"))?;
            let nth = of.sequence - first.sequence;
            latest = latest.max((nth < count).then(|| (MessageId(first_id) + nth, count - nth)));
        }
        if let Some((id, count)) = latest {
            return Ok(Some(OriginalIds { topic, id, count }));
        }
    }
    Ok(None)
}

/// Returns for how many of the `count` keys from `of` on [`find_originals`] finds nothing, as it does for the first.
async fn count_without_rows(
    storage: &dyn Storage,
    topic: TopicId,
    of: ProducerSeq,
    mut count: u64,
) -> Result<u64, StorageError> {
    for topic in [topic.base(), topic.delay_log()] {
        if count == 1 {
            break;
        }
        let (from, to) = (keys::sequence_key(topic, &of.plus(1)), keys::sequence_key(topic, &of.plus(count)));
        if let Some((key, _)) = storage.scan(keys::SEQUENCES, from, to, ScanLimit::rows(1)).await?.first() {
            let (_, next) = keys::decode_sequence_key(key).ok_or_else(|| rows::corrupt("sequences"))?;
            count = next.sequence - of.sequence;
        }
    }
    Ok(count)
}

/// Returns the sequencing result of a record, and of those that follow it in the same run.
async fn read_ordered_run(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<OrderedRun>, StorageError> {
    let Some((first, run)) = rows::order_at(storage, log, seq).await? else { return Ok(None) };
    let nth = seq - first;
    Ok((nth < run.count).then(|| run.without_first(nth)))
}

#[cfg(test)]
mod tests {
    use trunkline_ports::Batch;
    use trunkline_testkit::MemoryStorage;
    use trunkline_types::ProducerId;

    use super::*;

    #[tokio::test]
    async fn original_of_a_reused_sequence_number_is_the_latest_message() {
        let (storage, mut rows, topic) = (MemoryStorage::new(), Batch::new(), TopicId(1 << 16));
        let key = |sequence| ProducerSeq { producer: ProducerId::of_transactional(1, 0), sequence };
        for (sequence, first_id, count) in [(1, 20, 3), (1, 9, 1), (2, 10, 1)] {
            let row = keys::SequenceRow { first: key(sequence), first_id: MessageId(first_id), count };
            rows.put(keys::SEQUENCES, row.key(topic), keys::pair_value(first_id, count));
        }
        storage.write(rows).await.unwrap();
        for (sequence, expected) in [(2, Some((21, 2))), (3, Some((22, 1))), (4, None)] {
            let found = find_originals(&storage, topic, key(sequence)).await.unwrap();
            assert_eq!(found.map(|found| (found.id.0, found.count)), expected);
        }
    }

    #[test]
    fn trimmed_message_has_expired_only_if_it_cannot_be_archived() {
        for (message_id, archived, expected) in [
            (3, 5..9, (false, 2)),
            (5, 5..9, (true, 4)),
            (0, 5..9, (true, 4)),
            (5, 9..9, (false, 4)),
            (0, 9..9, (false, 4)),
        ] {
            let mut response =
                ResolveResponse { message_id, expired: true, count: 4, ..ResolveResponse::default() };
            check_archive(&mut response, &MessageId::range(archived.clone()));
            assert_eq!((response.archived, response.count), expected, "{message_id} in {archived:?}");
        }
    }

    #[test]
    fn record_ranges_stop_at_gaps() {
        let run = |first, log, seq, count| IndexRun {
            first: MessageId(first),
            log: LogNo(log),
            seq: Sequence(seq),
            count,
        };
        let runs = [run(1, 1, 10, 5), run(6, 2, 3, 1), run(7, 1, 15, 4), run(20, 1, 19, 4)];
        let record_ranges = |from, until| {
            let record_ranges = record_ranges(&runs, MessageId(from), MessageId(until));
            record_ranges.into_iter().map(|(log, seqs)| (log.0, seqs.start.0, seqs.end.0)).collect::<Vec<_>>()
        };
        assert_eq!(record_ranges(3, 9), [(1, 12, 15), (2, 3, 4), (1, 15, 17)]);
        assert_eq!(record_ranges(7, 8), [(1, 15, 16)]);
        assert_eq!(record_ranges(1, 100), [(1, 10, 15), (2, 3, 4), (1, 15, 19)], "stops at a gap");
        assert_eq!(record_ranges(12, 100), [], "starts in a gap");
        assert_eq!(record_ranges(22, 100), [(1, 21, 23)]);
    }
}
