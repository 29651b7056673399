//! Disk reads that run in the background for the worker. Their concurrency and the size of their results are
//! bounded.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use trunkline_ordering::store::{Dependency, Discarded, IndexRun, LogNo, PurgePlan, Run, SizeChunk};
use trunkline_ports::{ColumnFamily, KeyRange, ScanLimit, Storage, StorageError};
use trunkline_types::{MessageId, NodeId, Sequence, TopicId};

use crate::disk::keys::{self, MergeMarker, PayloadNo, RunsRow, SequenceRow, TailMarker};
use crate::disk::log_batch::LogBatch;
use crate::disk::rows::{self, OrderedRuns, ROWS_MAX};
use crate::disk::selection::IndexPage;
use crate::disk::tails::{self, Tail};

const LOADS_MAX: usize = 32;
/// The approximate maximum size of one read that measures a topic.
const SIZES_BYTES: usize = 1 << 20;
/// The approximate maximum number of rows in a [`MergePage`].
const MERGE_ROWS_MAX: usize = 32 * ROWS_MAX;
/// The approximate maximum number of index runs in a [`PurgePage`]. Its topics share them equally.
const PURGE_RUNS_MAX: usize = 4 * ROWS_MAX;
/// A purge deletes a topic's index rows with range tombstones only when it passes a multiple of this ID. They cover all
/// earlier rows, but RocksDB sorts all such tombstones in memory again for the first read after each new one.
const RANGE_DELETION_IDS: u64 = 256;

/// The rows needed to purge the next part of several topics.
#[derive(Debug)]
pub(crate) struct PurgePage {
    pub(crate) topics: Vec<TopicRows>,
    pub(crate) payloads: PayloadNumbers,
}

/// The rows of one topic in a [`PurgePage`].
#[derive(Debug)]
pub(crate) struct TopicRows {
    pub(crate) purge: PurgePlan,
    /// The topic's next index runs.
    pub(crate) runs: Vec<IndexRun>,
    /// There are no index runs after `runs`.
    pub(crate) is_last: bool,
    /// The first ID of the commit time row that covers the first run. Earlier time rows can be deleted. It is `None`
    /// unless range tombstones are due (see [`RANGE_DELETION_IDS`]).
    pub(crate) times_from: Option<MessageId>,
    /// The last IDs of the timestamp blocks that end in `runs`.
    pub(crate) timestamps: Vec<MessageId>,
    /// The producer sequence numbers of the messages in `runs`.
    pub(crate) sequences: Vec<SequenceRow>,
    /// The merges that wait for the trim of a message in `runs`, or of an earlier one.
    pub(crate) merges: Vec<MergeMarker>,
    /// The batches that wait for such a trim.
    pub(crate) tails: Vec<TailMarker>,
}

impl TopicRows {
    /// Returns the IDs that the rows cover.
    fn ids(&self) -> Range<MessageId> {
        let first = self.runs.first().map_or(self.purge.from, |run| run.first.min(self.purge.from));
        first..self.runs.last().filter(|_| !self.is_last).map_or(self.purge.until, IndexRun::end)
    }
}

/// The ordered runs around the first merge markers that are due.
#[derive(Debug, Default)]
pub(crate) struct MergePage {
    /// The runs of each log, in ascending order. There may be gaps between them.
    pub(crate) logs: BTreeMap<LogNo, OrderedRuns>,
    /// The last marker that `logs` covers, or `None` if no marker is due.
    pub(crate) last: Option<MergeMarker>,
    /// Whether more markers may be due.
    pub(crate) more: bool,
}

/// One page of discarded runs to purge.
#[derive(Debug)]
pub(crate) struct DiscardedPage {
    pub(crate) discarded_runs: Vec<(LogNo, Sequence, Discarded)>,
    /// The key at which the next page starts, if there is one.
    pub(crate) next: Option<Bytes>,
}

/// The rows needed to delete discarded records that are durable.
#[derive(Debug)]
pub(crate) struct DiscardedRecords {
    /// The runs, each with the batch that may have to outlast it.
    pub(crate) runs: Vec<(LogNo, Range<Sequence>, Tail<TailMarker>)>,
    pub(crate) payloads: PayloadNumbers,
}

