//! Disk reads that run outside the worker: messages that have left the cache, and the state of a record for
//! `Resolve`.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{GONE, IndexRun, LogNo};
use trunkline_ports::{ScanLimit, Storage, StorageError};
use trunkline_types::{LogName, Produced, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{ReadRequest, ReadResponse, ResolveRequest, ResolveResponse};
use trunkline_wire::status::{self, reason};

use crate::handle::Location;
use crate::keys;
use crate::repair::{RepairError, Repairs};
use crate::worker::load;
use crate::worker::read::bounds;

/// The delay between index lookups. Index rows reach the disk shortly after their messages become readable.
const LATE: Duration = Duration::from_millis(10);
const LATE_MAX: usize = 10;
/// The retry delay suggested to a read that was rejected because the repair queue is full.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Converts a storage error to a gRPC status.
pub(crate) fn failed(error: &StorageError) -> Status {
    match error {
        StorageError::Corrupt(what) => Status::data_loss(format!("corrupt: {what}")),
        StorageError::Full(_) | StorageError::Failed(_) => Status::unavailable(error.to_string()),
    }
}

/// Fills `response` with messages from disk, from its `first_id` up to its watermark. `cached_runs` are the
/// index runs that the worker had in memory.
pub(crate) async fn read(
    storage: &dyn Storage,
    repairs: &Repairs,
    request: ReadRequest,
    mut response: ReadResponse,
    known: Vec<IndexRun>,
) -> Result<ReadResponse, Status> {
    let (topic, asked) = (TopicId(request.topic_id), request.from);
    // Start at `first_id`, which skips expired messages.
    let request = &ReadRequest { from: response.first_id, ..request };
    let watermark = response.watermark;
    let (messages, bytes_max) = bounds(request);
    let until = (watermark + 1).min(request.from.saturating_add(messages as u64));
    let runs = index(storage, request, until, messages, known).await.map_err(|e| failed(&e))?;
    let places = places(&runs, request.from, until);
    let limit = ScanLimit { rows: messages, bytes: bytes_max };
    response.records = load::replay(storage, &places, limit).await.map_err(|e| failed(&e))?;
    // Valid records are returned right away. A corrupt record is repaired only when it is the first one of a
    // read.
    if response.records.is_empty()
        && let Some((log, seqs)) = places.first()
    {
        // The message may have been trimmed since the worker responded. The next read reports that.
        let earliest = repairs.earliest(topic).await;
        if earliest.is_none_or(|earliest| request.from < earliest) {
            return Ok(response);
        }
        match repairs.repair(*log, seqs.start).await {
            Ok(record) => response.records.push(record),
            // Report the expired range before the lost message first.
            Err(RepairError::Lost) if asked < request.from => {}
            Err(RepairError::Lost) if repairs.is_declared_lost(topic, asked).await => response.lost = true,
            Err(error) => {
                let what = format!("message {} of topic {}", request.from, request.topic_id);
                return Err(not_repaired(error, &what));
            }
        }
    }
    Ok(response)
}

/// Returns the log and sequence ranges that hold the IDs `from..until`, stopping at the first gap in `runs`.
fn places(runs: &[IndexRun], from: u64, until: u64) -> Vec<(LogNo, Range<u64>)> {
    let (mut places, mut next) = (Vec::new(), from);
    for run in runs.iter().filter(|run| run.end() > from) {
        if run.first > next || next >= until {
            break;
        }
        let seq = run.seq_of(next);
        let end = run.end().min(until);
        places.push((run.log, seq..seq + (end - next)));
        next = end;
    }
    places
}

/// Converts a repair failure to a gRPC status. `subject` describes the record or chunk.
pub(crate) fn not_repaired(error: RepairError, what: &str) -> Status {
    let what = format!("{what}: {error}");
    match error {
        RepairError::Lost => Status::data_loss(what),
        RepairError::Busy => status::overloaded(what, RETRY_AFTER),
        RepairError::Gone | RepairError::Unreachable => status::unavailable(reason::UNREACHABLE, what),
    }
}

/// Returns the index runs from the request's first ID on. Uses `cached_runs` if they cover that ID. Otherwise
/// reads from disk, and retries briefly because the rows may not have been written yet.
pub(crate) async fn index(
    storage: &dyn Storage,
    request: &ReadRequest,
    until: u64,
    max: usize,
    known: Vec<IndexRun>,
) -> Result<Vec<IndexRun>, StorageError> {
    let covers =
        |runs: &[IndexRun]| runs.iter().any(|run| run.first <= request.from && request.from < run.end());
    let mut runs = known;
    for _ in 0..LATE_MAX {
        if covers(&runs) {
            break;
        }
        runs = load::index_runs(storage, TopicId(request.topic_id), request.from, until, max).await?;
        if !covers(&runs) {
            tokio::time::sleep(LATE).await;
        }
    }
    Ok(runs)
}

/// Looks up a log that is closed and complete. Such logs are kept only on disk.
pub(crate) async fn locate_closed(storage: &dyn Storage, log: &LogName) -> Result<Option<Location>, Status> {
    let row = storage.get(keys::CLOSED, keys::name_key(log)).await.map_err(|e| failed(&e))?;
    let Some(row) = row else { return Ok(None) };
    let (log, end) = keys::closed(&row).ok_or_else(|| failed(&load::corrupt("closed")))?;
    Ok(Some(Location { log, durable: end, ordered: end, closed: Some(end) }))
}

/// Returns the state of a record according to this store's disk. `earliest` is the topic's lowest retained
/// ID, or `None` if the topic is unknown or deleted.
pub(crate) async fn resolve(
    storage: &dyn Storage,
    request: &ResolveRequest,
    at: Location,
    earliest: Option<u64>,
) -> Result<ResolveResponse, Status> {
    let seq = request.sequence;
    let mut response =
        ResolveResponse { beyond_end: at.closed.is_some_and(|end| seq >= end), ..ResolveResponse::default() };
    if seq < at.durable {
        let value = storage.get(keys::RECORDS, keys::place(at.log, seq)).await.map_err(|e| failed(&e))?;
        let record = value.and_then(keys::record);
        response.on_disk = record
            .is_some_and(|record| record.checksum == request.checksum && record.topic_id == request.topic_id);
    }
    if seq < at.ordered
        && let Some(one) = ordered_as(storage, at.log, seq).await.map_err(|e| failed(&e))?
    {
        // A trimmed run no longer identifies its topic or IDs. For a deleted topic, only the deletion is
        // known.
        let is_gone = one.topic == GONE;
        response.decided = !is_gone || earliest.is_none();
        response.message_id = one.first_id;
        let is_before = one.first_id > 0 && earliest.is_some_and(|earliest| one.first_id < earliest);
        response.expired = is_before || (is_gone && earliest.is_some());
        if let Some(of) = one.produced.filter(|_| one.is_duplicate()) {
            let first = first_of(storage, one.topic, of).await.map_err(|e| failed(&e))?;
            (response.duplicate, response.on_disk) = (true, first.is_some_and(|(_, on_disk)| on_disk));
            response.message_id = first.map_or(0, |(id, _)| id);
            response.expired = response.message_id > 0 && earliest.is_some_and(|at| response.message_id < at);
        }
    }
    Ok(response)
}

/// Returns the ID of the message with this deduplication key, and whether that message is on this disk.
/// Returns `None` if the key is unknown, for example because the producer was forgotten.
async fn first_of(
    storage: &dyn Storage,
    topic: TopicId,
    of: Produced,
) -> Result<Option<(u64, bool)>, StorageError> {
    let from = keys::sequence_key(topic, &Produced { sequence: 0, ..of });
    let to = keys::sequence_key(topic, &of.plus(1));
    let rows = storage.scan_back(keys::SEQUENCES, from, to, ScanLimit::rows(1)).await?;
    let Some((key, value)) = rows.first() else { return Ok(None) };
    let (_, first) = keys::sequence_of(key).ok_or_else(|| load::corrupt("sequences"))?;
    let (first_id, count) = keys::pair(value).ok_or_else(|| load::corrupt("sequences"))?;
    let nth = of.sequence - first.sequence;
    if nth >= count {
        return Ok(None);
    }
    let id = first_id + nth;
    let runs = load::index_runs(storage, topic, id, id + 1, 1).await?;
    let on_disk = match runs.first().filter(|run| run.first <= id && id < run.end()) {
        Some(run) => storage.get(keys::RECORDS, keys::place(run.log, run.seq_of(id))).await?.is_some(),
        None => false,
    };
    Ok(Some((id, on_disk)))
}

/// Returns the sequencing result of one record, as a run of length 1.
async fn ordered_as(storage: &dyn Storage, log: LogNo, seq: u64) -> Result<Option<OrderedRun>, StorageError> {
    let (from, to): (Bytes, Bytes) = (keys::place(log, 0), keys::place(log, seq + 1));
    let rows = storage.scan_back(keys::ORDERS, from, to, ScanLimit::rows(1)).await?;
    let Some((key, value)) = rows.first() else { return Ok(None) };
    let (_, first) = keys::place_of(key).ok_or_else(|| load::corrupt("orders"))?;
    let run = keys::order_run(value).ok_or_else(|| load::corrupt("orders"))?;
    let nth = seq - first;
    if nth >= run.count {
        return Ok(None);
    }
    let first_id = if run.first_id == 0 { 0 } else { run.first_id + nth };
    Ok(Some(OrderedRun { first_id, count: 1, produced: run.produced.map(|of| of.plus(nth)), ..run }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_those_of_the_ids_asked_for_up_to_a_gap() {
        let run = |first, log, seq, count| IndexRun { first, log: LogNo(log), seq, count };
        let runs = [run(1, 1, 10, 5), run(6, 2, 3, 1), run(7, 1, 15, 4), run(20, 1, 19, 4)];
        let places = |from, until| {
            let places = places(&runs, from, until);
            places.into_iter().map(|(log, seqs)| (log.0, seqs.start, seqs.end)).collect::<Vec<_>>()
        };
        assert_eq!(places(3, 9), [(1, 12, 15), (2, 3, 4), (1, 15, 17)]);
        assert_eq!(places(7, 8), [(1, 15, 16)]);
        assert_eq!(places(1, 100), [(1, 10, 15), (2, 3, 4), (1, 15, 19)], "stops at a gap");
        assert_eq!(places(12, 100), [], "starts in a gap");
        assert_eq!(places(22, 100), [(1, 21, 23)]);
    }
}
