//! The ReadBatches call. It finds the partitions that have messages, reads those, and waits for all if that was not enough.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until, timeout_at};
use trunkline_api::{Status, status, v1};
use trunkline_cluster::respond_by;
use trunkline_frontend::topics::TopicResolver;
use trunkline_rpc::data_access::Amount;
use trunkline_rpc::{CallContext, Reservation, ResponseMeter};
use trunkline_types::access::Permission;
use trunkline_types::limits::{DEADLINE_MAX, PEER_NUMBER_MAX, READ_AHEAD_MESSAGES_MAX};
use trunkline_types::{MessageId, TopicId, TopicName};
use trunkline_wire::convert::{archive_loading, is_archive_loading};
use trunkline_wire::internal::{PartitionEnds, PartitionRange};

use super::targets::{self, Ranges, Target};
use crate::calls::access::{AccessControl, Allowance};
use crate::calls::egress::{Cleared, Egress, MultiTopicPayloads};
use crate::calls::pacing::{Paced, Poller};
use crate::calls::{unless_cut_off, validate};
use crate::error::PopError;
use crate::partitions::{CONCURRENCY_MAX, stable_end};
use crate::stores::ends::{End, EndWatch, EndsReport, POLLED_PARTITIONS_MAX};
use crate::stores::unopened::UnopenedBatch;
use crate::stores::{ID_PAST_END, Isolation, ReadBatch, ReadRange, StoreClient};

/// The maximum size of the batches of a response, as they are stored. It leaves room in a frame for the other fields.
const STORED_BYTES_MAX: u64 = 7 << 20;
/// Their maximum size without compression, which bounds the number of reads from the stores.
const UNCOMPRESSED_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of partitions whose bounds are read at the same time.
const BOUNDS_CONCURRENCY_MAX: usize = 256;
/// A response that has batches starts no further reads after this time, so that slow reads do not use up its deadline.
const FILL_TIME_MAX: Duration = Duration::from_secs(1);
/// The maximum number of batches in a response, because their framing does not count as their size.
const BATCHES_MAX: usize = 20_000;
/// The maximum number of reads that return only lost or aborted IDs. A store reports lost ones one at a time.
const GAPS_MAX: usize = 1_000;

/// The index of a partition in the request, and the result of a read from it.
type Outcome = (usize, Result<ReadBatch, PopError>);

/// Serves one call.
pub(super) struct BatchReader<'a> {
    pub(super) access: &'a AccessControl,
    pub(super) topics: &'a TopicResolver,
    pub(super) stores: &'a Arc<StoreClient>,
    pub(super) context: &'a CallContext,
    pub(super) isolation: Isolation,
    pub(super) deadline: Instant,
}

