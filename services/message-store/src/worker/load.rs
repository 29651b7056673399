//! Disk reads that run in the background for the worker. Their concurrency and the size of their results are
//! bounded.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{Discarded, DurableEnds, IndexRun, LogNo, PurgePlan, Run, SizeChunk};
use trunkline_ports::{KeyRange, ScanLimit, Storage, StorageError};
use trunkline_types::{NodeId, TopicId, checksum};
use trunkline_wire::internal::Record;

use super::Worker;
use crate::keys::PayloadNo;
use crate::{keys, payloads, times};

const LOADS_MAX: usize = 32;
/// The maximum number of rows per read.
const ROWS_MAX: usize = 512;
/// The maximum number of record bytes per read when measuring a topic.
const SIZES_BYTES: usize = 1 << 20;

/// The rows needed to purge the next part of a topic.
#[derive(Debug)]
pub(crate) struct PurgePage {
    pub(super) purge: PurgePlan,
    /// The topic's next index runs.
    pub(super) runs: Vec<IndexRun>,
    /// There are no index runs after `runs`.
    pub(super) is_last: bool,
    /// The first ID of the commit time row that covers the first run. Earlier time rows can be deleted.
    pub(super) times_from: u64,
    pub(super) payloads: PayloadNumbers,
}

/// One page of discarded runs to purge.
#[derive(Debug)]
pub(crate) struct DiscardedPage {
    pub(super) discarded_runs: Vec<(LogNo, u64, Discarded)>,
    pub(super) payloads: PayloadNumbers,
    /// The logs' durable ends when the read started.
    pub(super) written: DurableEnds,
    /// The key at which the next page starts, if there is one.
    pub(super) next: Option<Bytes>,
}

/// The large payloads of records to purge, by log and sequence.
pub(crate) type PayloadNumbers = BTreeMap<(LogNo, u64), PayloadNo>;

/// The result of a background read.
#[derive(Debug)]
pub(crate) enum LoadResult {
    /// Index runs that the catalog requested.
    Index {
        topic: TopicId,
        runs: Vec<IndexRun>,
    },
    /// A log's runs with their first sequences, which the catalog requested.
    Runs {
        log: LogNo,
        runs: Vec<(u64, Run)>,
    },
    /// Records for a follower's catch-up. `damaged` means that the next record is missing or corrupt.
    Records {
        node: NodeId,
        stream: u64,
        log: LogNo,
        from: u64,
        records: Vec<Record>,
        damaged: bool,
    },
    PurgePage(PurgePage),
    Discarded(DiscardedPage),
    OrderedRuns {
        log: LogNo,
        orders: OrderedRuns,
        purpose: LoadPurpose,
    },
    /// The saved size chunks of a topic.
    Chunks {
        topic: TopicId,
        chunks: Vec<SizeChunk>,
    },
    /// The sizes of a topic's messages, starting at ID `from`.
    Sizes {
        topic: TopicId,
        from: u64,
        bytes: Vec<u64>,
    },
    Failed(StorageError),
}

/// The sequencing results of a range of a log's records, as stored on disk.
#[derive(Debug, Default)]
pub(crate) struct OrderedRuns {
    /// Consecutive runs with their first sequences.
    pub(crate) runs: Vec<(u64, OrderedRun)>,
    /// Discarded runs that have not been purged, by first sequence.
    pub(crate) discarded_runs: BTreeMap<u64, Discarded>,
    /// The first sequences of the log's oldest remaining write batches, in ascending order.
    pub(crate) writes: Vec<u64>,
}

/// The reason for reading a log's ordered runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadPurpose {
    /// To merge the log's trimmed prefix into one row. `copies` counts the index copy parts applied before
    /// the read.
    Prefix { copies: u64 },
    /// To verify a source's claim that the records below `until` are trimmed.
    Skip { until: u64 },
    /// To check whether a missing record that a follower needs is trimmed.
    Serve { node: NodeId, stream: u64, from: u64 },
    /// To check whether a record whose payload could not be fetched is trimmed.
    Payload { seq: u64 },
}

/// The background reads that are in flight or queued.
pub(crate) struct Loader {
    storage: Arc<dyn Storage>,
    in_flight: FuturesUnordered<BoxFuture<'static, LoadResult>>,
    waiting: VecDeque<BoxFuture<'static, LoadResult>>,
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loads").field("in_flight", &self.in_flight.len()).finish_non_exhaustive()
    }
}

