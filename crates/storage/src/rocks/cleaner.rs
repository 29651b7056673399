//! The cleaner thread, which gives the space of deleted payloads back to the file system, and erases them in time.
//!
//! It repeats three steps:
//!
//! 1. It applies queued deletions: it removes the payloads' locations, and counts their bytes as dead.
//! 2. It copies the live payloads of the segments that [`policy`] selects into a new segment, sorted by key, and
//!    points their locations there.
//! 3. It takes a checkpoint, and then deletes the segments that are no longer used.
//!
//! Its changes to RocksDB are not logged. If a crash loses them, the old segments are still there, and the work is
//! repeated. No other thread deletes or moves a payload. A commit can only replace one with the same value.

mod policy;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use rocksdb::{FlushOptions, WriteBatch};
use tokio::time::Instant;
use trunkline_ports::{ScanLimit, StorageError};

use self::policy::Policy;
use super::integrity::Integrity;
use super::locations::{self, ScanError};
use super::reader::{self, AccessTier, Direction, Range};
use super::segments::{self, DELETIONS, Deletion, Deletions, Written, handle, is_log};
use super::shared::{FailOnPanic, PACE_SLACK, Shared};
use crate::options::Options;
use crate::segment::{Entry, Payload, is_damage};

/// How often an idle cleaner looks for work.
const INTERVAL: Duration = Duration::from_secs(1);
const INDEX_METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after an error, and the first delay before a segment with corrupt payloads is tried again.
const RETRY_FIRST: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(3_600);
/// The size of the frames of a sorted segment. Each is fsynced, so that commits do not queue behind a burst.
const FRAME_BYTES: u64 = 1 << 20;
/// The maximum number of locations per write to RocksDB. A commit may have to wait for one such write.
const LOCATIONS_PER_WRITE: usize = 1_024;
/// The number of queued commits whose deletions are applied together, and the size of their rows in the queue.
const QUEUE_PAGE: ScanLimit = ScanLimit { rows: 256, bytes: 512 << 10 };
/// Fewer locations are deleted one by one, because each range tombstone slows down reads.
const RANGE_DELETION_MIN: usize = 64;

/// Starts the cleaner thread, which ends after [`Shared::stop`].
pub(super) fn start(shared: Arc<Shared>, options: Options) -> io::Result<JoinHandle<()>> {
    let next_segment =
        shared.segments.lock().keys().copied().rfind(|&segment| !is_log(segment)).map_or(1, |last| last + 2);
    thread::Builder::new().name("storage-cleaner".into()).spawn(move || {
        let _guard = FailOnPanic(&shared);
        let now = Instant::now();
        let mut cleaner = Cleaner {
            shared: &shared,
            options,
            next_segment,
            next_deletions: Bytes::new(),
            sweep: BTreeSet::new(),
            checkpoint_at_bytes: 0,
            last_sample: (now, 0),
            index_measured_at: None,
        };
        cleaner.run();
    })
}

/// The old and the new entry of a payload that was copied.
type Move<'a> = (&'a Entry, Entry);

struct Cleaner<'a> {
    shared: &'a Shared,
    options: Options,
    /// The number of the next sorted segment.
    next_segment: u32,
    /// The lowest key that a queued deletion can have.
    next_deletions: Bytes,
    /// The segments that are rewritten because `Storage::reclaim_space` was called.
    sweep: BTreeSet<u32>,
    /// The total of committed bytes at which the next checkpoint is due.
    checkpoint_at_bytes: u64,
    /// The bytes that had been committed at an earlier time.
    last_sample: (Instant, u64),
    index_measured_at: Option<Instant>,
}

