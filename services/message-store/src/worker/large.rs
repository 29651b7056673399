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
use trunkline_ordering::store::{Awaiting, IndexRun, Level, LogNo, Run, Share};
use trunkline_ports::process::Task;
use trunkline_ports::{Batch, Budget, Reservation};
use trunkline_types::limits::{PAYLOADS_FOLLOWED_MAX, RECORDS_AWAITING_MAX, UPLOADS_MAX};
use trunkline_types::{Bucket, Lane, LogName, NodeId, Ordinal, TopicId};
use trunkline_wire::Status;
use trunkline_wire::convert::{Malformed, producer};
use trunkline_wire::internal::{Barrier, ChunkedPayload, Ordered, Record, Want, appended};
use trunkline_wire::status::{self, reason};

use super::Worker;
use super::append::{Push, RETRY_AFTER};
use super::load::{Orders, OrdersFor};
use crate::keys::PayloadNo;
use crate::payloads::fetch::{Fetches, Wanted};
use crate::payloads::serve::PayloadAt;
use crate::payloads::upload::Announced;
use crate::payloads::{self, Kept};
use crate::recover::Undecided;

/// Deferred records are requested again once this many fit.
const ROOM_MIN: usize = RECORDS_AWAITING_MAX / 8;

/// A record that is waiting for its payload, and the store that sent it.
#[derive(Debug)]
struct Taken {
    record: Record,
    kind: Run,
    source: NodeId,
}

/// A payload whose record is not durable here yet.
#[derive(Debug)]
struct UnderWay {
    kept: Kept,
    /// The number of durable chunks.
    have: Arc<watch::Sender<u32>>,
    fetch: Option<Task>,
    /// The payload is complete and its record is being written.
    stored: bool,
}

/// An upload from a push server. `chunks` holds the checksums once all chunks are durable.
#[derive(Debug)]
struct Upload {
    announced: Announced,
    chunks: Option<Vec<u64>>,
    _slot: Reservation,
}

/// The worker's state for large payloads.
#[derive(Debug)]
pub(crate) struct Large {
    fetches: Fetches,
    /// This incarnation's lane 1 log of each bucket.
    current: BTreeMap<Bucket, LogNo>,
    uploads: BTreeMap<PayloadNo, Upload>,
    /// One slot per upload, by topic, so that the slow uploads of one topic cannot take them all.
    upload_slots: Budget,
    /// The last payload counter that this incarnation has used.
    numbers: u32,
    awaiting: Awaiting<Taken>,
    under_way: BTreeMap<(LogNo, u64), UnderWay>,
    /// The payloads of durable records that could still turn out to lie beyond their log's end.
    undecided: Undecided,
    /// Logs with records that did not fit into `awaiting`, and the source to request them from again.
    passed_over: BTreeMap<LogNo, NodeId>,
}

impl Large {
    pub(super) fn new(fetches: Fetches, undecided: Undecided) -> Self {
        Self {
            fetches,
            current: BTreeMap::new(),
            uploads: BTreeMap::new(),
            upload_slots: Budget::new(UPLOADS_MAX),
            numbers: 0,
            awaiting: Awaiting::new(PAYLOADS_FOLLOWED_MAX, RECORDS_AWAITING_MAX),
            under_way: BTreeMap::new(),
            undecided,
            passed_over: BTreeMap::new(),
        }
    }

    pub(super) fn is_current(&self, log: LogNo, bucket: Bucket) -> bool {
        self.current.get(&bucket) == Some(&log)
    }

    /// Returns a record that is waiting for its payload. It can already be sent to followers, which then wait
    /// for the payload too.
    pub(super) fn record(&self, log: LogNo, seq: u64) -> Option<&Record> {
        self.awaiting.get(log, seq).map(|taken| &taken.record)
    }
}

/// The coordinator's side.
impl Worker {
    pub(super) fn upload_begin(&mut self, announced: Announced) -> Result<PayloadNo, Status> {
        self.admit(announced.topic, None)?;
        let Some(_slot) = self.large.upload_slots.try_reserve(announced.topic.0, 1) else {
            return Err(status::overloaded("too many large payloads are being uploaded", RETRY_AFTER));
        };
        let number = self.payload_number();
        self.large.uploads.insert(number, Upload { announced, chunks: None, _slot });
        Ok(number)
    }