impl Loader {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, in_flight: FuturesUnordered::new(), waiting: VecDeque::new() }
    }

    /// Returns the next completed read. Stays pending if there are no reads. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<LoadResult> {
        while self.in_flight.len() < LOADS_MAX
            && let Some(load) = self.waiting.pop_front()
        {
            self.in_flight.push(load);
        }
        if self.in_flight.is_empty() {
            return futures::future::pending().await;
        }
        self.in_flight.next().await
    }

    /// Reads a topic's index runs, starting with the run that contains `from`.
    pub(crate) fn index(&mut self, topic: TopicId, from: u64) {
        let storage = self.storage.clone();
        self.push(async move {
            let runs = index_runs(&*storage, topic, from, u64::MAX, ROWS_MAX).await?;
            Ok(LoadResult::Index { topic, runs })
        });
    }

    /// Reads the topics and producers of a log's records, starting at `from`.
    pub(crate) fn runs(&mut self, log: LogNo, from: u64) {
        let storage = self.storage.clone();
        self.push(async move {
            let before = storage
                .scan_reverse(
                    keys::RUNS,
                    keys::record_key(log, 0),
                    keys::record_key(log, from),
                    ScanLimit::rows(1),
                )
                .await?;
            let limit = ScanLimit::rows(ROWS_MAX);
            let after =
                storage.scan(keys::RUNS, keys::record_key(log, from), keys::log_end_key(log), limit).await?;
            let mut runs = Vec::new();
            for (key, value) in before.into_iter().chain(after) {
                let (_, mut seq) = keys::decode_record_key(&key).ok_or_else(|| corrupt("runs"))?;
                for run in keys::decode_runs(&value).ok_or_else(|| corrupt("runs"))? {
                    runs.push((seq, run));
                    seq += run.count;
                }
            }
            Ok(LoadResult::Runs { log, runs })
        });
    }

    /// Reads up to about `bytes` of the records `from..until` of a log, for a follower.
    pub(crate) fn records(
        &mut self,
        node: NodeId,
        stream: u64,
        log: LogNo,
        from: u64,
        until: u64,
        bytes: usize,
    ) {
        let storage = self.storage.clone();
        self.push(async move {
            let limit = ScanLimit { rows: ROWS_MAX, bytes };
            let (records, damaged) = records(&*storage, log, from, until, limit).await?;
            Ok(LoadResult::Records { node, stream, log, from, records, damaged })
        });
    }

    pub(crate) fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// Reads the next page of a topic's purge.
    pub(crate) fn purge_page(&mut self, purge: PurgePlan) {
        let (storage, topic, from) = (self.storage.clone(), purge.topic, purge.from);
        self.push(async move {
            let runs = index_runs(&*storage, topic, from, u64::MAX, ROWS_MAX).await?;
            let is_last = runs.len() < ROWS_MAX - 1;
            let times_from = times::find_row(&*storage, topic, from).await?.map_or(0, |(first, _)| first);
            let ranges = runs.iter().map(|run| (run.log, run.seq..run.seq + run.count));
            let payloads = payloads(&*storage, ranges).await?;
            Ok(LoadResult::PurgePage(PurgePage { purge, runs, is_last, times_from, payloads }))
        });
    }

    /// Reads a page of discarded runs across all logs, starting at the key `from`.
    pub(crate) fn discarded_runs(&mut self, from: Bytes, written: DurableEnds) {
        let storage = self.storage.clone();
        self.push(async move {
            let end = Bytes::from_static(&[0xff; 16]);
            let rows = storage.scan(keys::DISCARDED, from, end, ScanLimit::rows(ROWS_MAX)).await?;
            let next = rows.last().filter(|_| rows.len() == ROWS_MAX);
            let next = next.map(|(last, _)| [&last[..], &[0]].concat().into());
            let discarded_runs = rows.iter().map(|(key, value)| {
                let ((log, seq), discarded) =
                    keys::decode_record_key(key).zip(keys::decode_discarded(value))?;
                Some((log, seq, discarded))
            });
            let discarded_runs: Vec<_> =
                discarded_runs.collect::<Option<_>>().ok_or_else(|| corrupt("voids"))?;
            let ranges = discarded_runs
                .iter()
                .map(|(log, seq, discarded): &(_, _, Discarded)| (*log, *seq..*seq + discarded.count));
            let payloads = payloads(&*storage, ranges).await?;
            Ok(LoadResult::Discarded(DiscardedPage { discarded_runs, payloads, written, next }))
        });
    }

    /// Reads a log's ordered runs, starting at `from`.
    pub(crate) fn orders(&mut self, log: LogNo, from: u64, purpose: LoadPurpose) {
        let storage = self.storage.clone();
        self.push(async move {
            let orders = orders(&*storage, log, from, matches!(purpose, LoadPurpose::Prefix { .. })).await?;
            Ok(LoadResult::OrderedRuns { log, orders, purpose })
        });
    }

    /// Reads the saved size chunks of a topic.
    pub(crate) fn size_chunks(&mut self, topic: TopicId) {
        let storage = self.storage.clone();
        self.push(async move {
            let (from, to) = (keys::id_key(topic, 0), keys::id_key(topic, u64::MAX));
            let rows = storage.scan(keys::SIZES, from, to, ScanLimit::rows(usize::MAX)).await?;
            let chunks =
                rows.iter().map(|(key, value)| keys::decode_size_chunk(key, value)).collect::<Option<_>>();
            Ok(LoadResult::Chunks { topic, chunks: chunks.ok_or_else(|| corrupt("sizes"))? })
        });
    }

    /// Reads the sizes of a prefix of the messages `from..until`. An unreadable message counts as 0 bytes, so
    /// that it does not block the count.
    pub(crate) fn sizes(&mut self, topic: TopicId, from: u64, until: u64) {
        let storage = self.storage.clone();
        self.push(async move {
            let (mut bytes, mut next) = (Vec::new(), from);
            for run in index_runs(&*storage, topic, from, until, ROWS_MAX).await? {
                if run.first > next || run.end() <= next || bytes.len() >= ROWS_MAX {
                    break;
                }
                let end = run.end().min(until);
                let limit = ScanLimit { rows: ROWS_MAX, bytes: SIZES_BYTES };
                let (seq, count) = (run.seq_of(next), end - next);
                let (records, damaged) = records(&*storage, run.log, seq, seq + count, limit).await?;
                let first = bytes.len();
                bytes.extend(records.iter().map(|record| record.body.len() as u64));
                bytes.extend(damaged.then_some(0));
                for (payload_seq, payload) in
                    payloads::find_in_range(&*storage, run.log, seq..seq + count).await?
                {
                    let at = usize::try_from(payload_seq - seq).unwrap_or(usize::MAX).saturating_add(first);
                    bytes.get_mut(at).into_iter().for_each(|bytes| *bytes += payload.descriptor.bytes);
                }
                next = from + bytes.len() as u64;
                if next < end {
                    break;
                }
            }
            Ok(LoadResult::Sizes { topic, from, bytes })
        });
    }

    fn push(&mut self, load: impl Future<Output = Result<LoadResult, StorageError>> + Send + 'static) {
        self.waiting.push_back(Box::pin(async move { load.await.unwrap_or_else(LoadResult::Failed) }));
    }
}