impl Cleaner<'_> {
    fn run(&mut self) {
        // The checkpoint may wait for disk space. After an error here, the first step fails and reports it.
        let _ = self.publish_oldest_deletion();
        // Otherwise, the frames that recovery has replayed would not count toward the next checkpoint.
        if self.checkpoint().is_err() {
            return;
        }
        loop {
            let pause = match self.step() {
                Ok(true) => Duration::ZERO,
                Ok(false) => INTERVAL,
                Err(ScanError::Stopped) => return,
                Err(error) => {
                    tracing::warn!(%error, "cannot reclaim disk space; retrying in {RETRY_FIRST:?}");
                    RETRY_FIRST
                }
            };
            if self.shared.sleep(pause).is_err() {
                return;
            }
        }
    }

    /// Does a bounded amount of work, and returns whether there may be more.
    fn step(&mut self) -> Result<bool, ScanError> {
        self.checkpoint_if_due()?;
        // Read before the queue, so that a sweep sees all deletions that preceded its request.
        let is_sweep_requested = self.shared.is_sweep_requested.load(Ordering::SeqCst);
        let has_deletions = self.apply_deletions()?;
        if is_sweep_requested && !has_deletions {
            self.shared.is_sweep_requested.store(false, Ordering::SeqCst);
            self.sweep = self.decide(|policy| policy.worth_sweeping());
        }
        self.publish();
        self.publish_oldest_deletion()?;
        let empty = self.decide(|policy| policy.empty());
        if has_deletions || !empty.is_empty() {
            // Copying would be premature, because more payloads are about to die.
            return self.remove(&empty).map(|()| true);
        }
        let is_quiet = self.is_quiet();
        let mut victims = self.decide(|policy| policy.victims(is_quiet));
        // Sorting can wait until the congestion is over.
        if !victims.is_empty() && self.shared.reclaim_pacer.is_yielding() {
            victims = self.decide(|policy| policy.victims(false));
        }
        if victims.is_empty() {
            return Ok(false);
        }
        let (rate, rate_min) = self.decide(|policy| (policy.rate(), policy.rate_min()));
        self.shared.reclaim_pacer.set_rate(rate);
        self.shared.reclaim_pacer.set_rate_min(rate_min);
        self.rewrite(&victims).map(|()| true)
    }

    fn decide<T>(&self, decide: impl FnOnce(&Policy<'_>) -> T) -> T {
        // A copy, so that commits do not wait for the decision.
        let (segments, disk) = (self.shared.segments.lock().clone(), self.shared.disk_space.refresh());
        decide(&Policy {
            segments: &segments,
            sweep: &self.sweep,
            options: &self.options,
            disk,
            relaxed_below_percent: self.shared.relaxed_below_percent.load(Ordering::Relaxed),
            now: Instant::now(),
            now_ms: self.shared.now_ms(),
        })
    }

    /// Updates the size of new log segments, the status and the metrics.
    fn publish(&mut self) {
        let (segment_bytes, mut usage) = self.decide(|policy| (policy.segment_bytes(), policy.usage()));
        usage.file_bytes.0 += self.shared.preallocated_bytes.load(Ordering::Relaxed);
        self.shared.set_segment_bytes(segment_bytes);
        self.shared.disk_space.publish_segments(usage);
        self.shared.metrics.set_segment_usage(usage);
        if self.index_measured_at.is_none_or(|at| at.elapsed() >= INDEX_METRICS_INTERVAL) {
            self.index_measured_at = Some(Instant::now());
            let _ = self
                .shared
                .with_db(|database| self.shared.metrics.measure_index(database, &self.shared.families));
        }
    }

    /// Updates the time of the oldest deletion that is not erased. It must not be called between the removal of a segment
    /// and the deletion of its file.
    fn publish_oldest_deletion(&self) -> Result<(), ScanError> {
        let queued = self.queued(ScanLimit::rows(1))?.pop().map(|(_, deletions)| deletions.at_ms);
        let applied =
            self.shared.segments.lock().values().filter_map(|segment| segment.unerased_since_ms).min();
        self.shared.erasure.set_oldest(queued.into_iter().chain(applied).min());
        Ok(())
    }

    /// Returns whether commits have used less than an eighth of the rate limit since the previous call.
    fn is_quiet(&mut self) -> bool {
        let (now, bytes) = (Instant::now(), self.shared.metrics.bytes.get());
        let (then, earlier_bytes) = std::mem::replace(&mut self.last_sample, (now, bytes));
        let limit = self.options.reclaim_rate_limit.as_u64();
        (bytes - earlier_bytes) as f64 * 8.0 <= (now - then).as_secs_f64() * limit as f64
    }

    /// Applies queued deletions for about [`INTERVAL`], and returns whether more are queued.
    fn apply_deletions(&mut self) -> Result<bool, ScanError> {
        let started = Instant::now();
        while started.elapsed() < INTERVAL {
            let (keys, queued): (Vec<Bytes>, Vec<Deletions>) = self.queued(QUEUE_PAGE)?.into_iter().unzip();
            let Some(last) = keys.last() else { return Ok(false) };
            let at_ms = queued.iter().fold(u64::MAX, |oldest, deletions| oldest.min(deletions.at_ms));
            for (tag, ranges) in merge(queued.into_iter().flat_map(|deletions| deletions.ranges).collect()) {
                locations::scan(self.shared, tag, &ranges, LOCATIONS_PER_WRITE, |page| {
                    self.delete(&page, &ranges, at_ms)
                })?;
            }
            self.shared.write(|database| {
                let (mut batch, queue) = (WriteBatch::new(), handle(database, DELETIONS));
                keys.iter().for_each(|key| batch.delete_cf(queue, key));
                Ok(segments::write(database, batch)?)
            })?;
            self.next_deletions = last.clone();
        }
        Ok(true)
    }

    /// Returns the first rows of the queue of deletions.
    fn queued(&self, limit: ScanLimit) -> Result<Vec<(Bytes, Deletions)>, StorageError> {
        let queue = Range { from: self.next_deletions.clone(), to: Bytes::from_static(&[0xff; 9]) };
        let rows = self.shared.read(|database| {
            reader::rows(database, DELETIONS, &queue, limit, Direction::Ascending, AccessTier::Disk)
        })?;
        let decoded = rows.into_iter().map(|(key, value)| Some((key, postcard::from_bytes(&value).ok()?)));
        let decoded: Option<Vec<_>> = decoded.collect();
        decoded.ok_or_else(|| StorageError::Corrupt("a queued deletion is malformed".into()))
    }

    /// Deletes a page of the locations in `ranges` with one write. Their deletion was committed at `at_ms` or later.
    fn delete(&self, entries: &[Entry], ranges: &[Range], at_ms: u64) -> Result<(), ScanError> {
        let mut dead = BTreeMap::new();
        for entry in entries {
            *dead.entry(entry.location.segment).or_default() += entry.bytes().cast_signed();
        }
        let range_of = |entry: &Entry| ranges.partition_point(|range| range.to <= entry.key);
        Ok(self.shared.write(|database| {
            let (mut batch, family) =
                (WriteBatch::new(), handle(database, self.shared.family(entries[0].tag)));
            // A range tombstone must not span two ranges, because a commit may add a key between them at any time.
            for entries in entries.chunk_by(|a, b| range_of(a) == range_of(b)) {
                if entries.len() < RANGE_DELETION_MIN {
                    entries.iter().for_each(|entry| batch.delete_cf(family, &entry.key));
                } else {
                    let (first, last) = (&entries[0], &entries[entries.len() - 1]);
                    batch.delete_range_cf(family, &first.key[..], &reader::successor(&last.key)[..]);
                }
            }
            Ok(self.shared.segments.write_dead(database, batch, dead, at_ms)?)
        })?)
    }

    /// Moves the live payloads of `victims` to a new segment, and deletes the victims. One that has a corrupt payload
    /// stays until the payload has been repaired or deleted.
    fn rewrite(&mut self, victims: &[u32]) -> Result<(), ScanError> {
        let mut live = Vec::new();
        for &victim in victims {
            self.shared.seal(victim)?;
            live.extend(self.live_entries(victim)?);
        }
        live.sort_by(|a, b| (a.tag, &a.key).cmp(&(b.tag, &b.key)));

        let mut blocked = BTreeSet::new();
        if !live.is_empty() {
            let segment = self.next_segment;
            self.next_segment += 2;
            let (written, moves) = self.copy(&live, segment, &mut blocked).inspect_err(|_| {
                // Otherwise the file is deleted at the next start.
                let _ = self.shared.folder.remove(segment);
            })?;
            self.relocate(segment, written, &moves)?;
        }
        for (number, segment) in
            self.shared.segments.lock().iter_mut().filter(|(number, _)| blocked.contains(number))
        {
            let delay = segment.retry.map_or(RETRY_FIRST, |(_, delay)| RETRY_MAX.min(delay * 2));
            segment.retry = Some((Instant::now() + delay, delay));
            let path = self.shared.folder.path(*number);
            tracing::warn!(path = %path.display(), "a segment has corrupt payloads; run `trunkline scrub` to repair them");
        }
        self.remove(&victims.iter().copied().filter(|victim| !blocked.contains(victim)).collect::<Vec<_>>())
    }

    /// Returns the payloads of a sealed segment that a location refers to. Reading the whole file in order also
    /// brings it into the page cache, from which [`Self::copy`] reads it in key order.
    fn live_entries(&mut self, segment: u32) -> Result<Vec<Entry>, ScanError> {
        let end = self.shared.segments.lock()[&segment].written.bytes;
        match self.all_entries(segment, end) {
            Err(ScanError::Segment(error)) if is_damage(&error) => {
                locations::find_in_segment(self.shared, segment)
            }
            entries => locations::retain_live(self.shared, entries?),
        }
    }

    fn all_entries(&mut self, segment: u32, end: u32) -> Result<Vec<Entry>, ScanError> {
        let (mut entries, mut frames) = (Vec::new(), self.shared.folder.frames(segment, 0)?);
        while frames.offset() < end {
            let start = frames.offset();
            entries.extend(frames.next()?.entries);
            self.pace((frames.offset() - start).into())?;
        }
        Ok(entries)
    }

    /// Writes the values of `entries` to the new `segment`. Adds the segments of corrupt values to `blocked`.
    fn copy<'e>(
        &mut self,
        mut entries: &'e [Entry],
        segment: u32,
        blocked: &mut BTreeSet<u32>,
    ) -> Result<(Written, Vec<Move<'e>>), ScanError> {
        let mut file = self.shared.folder.append_to(segment, 0)?;
        let mut moves = Vec::with_capacity(entries.len());
        while !entries.is_empty() {
            let mut bytes = 0;
            let count = entries.iter().position(|entry| {
                bytes += entry.bytes();
                bytes >= FRAME_BYTES
            });
            let (frame, rest) = entries.split_at(count.map_or(entries.len(), |last| last + 1));
            let (mut sources, mut payloads) = (Vec::new(), Vec::new());
            for (entry, value) in frame.iter().zip(locations::read_each(self.shared, frame)?) {
                let Some(value) = value else {
                    blocked.insert(entry.location.segment);
                    continue;
                };
                sources.push(entry);
                payloads.push(Payload { tag: entry.tag, key: entry.key.clone(), parts: vec![value] });
            }
            moves.extend(sources.into_iter().zip(file.append(0, &payloads, &[])?));
            self.shared.metrics.rewritten.inc_by(bytes);
            self.pace(bytes)?;
            entries = rest;
        }
        let payload_bytes = moves.iter().map(|(_, entry)| entry.bytes()).sum();
        Ok((
            Written { bytes: file.end(), payload_bytes, payloads: moves.len() as u64, ..Written::default() },
            moves,
        ))
    }

    /// Points the locations to the copies in `segment`. A copy counts as dead until that has happened, so that the
    /// counters are right if a checkpoint falls between two writes.
    fn relocate(&self, segment: u32, written: Written, moves: &[Move<'_>]) -> Result<(), StorageError> {
        let (table, now_ms) = (&self.shared.segments, self.shared.now_ms());
        self.shared.write(|database| Ok(table.insert_unused(database, segment, written, now_ms)?))?;
        for page in moves.chunks(LOCATIONS_PER_WRITE) {
            self.shared.write(|database| {
                let (mut batch, mut dead) = (WriteBatch::new(), BTreeMap::new());
                for (old, new) in page {
                    batch.put_cf(
                        handle(database, self.shared.family(new.tag)),
                        &new.key,
                        new.location.encode(),
                    );
                    *dead.entry(old.location.segment).or_default() += old.bytes().cast_signed();
                    *dead.entry(segment).or_default() -= new.bytes().cast_signed();
                }
                Ok(table.write_dead(database, batch, dead, now_ms)?)
            })?;
        }
        Ok(())
    }

    /// Deletes segments that no location refers to.
    fn remove(&mut self, segments: &[u32]) -> Result<(), ScanError> {
        if segments.is_empty() {
            return Ok(());
        }
        let mut freed = 0;
        for &segment in segments {
            // Waits for a commit that has only begun to start the next log segment.
            self.shared.seal(segment)?;
            self.sweep.remove(&segment);
            freed += u64::from(self.shared.segments.lock()[&segment].written.bytes);
            self.shared.write(|database| Ok(self.shared.segments.remove(database, segment)?))?;
        }
        self.checkpoint()?;
        // Without this checkpoint, recovery would look for the deleted files, and delete the new one.
        self.shared.integrity.iter().for_each(Integrity::record_manifest);
        for &segment in segments {
            self.shared.folder.remove(segment)?;
        }
        self.shared.metrics.reclaimed.inc_by(freed);
        Ok(())
    }

    /// Bounds the part of the log that recovery has to replay.
    fn checkpoint_if_due(&mut self) -> Result<(), ScanError> {
        if self.shared.metrics.bytes.get() >= self.checkpoint_at_bytes { self.checkpoint() } else { Ok(()) }
    }

    /// Makes everything that has been written to RocksDB durable.
    fn checkpoint(&mut self) -> Result<(), ScanError> {
        self.shared.wait_for_space(self.shared.flush_bytes(), || {})?;
        // Replicas write the same bytes. Without jitter, their checkpoints would slow all of them down at once.
        let bytes_max = self.options.write_ahead_log.as_u64();
        self.checkpoint_at_bytes =
            self.shared.metrics.bytes.get().saturating_add(rand::random_range(bytes_max / 2..=bytes_max));
        Ok(self.shared.write(|database| {
            let families: Vec<_> =
                self.shared.families.iter().map(|family| handle(database, *family)).collect();
            Ok(database.flush_cfs_opt(&families, &FlushOptions::default())?)
        })?)
    }

    /// Waits until the rate limit allows `bytes` that were just read or written.
    fn pace(&mut self, bytes: u64) -> Result<(), ScanError> {
        self.checkpoint_if_due()?;
        self.shared.reclaim_pacer.charge(bytes);
        let wait = self.shared.reclaim_pacer.wait();
        Ok(self.shared.sleep(if wait > PACE_SLACK { wait } else { Duration::ZERO })?)
    }
}