impl BatchReader<'_> {
    /// Serves `request`, and reports the size of the response to `paced`.
    pub(super) async fn read(
        &self,
        request: &v1::ReadBatchesRequest,
        paced: Paced<'_>,
    ) -> Result<Cleared<v1::ReadBatchesResponse>, PopError> {
        let (caller, wait) = (&self.context.caller, validate::wait(request.wait)?.min(DEADLINE_MAX));
        let until = (Instant::now() + wait).min(respond_by(self.deadline));
        let fill = |allowance: Allowance| self.fill(request, allowance, wait, until);
        let response = Egress::call_on_topics(self.access, caller, fill).await?;

        let debt = self.access.stream_quotas().check(caller).err();
        let throttle = debt.and_then(|exceeded| exceeded.retry_after.try_into().ok());
        let size = paced.measure(response.amounts().flat_map(|(_, amounts)| amounts), 0, request.max_bytes);
        let results = response.map(Response::into_results);
        let positions = request.partitions.iter().zip(results.iter());
        paced.finish(size, || {
            Poller::reader(
                caller,
                positions.map(|(read, result)| (&*read.topic, read.partition, result.next)),
            )
        });
        Ok(results.map(|results| v1::ReadBatchesResponse { results, throttle }))
    }

    /// Collects the batches for `request`. The wait of at most `wait` ends at `until`.
    async fn fill(
        &self,
        request: &v1::ReadBatchesRequest,
        allowance: Allowance,
        wait: Duration,
        until: Instant,
    ) -> Result<Response, PopError> {
        let caller = &self.context.caller;
        let named =
            Vec::from_iter(request.partitions.iter().map(|read| (read.topic.as_str(), read.partition)));
        let check = |topic: &TopicName| self.access.check(caller, Permission::Consume, topic);
        let charge = || self.access.charge_lookup(caller);
        let targets = targets::resolve(self.topics, &named, &check, &charge, self.deadline).await;
        let mut response =
            Response::new(request, targets, self.room(request, allowance), self.context.meter.clone());

        let mut watch = EndWatch::new(self.stores.clone(), caller.principal_tag(), self.isolation);
        self.read_bounds(&mut response, &mut watch).await;
        if !request.bounds_only {
            self.read_existing(&mut response).await;
        }
        self.confirm_starts(&mut response).await;
        if response.awaits_archive() || (!response.is_complete() && Instant::now() < until) {
            self.wait_unless_cut_off(&mut response, &mut watch, wait, until).await?;
        } else if response.is_idle()
            && response.first_topic().is_some_and(|name| self.topics.client().is_cut_off(&name))
        {
            return Err(PopError::CutOff);
        }
        response.check_all(|target| {
            if self.topics.client().is_known_deleted(target.partition) {
                return Err(PopError::NoTopic(target.name.clone()).into());
            }
            Ok(())
        });
        Ok(response)
    }

    fn room(&self, request: &v1::ReadBatchesRequest, allowance: Allowance) -> Room {
        let headroom = self.context.meter.as_ref().map_or(u64::MAX, |meter| meter.headroom() as u64);
        let (mut messages, mut uncompressed_bytes) = (u32::MAX, UNCOMPRESSED_BYTES_MAX);
        allowance.limit(&mut messages, &mut uncompressed_bytes);
        let bytes = request.max_bytes.min(STORED_BYTES_MAX).min(headroom);
        Room { bytes, uncompressed_bytes, messages: messages.into() }
    }

    /// Reads the bounds of all partitions, so that only those with messages take a share of the memory. The read of a single
    /// partition returns them anyway.
    async fn read_bounds(&self, response: &mut Response, watch: &mut EndWatch) {
        if response.partitions().count() == 1 && !response.is_bounds_only {
            return;
        }
        watch.check(response.partitions());
        while watch.is_checking() {
            let Ok(report) = timeout_at(self.deadline, watch.next()).await else { break };
            response.take_report(&report);
        }
        let wanted = response.wanted_unless_watched();
        for round in wanted.chunks(BOUNDS_CONCURRENCY_MAX) {
            let mut reads = Vec::new();
            for &wanted in round {
                reads
                    .push(self.read_store(Wanted { from: MessageId(ID_PAST_END), ..wanted }, Duration::ZERO));
            }
            for (index, result) in join_all(reads).await {
                match result {
                    Ok(read) => response.take_bounds(index, read.ends()),
                    Err(error) => response.fail(index, error.into()),
                }
            }
        }
    }

    /// Reads the messages that exist, until the response is full. A store limits a read by its uncompressed size, so a
    /// partition can need several.
    async fn read_existing(&self, response: &mut Response) {
        let started = Instant::now();
        while response.is_empty() || started.elapsed() < FILL_TIME_MAX {
            let mut reads = Vec::new();
            // A wait for an object store must not delay the other partitions.
            let no_archive_wait = response.cursors.len() > 1;
            for wanted in response.next_reads(CONCURRENCY_MAX) {
                reads.push(self.read_store(Wanted { no_archive_wait, ..wanted }, Duration::ZERO));
            }
            if reads.is_empty() {
                return;
            }
            for (index, result) in join_all(reads).await {
                response.add(index, result);
            }
        }
    }

    /// Asks the ordering groups about the partitions whose start is beyond the IDs that the stores know. This datacenter may
    /// only be behind.
    async fn confirm_starts(&self, response: &mut Response) {
        let ahead = response.ahead();
        let targets = Vec::from_iter(ahead.iter().map(|(_, target)| target));
        for _topic in BTreeSet::from_iter(targets.iter().map(|target| &target.name)) {
            self.access.charge_lookup(&self.context.caller);
        }
        let ranges = Box::pin(Ranges::find(self.topics, targets, true, self.deadline)).await;
        for (index, target) in &ahead {
            response.add_confirmed(*index, ranges.of(target));
        }
    }

    async fn wait_unless_cut_off(
        &self,
        response: &mut Response,
        watch: &mut EndWatch,
        wait: Duration,
        until: Instant,
    ) -> Result<(), PopError> {
        // A response with some batches is not given up. Otherwise one topic stands for the datacenter.
        let Some(name) = response.first_topic().filter(|_| response.is_empty()) else {
            self.wait(response, watch, until).await;
            return Ok(());
        };
        let call = pin!(async {
            self.wait(response, watch, until).await;
            Ok::<_, PopError>(response.is_empty() && !response.is_complete())
        });
        unless_cut_off(self.topics.client(), &name, wait, call, |is_empty: &bool| *is_empty).await.map(drop)
    }

    /// Waits for messages in all partitions, until the response is complete. Returning cancels the remaining reads.
    ///
    /// With many partitions, one is read only if `watch` reports a message in it, or does not know its end. An empty response
    /// also waits beyond `until` while a store is loading archived messages, because those exist.
    async fn wait(&self, response: &mut Response, watch: &mut EndWatch, until: Instant) {
        let uses_watch = response.partitions().count() > POLLED_PARTITIONS_MAX;
        let (mut reads, mut bytes) = (FuturesUnordered::new(), size_of_val(response.cursors.as_slice()));
        for index in 0..response.cursors.len() {
            if let Some(wanted) = response.start_read(index, uses_watch) {
                let read = self.read_store(wanted, DEADLINE_MAX);
                bytes += size_of_val(&read);
                reads.push(read);
            }
        }
        let _reservation = self.context.meter.as_ref().and_then(|meter| meter.reserve(bytes));
        let (mut timeout, mut is_watch_due) = (pin!(sleep_until(until)), uses_watch);
        let mut archive_timeout = pin!(sleep_until(respond_by(self.deadline)));
        while response.awaits_archive() || (!response.is_complete() && Instant::now() < until) {
            let awaits_archive = response.awaits_archive();
            if std::mem::take(&mut is_watch_due) {
                watch.wait(response.partitions());
            }
            tokio::select! {
                biased;
                Some((index, result)) = reads.next() => {
                    response.add(index, result);
                    if let Some(wanted) = response.start_read(index, uses_watch) {
                        reads.push(self.read_store(wanted, DEADLINE_MAX));
                    }
                }
                report = watch.next() => {
                    is_watch_due = true;
                    response.take_report(&report);
                    for (index, end) in report.partitions() {
                        let Some(wanted) = response.start_read(index, uses_watch) else { continue };
                        let exists = matches!(end, End::Known(ends) if wanted.from.0 <= ends.watermark);
                        reads.push(self.read_store(wanted, if exists { Duration::ZERO } else { DEADLINE_MAX }));
                    }
                }
                () = &mut timeout, if !awaits_archive => return,
                () = &mut archive_timeout, if awaits_archive => return response.fail_loading(),
            }
        }
        // Messages that were ordered together arrive together.
        while let Some(Some((index, result))) = reads.next().now_or_never() {
            response.add(index, result);
        }
    }

    async fn read_store(&self, wanted: Wanted, wait: Duration) -> Outcome {
        let Wanted { partition, from, messages_max, bytes_max, no_archive_wait, .. } = wanted;
        let first = ReadRange::one(partition, self.context.caller.principal_tag(), from, wait, self.deadline);
        let read = self.stores.read_unopened(ReadRange {
            messages_max,
            bytes_max,
            isolation: self.isolation,
            no_archive_wait,
            ..first
        });
        let result = timeout_at(self.deadline, read).await.map_err(|_| self.stores.timeout_error(partition));
        (wanted.index, result.and_then(|read| read.map_err(PopError::from)))
    }
}

