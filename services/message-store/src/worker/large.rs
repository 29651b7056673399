//! Tracks large payloads until their records are durable: uploads from push servers, and fetches for
//! replicated records. Deletes the payloads of dropped records.
//!
//! **Invariant** (I1, I2): a record is written, and therefore acknowledged and reported, only when all chunks
//! of its payload are durable.
//!
//! **Invariant** (I10): chunks are deleted only with their record, or if their record was never acknowledged
//! here.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;
use trunkline_ordering::store::{AppendStage, IndexRun, LogNo, PendingPayloads, QuotaKey, Run};
use trunkline_ports::process::Task;
use trunkline_ports::{Batch, Budget, Reservation};
use trunkline_types::limits::{PAYLOADS_REPLICATING_MAX, RECORDS_AWAITING_MAX, UPLOADS_MAX};
use trunkline_types::{Bucket, Lane, LogId, NodeId, Ordinal, TopicId};
use trunkline_wire::Status;
use trunkline_wire::convert::{Malformed, producer};
use trunkline_wire::internal::{Barrier, ChunkedPayload, LogRequest, Ordered, Record, append_result};
use trunkline_wire::status::{self, reason};

use super::Worker;
use super::append::{PushId, RETRY_AFTER};
use super::load::{LoadPurpose, OrderedRuns};
use crate::keys::PayloadNo;
use crate::payloads::fetch::{FetchPlan, PayloadFetcher};
use crate::payloads::serve::PayloadLocation;
use crate::payloads::upload::UploadHeader;
use crate::payloads::{self, PayloadRef};
use crate::recover::UnsequencedPayloads;

/// Deferred records are requested again once this many fit.
const RETRY_CAPACITY_MIN: usize = RECORDS_AWAITING_MAX / 8;

/// A record that is waiting for its payload, and the store that sent it.
#[derive(Debug)]
struct PendingRecord {
    record: Record,
    run: Run,
    source: NodeId,
}

/// A payload whose record is not durable here yet.
#[derive(Debug)]
struct InFlightPayload {
    payload_ref: PayloadRef,
    /// The number of durable chunks.
    durable_chunks: Arc<watch::Sender<u32>>,
    fetch: Option<Task>,
    /// The payload is complete and its record is being written.
    stored: bool,
}

/// An upload from a push server. `chunks` holds the checksums once all chunks are durable.
#[derive(Debug)]
struct Upload {
    header: UploadHeader,
    chunks: Option<Vec<u64>>,
    _slot: Reservation,
}

/// The worker's state for large payloads.
#[derive(Debug)]
pub(crate) struct LargePayloads {
    fetcher: PayloadFetcher,
    /// This incarnation's lane 1 log of each bucket.
    current: BTreeMap<Bucket, LogNo>,
    uploads: BTreeMap<PayloadNo, Upload>,
    /// One slot per upload, by topic, so that the slow uploads of one topic cannot take them all.
    upload_slots: Budget,
    /// The last payload counter that this incarnation has used.
    last_counter: u32,
    awaiting: PendingPayloads<PendingRecord>,
    in_flight: BTreeMap<(LogNo, u64), InFlightPayload>,
    /// The payloads of durable records that could still turn out to lie beyond their log's end.
    unsequenced: UnsequencedPayloads,
    /// Logs with records that did not fit into `awaiting`, and the source to request them from again.
    deferred: BTreeMap<LogNo, NodeId>,
}

impl LargePayloads {
    pub(super) fn new(fetcher: PayloadFetcher, unsequenced: UnsequencedPayloads) -> Self {
        Self {
            fetcher,
            current: BTreeMap::new(),
            uploads: BTreeMap::new(),
            upload_slots: Budget::new(UPLOADS_MAX),
            last_counter: 0,
            awaiting: PendingPayloads::new(PAYLOADS_REPLICATING_MAX, RECORDS_AWAITING_MAX),
            in_flight: BTreeMap::new(),
            unsequenced,
            deferred: BTreeMap::new(),
        }
    }

    pub(super) fn is_current(&self, log: LogNo, bucket: Bucket) -> bool {
        self.current.get(&bucket) == Some(&log)
    }

    /// Returns a record that is waiting for its payload. It can already be sent to followers, which then wait
    /// for the payload too.
    pub(super) fn record(&self, log: LogNo, seq: u64) -> Option<&Record> {
        self.awaiting.get(log, seq).map(|pending| &pending.record)
    }
}