async fn payloads(
    storage: &dyn Storage,
    ranges: impl Iterator<Item = (LogNo, Range<u64>)>,
) -> Result<PayloadNumbers, StorageError> {
    let mut payloads = PayloadNumbers::new();
    for (log, ranges) in ranges {
        let found = payloads::find_in_range(storage, log, ranges).await?;
        payloads.extend(found.into_iter().map(|(seq, payload)| ((log, seq), payload.number)));
    }
    Ok(payloads)
}

/// Reads one page of a log's ordered runs, starting with the run that contains `from`. With `with_writes`,
/// also reads where the log's write batches start.
pub(crate) async fn orders(
    storage: &dyn Storage,
    log: LogNo,
    from: u64,
    with_writes: bool,
) -> Result<OrderedRuns, StorageError> {
    let (begin, end) = (keys::record_key(log, 0), keys::log_end_key(log));
    let after = keys::record_key(log, from.saturating_add(1));
    let mut rows =
        storage.scan_reverse(keys::ORDERS, begin.clone(), after.clone(), ScanLimit::rows(1)).await?;
    rows.extend(storage.scan(keys::ORDERS, after, end.clone(), ScanLimit::rows(ROWS_MAX)).await?);
    let run = |(key, value): &(Bytes, Bytes)| {
        Some((keys::decode_record_key(key)?.1, keys::decode_ordered_run(value)?))
    };
    let runs: Option<Vec<(u64, OrderedRun)>> = rows.iter().map(run).collect();
    let runs = runs.ok_or_else(|| corrupt("orders"))?;
    let Some(until) = runs.last().map(|(seq, run)| seq + run.count) else {
        return Ok(OrderedRuns::default());
    };
    let until = keys::record_key(log, until);
    let first = keys::record_key(log, runs[0].0);
    let rows = storage.scan(keys::DISCARDED, first, until, ScanLimit::rows(usize::MAX)).await?;
    let discarded = |(key, value): &(Bytes, Bytes)| {
        Some((keys::decode_record_key(key)?.1, keys::decode_discarded(value)?))
    };
    let discarded_runs = rows.iter().map(discarded).collect::<Option<_>>().ok_or_else(|| corrupt("voids"))?;
    let mut writes = Vec::new();
    if with_writes {
        let rows = storage.scan(keys::RUNS, begin, end, ScanLimit::rows(ROWS_MAX)).await?;
        let ranges = rows.iter().map(|(key, _)| Some(keys::decode_record_key(key)?.1));
        writes = ranges.collect::<Option<_>>().ok_or_else(|| corrupt("runs"))?;
    }
    Ok(OrderedRuns { runs, discarded_runs, writes })
}