/// The amounts that may still be added to a response.
#[derive(Clone, Copy)]
struct Room {
    /// As the batches are stored.
    bytes: u64,
    /// This and `messages` may be exceeded by one batch.
    uncompressed_bytes: u64,
    messages: u64,
}

/// The next read from one partition.
#[derive(Clone, Copy)]
struct Wanted {
    /// The position of the partition in the request.
    index: usize,
    partition: TopicId,
    from: MessageId,
    messages_max: u64,
    /// Without compression.
    bytes_max: u64,
    /// See [`ReadRange::no_archive_wait`].
    no_archive_wait: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The partition may have further messages.
    Unread,
    /// A further read would have to wait.
    AtEnd,
    /// A store is loading the next messages from an object store.
    Loading,
    /// A limit or an error prevents further batches.
    Closed,
}

/// The result of one partition so far.
struct Cursor {
    target: Result<Target, Status>,
    progress: Progress,
    from: MessageId,
    next: MessageId,
    /// The highest ID that a store has reported as ordered and visible to the caller.
    visible: u64,
    /// Whether the watch knows the partition's end.
    is_watched: bool,
    /// Whether a read from [`Response::start_read`] is in flight.
    is_reading: bool,
    bytes_left: u64,
    /// The factor by which compression has shrunk the last batch.
    ratio: u64,
    /// Without its error, which is in `target`.
    result: v1::PartitionBatches,
    /// The number of messages and the uncompressed size of each batch.
    sizes: Vec<(u64, u64)>,
}