/// The coordinator's side.
impl Worker {
    pub(super) fn begin_upload(&mut self, header: UploadHeader) -> Result<PayloadNo, Status> {
        self.admit(header.topic, None)?;
        let Some(_slot) = self.large.upload_slots.try_reserve(header.topic.0, 1) else {
            return Err(status::overloaded("too many large payloads are being uploaded", RETRY_AFTER));
        };
        let number = self.next_payload_number();
        self.large.uploads.insert(number, Upload { header, chunks: None, _slot });
        Ok(number)
    }

    pub(super) fn on_upload_done(&mut self, upload: PayloadNo, chunks: Vec<u64>) {
        if let Some(upload) = self.large.uploads.get_mut(&upload) {
            upload.chunks = Some(chunks);
        }
    }

    /// Deletes the upload of a closed stream, unless a record has claimed it.
    pub(super) fn on_upload_closed(&mut self, upload: PayloadNo) {
        if self.large.uploads.remove(&upload).is_some() {
            self.drop_payload(upload, None);
        }
    }

    fn next_payload_number(&mut self) -> PayloadNo {
        self.large.last_counter += 1;
        PayloadNo::new(self.ctx.identity.incarnation, self.large.last_counter)
    }

    /// Claims a complete upload for `record`, after checking that the record describes it.
    pub(super) fn claim_upload(&mut self, upload: u64, record: &Record) -> Result<PayloadRef, Status> {
        let descriptor = ChunkedPayload::from_body(record.body.clone())?;
        let number = PayloadNo(upload);
        let Some(Upload { header, chunks: Some(chunks), .. }) = self.large.uploads.get(&number) else {
            return Err(status::failed_precondition(
                reason::STALE,
                "this store has no complete upload with this number",
            ));
        };
        let matches = header.topic == TopicId(record.topic_id)
            && (header.bytes, header.chunk_bytes) == (descriptor.bytes, descriptor.chunk_bytes)
            && *chunks == descriptor.chunks;
        if !matches {
            return Err(status::invalid("record.large", "does not match the upload"));
        }
        self.large.uploads.remove(&number);
        Ok(PayloadRef { number, descriptor: Arc::new(descriptor) })
    }

    /// Returns this incarnation's lane 1 log of a bucket, opening it if necessary. Lane 1 has no overtaking
    /// logs.
    pub(super) fn current_large_log(&mut self, bucket: Bucket) -> LogNo {
        if let Some(&log) = self.large.current.get(&bucket) {
            return log;
        }
        let (node, incarnation) = (self.me(), self.ctx.identity.incarnation);
        let name = LogId { bucket, node, incarnation, lane: Lane::LARGE, ordinal: Ordinal(1) };
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, None, &mut rows);
        self.batcher.add_rows(&self.catalog, rows);
        self.large.current.insert(bucket, log);
        log
    }

    /// Writes a record whose payload is durable, together with the row that links them.
    pub(super) fn store_large(
        &mut self,
        log: LogNo,
        seq: u64,
        record: &Record,
        run: Run,
        payload_ref: PayloadRef,
    ) {
        self.batcher.link_payload(log, seq, &payload_ref);
        self.store_record(log, seq, record, run);
        let durable_chunks = Arc::new(watch::Sender::new(payload_ref.descriptor.count()));
        let in_flight = InFlightPayload { payload_ref, durable_chunks, fetch: None, stored: true };
        self.large
            .in_flight
            .entry((log, seq))
            .and_modify(|fetched| fetched.stored = true)
            .or_insert(in_flight);
    }

    /// Handles a barrier. It completes when all records in the current log of its bucket and lane are
    /// sequenced, or immediately if it names a producer that has no unsequenced records.
    pub(super) fn barrier(&mut self, push: PushId, barrier: Barrier, timeout_ms: u32) -> Result<(), Status> {
        let bucket = Bucket(u16::try_from(barrier.bucket).map_err(|_| Malformed("barrier.bucket"))?);
        let log = match u8::try_from(barrier.lane).map(Lane) {
            Ok(Lane::SMALL) => self.coordinator.current(bucket),
            Ok(Lane::LARGE) => self.large.current.get(&bucket).copied(),
            _ => return Err(Malformed("barrier.lane").into()),
        };
        let producer_id =
            (!barrier.producer_id.is_empty()).then(|| producer(&barrier.producer_id)).transpose()?;
        let waits =
            |producer_id| self.catalog.producers().has_unsequenced(TopicId(barrier.topic_id), &producer_id);
        let log = log.filter(|_| producer_id.is_none_or(waits));
        let open = log.and_then(|log| Some((log, self.catalog.get(log)?)));
        match open {
            Some(_) if self.coordinator.is_full() => {
                return Err(status::overloaded("too many pushes are waiting for results", RETRY_AFTER));
            }
            Some((log, state)) if state.ordered_end() < state.accepted_end() => {
                let last = state.accepted_end() - 1;
                self.wait_for(log, last, push, AppendStage::Ordered, timeout_ms, false);
            }
            _ => self.coordinator.queue_result(push, append_result::Kind::Ordered(Ordered { message_id: 0 })),
        }
        Ok(())
    }
}