    pub(super) fn upload_done(&mut self, upload: PayloadNo, chunks: Vec<u64>) {
        if let Some(upload) = self.large.uploads.get_mut(&upload) {
            upload.chunks = Some(chunks);
        }
    }

    /// Deletes the upload of a closed stream, unless a record has claimed it.
    pub(super) fn upload_gone(&mut self, upload: PayloadNo) {
        if self.large.uploads.remove(&upload).is_some() {
            self.drop_payload(upload, None);
        }
    }

    fn payload_number(&mut self) -> PayloadNo {
        self.large.numbers += 1;
        PayloadNo::new(self.host.identity.boot, self.large.numbers)
    }

    /// Claims a complete upload for `record`, after checking that the record describes it.
    pub(super) fn uploaded(&mut self, upload: u64, record: &Record) -> Result<Kept, Status> {
        let what = ChunkedPayload::of_body(record.body.clone())?;
        let number = PayloadNo(upload);
        let Some(Upload { announced, chunks: Some(chunks), .. }) = self.large.uploads.get(&number) else {
            return Err(status::failed_precondition(reason::STALE, "this store has no complete upload with this number"));
        };
        let is_it = announced.topic == TopicId(record.topic_id)
            && (announced.bytes, announced.chunk_bytes) == (what.bytes, what.chunk_bytes)
            && *chunks == what.chunks;
        if !is_it {
            return Err(status::invalid("record.large", "does not match the upload"));
        }
        self.large.uploads.remove(&number);
        Ok(Kept { number, what: Arc::new(what) })
    }

    /// Returns this incarnation's lane 1 log of a bucket, opening it if necessary. Lane 1 has no overtaking
    /// logs.
    pub(super) fn current_large_log(&mut self, bucket: Bucket) -> LogNo {
        if let Some(&log) = self.large.current.get(&bucket) {
            return log;
        }
        let (node, boot) = (self.me(), self.host.identity.boot);
        let name = LogName { bucket, node, boot, lane: Lane::LARGE, ordinal: Ordinal(1) };
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, None, &mut rows);
        self.commit.rows(&self.catalog, rows);
        self.large.current.insert(bucket, log);
        log
    }

    /// Writes a record whose payload is durable, together with the row that links them.
    pub(super) fn store_large(&mut self, log: LogNo, seq: u64, record: &Record, kind: Run, kept: Kept) {
        self.commit.payload(log, seq, &kept);
        self.store(log, seq, record, kind);
        let have = Arc::new(watch::Sender::new(kept.what.count()));
        let under_way = UnderWay { kept, have, fetch: None, stored: true };
        self.large
            .under_way
            .entry((log, seq))
            .and_modify(|fetched| fetched.stored = true)
            .or_insert(under_way);
    }

    /// Handles a barrier. It completes when all records in the current log of its bucket and lane are
    /// sequenced, or immediately if it names a producer that has no unsequenced records.
    pub(super) fn barrier(&mut self, push: Push, barrier: Barrier, patience_ms: u32) -> Result<(), Status> {
        let bucket = Bucket(u16::try_from(barrier.bucket).map_err(|_| Malformed("barrier.bucket"))?);
        let log = match u8::try_from(barrier.lane).map(Lane) {
            Ok(Lane::SMALL) => self.coordinator.current(bucket),
            Ok(Lane::LARGE) => self.large.current.get(&bucket).copied(),
            _ => return Err(Malformed("barrier.lane").into()),
        };
        let of = (!barrier.producer_id.is_empty()).then(|| producer(&barrier.producer_id)).transpose()?;
        let waits = |of| self.catalog.producers().waits(TopicId(barrier.topic_id), &of);
        let log = log.filter(|_| of.is_none_or(waits));
        let open = log.and_then(|log| Some((log, self.catalog.get(log)?)));
        match open {
            Some(_) if self.coordinator.is_full() => {
                return Err(status::overloaded("too many pushes are waiting for results", RETRY_AFTER));
            }
            Some((log, known)) if known.ordered() < known.accepted() => {
                let last = known.accepted() - 1;
                self.wait_for(log, last, push, Level::Ordered, patience_ms, false);
            }
            _ => self.coordinator.answer(push, appended::What::Ordered(Ordered { message_id: 0 })),
        }
        Ok(())
    }
}