impl Cursor {
    fn add_bounds(&mut self, earliest: u64, stable: u64, highest: u64) {
        self.result.stable_watermark = self.result.stable_watermark.max(stable);
        self.result.earliest = self.result.earliest.max(earliest);
        self.result.watermark = self.result.watermark.max(highest);
    }

    fn is_expired(&self) -> bool {
        self.next.0 < self.result.earliest
    }
}

/// Collects the batches of one call within its limits, and decides which reads are still needed. Partitions are identified
/// by their position in the request.
struct Response {
    cursors: Vec<Cursor>,
    room: Room,
    /// The bytes for which the call still waits.
    missing_bytes: u64,
    batch_count: usize,
    gap_count: usize,
    /// The number of partitions in [`Progress::Loading`].
    loading_count: usize,
    /// Whether a partition is closed.
    has_closed: bool,
    is_bounds_only: bool,
    meter: Option<Arc<dyn ResponseMeter>>,
    reservations: Vec<Reservation>,
}

impl Response {
    /// `targets` has the partitions of `request`. The batches count toward `meter` until the response is finished.
    fn new(
        request: &v1::ReadBatchesRequest,
        targets: Vec<Result<Target, Status>>,
        room: Room,
        meter: Option<Arc<dyn ResponseMeter>>,
    ) -> Self {
        let cursor = |(read, target): (&v1::PartitionRead, Result<Target, Status>)| {
            let target = match target {
                Ok(_) if read.from > PEER_NUMBER_MAX => {
                    Err(out_of_range(read.from, "above the highest possible ID"))
                }
                target => target,
            };
            Cursor {
                progress: if target.is_ok() { Progress::Unread } else { Progress::Closed },
                target,
                from: MessageId(read.from),
                next: MessageId(read.from),
                visible: 0,
                is_watched: false,
                is_reading: false,
                bytes_left: read.max_bytes,
                ratio: 1,
                result: v1::PartitionBatches { earliest: 1, ..Default::default() },
                sizes: Vec::new(),
            }
        };
        let cursors = Vec::from_iter(request.partitions.iter().zip(targets).map(cursor));
        let has_closed = cursors.iter().any(|cursor| cursor.progress == Progress::Closed);
        let missing_bytes = request.min_bytes;
        Self {
            cursors,
            room,
            missing_bytes,
            batch_count: 0,
            gap_count: 0,
            loading_count: 0,
            has_closed,
            is_bounds_only: request.bounds_only,
            meter,
            reservations: Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.batch_count == 0
    }

    /// Returns whether there is no reason to wait.
    fn is_complete(&self) -> bool {
        self.missing_bytes == 0 || self.has_closed || self.is_full()
    }

    /// Returns whether the response would have no result for any partition, although one has archived messages.
    fn awaits_archive(&self) -> bool {
        self.loading_count > 0 && self.is_idle() && self.gap_count == 0
    }

    /// Returns whether every partition has been read to its end without a batch or an error.
    fn is_idle(&self) -> bool {
        self.is_empty() && !self.has_closed
    }

    fn is_full(&self) -> bool {
        let Room { bytes, uncompressed_bytes, messages } = self.room;
        !self.is_empty()
            && (bytes.min(uncompressed_bytes).min(messages) == 0 || self.batch_count >= BATCHES_MAX)
    }

    fn first_topic(&self) -> Option<TopicName> {
        Some(self.cursors.first()?.target.as_ref().ok()?.name.clone())
    }

    /// Returns the next read from a partition, unless it is closed.
    fn wanted_of(&self, index: usize) -> Option<Wanted> {
        let cursor = &self.cursors[index];
        let partition =
            cursor.target.as_ref().ok().filter(|_| cursor.progress != Progress::Closed)?.partition;
        let bytes_max = cursor.bytes_left.min(self.room.bytes).saturating_mul(cursor.ratio);
        Some(Wanted {
            index,
            partition,
            from: cursor.next,
            messages_max: self.room.messages.clamp(1, READ_AHEAD_MESSAGES_MAX),
            bytes_max: bytes_max.min(self.room.uncompressed_bytes).max(1),
            no_archive_wait: false,
        })
    }

    /// Returns the index and the topic ID of each partition that is not closed.
    fn partitions(&self) -> impl Iterator<Item = (usize, TopicId)> + '_ {
        let open = self.cursors.iter().enumerate().filter(|(_, cursor)| cursor.progress != Progress::Closed);
        open.filter_map(|(index, cursor)| Some((index, cursor.target.as_ref().ok()?.partition)))
    }