/// The follower's side.
impl Worker {
    /// Returns how many of `records` can be accepted now. For lane 1, validates their payload descriptions
    /// and applies the limit on records waiting for payloads.
    pub(crate) fn admissible_records(
        &mut self,
        node: NodeId,
        log: LogNo,
        from: u64,
        records: &[Record],
    ) -> Result<usize, Malformed> {
        if self.catalog.log(log).log_id.lane != Lane::LARGE {
            return Ok(records.len());
        }
        for record in records {
            ChunkedPayload::from_body(record.body.clone())?;
        }
        let repeated =
            usize::try_from(self.catalog.log(log).accepted_end().saturating_sub(from)).unwrap_or(usize::MAX);
        let admitted = self.large.awaiting.capacity(self.quota(node, log)).saturating_add(repeated);
        if admitted < records.len() {
            self.large.deferred.insert(log, node);
        }
        Ok(admitted.min(records.len()))
    }

    /// Holds back an accepted record until its payload has been fetched.
    pub(crate) fn await_payload(&mut self, source: NodeId, log: LogNo, seq: u64, record: Record, run: Run) {
        let descriptor =
            ChunkedPayload::from_body(record.body.clone()).expect("checked before it was accepted");
        let payload_ref = PayloadRef { number: self.next_payload_number(), descriptor: Arc::new(descriptor) };
        let durable_chunks = Arc::new(watch::Sender::new(0));
        let in_flight = InFlightPayload { payload_ref, durable_chunks, fetch: None, stored: false };
        self.large.in_flight.insert((log, seq), in_flight);
        let quota = self.quota(source, log);
        self.large.awaiting.push(log, seq, PendingRecord { record, run, source }, quota);
        self.grown.insert(log);
        self.fetch_payloads();
    }

    /// Returns the quota that a waiting record counts against: its origin's, or `None` if this store is
    /// copying a closed log.
    fn quota(&self, source: NodeId, log: LogNo) -> QuotaKey {
        (source != self.me()).then(|| self.catalog.log(log).log_id.node)
    }

    /// Starts as many pending fetches as the limits allow.
    fn fetch_payloads(&mut self) {
        while let Some((log, seq)) = self.large.awaiting.next_fetch() {
            let name = self.catalog.log(log).log_id;
            let source =
                self.large.awaiting.get(log, seq).and_then(|pending| self.layout.peer(pending.source));
            let mut sources: Vec<Arc<str>> = source.iter().map(|peer| peer.address.clone()).collect();
            let others = self.replica_addresses(&name);
            sources.extend(
                others.into_iter().filter(|other| source.is_none_or(|first| first.address != *other)),
            );
            let Some(in_flight) = self.large.in_flight.get_mut(&(log, seq)) else { continue };
            let (payload_ref, durable_chunks) =
                (in_flight.payload_ref.clone(), in_flight.durable_chunks.clone());
            let plan = FetchPlan { name, at: (log, seq), payload_ref, durable_chunks, sources };
            let fetch = self.large.fetcher.clone().run(plan);
            in_flight.fetch = Some(self.ctx.process.spawn("store-payload", fetch));
        }
    }

    pub(super) fn on_payload_fetched(&mut self, log: LogNo, seq: u64, complete: bool) {
        if complete {
            self.payload_completed(log, seq);
        } else {
            // The message may have been trimmed, so check the index.
            self.loads.orders(log, seq, LoadPurpose::Payload { seq });
        }
    }

    fn payload_completed(&mut self, log: LogNo, seq: u64) {
        for (seq, pending) in self.large.awaiting.completed(log, seq) {
            if let Some(in_flight) = self.large.in_flight.get(&(log, seq)) {
                let payload_ref = in_flight.payload_ref.clone();
                self.metrics.payloads_replicated.inc();
                self.store_large(log, seq, &pending.record, pending.run, payload_ref);
            }
        }
        self.request_deferred();
        self.fetch_payloads();
    }

    /// Handles a failed fetch, given the ordered runs of the record's log. A trimmed record needs no payload:
    /// it is written so that later records can follow, and is then purged. Other fetches are retried.
    pub(super) fn payload_failed(&mut self, log: LogNo, seq: u64, orders: &OrderedRuns) {
        if self.catalog.trimmed_until(seq, &orders.runs, &orders.discarded_runs) > seq {
            return self.payload_completed(log, seq);
        }
        self.large.awaiting.failed(log, seq);
        self.fetch_payloads();
    }

