//! Reads and decodes rows. These functions need only the storage, so any task can call them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Discarded, Hold, IndexRun, LogNo};
use trunkline_ports::storage::Row;
use trunkline_ports::{ColumnFamily, KeyRange, ScanLimit, Storage, StorageError};
use trunkline_types::limits::ENCODED_BATCH_RECORDS_MAX;
use trunkline_types::{MessageId, ProducerId, ProducerSeq, Sequence, TopicId};

use crate::disk::keys::{self, SequenceRow};
use crate::disk::log_batch::LogBatch;

/// The maximum number of rows per read.
pub(crate) const ROWS_MAX: usize = 512;
/// The maximum number of point reads that one function has in flight, so that other reads do not queue behind them.
const CONCURRENT_GETS: usize = 16;
/// The page size of a scan over a whole range.
pub(crate) const PAGE_LIMIT: ScanLimit = ScanLimit::rows(4_096);

/// The sequencing results of a range of a log's records, as stored on disk.
#[derive(Debug, Default)]
pub(crate) struct OrderedRuns {
    /// Consecutive runs with their first sequences.
    pub(crate) runs: Vec<(Sequence, OrderedRun)>,
    /// Discarded runs that have not been purged, by first sequence.
    pub(crate) discarded_runs: BTreeMap<Sequence, Discarded>,
    /// For discarded runs, by first sequence: the ID until whose trim the run is kept, once that is decided.
    pub(crate) kept_until: BTreeMap<Sequence, MessageId>,
}

/// Decodes a row of `orders` into its first sequence and its run.
pub(crate) fn decode_order((key, value): &Row) -> Result<(Sequence, OrderedRun), StorageError> {
    let first = keys::decode_record_key(key).map(|(_, first)| first);
    first.zip(keys::decode_ordered_run(value)).ok_or_else(|| corrupt("orders"))
}

/// Reads the last ordered run of a log that starts at or before `seq`, with its first sequence.
pub(crate) async fn order_at(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<(Sequence, OrderedRun)>, StorageError> {
    let (from, to) = (keys::log_start_key(log), keys::record_key(log, seq.saturating_add(1)));
    storage
        .scan_reverse(keys::ORDERS, from, to, ScanLimit::rows(1))
        .await?
        .first()
        .map(decode_order)
        .transpose()
}

/// Reads one page of a log's ordered runs, starting with the run that contains `from`.
pub(crate) async fn orders(
    storage: &dyn Storage,
    log: LogNo,
    from: Sequence,
) -> Result<OrderedRuns, StorageError> {
    let (begin, end) = (keys::log_start_key(log), keys::log_end_key(log));
    let after = keys::record_key(log, from.saturating_add(1));
    let mut rows = storage.scan_reverse(keys::ORDERS, begin, after.clone(), ScanLimit::rows(1)).await?;
    rows.extend(storage.scan(keys::ORDERS, after, end, ScanLimit::rows(ROWS_MAX)).await?);
    let runs = rows.iter().map(decode_order).collect::<Result<Vec<_>, _>>()?;
    let kept = runs.iter().zip(&rows);
    let kept_until =
        kept.filter_map(|((seq, _), (_, value))| Some((*seq, keys::decode_kept_until(value)?))).collect();
    let Some(until) = runs.last().map(|(seq, run)| *seq + run.count) else {
        return Ok(OrderedRuns::default());
    };
    let until = keys::record_key(log, until);
    let first = keys::record_key(log, runs[0].0);
    let rows = storage.scan(keys::DISCARDED, first, until, ScanLimit::rows(usize::MAX)).await?;
    let discarded = |(key, value): &(Bytes, Bytes)| {
        Some((keys::decode_record_key(key)?.1, keys::decode_discarded(value)?))
    };
    let discarded_runs = rows.iter().map(discarded).collect::<Option<_>>().ok_or_else(|| corrupt("voids"))?;
    Ok(OrderedRuns { runs, discarded_runs, kept_until })
}

/// Returns the error for an undecodable row of the named column family.
pub(crate) fn corrupt(family: &str) -> StorageError {
    StorageError::Corrupt(format!("a row of {family}"))
}

/// Reads at most `max` index runs for the IDs `from..until`, starting with the run that contains `from`.
pub(crate) async fn index_runs(
    storage: &dyn Storage,
    topic: TopicId,
    from: MessageId,
    until: MessageId,
    max: usize,
) -> Result<Vec<IndexRun>, StorageError> {
    let first = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, from.saturating_add(1)));
    let mut rows = storage.scan_reverse(keys::INDEX, first.0, first.1.clone(), ScanLimit::rows(1)).await?;
    if max > 1 {
        let end = keys::id_key(topic, until);
        rows.extend(storage.scan(keys::INDEX, first.1, end, ScanLimit::rows(max - 1)).await?);
    }
    let run =
        |(key, value): &(Bytes, Bytes)| keys::decode_index_run(key, value).ok_or_else(|| corrupt("index"));
    rows.iter().map(run).collect()
}