/// Returns the error for an undecodable row of the named column family.
pub(crate) fn corrupt(family: &str) -> StorageError {
    StorageError::Corrupt(format!("a row of {family}"))
}

/// Reads at most `max` index runs for the IDs `from..until`, starting with the run that contains `from`.
pub(crate) async fn index_runs(
    storage: &dyn Storage,
    topic: TopicId,
    from: u64,
    until: u64,
    max: usize,
) -> Result<Vec<IndexRun>, StorageError> {
    let first = (keys::id_key(topic, 0), keys::id_key(topic, from.saturating_add(1)));
    let mut rows = storage.scan_reverse(keys::INDEX, first.0, first.1.clone(), ScanLimit::rows(1)).await?;
    if max > 1 {
        let end = keys::id_key(topic, until);
        rows.extend(storage.scan(keys::INDEX, first.1, end, ScanLimit::rows(max - 1)).await?);
    }
    let run =
        |(key, value): &(Bytes, Bytes)| keys::decode_index_run(key, value).ok_or_else(|| corrupt("index"));
    rows.iter().map(run).collect()
}

/// Reads the durable records `from..until` of a log, within `limit`. Returns the leading intact records, and
/// whether the next one is missing or corrupt.
pub(crate) async fn records(
    storage: &dyn Storage,
    log: LogNo,
    from: u64,
    until: u64,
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
    for (seq, (key, value)) in (from..until).zip(rows) {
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
    runs: &[(LogNo, Range<u64>)],
    limit: ScanLimit,
) -> Result<Vec<Record>, StorageError> {
    let part = |(log, seqs): &(LogNo, Range<u64>)| KeyRange {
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
    let ranges = runs.iter().flat_map(|(log, seqs)| seqs.clone().map(|seq| (*log, seq)));
    let is_next =
        |(place, (key, _)): &((LogNo, u64), (Bytes, Bytes))| keys::decode_record_key(key) == Some(*place);
    let next = ranges.zip(rows).take_while(is_next);
    Ok(next.map_while(|(_, (_, value))| decode_intact(value)).collect())
}

async fn read_individually(
    storage: &dyn Storage,
    log: LogNo,
    range: Range<u64>,
    limit: ScanLimit,
) -> Result<(Vec<Record>, bool), StorageError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for seq in range.take(limit.rows) {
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

impl Worker {
    pub(super) fn on_loaded(&mut self, loaded: LoadResult) {
        match loaded {
            LoadResult::Index { topic, runs } => self.catalog.index_loaded(topic, runs, &mut self.effects),
            LoadResult::Runs { log, runs } => self.catalog.runs_loaded(log, &runs, &mut self.effects),
            LoadResult::Records { node, stream, log, from, records, damaged } => {
                if damaged {
                    // The record may have been trimmed instead of damaged.
                    let from = from + records.len() as u64;
                    self.loads.orders(log, from, LoadPurpose::Serve { node, stream, from });
                }
                self.on_records_loaded(node, stream, log, from, records);
            }
            LoadResult::PurgePage(page) => self.purge_page(&page),
            LoadResult::Discarded(page) => self.purge_discarded(page),
            LoadResult::OrderedRuns { log, orders, purpose } => match purpose {
                LoadPurpose::Prefix { copies } => self.merge_prefix(log, &orders, copies),
                LoadPurpose::Skip { until } => self.apply_skip(log, until, &orders),
                LoadPurpose::Payload { seq } => self.payload_failed(log, seq, &orders),
                LoadPurpose::Serve { node, stream, from } => {
                    self.on_record_missing(node, stream, log, from, &orders);
                }
            },
            LoadResult::Chunks { topic, chunks } => self.on_chunks_loaded(topic, chunks),
            LoadResult::Sizes { topic, from, bytes } => self.on_sizes_loaded(topic, from, &bytes),
            LoadResult::Failed(error) => {
                tracing::error!(%error, "a read failed");
                self.ctx.process.fail(&format!("the store cannot read: {error}"));
            }
        }
    }
}