/// The large payloads of records to purge, by log and sequence.
pub(crate) type PayloadNumbers = BTreeMap<(LogNo, Sequence), PayloadNo>;

/// A position in a log that is read from disk for the follower `node`, on its connection `stream`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerRead {
    pub(crate) node: NodeId,
    pub(crate) stream: u64,
    pub(crate) log: LogNo,
    pub(crate) from: Sequence,
}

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
        runs: Vec<(Sequence, Run)>,
        dependencies: Vec<Dependency>,
    },
    /// Batches for a follower's catch-up. `damaged` means that the next one is missing or corrupt.
    Batches {
        read: FollowerRead,
        batches: Vec<LogBatch>,
        damaged: bool,
    },
    PurgePage(PurgePage),
    Discarded(DiscardedPage),
    DiscardedRecords(DiscardedRecords),
    MergePage(MergePage),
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
    /// The sizes of a topic's messages from the ID `from` on, as the count and the bytes of those in each batch.
    Sizes {
        topic: TopicId,
        from: MessageId,
        sizes: Vec<(u64, u64)>,
    },
    Failed(StorageError),
}

/// The reason for reading a log's ordered runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadPurpose {
    /// To verify a source's claim that the records below `until` are trimmed.
    Skip { until: Sequence },
    /// To check whether a missing record that a follower needs is trimmed.
    Serve(FollowerRead),
    /// To check whether a record whose payload could not be fetched is trimmed.
    Payload { seq: Sequence },
}

/// The background reads that are in flight or queued.
pub(crate) struct Loader {
    storage: Arc<dyn Storage>,
    in_flight: FuturesUnordered<BoxFuture<'static, LoadResult>>,
    waiting: VecDeque<BoxFuture<'static, LoadResult>>,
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
    pub(crate) fn index(&mut self, topic: TopicId, from: MessageId) {
        let storage = self.storage.clone();
        self.push(async move {
            let runs = rows::index_runs(&*storage, topic, from, MessageId::MAX, ROWS_MAX).await?;
            Ok(LoadResult::Index { topic, runs })
        });
    }

    /// Reads the topics and producers of a log's records, starting at `from`. A row has only whole batches.
    pub(crate) fn runs(&mut self, log: LogNo, from: Sequence) {
        let storage = self.storage.clone();
        self.push(async move {
            let before = storage
                .scan_reverse(
                    keys::RUNS,
                    keys::log_start_key(log),
                    keys::record_key(log, from),
                    ScanLimit::rows(1),
                )
                .await?;
            let limit = ScanLimit::rows(ROWS_MAX);
            let after =
                storage.scan(keys::RUNS, keys::record_key(log, from), keys::log_end_key(log), limit).await?;
            let (mut runs, mut dependencies) = (Vec::new(), Vec::new());
            for (key, value) in before.into_iter().chain(after) {
                let (_, mut seq) = keys::decode_record_key(&key).ok_or_else(|| rows::corrupt("runs"))?;
                let row = RunsRow::decode(&value).ok_or_else(|| rows::corrupt("runs"))?;
                dependencies.extend(row.dependencies);
                for run in row.runs {
                    runs.push((seq, run));
                    seq += run.count;
                }
            }
            Ok(LoadResult::Runs { log, runs, dependencies })
        });
    }

    /// Reads up to about `bytes` of the batches below `until`, for a follower.
    pub(crate) fn batches(&mut self, read: FollowerRead, until: Sequence, bytes: usize) {
        let storage = self.storage.clone();
        self.push(async move {
            let limit = ScanLimit { rows: ROWS_MAX, bytes };
            let (batches, damaged) = rows::batches(&*storage, read.log, read.from..until, limit).await?;
            Ok(LoadResult::Batches { read, batches, damaged })
        });
    }

    /// Reads like [`Self::batches`], but as a bulk read that is rate-limited and bypasses the caches.
    pub(crate) fn backlog(&mut self, read: FollowerRead, until: Sequence, bytes: usize) {
        let storage = self.storage.clone();
        self.push(async move {
            let limit = ScanLimit { bytes, ..rows::PAGE_LIMIT };
            let mut batches = rows::replay_log(&*storage, read.log, read.from..until, limit).await?;
            let mut next = read.from;
            let is_next = |batch: &&LogBatch| batch.first <= std::mem::replace(&mut next, batch.end());
            let consecutive = batches.iter().take_while(is_next).count();
            batches.truncate(consecutive);
            Ok(LoadResult::Batches { read, damaged: batches.is_empty(), batches })
        });
    }