    /// Returns the next read from each partition that is not closed, and whose end the watch does not know.
    fn wanted_unless_watched(&self) -> Vec<Wanted> {
        let unwatched = (0..self.cursors.len()).filter(|&index| !self.cursors[index].is_watched);
        unwatched.filter_map(|index| self.wanted_of(index)).collect()
    }

    /// Returns the read that a partition needs during the wait, unless it has one. With `uses_watch`, it needs none at its end.
    fn start_read(&mut self, index: usize, uses_watch: bool) -> Option<Wanted> {
        let cursor = &self.cursors[index];
        let is_idle = uses_watch && cursor.is_watched && cursor.visible < cursor.next.0;
        if is_idle || cursor.is_reading || (self.is_complete() && !self.awaits_archive()) {
            return None;
        }
        self.cursors[index].is_reading = true;
        self.wanted_of(index)
    }

    fn take_report(&mut self, report: &EndsReport) {
        for (index, end) in report.partitions() {
            match end {
                End::Unchanged => {}
                End::Unknown => self.cursors[index].is_watched = false,
                End::Known(ends) => {
                    self.cursors[index].is_watched = true;
                    self.take_bounds(index, ends);
                }
            }
        }
    }

    /// Returns up to `count_max` reads that can be served at once. Stops early when they would fill the response.
    fn next_reads(&self, count_max: usize) -> Vec<Wanted> {
        let (mut reads, mut bytes) = (Vec::new(), 0_u64);
        for (index, cursor) in self.cursors.iter().enumerate() {
            if self.is_full() || reads.len() == count_max || (!reads.is_empty() && bytes >= self.room.bytes) {
                break;
            }
            if cursor.progress == Progress::Unread {
                reads.extend(self.wanted_of(index));
                bytes = bytes.saturating_add(cursor.bytes_left);
            }
        }
        reads
    }

    /// Returns the partitions whose next ID is beyond that of their store.
    fn ahead(&self) -> Vec<(usize, Target)> {
        let ahead =
            self.cursors.iter().enumerate().filter(|(_, cursor)| cursor.next.0 - 1 > cursor.result.watermark);
        ahead.filter_map(|(index, cursor)| Some((index, cursor.target.as_ref().ok()?.clone()))).collect()
    }