/// The follower's side.
impl Worker {
    /// Returns how many of `records` can be accepted now. For lane 1, validates their payload descriptions
    /// and applies the limit on records waiting for payloads.
    pub(crate) fn takes_large(
        &mut self,
        node: NodeId,
        log: LogNo,
        from: u64,
        records: &[Record],
    ) -> Result<usize, Malformed> {
        if self.catalog.log(log).name.lane != Lane::LARGE {
            return Ok(records.len());
        }
        for record in records {
            ChunkedPayload::of_body(record.body.clone())?;
        }
        let known =
            usize::try_from(self.catalog.log(log).accepted().saturating_sub(from)).unwrap_or(usize::MAX);
        let takes = self.large.awaiting.room(self.share(node, log)).saturating_add(known);
        if takes < records.len() {
            self.large.passed_over.insert(log, node);
        }
        Ok(takes.min(records.len()))
    }

    /// Holds back an accepted record until its payload has been fetched.
    pub(crate) fn await_payload(&mut self, source: NodeId, log: LogNo, seq: u64, record: Record, kind: Run) {
        let what = ChunkedPayload::of_body(record.body.clone()).expect("checked before it was accepted");
        let kept = Kept { number: self.payload_number(), what: Arc::new(what) };
        let have = Arc::new(watch::Sender::new(0));
        let under_way = UnderWay { kept, have, fetch: None, stored: false };
        self.large.under_way.insert((log, seq), under_way);
        let share = self.share(source, log);
        self.large.awaiting.push(log, seq, Taken { record, kind, source }, share);
        self.grown.insert(log);
        self.fetch_payloads();
    }

    /// Returns the quota that a waiting record counts against: its origin's, or `None` if this store is
    /// copying a closed log.
    fn share(&self, source: NodeId, log: LogNo) -> Share {
        (source != self.me()).then(|| self.catalog.log(log).name.node)
    }

    /// Starts as many pending fetches as the limits allow.
    fn fetch_payloads(&mut self) {
        while let Some((log, seq)) = self.large.awaiting.next_fetch() {
            let name = self.catalog.log(log).name;
            let source = self.large.awaiting.get(log, seq).and_then(|taken| self.layout.peer(taken.source));
            let mut sources: Vec<Arc<str>> = source.iter().map(|peer| peer.address.clone()).collect();
            let others = self.addresses(&name);
            sources.extend(
                others.into_iter().filter(|other| source.is_none_or(|first| first.address != *other)),
            );
            let Some(under_way) = self.large.under_way.get_mut(&(log, seq)) else { continue };
            let (kept, have) = (under_way.kept.clone(), under_way.have.clone());
            let wanted = Wanted { name, at: (log, seq), kept, have, sources };
            let fetch = self.large.fetches.clone().run(wanted);
            under_way.fetch = Some(self.host.process.spawn("store-payload", fetch));
        }
    }

    pub(super) fn payload_fetched(&mut self, log: LogNo, seq: u64, complete: bool) {
        if complete {
            self.payload_completed(log, seq);
        } else {
            // The message may have been trimmed, so check the index.
            self.loads.orders(log, seq, OrdersFor::Payload { seq });
        }
    }

    fn payload_completed(&mut self, log: LogNo, seq: u64) {
        for (seq, taken) in self.large.awaiting.completed(log, seq) {
            if let Some(under_way) = self.large.under_way.get(&(log, seq)) {
                let kept = under_way.kept.clone();
                self.metrics.payloads_followed.inc();
                self.store_large(log, seq, &taken.record, taken.kind, kept);
            }
        }
        self.ask_for_passed_over();
        self.fetch_payloads();
    }

    /// Handles a failed fetch, given the ordered runs of the record's log. A trimmed record needs no payload:
    /// it is written so that later records can follow, and is then purged. Other fetches are retried.
    pub(super) fn payload_failed(&mut self, log: LogNo, seq: u64, orders: &Orders) {
        if self.catalog.gone_until(seq, &orders.runs, &orders.voids) > seq {
            return self.payload_completed(log, seq);
        }
        self.large.awaiting.failed(log, seq);
        self.fetch_payloads();
    }

