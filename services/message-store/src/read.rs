//! Serves reads from pop servers. Each pop server multiplexes all its reads over one `Reads` stream.
//!
//! A read is looked up only when it is ready and its stream has capacity for the result. Until then only the
//! request is kept, so the window bounds the memory that a slow reader can occupy. A read that is cancelled or reaches its
//! deadline before then costs no further work.
//!
//! [`lookup`] answers from memory, on the worker. The RPC's own task ([`stream`]) reads older messages
//! ([`cold`]) and commit times ([`times`]) from disk.
//! [`timestamps`] indexes and finds the timestamps of records. [`compacted`] reads the compacted part of a partition.
//! [`aborted`] skips the records of aborted transactions. [`ends`] reports the ends of many partitions at once.
//!
//! A read of [`archived`] messages waits in a task of its own, without a disk permit and outside the window. Its result then takes
//! its turn among the disk reads.

mod aborted;
pub(crate) mod archived;
pub(crate) mod cold;
pub(crate) mod compacted;
mod complete;
pub(crate) mod duplicates;
mod ends;
pub(crate) mod lookup;
pub(crate) mod redriven;
pub(crate) mod stream;
pub(crate) mod times;
pub(crate) mod timestamps;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use trunkline_api::Message as _;
use trunkline_ordering::store::TopicIndex;
use trunkline_rpc::process::TaskGuard;
use trunkline_types::limits::{
    LOG_PARTITIONS_MAX, READ_RESPONSE_BYTES_MAX, READ_WAITERS_MAX, READS_IN_FLIGHT_BYTES_MAX,
};
use trunkline_types::{Bucket, MessageId, TopicId};
use trunkline_wire::internal::{ReadRequest, TaggedRead};

use self::compacted::CompactedTopics;
use self::ends::WaitingQueries;
use self::lookup::read_limits;
use self::timestamps::OpenBlocks;
use self::waiting::{PendingRead, ReadQueue, WaitingReads};
use crate::error::StoreError;
use crate::mailbox::disk_permits::DiskReadPermits;
use crate::mailbox::input::{FoundMessages, PreparedRead, ReadInput, ReadLookup};
use crate::mailbox::stream_queue::StreamTx;
use crate::rpc_context::RpcContext;
use crate::state::StoreState;

/// Disk reads start only while fewer bytes than this are in flight. The rest of the window is reserved for
/// reads from memory.
const FROM_DISK_BYTES_MAX: u64 = READS_IN_FLIGHT_BYTES_MAX / 2;
/// How long after a read the store expects further reads of its bucket.
const READERS_EXPECTED_FOR: Duration = Duration::from_secs(60);
/// A waiting query for ends counts as one more waiting read for each time this number of partitions.
const PARTITIONS_PER_SLOT: usize = 64;

#[derive(Debug)]
struct ReadStream {
    tx: StreamTx<Vec<PreparedRead>>,
    /// Reads that are ready to be looked up.
    ready: ReadQueue,
    /// Ready reads that are waiting for a disk permit. They are queued separately so that they do not block
    /// reads from memory.
    disk_queue: ReadQueue,
    disk_permits: DiskReadPermits,
    /// The reads of archived messages that have no result yet, by tag.
    fetching: BTreeMap<u64, (PendingRead, TaskGuard)>,
    /// The topic and the message ID of each waiting read, by tag.
    waits: BTreeMap<u64, (TopicId, MessageId)>,
    /// The total counted bytes of the results sent.
    sent_bytes: u64,
    /// The total counted bytes that the pop server has confirmed.
    received_bytes: u64,
}

impl ReadStream {
    fn in_flight_bytes(&self) -> u64 {
        self.sent_bytes.saturating_sub(self.received_bytes)
    }

    fn can_send(&self) -> bool {
        (!self.ready.is_empty() || self.can_read_disk())
            && self.in_flight_bytes() < READS_IN_FLIGHT_BYTES_MAX
            && self.tx.has_capacity()
    }

    /// Returns whether a read in the disk queue can start.
    fn can_read_disk(&self) -> bool {
        !self.disk_queue.is_empty()
            && self.disk_permits.is_available()
            && self.in_flight_bytes() < FROM_DISK_BYTES_MAX
    }

