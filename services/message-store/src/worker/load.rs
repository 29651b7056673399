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
use trunkline_ordering::store::{Chunk, IndexRun, LogNo, Purge, Run, Void, Written};
use trunkline_ports::{Part, ScanLimit, Storage, StorageError};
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
pub(crate) struct Page {
    pub(super) purge: Purge,
    /// The topic's next index runs.
    pub(super) runs: Vec<IndexRun>,
    /// There are no index runs after `runs`.
    pub(super) all: bool,
    /// The first ID of the commit time row that covers the first run. Earlier time rows can be deleted.
    pub(super) times_from: u64,
    pub(super) payloads: Payloads,
}

/// One page of discarded runs to purge.
#[derive(Debug)]
pub(crate) struct Voids {
    pub(super) voids: Vec<(LogNo, u64, Void)>,
    pub(super) payloads: Payloads,
    /// The logs' durable ends when the read started.
    pub(super) written: Written,
    /// The key at which the next page starts, if there is one.
    pub(super) next: Option<Bytes>,
}

/// The large payloads of records to purge, by log and sequence.
pub(crate) type Payloads = BTreeMap<(LogNo, u64), PayloadNo>;

/// The result of a background read.
#[derive(Debug)]
pub(crate) enum Loaded {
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
    Page(Page),
    Voids(Voids),
    Orders {
        log: LogNo,
        orders: Orders,
        why: OrdersFor,
    },
    /// The saved size chunks of a topic.
    Chunks {
        topic: TopicId,
        chunks: Vec<Chunk>,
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
pub(crate) struct Orders {
    /// Consecutive runs with their first sequences.
    pub(crate) runs: Vec<(u64, OrderedRun)>,
    /// Discarded runs that have not been purged, by first sequence.
    pub(crate) voids: BTreeMap<u64, Void>,
    /// The first sequences of the log's oldest remaining write batches, in ascending order.
    pub(crate) writes: Vec<u64>,
}

/// The reason for reading a log's ordered runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrdersFor {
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
pub(crate) struct Loads {
    storage: Arc<dyn Storage>,
    under_way: FuturesUnordered<BoxFuture<'static, Loaded>>,
    waiting: VecDeque<BoxFuture<'static, Loaded>>,
}

impl fmt::Debug for Loads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loads").field("in_flight", &self.under_way.len()).finish_non_exhaustive()
    }
}