    /// Returns whether any records of this log are waiting for their payloads.
    pub(super) fn awaits_payloads(&self, log: LogNo) -> bool {
        self.large.awaiting.has(log)
    }

    /// Requests deferred records again if there is capacity for them.
    fn ask_for_passed_over(&mut self) {
        for (log, node) in std::mem::take(&mut self.large.passed_over) {
            let Some(known) = self.catalog.get(log) else { continue };
            if self.large.awaiting.room(self.share(node, log)) < ROOM_MIN {
                self.large.passed_over.insert(log, node);
                continue;
            }
            let want = Want { log: Some(known.name.into()), from: known.accepted(), stop: false };
            self.following.want(node, want);
        }
    }
}

/// Both sides.
impl Worker {
    /// Stops tracking the payloads of records that have become durable. They are looked up on disk from now
    /// on.
    pub(super) fn large_durable(&mut self, log: LogNo, end: u64) {
        let large = &mut self.large;
        while let Some((&at, _)) = large.under_way.range((log, 0)..(log, end)).next() {
            if let Some(under_way) = large.under_way.remove(&at) {
                large.undecided.insert(at, under_way.kept.number);
            }
        }
    }

    /// Retries deferred records and forgets the payloads of sequenced records, which only a trim deletes.
    /// Called once a second.
    pub(super) fn large_second(&mut self) {
        self.ask_for_passed_over();
        let catalog = &self.catalog;
        let undecided = |log, seq| catalog.get(log).is_some_and(|log| seq >= log.ordered());
        self.large.undecided.retain(|&(log, seq), _| undecided(log, seq));
    }

    /// Cancels the fetches and deletes the chunks of records beyond the `end` of a closed log.
    pub(super) fn drop_large_beyond(&mut self, log: LogNo, end: u64) {
        self.large.awaiting.drop_from(log, end);
        let beyond = (log, end)..(log, u64::MAX);
        while let Some((&at, _)) = self.large.under_way.range(beyond.clone()).next() {
            match self.large.under_way.remove(&at) {
                // Delete the chunks in the batch that drops the record, because the record may be durable by
                // then.
                Some(under_way) if under_way.stored => self.commit.drop_chunks(under_way.kept.number),
                Some(under_way) => self.drop_payload(under_way.kept.number, under_way.fetch),
                None => {}
            }
        }
        while let Some((&at, _)) = self.large.undecided.range(beyond.clone()).next() {
            if let Some(number) = self.large.undecided.remove(&at) {
                self.commit.drop_chunks(number);
            }
        }
        self.fetch_payloads();
    }

    pub(super) fn forget_large(&mut self, log: LogNo) {
        self.large.passed_over.remove(&log);
    }

    /// Deletes a payload's chunks after stopping its fetch. If the process crashes first, the next start
    /// deletes them.
    fn drop_payload(&self, number: PayloadNo, fetch: Option<Task>) {
        let storage = self.large.fetches.storage().clone();
        self.host.process.spawn("store-drop-payload", async move {
            if let Some(fetch) = fetch {
                fetch.abort();
                fetch.ended().await;
            }
            let mut batch = Batch::new();
            payloads::drop_begun(&mut batch, number);
            // A disk failure stops the process when another write fails.
            let _ = storage.write(batch).await;
        });
    }

    pub(super) fn locate_payload(&self, name: &LogName, seq: u64) -> Option<PayloadAt> {
        let log = self.catalog.find_log(name)?;
        if let Some(UnderWay { kept, have, .. }) = self.large.under_way.get(&(log, seq)) {
            return Some(PayloadAt::UnderWay { log, kept: kept.clone(), have: have.subscribe() });
        }
        (seq < self.catalog.log(log).durable()).then_some(PayloadAt::OnDisk(log))
    }

    pub(super) fn locate_message(&self, topic: TopicId, id: u64) -> Option<Vec<IndexRun>> {
        let topic = self.catalog.topic(topic).filter(|topic| !topic.deleted)?;
        (topic.earliest()..=topic.watermark()).contains(&id).then(|| topic.runs_from(id, 1))
    }
}
