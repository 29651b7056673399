//! Reads and decodes rows. These functions need only the storage, so any task can call them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Discarded, IndexRun, LogNo};
use trunkline_ports::{ColumnFamily, KeyRange, ScanLimit, Storage, StorageError};
use trunkline_types::{MessageId, Sequence, TopicId, checksum};
use trunkline_wire::internal::Record;

use crate::disk::keys::{self, SequenceRow};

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
    /// For runs of duplicates, by first sequence: the ID until whose trim the run is kept, once that is decided.
    pub(crate) kept_until: BTreeMap<Sequence, MessageId>,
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
    let run = |(key, value): &(Bytes, Bytes)| {
        Some((keys::decode_record_key(key)?.1, keys::decode_ordered_run(value)?))
    };
    let runs: Option<Vec<(Sequence, OrderedRun)>> = rows.iter().map(run).collect();
    let runs = runs.ok_or_else(|| corrupt("orders"))?;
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

/// Reads at most `max` rows of `sequence-ids` whose first ID is in `ids`, including those of forgotten producers.
pub(crate) async fn sequence_ids(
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
        let gets = rows.iter().map(|row| storage.get(keys::SEQUENCES, row.key(topic)));
        let found = futures::future::try_join_all(gets).await?;
        // The rows of a forgotten producer are missing from `sequences`.
        current.extend(rows.iter().zip(found).filter_map(|(row, found)| found.map(|_| *row)));
    }
    Ok((current, next))
}

/// Reads the durable records `from..until` of a log, within `limit`. Returns the leading intact records, and
/// whether the next one is missing or corrupt.
pub(crate) async fn records(
    storage: &dyn Storage,
    log: LogNo,
    from: Sequence,
    until: Sequence,
    limit: ScanLimit,
) -> Result<(Vec<Record>, bool), StorageError> {
    let rows = match storage
        .scan(keys::RECORDS, keys::record_key(log, from), keys::record_key(log, until), limit)
        .await
    {
        // Part of the range is corrupt, so read as many records as possible individually.
        Err(StorageError::Corrupt(_)) => return read_individually(storage, log, from..until, limit).await,
        rows => rows?,
    };
    let mut records = Vec::with_capacity(rows.len());
    for (seq, (key, value)) in from.up_to(until).zip(rows) {
        match decode_intact(value).filter(|_| keys::decode_record_key(&key) == Some((log, seq))) {
            Some(record) => records.push(record),
            None => return Ok((records, true)),
        }
    }
    // A scan returns at least one row if any exists.
    let damaged = records.is_empty() && from < until;
    Ok((records, damaged))
}

/// Reads the durable records of several ranges in order, within `limit`. Returns the leading intact records,
/// so the result is empty if the first one is corrupt.
pub(crate) async fn replay(
    storage: &dyn Storage,
    runs: &[(LogNo, Range<Sequence>)],
    limit: ScanLimit,
) -> Result<Vec<Record>, StorageError> {
    let part = |(log, seqs): &(LogNo, Range<Sequence>)| KeyRange {
        from: keys::record_key(*log, seqs.start),
        to: keys::record_key(*log, seqs.end),
        rows: usize::try_from(seqs.end - seqs.start).unwrap_or(usize::MAX),
    };
    let rows = match storage.replay(keys::RECORDS, runs.iter().map(part).collect(), limit).await {
        // Some range is corrupt, so read as much of the first one as possible.
        Err(StorageError::Corrupt(_)) => {
            let Some((log, seqs)) = runs.first() else { return Ok(Vec::new()) };
            return Ok(read_individually(storage, *log, seqs.clone(), limit).await?.0);
        }
        rows => rows?,
    };
    let ranges = runs.iter().flat_map(|(log, seqs)| seqs.start.up_to(seqs.end).map(|seq| (*log, seq)));
    let is_next = |(place, (key, _)): &((LogNo, Sequence), (Bytes, Bytes))| {
        keys::decode_record_key(key) == Some(*place)
    };
    let next = ranges.zip(rows).take_while(is_next);
    Ok(next.map_while(|(_, (_, value))| decode_intact(value)).collect())
}

/// Reads the durable records `range` of a log as a bulk read, within `limit`. Returns each series of consecutive
/// intact records with its first sequence.
pub(crate) async fn replay_log(
    storage: &dyn Storage,
    log: LogNo,
    range: Range<Sequence>,
    limit: ScanLimit,
) -> Result<Vec<(Sequence, Vec<Record>)>, StorageError> {
    let (from, to) = (keys::record_key(log, range.start), keys::record_key(log, range.end));
    let rows = match storage.replay(keys::RECORDS, vec![KeyRange { from, to, rows: limit.rows }], limit).await
    {
        // Part of the range is corrupt, so read as much of its start as possible.
        Err(StorageError::Corrupt(_)) => {
            let (records, _) = read_individually(storage, log, range.clone(), limit).await?;
            return Ok(if records.is_empty() { Vec::new() } else { vec![(range.start, records)] });
        }
        rows => rows?,
    };
    let mut series: Vec<(Sequence, Vec<Record>)> = Vec::new();
    for (key, value) in rows {
        let Some(((_, seq), record)) = keys::decode_record_key(&key).zip(decode_intact(value)) else {
            continue;
        };
        match series.last_mut() {
            Some((first, records)) if *first + records.len() as u64 == seq => records.push(record),
            _ => series.push((seq, vec![record])),
        }
    }
    Ok(series)
}

async fn read_individually(
    storage: &dyn Storage,
    log: LogNo,
    range: Range<Sequence>,
    limit: ScanLimit,
) -> Result<(Vec<Record>, bool), StorageError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for seq in range.start.up_to(range.end).take(limit.rows) {
        let value = match storage.get(keys::RECORDS, keys::record_key(log, seq)).await {
            Err(StorageError::Corrupt(_)) => None,
            value => value?,
        };
        let Some(record) = value.and_then(decode_intact) else { return Ok((records, true)) };
        bytes += record.body.len();
        if bytes > limit.bytes && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    Ok((records, false))
}

fn decode_intact(value: Bytes) -> Option<Record> {
    keys::decode_record(value).filter(|record| checksum(&record.body) == record.checksum)
}

/// Reads a record from disk. Returns `None` if it is missing or corrupt. An I/O failure is an error, because
/// it does not prove corruption.
pub(crate) async fn read_intact(
    storage: &dyn Storage,
    log: LogNo,
    seq: Sequence,
) -> Result<Option<Record>, StorageError> {
    let (records, _) = records(storage, log, seq, seq + 1, ScanLimit::rows(1)).await?;
    Ok(records.into_iter().next())
}

/// Returns whether a record is on disk, but does not match its checksum.
pub(crate) async fn is_corrupt(storage: &dyn Storage, log: LogNo, seq: Sequence) -> bool {
    match storage.get(keys::RECORDS, keys::record_key(log, seq)).await {
        Ok(value) => value.is_some_and(|value| decode_intact(value).is_none()),
        Err(error) => matches!(error, StorageError::Corrupt(_)),
    }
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