impl Loads {
    pub(crate) fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage, under_way: FuturesUnordered::new(), waiting: VecDeque::new() }
    }

    /// Returns the next completed read. Stays pending if there are no reads. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Loaded> {
        while self.under_way.len() < LOADS_MAX
            && let Some(load) = self.waiting.pop_front()
        {
            self.under_way.push(load);
        }
        if self.under_way.is_empty() {
            return futures::future::pending().await;
        }
        self.under_way.next().await
    }

    /// Reads a topic's index runs, starting with the run that contains `from`.
    pub(crate) fn index(&mut self, topic: TopicId, from: u64) {
        let storage = self.storage.clone();
        self.push(async move {
            let runs = index_runs(&*storage, topic, from, u64::MAX, ROWS_MAX).await?;
            Ok(Loaded::Index { topic, runs })
        });
    }

    /// Reads the topics and producers of a log's records, starting at `from`.
    pub(crate) fn runs(&mut self, log: LogNo, from: u64) {
        let storage = self.storage.clone();
        self.push(async move {
            let before = storage
                .scan_back(keys::RUNS, keys::place(log, 0), keys::place(log, from), ScanLimit::rows(1))
                .await?;
            let limit = ScanLimit::rows(ROWS_MAX);
            let after = storage.scan(keys::RUNS, keys::place(log, from), keys::place_end(log), limit).await?;
            let mut runs = Vec::new();
            for (key, value) in before.into_iter().chain(after) {
                let (_, mut seq) = keys::place_of(&key).ok_or_else(|| corrupt("runs"))?;
                for run in keys::runs(&value).ok_or_else(|| corrupt("runs"))? {
                    runs.push((seq, run));
                    seq += run.count;
                }
            }
            Ok(Loaded::Runs { log, runs })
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
            Ok(Loaded::Records { node, stream, log, from, records, damaged })
        });
    }

    pub(crate) fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// Reads the next page of a topic's purge.
    pub(crate) fn page(&mut self, purge: Purge) {
        let (storage, topic, from) = (self.storage.clone(), purge.topic, purge.from);
        self.push(async move {
            let runs = index_runs(&*storage, topic, from, u64::MAX, ROWS_MAX).await?;
            let all = runs.len() < ROWS_MAX - 1;
            let times_from = times::row_of(&*storage, topic, from).await?.map_or(0, |(first, _)| first);
            let places = runs.iter().map(|run| (run.log, run.seq..run.seq + run.count));
            let payloads = payloads(&*storage, places).await?;
            Ok(Loaded::Page(Page { purge, runs, all, times_from, payloads }))
        });
    }

    /// Reads a page of discarded runs across all logs, starting at the key `from`.
    pub(crate) fn voids(&mut self, from: Bytes, written: Written) {
        let storage = self.storage.clone();
        self.push(async move {
            let end = Bytes::from_static(&[0xff; 16]);
            let rows = storage.scan(keys::VOIDS, from, end, ScanLimit::rows(ROWS_MAX)).await?;
            let next = rows.last().filter(|_| rows.len() == ROWS_MAX);
            let next = next.map(|(last, _)| [&last[..], &[0]].concat().into());
            let voids = rows.iter().map(|(key, value)| {
                let ((log, seq), void) = keys::place_of(key).zip(keys::void(value))?;
                Some((log, seq, void))
            });
            let voids: Vec<_> = voids.collect::<Option<_>>().ok_or_else(|| corrupt("voids"))?;
            let places = voids.iter().map(|(log, seq, void): &(_, _, Void)| (*log, *seq..*seq + void.count));
            let payloads = payloads(&*storage, places).await?;
            Ok(Loaded::Voids(Voids { voids, payloads, written, next }))
        });
    }

    /// Reads a log's ordered runs, starting at `from`.
    pub(crate) fn orders(&mut self, log: LogNo, from: u64, why: OrdersFor) {
        let storage = self.storage.clone();
        self.push(async move {
            let orders = orders(&*storage, log, from, matches!(why, OrdersFor::Prefix { .. })).await?;
            Ok(Loaded::Orders { log, orders, why })
        });
    }

    /// Reads the saved size chunks of a topic.
    pub(crate) fn chunks(&mut self, topic: TopicId) {
        let storage = self.storage.clone();
        self.push(async move {
            let (from, to) = (keys::id_key(topic, 0), keys::id_key(topic, u64::MAX));
            let rows = storage.scan(keys::SIZES, from, to, ScanLimit::rows(usize::MAX)).await?;
            let chunks = rows.iter().map(|(key, value)| keys::chunk(key, value)).collect::<Option<_>>();
            Ok(Loaded::Chunks { topic, chunks: chunks.ok_or_else(|| corrupt("sizes"))? })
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
                for (of, payload) in payloads::of_places(&*storage, run.log, seq..seq + count).await? {
                    let at = usize::try_from(of - seq).unwrap_or(usize::MAX).saturating_add(first);
                    bytes.get_mut(at).into_iter().for_each(|bytes| *bytes += payload.what.bytes);
                }
                next = from + bytes.len() as u64;
                if next < end {
                    break;
                }
            }
            Ok(Loaded::Sizes { topic, from, bytes })
        });
    }

    fn push(&mut self, load: impl Future<Output = Result<Loaded, StorageError>> + Send + 'static) {
        self.waiting.push_back(Box::pin(async move { load.await.unwrap_or_else(Loaded::Failed) }));
    }
}