    fn mark_ready(&mut self, pending: PendingRead) {
        self.waits.remove(&pending.tag);
        self.ready.push_back(PendingRead { ready_at: Instant::now(), ..pending });
    }

    /// Queues the result of a read of archived messages, unless the read has been cancelled.
    fn on_fetched(&mut self, tag: u64, result: Result<FoundMessages, StoreError>) {
        let Some((pending, _task)) = self.fetching.remove(&tag) else { return };
        match result {
            Ok(found) => self.disk_queue.push_back(PendingRead { fetched: Some(Box::new(found)), ..pending }),
            Err(error) => self.mark_ready(PendingRead { rejection: Some(Box::new(error)), ..pending }),
        }
    }
}

/// The next step of a read that has been looked up.
#[allow(clippy::large_enum_variant, reason = "it is matched at once")]
enum Step {
    Send(PreparedRead),
    /// It needs the disk, and no permit is available.
    AwaitDisk(PendingRead),
    /// Its messages are archived.
    Fetch(PendingRead, ReadLookup),
}

/// All `Reads` streams and their waiting reads.
///
/// The parameter `is_copying` returns whether the index of an ordering group is being copied to this store.
pub(crate) struct Readers {
    rpc: Arc<RpcContext>,
    /// Wakes the worker.
    wake: Arc<Notify>,
    streams: BTreeMap<u64, ReadStream>,
    waiting: WaitingReads,
    waiting_queries: WaitingQueries,
    /// When a read of each bucket last arrived on a stream.
    read_at: BTreeMap<Bucket, Duration>,
    /// The catalog's version of the options when the waiting reads were last checked for deleted topics.
    checked_version: u64,
    open_blocks: OpenBlocks,
    compacted: CompactedTopics,
}

impl Readers {
    pub(crate) fn new(rpc: &RpcContext, wake: Arc<Notify>) -> Self {
        let (streams, waiting, read_at, open_blocks, compacted) = Default::default();
        let waiting_queries = WaitingQueries::new(rpc.ctx.map().partition_layout());
        Self {
            rpc: Arc::new(rpc.clone()),
            wake,
            streams,
            waiting,
            waiting_queries,
            read_at,
            checked_version: 0,
            open_blocks,
            compacted,
        }
    }