    /// Reads the next page of the purges of different topics, after `written` has resolved.
    pub(crate) fn purge_page(&mut self, purges: Vec<PurgePlan>, written: Option<oneshot::Receiver<()>>) {
        let storage = self.storage.clone();
        self.push(async move {
            if let Some(written) = written {
                let _ = written.await;
            }
            Ok(LoadResult::PurgePage(purge_page(&*storage, purges).await?))
        });
    }

    /// Reads the next rows to merge, after `written` has resolved.
    pub(crate) fn merge_page(&mut self, written: oneshot::Receiver<()>) {
        let storage = self.storage.clone();
        self.push(async move {
            // The sender is dropped only together with the worker, which owns this read.
            let _ = written.await;
            Ok(LoadResult::MergePage(merge_page(&*storage).await?))
        });
    }

    /// Reads a page of discarded runs across all logs, starting at the key `from`.
    pub(crate) fn discarded_runs(&mut self, from: Bytes) {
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
            let discarded_runs =
                discarded_runs.collect::<Option<_>>().ok_or_else(|| rows::corrupt("voids"))?;
            Ok(LoadResult::Discarded(DiscardedPage { discarded_runs, next }))
        });
    }

    /// Reads the rows needed to delete the discarded records `ranges`, which must be durable.
    pub(crate) fn discarded_records(&mut self, ranges: Vec<(LogNo, Range<Sequence>)>) {
        let storage = self.storage.clone();
        self.push(async move {
            let payloads = payload_numbers(&*storage, ranges.clone()).await?;
            let mut runs = Vec::with_capacity(ranges.len());
            for (log, seqs) in ranges {
                let tail = tails::of_run(&*storage, log, seqs.clone()).await?;
                runs.push((log, seqs, tail));
            }
            Ok(LoadResult::DiscardedRecords(DiscardedRecords { runs, payloads }))
        });
    }

    /// Reads a log's ordered runs, starting at `from`.
    pub(crate) fn orders(&mut self, log: LogNo, from: Sequence, purpose: LoadPurpose) {
        let storage = self.storage.clone();
        self.push(async move {
            let orders = rows::orders(&*storage, log, from).await?;
            Ok(LoadResult::OrderedRuns { log, orders, purpose })
        });
    }

    /// Reads the saved size chunks of a topic.
    pub(crate) fn size_chunks(&mut self, topic: TopicId) {
        let storage = self.storage.clone();
        self.push(async move {
            let (from, to) = (keys::id_key(topic, MessageId(0)), keys::id_key(topic, MessageId::MAX));
            let rows = storage.scan(keys::SIZES, from, to, ScanLimit::rows(usize::MAX)).await?;
            let chunks =
                rows.iter().map(|(key, value)| keys::decode_size_chunk(key, value)).collect::<Option<_>>();
            Ok(LoadResult::Chunks { topic, chunks: chunks.ok_or_else(|| rows::corrupt("sizes"))? })
        });
    }

    /// Reads the sizes of a prefix of the readable messages `ids`. It has only batches with a message below `until`.
    pub(crate) fn sizes(&mut self, topic: TopicId, ids: Range<MessageId>, until: MessageId) {
        let storage = self.storage.clone();
        self.push(async move {
            let from = ids.start;
            Ok(LoadResult::Sizes { topic, from, sizes: batch_sizes(&*storage, topic, ids, until).await? })
        });
    }

    fn push(&mut self, load: impl Future<Output = Result<LoadResult, StorageError>> + Send + 'static) {
        self.waiting.push_back(Box::pin(async move { load.await.unwrap_or_else(LoadResult::Failed) }));
    }
}