/// Returns whether an ordered record lies beyond the end of its closed log. A recovery has then lost it, or skipped its ID.
pub(crate) async fn is_cut_off(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<bool, StorageError> {
    let row = storage.get(keys::LOGS, keys::log_key(log)).await?;
    let row = row.and_then(|row| keys::decode::<keys::LogRow>(&row));
    Ok(row.and_then(|row| row.closed).is_some_and(|end| seq >= end))
}

/// Reads the first `max` ranges of aborted IDs that overlap `ids`, in ascending order. They are not cut to `ids`.
pub(crate) async fn aborted(
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
    max: usize,
) -> Result<Vec<Range<MessageId>>, StorageError> {
    let (from, to) = (keys::id_key(topic, ids.start), keys::hold_key(topic, MessageId(0)));
    let mut ranges = Vec::new();
    for (key, value) in storage.scan(keys::ABORTED, from, to, ScanLimit::rows(max)).await? {
        let range = keys::decode_aborted(&key, &value).ok_or_else(|| corrupt(keys::ABORTED.name))?;
        ranges.extend((range.start < ids.end).then_some(range));
    }
    Ok(ranges)
}

/// Reads the IDs of up to `max` runs of redriven copies, in no particular order.
pub(crate) async fn redriven(
    storage: &dyn Storage,
    topic: TopicId,
    max: usize,
) -> Result<Vec<Range<u64>>, StorageError> {
    let key = |producer| keys::sequence_key(topic, &ProducerSeq { producer, sequence: 0 });
    let Range { start, end } = ProducerId::REDRIVES;
    let mut runs = Vec::new();
    for (key, value) in storage.scan(keys::SEQUENCES, key(start), key(end), ScanLimit::rows(max)).await? {
        let (_, first) = keys::decode_sequence_key(&key).ok_or_else(|| corrupt("sequences"))?;
        let (first_id, count) = keys::decode_pair(&value).ok_or_else(|| corrupt("sequences"))?;
        runs.extend(first.producer.is_redrive().then(|| first_id..first_id.saturating_add(count)));
    }
    Ok(runs)
}

/// Reads all holds that overlap `ids`, in ascending order. The caller must limit `ids`.
pub(crate) async fn holds(
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
) -> Result<Vec<Hold>, StorageError> {
    let (mut holds, mut next) = (Vec::new(), ids.start);
    while next < ids.end {
        // Each hold has at least one ID.
        let limit =
            ScanLimit::rows(usize::try_from(ids.end - next).map_or(ROWS_MAX, |count| count.min(ROWS_MAX)));
        let page =
            storage.scan(keys::HOLDS, keys::hold_key(topic, next), keys::topic_end_key(topic), limit).await?;
        next = ids.end;
        for (key, value) in page {
            let hold = keys::decode_hold(&key, &value).ok_or_else(|| corrupt(keys::HOLDS.name))?;
            next = hold.ids.end;
            holds.extend((hold.ids.start < ids.end).then_some(hold));
        }
    }
    Ok(holds)
}

/// Reads at most `max` rows of `sequence-ids` whose first ID is in `ids`, including those of forgotten producers.
async fn sequence_ids(
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
    max: usize,
) -> Result<Vec<SequenceRow>, StorageError> {
    let (from, to) = (keys::id_key(topic, ids.start), keys::id_key(topic, ids.end));
    let rows = storage.scan(keys::SEQUENCE_IDS, from, to, ScanLimit::rows(max)).await?;
    rows.iter()
        .map(|(key, value)| SequenceRow::decode(key, value).ok_or_else(|| corrupt("sequence-ids")))
        .collect()
}

/// Reads at most `max` rows of `sequences` whose first ID is in `from..until`, in ID order. Also returns the ID at
/// which the next page starts, if there may be one.
pub(crate) async fn sequences_from(
    storage: &dyn Storage,
    topic: TopicId,
    from: MessageId,
    until: MessageId,
    max: usize,
) -> Result<(Vec<SequenceRow>, Option<MessageId>), StorageError> {
    let rows = sequence_ids(storage, topic, from..until, max).await?;
    let next = rows.last().filter(|_| rows.len() == max).map(|last| last.first_id + 1);
    let mut current = Vec::with_capacity(rows.len());
    for rows in rows.chunks(CONCURRENT_GETS) {
        let gets = rows.iter().map(|row| storage.get(keys::SEQUENCES, row.key(topic).into()));
        let found = futures::future::try_join_all(gets).await?;
        // The rows of a forgotten producer are missing from `sequences`.
        current.extend(rows.iter().zip(found).filter_map(|(row, found)| found.map(|_| *row)));
    }
    Ok((current, next))
}

/// Reads the durable batches of a log from the one with the record `seqs.start` on, within `limit`. Further batches must
/// end in `seqs`. Returns the leading intact ones, and whether the next one is missing or corrupt.
pub(crate) async fn batches(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
    limit: ScanLimit,
) -> Result<(Vec<LogBatch>, bool), StorageError> {
    let rows = match scan_batches(storage, log, seqs.clone(), limit).await {
        Ok(rows) if !rows.is_empty() => rows,
        // Either the first batch reaches beyond the range, or part of the range is missing or corrupt.
        Ok(_) | Err(StorageError::Corrupt(_)) => return read_individually(storage, log, seqs, limit).await,
        Err(error) => return Err(error),
    };
    let (mut batches, mut next) = (Vec::with_capacity(rows.len()), seqs.start);
    for row in rows {
        let Some((_, batch)) = decode_intact(row).filter(|(_, batch)| batch.sequences().contains(&next))
        else {
            return Ok((batches, true));
        };
        next = batch.end();
        batches.push(batch);
    }
    Ok((batches, false))
}

/// Reads the durable batches that hold several ranges of records, in order and within `limit`. Stops at a corrupt one.
///
/// A missing batch is left out, or replaced with a later one, so the caller must check each batch's position. `is_bulk`
/// subjects the read to the storage's rate limit for replays.
pub(crate) async fn replay(
    storage: &dyn Storage,
    ranges: &[(LogNo, Range<Sequence>)],
    limit: ScanLimit,
    is_bulk: bool,
) -> Result<Vec<(LogNo, LogBatch)>, StorageError> {
    let part = |log: LogNo, ends: Range<Sequence>, rows: u64| KeyRange {
        from: keys::record_key(log, ends.start),
        to: keys::record_key(log, ends.end),
        rows: usize::try_from(rows).unwrap_or(usize::MAX),
    };
    let mut parts = Vec::with_capacity(ranges.len());
    for (log, seqs) in ranges {
        // The batch of the last record can end beyond the range.
        let last = seqs.end - 1;
        parts.extend((seqs.start < last).then(|| part(*log, seqs.start..last, last - seqs.start)));
        parts.push(part(*log, possible_keys(last), 1));
    }
    let read = if is_bulk {
        storage.replay(keys::RECORDS.yielding_early(), parts, limit)
    } else {
        storage.scan_ranges(keys::RECORDS, parts, limit)
    };
    let mut rows = match read.await {
        // Some range is corrupt, so read as much of the first one as possible.
        Err(StorageError::Corrupt(_)) => {
            let Some((log, seqs)) = ranges.first() else { return Ok(Vec::new()) };
            let (batches, _) = read_individually(storage, *log, seqs.clone(), limit).await?;
            return Ok(batches.into_iter().map(|batch| (*log, batch)).collect());
        }
        rows => rows?,
    };
    // A batch with discarded records in its middle holds several ranges.
    rows.dedup_by(|row, previous| row.0 == previous.0);
    Ok(rows.into_iter().map_while(decode_intact).collect())
}

/// Reads the durable batches of a log that end in `seqs` as a bulk read, within `limit`. Returns the intact ones, between
/// which there may be gaps.
pub(crate) async fn replay_log(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
    limit: ScanLimit,
) -> Result<Vec<LogBatch>, StorageError> {
    let (from, to) = (keys::record_key(log, seqs.start), keys::record_key(log, seqs.end));
    match storage.replay(keys::RECORDS, vec![KeyRange { from, to, rows: limit.rows }], limit).await {
        // Part of the range is corrupt, so read as much of its start as possible.
        Err(StorageError::Corrupt(_)) => Ok(read_individually(storage, log, seqs, limit).await?.0),
        rows => Ok(rows?.into_iter().filter_map(decode_intact).map(|(_, batch)| batch).collect()),
    }
}

async fn read_individually(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
    limit: ScanLimit,
) -> Result<(Vec<LogBatch>, bool), StorageError> {
    let (mut batches, mut bytes, mut next) = (Vec::new(), 0, seqs.start);
    while next < seqs.end && batches.len() < limit.rows {
        let Some(batch) = read_intact(storage, log, next).await? else { return Ok((batches, true)) };
        bytes += batch.stored.stored_bytes();
        if bytes > limit.bytes as u64 && !batches.is_empty() {
            break;
        }
        next = batch.end();
        batches.push(batch);
    }
    Ok((batches, false))
}

/// Reads the batch of the record `seq`. Returns `None` if it is missing or corrupt. An I/O failure is an error, because
/// it does not prove corruption.
pub(crate) async fn read_intact(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<LogBatch>, StorageError> {
    let row = match scan_batches(storage, log, possible_keys(seq), ScanLimit::rows(1)).await {
        Err(StorageError::Corrupt(_)) => None,
        rows => rows?.pop(),
    };
    Ok(row.and_then(decode_intact).map(|(_, batch)| batch).filter(|batch| batch.first <= seq))
}

/// Finds the first batch of a log that ends in `seqs`. Returns its last sequence, and the batch unless it is corrupt.
pub(crate) async fn first_row(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
) -> Result<Option<(Sequence, Option<LogBatch>)>, StorageError> {
    // The storage does not name the key that it cannot read, so a binary search finds it in `from..end`.
    let (mut from, mut to, mut end) = (seqs.start, seqs.end, seqs.end);
    loop {
        match scan_batches(storage, log, from..to, ScanLimit::rows(1)).await.map(|mut rows| rows.pop()) {
            Ok(Some(row)) => {
                let (_, last) = keys::decode_record_key(&row.0).ok_or_else(|| corrupt("records"))?;
                return Ok(Some((last, decode_intact(row).map(|(_, batch)| batch))));
            }
            Ok(None) if to >= end => return Ok(None),
            Ok(None) => from = to,
            Err(StorageError::Corrupt(_)) if to <= from + 1 => return Ok(Some((from, None))),
            Err(StorageError::Corrupt(_)) => end = to,
            Err(error) => return Err(error),
        }
        to = from + (end - from).div_ceil(2);
    }
}

/// Returns the sequences at which the batch of the record `seq` can end.
pub(crate) fn possible_keys(seq: Sequence) -> Range<Sequence> {
    seq..seq.saturating_add(ENCODED_BATCH_RECORDS_MAX.into())
}

async fn scan_batches(
    storage: &dyn Storage,
    log: LogNo,
    seqs: Range<Sequence>,
    limit: ScanLimit,
) -> Result<Vec<Row>, StorageError> {
    storage
        .scan(keys::RECORDS, keys::record_key(log, seqs.start), keys::record_key(log, seqs.end), limit)
        .await
}

fn decode_intact((key, value): Row) -> Option<(LogNo, LogBatch)> {
    let (log, last) = keys::decode_record_key(&key)?;
    let stored = keys::decode_batch(value).filter(|stored| stored.verify().is_ok())?;
    let first = Sequence((last.0 + 1).checked_sub(stored.count.into())?);
    Some((log, LogBatch { first, stored }))
}

/// Returns the first ID and the commit time of the row that covers `id`.
pub(crate) async fn commit_time(
    storage: &dyn Storage,
    topic: TopicId,
    id: MessageId,
) -> Result<Option<(MessageId, u64)>, StorageError> {
    let (from, to) = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, id.saturating_add(1)));
    let rows = storage.scan_reverse(keys::TIMES, from, to, ScanLimit::rows(1)).await?;
    let row = |(key, value): &(Bytes, Bytes)| {
        let (_, first) = keys::decode_id_key(key).ok_or_else(|| corrupt("times"))?;
        Ok((first, keys::decode_time(value).ok_or_else(|| corrupt("times"))?))
    };
    rows.first().map(row).transpose()
}

/// Iterates over the rows of a column family, reading one page at a time.
pub(crate) struct RowScanner {
    family: ColumnFamily,
    from: Bytes,
    end: Bytes,
    page: std::vec::IntoIter<(Bytes, Bytes)>,
    more: bool,
}

impl RowScanner {
    pub(crate) fn new(family: ColumnFamily) -> Self {
        Self::within(family, Bytes::new(), Bytes::from_static(&[0xff; 32]))
    }

    /// Iterates over the keys in `from..end`.
    pub(crate) fn within(family: ColumnFamily, from: Bytes, end: Bytes) -> Self {
        Self { family, from, end, page: Vec::new().into_iter(), more: true }
    }

    pub(crate) async fn next(
        &mut self,
        storage: &dyn Storage,
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        if self.page.len() == 0 && self.more {
            let rows = storage.scan(self.family, self.from.clone(), self.end.clone(), PAGE_LIMIT).await?;
            self.more = rows.len() == PAGE_LIMIT.rows;
            if let Some((last, _)) = rows.last() {
                self.from = [&last[..], &[0]].concat().into();
            }
            self.page = rows.into_iter();
        }
        Ok(self.page.next())
    }
}