    /// Adds the range that the ordering group has confirmed for one of [`Self::ahead`].
    fn add_confirmed(&mut self, index: usize, range: Result<PartitionRange, Status>) {
        let cursor = &mut self.cursors[index];
        let from = cursor.next.0;
        match range {
            Ok(range) if from <= range.next_id => {
                cursor.add_bounds(range.earliest_id, stable_end(&range) - 1, range.next_id - 1)
            }
            Ok(range) => {
                self.fail(index, out_of_range(from, &format!("above the next ID {}", range.next_id)))
            }
            Err(error) => self.fail(index, error),
        }
        self.fail_if_expired(index);
    }

    /// Adds the result of the partition's [`Wanted`] read.
    fn add(&mut self, index: usize, read: Result<ReadBatch, PopError>) {
        let cursor = &mut self.cursors[index];
        cursor.is_reading = false;
        if cursor.progress == Progress::Loading {
            cursor.progress = Progress::Unread;
            self.loading_count -= 1;
        }
        let read = match read {
            Err(PopError::Rpc(error)) if is_archive_loading(&error) => {
                cursor.progress = Progress::Loading;
                self.loading_count += 1;
                return;
            }
            Ok(read) if self.is_bounds_only => return self.take_bounds(index, read.ends()),
            Ok(read) => read,
            Err(error) => return self.fail(index, error.into()),
        };
        let (from, room_before) = (self.cursors[index].next, self.room.bytes);
        if from >= read.earliest {
            let mut batches = read.unopened.iter();
            if batches.all(|batch| self.add_batch(index, batch)) {
                self.cursors[index].next = read.next(from);
            }
        }
        if read.unopened.is_empty() && self.cursors[index].next > from {
            // A consumer may be waiting for its position to reach the end of the partition.
            if !read.lost {
                self.missing_bytes = 0;
            }
            self.gap_count += 1;
            if self.gap_count >= GAPS_MAX {
                self.close(index);
            }
        }
        self.take_bounds(index, read.ends());
        let cursor = &mut self.cursors[index];
        // A message can have an ID before a store has it.
        if cursor.progress == Progress::Unread && cursor.next == from {
            cursor.progress = Progress::AtEnd;
        }
        // Another read would probably return a batch that does not fit.
        let last_bytes = cursor.result.batches.last().map_or(0, |last| last.records.len() as u64);
        if cursor.progress == Progress::Unread && cursor.bytes_left < last_bytes {
            self.close(index);
        }
        if let Some(meter) = self.meter.as_ref().filter(|_| self.room.bytes < room_before) {
            self.reservations
                .extend(meter.reserve(usize::try_from(room_before - self.room.bytes).unwrap_or(usize::MAX)));
        }
    }

    fn take_bounds(&mut self, index: usize, ends: PartitionEnds) {
        let cursor = &mut self.cursors[index];
        let visible = ends.watermark.max(ends.indexed);
        let stable = if ends.open_from > 0 { visible.min(ends.open_from - 1) } else { visible };
        cursor.add_bounds(ends.earliest, stable, visible.max(ends.open_watermark));
        cursor.visible = cursor.visible.max(visible);
        if cursor.progress == Progress::Unread && cursor.next.0 > visible.max(cursor.result.stable_watermark)
        {
            cursor.progress = Progress::AtEnd;
        }
        if self.is_bounds_only && cursor.next.0 <= visible {
            self.missing_bytes = 0;
        }
        self.fail_if_expired(index);
    }