/// Does the work of [`Loader::sizes`]. An unreadable batch counts as 0 bytes, so that it does not block the count.
async fn batch_sizes(
    storage: &dyn Storage,
    topic: TopicId,
    ids: Range<MessageId>,
    until: MessageId,
) -> Result<Vec<(u64, u64)>, StorageError> {
    let runs = rows::index_runs(storage, topic, ids.start - 1, until, ROWS_MAX).await?;
    let mut index = IndexPage::new(storage, topic, ids.end, runs);
    let (mut sizes, mut next, mut total) = (Vec::new(), ids.start, 0);
    while next < until && sizes.len() < ROWS_MAX && total < SIZES_BYTES as u64 {
        let Some(run) = index.find(next) else { break };
        let seqs = run.seq_of(next)..run.seq_of(run.end().min(until));
        let limit = ScanLimit { rows: ROWS_MAX, bytes: SIZES_BYTES };
        let (batches, _) = rows::batches(storage, run.log, seqs.clone(), limit).await?;
        if batches.is_empty() {
            let is_cut_off = rows::is_cut_off(storage, run.log, seqs.start).await?;
            let count = match rows::first_row(storage, run.log, rows::possible_keys(seqs.start)).await? {
                _ if is_cut_off => run.end().min(ids.end) - next,
                Some((last, None)) => (last + 1).min(seqs.end) - seqs.start,
                _ => 1,
            };
            sizes.push((count, 0));
            next += count;
        }
        for batch in batches {
            total += batch.stored.stored_bytes();
            let Some(selection) = index.select(run.log, batch, next).await? else { return Ok(sizes) };
            sizes.push((selection.end() - next, selection.stored_bytes(|id| index.find(id))));
            next = selection.end();
        }
    }
    Ok(sizes)
}

/// Reads each column family once for all topics. Only a topic whose last trim has split a run, or whose range tombstones
/// are due, needs a read of its own.
async fn purge_page(storage: &dyn Storage, purges: Vec<PurgePlan>) -> Result<PurgePage, StorageError> {
    let runs_max = (PURGE_RUNS_MAX / purges.len()).clamp(1, ROWS_MAX);
    let ranges = Vec::from_iter(purges.iter().map(|purge| (purge.topic, purge.from..purge.until)));
    let mut index = rows_by_topic(storage, keys::INDEX, &ranges, runs_max, keys::decode_index_run).await?;
    let mut topics = Vec::with_capacity(purges.len());
    for purge in purges {
        let mut runs = index.remove(&purge.topic).unwrap_or_default();
        let is_last = runs.len() < runs_max;
        if runs.first().is_none_or(|run| run.first > purge.from) {
            let containing = rows::index_runs(storage, purge.topic, purge.from, purge.until, 1).await?;
            runs = [containing, runs].concat();
        }
        let (timestamps, sequences, merges, tails) = Default::default();
        topics.push(TopicRows {
            purge,
            runs,
            is_last,
            times_from: None,
            timestamps,
            sequences,
            merges,
            tails,
        });
    }
    let ids = Vec::from_iter(topics.iter().map(|rows| (rows.purge.topic, rows.ids())));
    let all = usize::MAX;
    let mut sequences = rows_by_topic(storage, keys::SEQUENCE_IDS, &ids, all, SequenceRow::decode).await?;
    let last_id = |key: &[u8], _: &[u8]| keys::decode_id_key(key).map(|(_, id)| id);
    let mut timestamps = rows_by_topic(storage, keys::TIMESTAMPS, &ids, all, last_id).await?;
    // A marker can be written after the trim that it waits for.
    let below = Vec::from_iter(ids.iter().map(|(topic, ids)| (*topic, MessageId(0)..ids.end)));
    let mut merges =
        rows_by_topic(storage, keys::MERGES, &below, all, |key, _| MergeMarker::decode(key)).await?;
    let mut tails =
        rows_by_topic(storage, keys::TAILS, &below, all, |key, _| TailMarker::decode(key)).await?;
    for (rows, (topic, ids)) in topics.iter_mut().zip(ids) {
        rows.sequences = sequences.remove(&topic).unwrap_or_default();
        rows.timestamps = timestamps.remove(&topic).unwrap_or_default();
        rows.merges = merges.remove(&topic).unwrap_or_default();
        rows.tails = tails.remove(&topic).unwrap_or_default();
        let (from, end) = (rows.purge.from, ids.end.min(rows.purge.until));
        if from.0 / RANGE_DELETION_IDS < end.0 / RANGE_DELETION_IDS {
            let time = rows::commit_time(storage, topic, from).await?;
            rows.times_from = Some(time.map_or(MessageId(0), |(first, _)| first));
        }
    }
    let records =
        topics.iter().flat_map(|rows| &rows.runs).map(|run| (run.log, run.seq..run.seq + run.count));
    let records = Vec::from_iter(records);
    Ok(PurgePage { payloads: payload_numbers(storage, records).await?, topics })
}