    /// Returns whether any records of this log are waiting for their payloads.
    pub(super) fn awaits_payloads(&self, log: LogNo) -> bool {
        self.large.awaiting.has_pending(log)
    }

    /// Requests deferred records again if there is capacity for them.
    fn request_deferred(&mut self) {
        for (log, node) in std::mem::take(&mut self.large.deferred) {
            let Some(state) = self.catalog.get(log) else { continue };
            if self.large.awaiting.capacity(self.quota(node, log)) < RETRY_CAPACITY_MIN {
                self.large.deferred.insert(log, node);
                continue;
            }
            let want = LogRequest { log: Some(state.log_id.into()), from: state.accepted_end(), stop: false };
            self.replication.request(node, want);
        }
    }
}

/// Both sides.
impl Worker {
    /// Stops tracking the payloads of records that have become durable. They are looked up on disk from now
    /// on.
    pub(super) fn on_large_durable(&mut self, log: LogNo, end: u64) {
        let large = &mut self.large;
        while let Some((&at, _)) = large.in_flight.range((log, 0)..(log, end)).next() {
            if let Some(in_flight) = large.in_flight.remove(&at) {
                large.unsequenced.insert(at, in_flight.payload_ref.number);
            }
        }
    }

    /// Retries deferred records and forgets the payloads of sequenced records, which only a trim deletes.
    /// Called once a second.
    pub(super) fn maintain_large_payloads(&mut self) {
        self.request_deferred();
        let catalog = &self.catalog;
        let unsequenced = |log, seq| catalog.get(log).is_some_and(|log| seq >= log.ordered_end());
        self.large.unsequenced.retain(|&(log, seq), _| unsequenced(log, seq));
    }

    /// Cancels the fetches and deletes the chunks of records beyond the `end` of a closed log.
    pub(super) fn drop_large_beyond(&mut self, log: LogNo, end: u64) {
        self.large.awaiting.drop_from(log, end);
        let beyond = (log, end)..(log, u64::MAX);
        while let Some((&at, _)) = self.large.in_flight.range(beyond.clone()).next() {
            match self.large.in_flight.remove(&at) {
                // Delete the chunks in the batch that drops the record, because the record may be durable by
                // then.
                Some(in_flight) if in_flight.stored => self.batcher.drop_chunks(in_flight.payload_ref.number),
                Some(in_flight) => self.drop_payload(in_flight.payload_ref.number, in_flight.fetch),
                None => {}
            }
        }
        while let Some((&at, _)) = self.large.unsequenced.range(beyond.clone()).next() {
            if let Some(number) = self.large.unsequenced.remove(&at) {
                self.batcher.drop_chunks(number);
            }
        }
        self.fetch_payloads();
    }

    pub(super) fn forget_large(&mut self, log: LogNo) {
        self.large.deferred.remove(&log);
    }

    /// Deletes a payload's chunks after stopping its fetch. If the process crashes first, the next start
    /// deletes them.
    fn drop_payload(&self, number: PayloadNo, fetch: Option<Task>) {
        let storage = self.large.fetcher.storage().clone();
        self.ctx.process.spawn("store-drop-payload", async move {
            if let Some(fetch) = fetch {
                fetch.abort();
                fetch.join().await;
            }
            let mut batch = Batch::new();
            payloads::drop_pending(&mut batch, number);
            // A disk failure stops the process when another write fails.
            let _ = storage.write(batch).await;
        });
    }

    pub(super) fn locate_payload(&self, name: &LogId, seq: u64) -> Option<PayloadLocation> {
        let log = self.catalog.find_log(name)?;
        if let Some(InFlightPayload { payload_ref, durable_chunks, .. }) =
            self.large.in_flight.get(&(log, seq))
        {
            return Some(PayloadLocation::InFlight {
                log,
                payload_ref: payload_ref.clone(),
                durable_chunks: durable_chunks.subscribe(),
            });
        }
        (seq < self.catalog.log(log).durable_end()).then_some(PayloadLocation::OnDisk(log))
    }

    pub(super) fn locate_message(&self, topic: TopicId, id: u64) -> Option<Vec<IndexRun>> {
        let topic = self.catalog.topic(topic).filter(|topic| !topic.deleted)?;
        (topic.earliest()..=topic.watermark()).contains(&id).then(|| topic.runs_from(id, 1))
    }
}