async fn payloads(
    storage: &dyn Storage,
    places: impl Iterator<Item = (LogNo, Range<u64>)>,
) -> Result<Payloads, StorageError> {
    let mut payloads = Payloads::new();
    for (log, places) in places {
        let found = payloads::of_places(storage, log, places).await?;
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
) -> Result<Orders, StorageError> {
    let (begin, end) = (keys::place(log, 0), keys::place_end(log));
    let behind = keys::place(log, from.saturating_add(1));
    let mut rows = storage.scan_back(keys::ORDERS, begin.clone(), behind.clone(), ScanLimit::rows(1)).await?;
    rows.extend(storage.scan(keys::ORDERS, behind, end.clone(), ScanLimit::rows(ROWS_MAX)).await?);
    let run = |(key, value): &(Bytes, Bytes)| Some((keys::place_of(key)?.1, keys::order_run(value)?));
    let runs: Option<Vec<(u64, OrderedRun)>> = rows.iter().map(run).collect();
    let runs = runs.ok_or_else(|| corrupt("orders"))?;
    let Some(until) = runs.last().map(|(seq, run)| seq + run.count) else { return Ok(Orders::default()) };
    let until = keys::place(log, until);
    let first = keys::place(log, runs[0].0);
    let rows = storage.scan(keys::VOIDS, first, until, ScanLimit::rows(usize::MAX)).await?;
    let void = |(key, value): &(Bytes, Bytes)| Some((keys::place_of(key)?.1, keys::void(value)?));
    let voids = rows.iter().map(void).collect::<Option<_>>().ok_or_else(|| corrupt("voids"))?;
    let mut writes = Vec::new();
    if with_writes {
        let rows = storage.scan(keys::RUNS, begin, end, ScanLimit::rows(ROWS_MAX)).await?;
        let places = rows.iter().map(|(key, _)| Some(keys::place_of(key)?.1));
        writes = places.collect::<Option<_>>().ok_or_else(|| corrupt("runs"))?;
    }
    Ok(Orders { runs, voids, writes })
}

/// Returns the error for an undecodable row of the named column family.
pub(crate) fn corrupt(space: &str) -> StorageError {
    StorageError::Corrupt(format!("a row of {space}"))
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
    let mut rows = storage.scan_back(keys::INDEX, first.0, first.1.clone(), ScanLimit::rows(1)).await?;
    if max > 1 {
        let end = keys::id_key(topic, until);
        rows.extend(storage.scan(keys::INDEX, first.1, end, ScanLimit::rows(max - 1)).await?);
    }
    let run = |(key, value): &(Bytes, Bytes)| keys::index_run(key, value).ok_or_else(|| corrupt("index"));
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
    let rows = match storage.scan(keys::RECORDS, keys::place(log, from), keys::place(log, until), limit).await
    {
        // Part of the range is corrupt, so read as many records as possible individually.
        Err(StorageError::Corrupt(_)) => return one_by_one(storage, log, from..until, limit).await,
        rows => rows?,
    };
    let mut records = Vec::with_capacity(rows.len());
    for (seq, (key, value)) in (from..until).zip(rows) {
        match sound(value).filter(|_| keys::place_of(&key) == Some((log, seq))) {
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
    let part = |(log, seqs): &(LogNo, Range<u64>)| Part {
        from: keys::place(*log, seqs.start),
        to: keys::place(*log, seqs.end),
        rows: usize::try_from(seqs.end - seqs.start).unwrap_or(usize::MAX),
    };
    let rows = match storage.replay(keys::RECORDS, runs.iter().map(part).collect(), limit).await {
        // Some range is corrupt, so read as much of the first one as possible.
        Err(StorageError::Corrupt(_)) => {
            let Some((log, seqs)) = runs.first() else { return Ok(Vec::new()) };
            return Ok(one_by_one(storage, *log, seqs.clone(), limit).await?.0);
        }
        rows => rows?,
    };
    let places = runs.iter().flat_map(|(log, seqs)| seqs.clone().map(|seq| (*log, seq)));
    let is_next = |(place, (key, _)): &((LogNo, u64), (Bytes, Bytes))| keys::place_of(key) == Some(*place);
    let next = places.zip(rows).take_while(is_next);
    Ok(next.map_while(|(_, (_, value))| sound(value)).collect())
}

async fn one_by_one(
    storage: &dyn Storage,
    log: LogNo,
    range: Range<u64>,
    limit: ScanLimit,
) -> Result<(Vec<Record>, bool), StorageError> {
    let (mut records, mut bytes) = (Vec::new(), 0);
    for seq in range.take(limit.rows) {
        let value = match storage.get(keys::RECORDS, keys::place(log, seq)).await {
            Err(StorageError::Corrupt(_)) => None,
            value => value?,
        };
        let Some(record) = value.and_then(sound) else { return Ok((records, true)) };
        bytes += record.body.len();
        if bytes > limit.bytes && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    Ok((records, false))
}

fn sound(value: Bytes) -> Option<Record> {
    keys::record(value).filter(|record| checksum(&record.body) == record.checksum)
}

impl Worker {
    pub(super) fn on_loaded(&mut self, loaded: Loaded) {
        let mut effects = std::mem::take(&mut self.effects);
        match loaded {
            Loaded::Index { topic, runs } => self.catalog.index_loaded(topic, runs, &mut effects),
            Loaded::Runs { log, runs } => self.catalog.runs_loaded(log, &runs, &mut effects),
            Loaded::Records { node, stream, log, from, records, damaged } => {
                if damaged {
                    // The record may have been trimmed instead of damaged.
                    let from = from + records.len() as u64;
                    self.loads.orders(log, from, OrdersFor::Serve { node, stream, from });
                }
                self.records_loaded(node, stream, log, from, records);
            }
            Loaded::Page(page) => self.purge_page(&page),
            Loaded::Voids(page) => self.purge_voids(page),
            Loaded::Orders { log, orders, why } => match why {
                OrdersFor::Prefix { copies } => self.merge_prefix(log, &orders, copies),
                OrdersFor::Skip { until } => self.skip(log, until, &orders),
                OrdersFor::Payload { seq } => self.payload_failed(log, seq, &orders),
                OrdersFor::Serve { node, stream, from } => {
                    self.serve_what_is_gone(node, stream, log, from, &orders);
                }
            },
            Loaded::Chunks { topic, chunks } => self.chunks_loaded(topic, chunks),
            Loaded::Sizes { topic, from, bytes } => self.sizes_loaded(topic, from, &bytes),
            Loaded::Failed(error) => {
                tracing::error!(%error, "a read failed");
                self.host.process.fail(&format!("the store cannot read: {error}"));
            }
        }
        self.effects = effects;
    }
}