    /// Returns whether a pop server has recently read a topic of `bucket` here.
    pub(crate) fn was_read(&self, bucket: Bucket, now: Duration) -> bool {
        self.read_at.get(&bucket).is_some_and(|at| now < *at + READERS_EXPECTED_FOR)
    }

    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        is_copying: &impl Fn(u16) -> bool,
        input: ReadInput,
    ) {
        match input {
            ReadInput::Opened { stream, tx } => self.on_opened(stream, tx),
            ReadInput::Reads { stream, reads, cancelled, received_bytes } => {
                if self.streams.contains_key(&stream) {
                    self.update_stream(stream, &cancelled, received_bytes);
                    let now = store.now();
                    for read in reads.iter().filter_map(|tagged| tagged.read.as_ref()) {
                        self.read_at.insert(TopicId(read.topic_id).bucket(), now);
                    }
                    reads.into_iter().for_each(|read| self.add_read(store, is_copying, stream, read));
                }
            }
            ReadInput::Read { request, reply } => {
                let checked = lookup::check_replica(store, TopicId(request.topic_id));
                drop(reply.send(checked.map(|()| lookup::read(store, &self.rpc.metrics, &request))))
            }
            ReadInput::Fetched { stream, tag, result } => {
                if let Some(stream) = self.streams.get_mut(&stream) {
                    stream.on_fetched(tag, *result);
                }
            }
            ReadInput::Overtaken { stream, read, counted_bytes } => {
                if let Some(reads) = self.streams.get_mut(&stream) {
                    reads.sent_bytes -= counted_bytes;
                    self.add_read(store, is_copying, stream, *read);
                }
            }
            ReadInput::Times { query, reply } => drop(reply.send(lookup::times(store, query, is_copying))),
            ReadInput::SaveTimestamps { topic, block } => timestamps::save(store, topic, &block),
            ReadInput::Locate { log, reply } => drop(reply.send(lookup::locate(store, &log))),
            ReadInput::IsDurable { log, seq, reply } => {
                let _ = reply.send(seq < store.catalog.logs().durable_end(log));
            }
            ReadInput::LocateMessage { topic, id, reply } => {
                let checked = lookup::check_replica(store, topic);
                drop(reply.send(checked.map(|()| lookup::locate_message(store, topic, id))))
            }
            ReadInput::FindTopic { request, reply } => drop(reply.send(lookup::find_topic(store, &request))),
            ReadInput::CountSequenced { topic, key, reply } => {
                lookup::count_sequenced(store, topic, key, is_copying, reply)
            }
            ReadInput::Partition { topic, reply } => drop(reply.send(compacted::view(store, topic))),
            ReadInput::CompactedPartitions { reply } => drop(reply.send(self.compacted.list(store))),
            ReadInput::Flush { reply } => store.batcher.notify_when_durable(reply),
            ReadInput::FlushAborts { reply } => store.batcher.notify_when_aborts_durable(reply),
            ReadInput::Earliest { topic, reply } => drop(reply.send(lookup::earliest(store, topic))),
            ReadInput::MaybeArchived { topic, reply } => {
                let _ = reply.send(lookup::maybe_archived(store, topic, is_copying));
            }
            ReadInput::DeclaredLostBelow { topic, reply } => {
                let _ = reply.send(lookup::declared_lost_below(store, topic));
            }
        }
    }

    fn on_opened(&mut self, stream: u64, tx: StreamTx<Vec<PreparedRead>>) {
        let reads = ReadStream {
            tx,
            ready: ReadQueue::default(),
            disk_queue: ReadQueue::default(),
            disk_permits: DiskReadPermits::new(self.wake.clone()),
            fetching: BTreeMap::new(),
            waits: BTreeMap::new(),
            sent_bytes: 0,
            received_bytes: 0,
        };
        self.streams.insert(stream, reads);
    }

    /// Applies the cancellations and the flow control of a stream.
    fn update_stream(&mut self, stream_id: u64, cancelled: &[u64], received_bytes: u64) {
        let Self { streams, waiting, waiting_queries, .. } = self;
        let Some(stream) = streams.get_mut(&stream_id) else { return };
        stream.received_bytes = stream.received_bytes.max(received_bytes);
        for tag in cancelled {
            if let Some((topic, from)) = stream.waits.remove(tag) {
                waiting.cancel(topic, from, stream_id, *tag);
            }
            waiting_queries.cancel(stream_id, *tag);
            stream.fetching.remove(tag);
        }
        if !cancelled.is_empty() {
            let cancelled: BTreeSet<u64> = cancelled.iter().copied().collect();
            stream.ready.retain(|pending| !cancelled.contains(&pending.tag));
            stream.disk_queue.retain(|pending| !cancelled.contains(&pending.tag));
        }
    }

    /// Validates a new read, and queues it as ready or waiting.
    fn add_read(
        &mut self,
        store: &StoreState,
        is_copying: &impl Fn(u16) -> bool,
        stream_id: u64,
        read: TaggedRead,
    ) {
        let TaggedRead {
            tag,
            read,
            wait,
            traceparent,
            principal_tag,
            timeout_ms,
            ends: query,
            no_archive_wait,
        } = read;
        let mut request = read.unwrap_or_default();
        let (_, bytes) = read_limits(&request);
        request.max_bytes = (bytes as u64).min(READ_RESPONSE_BYTES_MAX);
        let (topic, from, uncommitted) =
            (TopicId(request.topic_id), MessageId(request.from), request.uncommitted);
        let waits_for = |topic: &&TopicIndex| {
            !topic.deleted && from >= topic.ends(uncommitted).0 && from >= topic.earliest()
        };
        let state = store.catalog.topic(topic).filter(waits_for);
        let waits = match &query {
            Some(query) => query.wait && ends::are_unchanged(store, query, uncommitted),
            None => wait && state.is_some(),
        };
        let span = self.rpc.ctx.traces.child_span(Some(&traceparent), "read");
        let ready_at = Instant::now();
        let deadline = (timeout_ms > 0).then(|| ready_at + Duration::from_millis(timeout_ms.into()));
        let mut pending = PendingRead {
            tag,
            request,
            ends: query.map(Box::new),
            no_archive_wait,
            fetched: None,
            rejection: None,
            span,
            ready_at,
            deadline,
        };
        let slot_count = 1 + pending.partitions().len() / PARTITIONS_PER_SLOT;
        let slot = waits.then(|| self.waiting.reserve(topic, principal_tag, slot_count)).flatten();
        let is_full = if waits { slot.is_none() } else { self.queued() >= READ_WAITERS_MAX };
        let rejection = if from == MessageId(0) {
            Some(StoreError::Invalid("from", "must be at least 1"))
        } else if pending.partitions().len() > LOG_PARTITIONS_MAX {
            Some(StoreError::Invalid("ends.partitions", "must have at most 10,000 entries"))
        } else if let Err(rejection) = self.check_readable(store, is_copying, &pending) {
            Some(rejection)
        } else if is_full {
            Some(StoreError::Overloaded("too many reads are waiting"))
        } else {
            None
        };
        pending.rejection = rejection.map(Box::new);
        let Self { streams, waiting, waiting_queries, .. } = self;
        let Some(stream) = streams.get_mut(&stream_id) else { return };
        match slot.filter(|_| pending.rejection.is_none()) {
            Some(slot) if pending.ends.is_some() => waiting_queries.add(stream_id, pending, slot),
            Some(slot) => {
                stream.waits.insert(tag, (topic, from));
                let indexed = state.is_some_and(|topic| from < topic.ends(uncommitted).1);
                waiting.add(topic, stream_id, pending, indexed, slot);
            }
            None => stream.mark_ready(pending),
        }
    }

    /// Rejects a read that another store must serve, because this one is not a replica, its order has diverged or its
    /// index is being copied.
    fn check_readable(
        &self,
        store: &StoreState,
        is_copying: &impl Fn(u16) -> bool,
        pending: &PendingRead,
    ) -> Result<(), StoreError> {
        let ReadRequest { topic_id, from, uncommitted, .. } = pending.request;
        let check = |topic: TopicId| -> Result<(), StoreError> {
            lookup::check_replica(store, topic)?;
            self.rpc.diverged.check(topic.bucket())?;
            if is_copying(store.catalog.groups().group_of(topic.bucket()))
                && store.catalog.topic(topic).is_none_or(|topic| MessageId(from) >= topic.ends(uncommitted).0)
            {
                return Err(StoreError::Behind);
            }
            Ok(())
        };
        check(TopicId(topic_id))?;
        // A query for ends starts past the end, so the result depends only on the bucket.
        let mut buckets = BTreeSet::new();
        let partitions = pending.partitions().iter().map(|&partition| TopicId(partition));
        partitions.filter(|partition| buckets.insert(partition.bucket())).try_for_each(check)
    }

    /// Ends the waiting reads of a group that currently applies no events, so that the pop server uses
    /// another store.
    pub(crate) fn release_group(
        &mut self,
        store: &StoreState,
        is_copying: &impl Fn(u16) -> bool,
        group: u16,
    ) {
        let is_in_group = |topic: TopicId| store.catalog.groups().group_of(topic.bucket()) == group;
        let mut released = self.waiting.take_topics(is_in_group);
        released.extend(
            self.waiting_queries
                .take_if(|_, read| read.partitions().iter().any(|&id| is_in_group(TopicId(id)))),
        );
        for (_, pending) in &mut released {
            pending.rejection = self.check_readable(store, is_copying, pending).err().map(Box::new);
        }
        self.mark_ready(released);
    }

    /// Ends the waiting reads of the buckets of which this store is no longer a replica.
    pub(crate) fn on_layout_changed(&mut self, store: &StoreState) {
        let has_moved = |topic: TopicId| !store.layout.is_replica(topic.bucket());
        let mut released = self.waiting.take_topics(has_moved);
        released.extend(
            self.waiting_queries
                .take_if(|_, read| read.partitions().iter().any(|&id| has_moved(TopicId(id)))),
        );
        self.mark_ready(released);
    }

    /// Wakes the reads that a topic's new watermark satisfies, and indexes the timestamps of its new messages.
    pub(crate) fn on_readable(&mut self, store: &mut StoreState, topic: TopicId) {
        self.open_blocks.on_readable(store, topic);
        self.wake_readable(store, topic);
    }

    /// Wakes the reads that an open transaction no longer holds back, or starts their timeout.
    pub(crate) fn on_bounds_changed(&mut self, store: &StoreState, topic: TopicId) {
        self.wake_readable(store, topic);
        self.on_indexed(store, topic);
    }

    fn wake_readable(&mut self, store: &StoreState, topic: TopicId) {
        let Some(state) = store.catalog.topic(topic) else { return };
        let readable = self.waiting.take_readable(topic, state);
        self.mark_ready(readable);
        self.wake_queries(topic);
    }

    /// Wakes the queries for the ends of a partition that has changed.
    fn wake_queries(&mut self, topic: TopicId) {
        let changed = self.waiting_queries.take_changed(topic);
        self.mark_ready(changed);
    }

    /// Drops the state of a deleted topic.
    pub(crate) fn forget(&mut self, topic: TopicId) {
        self.open_blocks.forget(topic);
    }

    /// Starts the timeout of reads whose message is now ordered but not yet readable here.
    pub(crate) fn on_indexed(&mut self, store: &StoreState, topic: TopicId) {
        if let Some(state) =
            store.catalog.topic(topic).filter(|state| state.watermark() + 1 < state.next_id())
        {
            self.waiting.on_indexed(topic, state);
            self.wake_queries(topic);
        }
    }

    /// Releases the reads whose message has been ordered but unreadable for too long.
    pub(crate) fn release_late_reads(&mut self, now: Instant) {
        let late = self.waiting.take_late(now);
        self.mark_ready(late);
    }

    /// Removes closed streams, and releases the waiting reads of deleted topics. Called once a second.
    pub(crate) fn each_second(&mut self, store: &StoreState) {
        let Self { streams, waiting, waiting_queries, .. } = self;
        if streams.extract_if(.., |_, stream| stream.tx.is_closed()).count() > 0 {
            waiting.retain_streams(|stream| streams.contains_key(&stream));
        }
        let (mut released, version) = (Vec::new(), store.catalog.topics().options_version());
        if std::mem::replace(&mut self.checked_version, version) != version {
            released =
                waiting.take_topics(|topic| store.catalog.topic(topic).is_none_or(|topic| topic.deleted));
        }
        // The creation and the deletion of a partition wake no query.
        released.extend(waiting_queries.take_if(|stream, read| {
            let query = read.ends.as_ref().filter(|_| streams.contains_key(&stream));
            !query.is_some_and(|query| ends::are_unchanged(store, query, read.request.uncommitted))
        }));
        self.mark_ready(released);
    }

    /// Sends the results of ready reads on all streams that have capacity. This does not wait for a tick,
    /// because the order events that make messages readable are already batched.
    pub(crate) fn flush(&mut self, store: &StoreState) {
        let due = self.streams.iter().filter(|(_, stream)| stream.can_send());
        let due: Vec<u64> = due.map(|(&stream_id, _)| stream_id).collect();
        for stream_id in due {
            while self.send_to_reader(store, stream_id) {}
        }
    }

    fn send_to_reader(&mut self, store: &StoreState, stream_id: u64) -> bool {
        let Some(stream) = self.streams.get_mut(&stream_id).filter(|stream| stream.can_send()) else {
            return false;
        };
        let (mut ready, mut disk_queue) =
            (std::mem::take(&mut stream.ready), std::mem::take(&mut stream.disk_queue));
        let (disk_permits, in_flight) = (stream.disk_permits.clone(), stream.in_flight_bytes());
        let (mut results, mut fetching, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < READ_RESPONSE_BYTES_MAX {
            let disk_permits = Some(&disk_permits).filter(|disk_permits| {
                disk_permits.is_available() && in_flight + bytes < FROM_DISK_BYTES_MAX
            });
            // A new read must not take the permit for which others are queued.
            let disk_permits = disk_permits.filter(|_| ready.is_empty() || disk_queue.is_empty());
            let next = ready.pop_front().or_else(|| disk_permits.and_then(|_| disk_queue.pop_front()));
            let Some(pending) = next else { break };
            match self.prepare_read(store, pending, disk_permits) {
                Step::Send(prepared) => {
                    bytes += prepared.counted_bytes;
                    results.push(prepared);
                }
                Step::AwaitDisk(pending) => disk_queue.push_back(pending),
                Step::Fetch(pending, lookup) => {
                    let task = self.start_fetch(stream_id, &pending, lookup);
                    fetching.push((pending.tag, (pending, task)));
                }
            }
        }
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            (stream.ready, stream.disk_queue) = (ready, disk_queue);
            stream.sent_bytes += bytes;
            stream.fetching.extend(fetching);
            if !results.is_empty() {
                stream.tx.send(results);
            }
        }
        true
    }

    /// Starts the task that reads archived messages, and that sends [`ReadInput::Fetched`].
    fn start_fetch(&self, stream: u64, pending: &PendingRead, lookup: ReadLookup) -> TaskGuard {
        let (rpc, tag, request) = (self.rpc.clone(), pending.tag, pending.request);
        let deadline = pending.no_archive_wait.then(Instant::now);
        let fetch = async move {
            let result = Box::new(rpc.find_messages(&request, lookup, deadline).await);
            let _stopped = rpc.handle.send(ReadInput::Fetched { stream, tag, result }).await;
        };
        self.rpc.ctx.process.spawn("store-archive-read", fetch).abort_on_drop()
    }

    /// Looks up a read, unless its messages have been fetched.
    fn prepare_read(
        &self,
        store: &StoreState,
        mut pending: PendingRead,
        disk_permits: Option<&DiskReadPermits>,
    ) -> Step {
        let (now, mut blocks) = (Instant::now(), Vec::new());
        let lookup = match (pending.rejection.take(), pending.fetched.take()) {
            (Some(error), _) => Err(*error),
            (None, Some(fetched)) => {
                blocks = fetched.blocks;
                Ok(ReadLookup::Ready(fetched.response))
            }
            _ if pending.deadline.is_some_and(|deadline| deadline < now) => Err(StoreError::ReadExpired),
            // The store's role may have changed while the read was queued.
            _ => lookup::check_replica(store, TopicId(pending.request.topic_id)).map(|()| {
                match &pending.ends {
                    Some(query) => {
                        ReadLookup::Ready(ends::look_up(store, query, pending.request.uncommitted))
                    }
                    None => lookup::read(store, &self.rpc.metrics, &pending.request),
                }
            }),
        };
        let lookup = match lookup {
            Ok(archived @ ReadLookup::Archived { .. }) => return Step::Fetch(pending, archived),
            other => other,
        };
        let (counted_bytes, disk_permit) = match &lookup {
            Ok(ReadLookup::Ready(found)) => {
                let batch_bytes: usize = found.batches.iter().map(|batch| batch.encoded_len()).sum();
                ((batch_bytes + size_of_val(found.ends.as_slice())) as u64, None)
            }
            Ok(_) => {
                let Some(disk_permit) = disk_permits.and_then(DiskReadPermits::try_acquire) else {
                    return Step::AwaitDisk(pending);
                };
                // Count the maximum size, because the actual size is not known yet.
                let counted_bytes = pending.request.max_bytes;
                pending.request.max_bytes = pending.disk_bytes_max(now);
                (counted_bytes, Some(disk_permit))
            }
            Err(_) => (0, None),
        };
        let PendingRead { tag, request, span, .. } = pending;
        Step::Send(PreparedRead { tag, request, lookup, counted_bytes, disk_permit, blocks, span })
    }

    /// Returns when the next waiting read times out on a message that is ordered but not readable.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.waiting.due()
    }

    /// Returns the number of reads that are ready, and still queued or being fetched.
    fn queued(&self) -> usize {
        self.streams
            .values()
            .map(|stream| stream.ready.len() + stream.disk_queue.len() + stream.fetching.len())
            .sum()
    }

    fn mark_ready(&mut self, reads: Vec<(u64, PendingRead)>) {
        for (stream, pending) in reads {
            if let Some(stream) = self.streams.get_mut(&stream) {
                stream.mark_ready(pending);
            }
        }
    }
}