    /// Returns whether the partition can take more batches.
    fn add_batch(&mut self, index: usize, batch: &UnopenedBatch) -> bool {
        // A large message is alone, because its payload does not count toward the limits.
        if self.is_full() || (batch.large.is_some() && !self.cursors[index].sizes.is_empty()) {
            return self.close(index);
        }
        let parts = match batch.encoded() {
            Ok(parts) => parts,
            Err(error) => {
                self.fail(index, error.into());
                return false;
            }
        };
        // This also bounds the work for batches that are encoded again and then do not fit.
        self.room.uncompressed_bytes = self.room.uncompressed_bytes.saturating_sub(batch.uncompressed_bytes);
        let bytes: u64 = parts.iter().map(|(_, records)| records.len() as u64).sum();
        if !self.is_empty() && bytes > self.room.bytes {
            self.room.uncompressed_bytes = 0;
            return self.close(index);
        }
        if !self.is_empty() && bytes > self.cursors[index].bytes_left {
            return self.close(index);
        }
        self.room.bytes = self.room.bytes.saturating_sub(bytes);
        self.room.messages = self.room.messages.saturating_sub(batch.count());
        self.missing_bytes = self.missing_bytes.saturating_sub(bytes);
        self.batch_count += parts.len();
        let cursor = &mut self.cursors[index];
        for (first, records) in parts {
            cursor.result.batches.push(v1::LogBatch { first_id: first.0, records, large: batch.large });
        }
        cursor.sizes.push((batch.count(), batch.uncompressed_bytes));
        (cursor.next, cursor.ratio) = (batch.ids.end, (batch.uncompressed_bytes / bytes).max(1));
        cursor.bytes_left = cursor.bytes_left.saturating_sub(bytes);
        if batch.large.is_some() || cursor.bytes_left == 0 { self.close(index) } else { true }
    }

    /// Returns `false`, as [`Self::add_batch`] does for a closed partition.
    fn close(&mut self, index: usize) -> bool {
        self.cursors[index].progress = Progress::Closed;
        self.has_closed = true;
        false
    }

    /// Fails the partitions whose archived messages have not arrived by the call's deadline.
    fn fail_loading(&mut self) {
        for index in 0..self.cursors.len() {
            if self.cursors[index].progress == Progress::Loading {
                self.fail(
                    index,
                    archive_loading("the object store has not returned the archived messages yet; retry"),
                );
            }
        }
    }

    fn fail_if_expired(&mut self, index: usize) {
        let cursor = &self.cursors[index];
        if cursor.target.is_ok() && cursor.is_expired() {
            let error =
                out_of_range(cursor.next.0, &format!("below the earliest ID {}", cursor.result.earliest));
            self.fail(index, error);
        }
    }

    /// A partition that has advanced keeps its result. The caller's next read reports the error.
    fn fail(&mut self, index: usize, error: Status) {
        self.close(index);
        let cursor = &mut self.cursors[index];
        if cursor.next == cursor.from {
            cursor.target = Err(error);
        }
    }

    /// Replaces the results of each topic for which `check` fails. Consecutive partitions of a topic share one check.
    fn check_all(&mut self, check: impl Fn(&Target) -> Result<(), Status>) {
        let mut passed = None;
        for cursor in &mut self.cursors {
            let Some(target) = cursor.target.as_ref().ok().filter(|target| passed != Some(target.topic))
            else {
                continue;
            };
            match check(target) {
                Ok(()) => passed = Some(target.topic),
                Err(error) => {
                    cursor.target = Err(error);
                    cursor.sizes.clear();
                }
            }
        }
    }

    fn into_results(self) -> Vec<v1::PartitionBatches> {
        let result = |cursor: Cursor| match cursor.target {
            Ok(_) => v1::PartitionBatches { next: cursor.next.0, ..cursor.result },
            Err(error) => {
                v1::PartitionBatches { error: Some(status::to_message(&error)), ..Default::default() }
            }
        };
        self.cursors.into_iter().map(result).collect()
    }
}

impl MultiTopicPayloads for Response {
    fn withhold(&mut self, check: impl Fn(&TopicName) -> Result<(), Status>) {
        self.check_all(|target| check(&target.name));
    }

    /// Each message counts with an equal share of its whole batch without compression.
    fn sizes(&self) -> impl Iterator<Item = u64> {
        let batches = self.cursors.iter().flat_map(|cursor| &cursor.sizes);
        batches.flat_map(|&(count, bytes)| (0..count).map(move |_| bytes / count))
    }

    fn amounts(&self) -> impl Iterator<Item = (&TopicName, impl Iterator<Item = Amount>)> {
        self.cursors.iter().filter(|cursor| !cursor.sizes.is_empty()).filter_map(|cursor| {
            let amounts = cursor.sizes.iter().map(|&(messages, bytes)| Amount { messages, bytes });
            Some((&cursor.target.as_ref().ok()?.name, amounts))
        })
    }
}

fn out_of_range(from: u64, problem: &str) -> Status {
    Status::out_of_range(format!("from is {from}, which is {problem}"))
}