/// Reads at most `rows_max` rows for each of `ranges` from a column family whose keys start with a topic and an ID.
async fn rows_by_topic<T>(
    storage: &dyn Storage,
    family: ColumnFamily,
    ranges: &[(TopicId, Range<MessageId>)],
    rows_max: usize,
    decode: fn(&[u8], &[u8]) -> Option<T>,
) -> Result<BTreeMap<TopicId, Vec<T>>, StorageError> {
    let ranges = Vec::from_iter(ranges.iter().map(|(topic, ids)| KeyRange {
        from: keys::id_key(*topic, ids.start),
        to: keys::id_key(*topic, ids.end),
        rows: rows_max,
    }));
    let mut topics = BTreeMap::<TopicId, Vec<T>>::new();
    for (key, value) in storage.scan_ranges(family, ranges, ScanLimit::rows(usize::MAX)).await? {
        let row = keys::decode_topic_key(&key).zip(decode(&key, &value));
        let (topic, row) = row.ok_or_else(|| rows::corrupt(family.name))?;
        topics.entry(topic).or_default().push(row);
    }
    Ok(topics)
}

/// Returns the large payloads of the records in `ranges`.
async fn payload_numbers(
    storage: &dyn Storage,
    mut ranges: Vec<(LogNo, Range<Sequence>)>,
) -> Result<PayloadNumbers, StorageError> {
    ranges.sort_unstable_by_key(|(log, seqs)| (*log, seqs.start));
    let ranges = Vec::from_iter(ranges.into_iter().map(|(log, seqs)| KeyRange {
        from: keys::record_key(log, seqs.start),
        to: keys::record_key(log, seqs.end),
        rows: usize::MAX,
    }));
    let rows = storage.scan_ranges(keys::PAYLOADS, ranges, ScanLimit::rows(usize::MAX)).await?;
    let numbers =
        rows.iter().map(|(key, value)| Some((keys::decode_record_key(key)?, keys::decode_payload(value)?.0)));
    numbers.collect::<Option<_>>().ok_or_else(|| rows::corrupt("payloads"))
}

async fn merge_page(storage: &dyn Storage) -> Result<MergePage, StorageError> {
    // One read of `orders` covers a block and the rows on both sides of it.
    const _: () = assert!(MergeMarker::BLOCK < ROWS_MAX as u64);
    let (topic, id) = MergeMarker::DUE;
    let due = [(topic, id..id + 1)];
    let mut markers =
        rows_by_topic(storage, keys::MERGES, &due, ROWS_MAX, |key, _| MergeMarker::decode(key)).await?;
    let markers = markers.remove(&topic).unwrap_or_default();
    let mut page = MergePage { more: markers.len() == ROWS_MAX, ..MergePage::default() };
    let mut rows_read = 0;
    for marker in markers {
        if rows_read >= MERGE_ROWS_MAX {
            page.more = true;
            break;
        }
        page.last = Some(marker);
        let orders = page.logs.entry(marker.log).or_default();
        let last_row = orders.runs.last().map(|(seq, _)| *seq);
        if last_row.is_some_and(|seq| seq >= marker.block + MergeMarker::BLOCK) {
            continue;
        }
        let read = rows::orders(storage, marker.log, Sequence(marker.block.0.saturating_sub(1))).await?;
        rows_read += read.runs.len();
        orders.runs.extend(read.runs.into_iter().filter(|(seq, _)| Some(*seq) > last_row));
        orders.discarded_runs.extend(read.discarded_runs);
        orders.kept_until.extend(read.kept_until);
    }
    Ok(page)
}