/// Returns the ranges of each column family by its tag, in ascending order. Ranges that overlap or touch become one.
fn merge(mut deletions: Vec<Deletion>) -> BTreeMap<u8, Vec<Range>> {
    deletions.retain(|deletion| deletion.from < deletion.to);
    deletions.sort_unstable_by(|a, b| a.from.cmp(&b.from));
    let mut families = BTreeMap::<u8, Vec<Range>>::new();
    for Deletion { tag, from, to } in deletions {
        let (ranges, from, to) = (families.entry(tag).or_default(), Bytes::from(from), Bytes::from(to));
        match ranges.last_mut() {
            Some(last) if from <= last.to => last.to = to.max(last.to.clone()),
            _ => ranges.push(Range { from, to }),
        }
    }
    families
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use rocksdb::statistics::Ticker;
    use trunkline_ports::{Batch, ColumnFamily, Storage as _};
    use trunkline_rpc::{Process, ProcessPort};

    use super::*;
    use crate::{RocksStorage, SharedMemory};

    const RECORDS: ColumnFamily = ColumnFamily::for_payloads("records");

    struct TestProcess;

    impl ProcessPort for TestProcess {
        fn spawn(&self, name: &'static str, _: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
            panic!("the storage has spawned the task {name}")
        }

        fn wall_clock_ms(&self) -> u64 {
            0
        }

        fn random(&self) -> u64 {
            0
        }

        fn fail(&self, message: &str) {
            panic!("{message}")
        }
    }

    #[tokio::test]
    async fn scattered_deletions_cost_an_iterator_and_a_write_per_page() {
        let (directory, options) = (tempfile::tempdir().unwrap(), Options::small());
        let (memory, process) = (SharedMemory::new(&options), Process::new(TestProcess));
        let store = RocksStorage::open(directory.path(), &[RECORDS], &options, &memory, process).unwrap();
        let key = |number: u32| Bytes::from(number.to_be_bytes().to_vec());
        let (mut written, mut deleted) = (Batch::new(), Batch::new());
        (0..10_000).for_each(|number| written.put(RECORDS, key(number), "x"));
        // The ranges are in descending order, and some overlap.
        (0..5_000).rev().for_each(|half| deleted.delete_range(RECORDS, key(2 * half), key(2 * half + 1)));
        deleted.delete_range(RECORDS, key(0), key(2_000));
        store.write(written).await.unwrap();
        let count = |ticker| store.shared.tuning.get_ticker_count(ticker);
        let costs = || count(Ticker::NoIteratorCreated) + count(Ticker::WriteDoneBySelf);
        let before = costs();
        store.write(deleted).await.unwrap();
        // Each payload takes 15 bytes.
        while store.shared.segments.lock()[&0].live_bytes() > 4_000 * 15 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(costs() - before < 50, "{} iterators and writes", costs() - before);
        // The cleaner counts a page as dead before it writes the page's deletions.
        let rows =
            async || store.scan(RECORDS, key(0), key(10_000), ScanLimit::rows(usize::MAX)).await.unwrap();
        while rows().await.len() > 4_000 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(rows().await.into_iter().map(|(key, _)| key).eq((2_001..10_000).step_by(2).map(key)));
    }
}
