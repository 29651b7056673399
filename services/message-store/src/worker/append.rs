//! The coordinator role: appends records from push servers to the current origin log of their bucket, and
//! sends a result at each ack level that they reach.

mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{AppendStage, AppendUpdate, LogNo, LogRollover, PendingAppends, Run};
use trunkline_ports::Span;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_types::{Bucket, Lane, LogId, Ordinal, ProducerSeq, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    Accepted, AppendRecord, AppendResponse, AppendResult, Duplicate, Everywhere, Ordered, Record, Stored,
    append_result,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::v1::AckLevel;

use super::Worker;
use crate::convert;
use crate::stream_queue::StreamTx;
use spans::PushSpans;

/// The maximum number of pushes waiting for a result. Further pushes are rejected.
const WAITING_MAX: usize = 1 << 18;
/// The maximum number of unsent results per stream. A stream that exceeds it is closed.
const UNSENT_RESULTS_MAX: usize = 1 << 17;
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Identifies a push by its stream ID and its tag in that stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PushId {
    stream: u64,
    tag: u64,
}

#[derive(Debug)]
struct AppendStream {
    tx: StreamTx<AppendResponse>,
    results: Vec<AppendResult>,
}

/// The coordinator's origin logs and the pushes that are waiting for results.
#[derive(Debug)]
pub(crate) struct Coordinator {
    /// This incarnation's current lane 0 log of each bucket.
    current: Vec<Option<LogNo>>,
    /// Decides, for each bucket, when to start an overtaking log.
    rollovers: Vec<LogRollover>,
    appends: BTreeMap<LogNo, PendingAppends<PushId>>,
    streams: BTreeMap<u64, AppendStream>,
    /// Streams that have unsent results.
    streams_with_results: BTreeSet<u64>,
    waiting: usize,
    spans: PushSpans,
}

impl Coordinator {
    pub(crate) fn new(buckets: usize) -> Self {
        Self {
            current: vec![None; buckets],
            rollovers: vec![LogRollover::default(); buckets],
            appends: BTreeMap::new(),
            streams: BTreeMap::new(),
            streams_with_results: BTreeSet::new(),
            waiting: 0,
            spans: PushSpans::default(),
        }
    }

    pub(crate) fn resize(&mut self, buckets: usize) {
        self.current.resize(buckets, None);
        self.rollovers.resize(buckets, LogRollover::default());
    }

    /// Returns the number of pushes that are waiting for a result.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns whether the limit on waiting pushes has been reached.
    pub(super) fn is_full(&self) -> bool {
        self.waiting >= WAITING_MAX
    }

    /// Returns whether pushes at `level` must be rejected. The levels that stall when other datacenters are
    /// unreachable are rejected earlier, so that their backlog leaves capacity for the lower levels (I7).
    fn is_full_for(&self, level: AppendStage) -> bool {
        self.waiting
            >= match level {
                AppendStage::Stored => WAITING_MAX,
                AppendStage::Ordered => WAITING_MAX / 4 * 3,
                AppendStage::Everywhere => WAITING_MAX / 2,
            }
    }

    /// Returns this incarnation's current lane 0 log of `bucket`.
    pub(super) fn current(&self, bucket: Bucket) -> Option<LogNo> {
        self.current.get(usize::from(bucket.0)).copied().flatten()
    }

    pub(crate) fn is_current(&self, log: LogNo, bucket: Bucket) -> bool {
        self.current(bucket) == Some(log)
    }

    /// Returns whether a push is waiting for a record of this log below `end`.
    pub(crate) fn waits_below(&self, log: LogNo, end: u64) -> bool {
        self.appends.get(&log).is_some_and(|appends| appends.has_pending_below(end))
    }

    pub(super) fn queue_result(&mut self, push: PushId, kind: append_result::Kind) {
        if let Some(stream) = self.streams.get_mut(&push.stream) {
            stream.results.push(AppendResult { tag: push.tag, kind: Some(kind) });
            self.streams_with_results.insert(push.stream);
        }
    }

    /// Applies `step` to the pushes waiting for one log, and returns the results that it produces.
    fn step(
        &mut self,
        log: LogNo,
        step: impl FnOnce(&mut PendingAppends<PushId>, &mut Vec<AppendUpdate<PushId>>),
    ) -> Vec<AppendUpdate<PushId>> {
        let mut results = Vec::new();
        if let Some(appends) = self.appends.get_mut(&log) {
            let before = appends.len();
            step(appends, &mut results);
            self.waiting -= before - appends.len();
        }
        results
    }
}

impl Worker {
    pub(super) fn on_append_opened(&mut self, stream: u64, tx: StreamTx<AppendResponse>) {
        self.coordinator.streams.insert(stream, AppendStream { tx, results: Vec::new() });
    }

    pub(super) fn append(&mut self, stream: u64, records: Vec<AppendRecord>, permit: OwnedSemaphorePermit) {
        for record in records {
            let push = PushId { stream, tag: record.tag };
            let span = self.ctx.traces.child_span(Some(&record.traceparent), "append");
            if let Err(rejection) = self.append_one(push, record, span.as_ref()) {
                self.metrics.rejected.inc();
                span.inspect(|span| span.attribute("refused", rejection.message().to_owned()));
                let rejection =
                    append_result::Kind::Rejected(status::to_message(&status::not_stored(&rejection)));
                self.coordinator.queue_result(push, rejection);
            }
        }
        self.batcher.hold_permit(permit);
    }

    fn append_one(&mut self, push: PushId, append: AppendRecord, span: Option<&Span>) -> Result<(), Status> {
        let level = match AckLevel::try_from(append.level) {
            Ok(AckLevel::None) => None,
            Ok(AckLevel::Unspecified | AckLevel::Local) => Some(AppendStage::Stored),
            Ok(AckLevel::Ordered) => Some(AppendStage::Ordered),
            Ok(AckLevel::Everywhere) => Some(AppendStage::Everywhere),
            Err(_) => return Err(status::invalid("level", "is unknown")),
        };
        if level.is_some_and(|level| self.coordinator.is_full_for(level)) {
            return Err(status::overloaded("too many pushes are waiting for this ack level", RETRY_AFTER));
        }
        if let Some(barrier) = append.barrier {
            return self.barrier(push, barrier, append.timeout_ms);
        }
        let record = append.record.ok_or_else(|| status::invalid("record", "is missing"))?;
        let run = convert::record_run(&record)?;
        self.admit(run.topic, run.producer_seq)?;
        let (log, seq) = match append.upload {
            0 => self.append_small(&record, run),
            upload => self.append_large(&record, run, upload)?,
        };
        let duplicate =
            run.producer_seq.is_some_and(|key| self.catalog.producers_mut().record_appended(run.topic, &key));
        self.metrics.appended.inc();
        match level {
            None => {
                span.inspect(|span| span.event("accepted"));
                self.coordinator.queue_result(push, append_result::Kind::Accepted(Accepted {}));
            }
            Some(level) => {
                let deadline = self.wait_for(log, seq, push, level, append.timeout_ms, duplicate);
                if let Some(span) = span {
                    self.coordinator.spans.begin(push, span.clone(), level, deadline);
                }
            }
        }
        Ok(())
    }

    fn append_small(&mut self, record: &Record, run: Run) -> (LogNo, u64) {
        let (now, bucket) = (self.now(), run.topic.bucket());
        let log = self.current_log(bucket, now);
        let seq = self.catalog.log(log).accepted_end();
        self.catalog.accept(log, seq, &[run]);
        self.store_record(log, seq, record, run);
        if self.layout.datacenters > 1 {
            self.coordinator.rollovers[usize::from(bucket.0)].appended(now);
        }
        (log, seq)
    }

    fn append_large(&mut self, record: &Record, run: Run, upload: u64) -> Result<(LogNo, u64), Status> {
        let payload_ref = self.claim_upload(upload, record)?;
        let log = self.current_large_log(run.topic.bucket());
        let seq = self.catalog.log(log).accepted_end();
        self.catalog.accept(log, seq, &[run]);
        self.store_large(log, seq, record, run, payload_ref);
        self.metrics.payloads_uploaded.inc();
        Ok((log, seq))
    }

    /// Registers a push that waits for a record to reach `level`. Returns the push's deadline.
    pub(super) fn wait_for(
        &mut self,
        log: LogNo,
        seq: u64,
        push: PushId,
        level: AppendStage,
        timeout_ms: u32,
        duplicate: bool,
    ) -> Duration {
        let timeout = match timeout_ms {
            0 => DEADLINE_MAX,
            ms => Duration::from_millis(ms.into()).min(DEADLINE_MAX),
        };
        let deadline = self.now() + timeout;
        self.coordinator.appends.entry(log).or_default().push(seq, push, level, deadline, duplicate);
        self.coordinator.waiting += 1;
        deadline
    }

    /// Checks that a record of this topic may be appended. An unknown topic is allowed, because its order
    /// event may still be on its way.
    pub(super) fn admit(&self, topic: TopicId, producer_seq: Option<ProducerSeq>) -> Result<(), Status> {
        if self.shutdown.is_draining() {
            return Err(status::unavailable(reason::DRAINING, "the store is draining"));
        }
        if topic.counter() == 0 || !self.catalog.is_replica_of(topic.bucket()) {
            return Err(status::failed_precondition(
                reason::STALE,
                "this store is not a replica of the topic's bucket",
            ));
        }
        self.diverged.check(topic.bucket())?;
        if self.catalog.is_deleted(topic) {
            return Err(status::not_found("the topic was deleted"));
        }
        if self.coordinator.is_full() {
            return Err(status::overloaded("too many pushes are waiting for results", RETRY_AFTER));
        }
        let within_limits = producer_seq.map_or(Ok(()), |key| self.catalog.producers().check(topic, &key));
        within_limits.map_err(|error| status::producer_limit(error.to_string()))
    }

    /// Adds an accepted record to the cache and to the next write.
    pub(super) fn store_record(&mut self, log: LogNo, seq: u64, record: &Record, run: Run) {
        let name = self.catalog.log(log).log_id;
        let value = self.recent.push(log, seq, record, self.now());
        self.batcher.add_record(log, seq, value, run, self.layout.is_local(name.node));
        self.grown.insert(log);
    }

    /// Returns the bucket's current lane 0 log. Opens a new one if there is none or an overtaking log is due.
    fn current_log(&mut self, bucket: Bucket, now: Duration) -> LogNo {
        let index = usize::from(bucket.0);
        let current = self.coordinator.current[index];
        let overtaking = self.coordinator.rollovers[index].take_due(now);
        let predecessor = match current {
            Some(log) if !overtaking => return log,
            Some(log) => {
                let (ordinal, end) =
                    (self.catalog.log(log).log_id.ordinal.0, self.catalog.log(log).accepted_end());
                Some(Predecessor { ordinal, end, overtaking })
            }
            None => None,
        };
        let ordinal = Ordinal(predecessor.map_or(1, |before| before.ordinal + 1));
        let (node, incarnation) = (self.me(), self.ctx.identity.incarnation);
        let name = LogId { bucket, node, incarnation, lane: Lane(0), ordinal };
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, predecessor, &mut rows);
        self.batcher.add_rows(&self.catalog, rows);
        self.coordinator.current[index] = Some(log);
        if predecessor.is_some() {
            tracing::info!(log = %name, "an outage has ended: fresh messages overtake the backlog");
        }
        log
    }

    /// Sends `Stored` and `Everywhere` results after more of a log has become durable, here or on another
    /// store.
    pub(super) fn on_replica_progress(&mut self, log: LogNo) {
        let state = self.catalog.log(log);
        let stored = state.stored_end(self.layout.is_only_replica(state.log_id.bucket));
        let everywhere = state.everywhere_end(self.layout.local_datacenter, self.layout.datacenters);
        let results = self.coordinator.step(log, |appends, results| {
            appends.stored(stored, results);
            appends.everywhere(everywhere, results);
        });
        self.queue_results(log, results);
    }

    /// Sends `Ordered` and `Duplicate` results for records that have been sequenced.
    pub(crate) fn on_records_ordered(&mut self, log: LogNo, from: u64, runs: &[OrderedRun]) {
        let results = self.coordinator.step(log, |appends, results| appends.ordered(from, runs, results));
        self.queue_results(log, results);
    }

    /// Completes the pushes of a closed log. A log closes only after every replica in every datacenter has it
    /// on disk up to its end.
    pub(super) fn on_log_closed(&mut self, log: LogNo) {
        let results = self.coordinator.step(log, |appends, results| appends.everywhere(u64::MAX, results));
        self.queue_results(log, results);
        let waiting = self.coordinator.appends.remove(&log).map_or(0, |appends| appends.len());
        self.coordinator.waiting -= waiting;
    }

    fn queue_results(&mut self, log: LogNo, results: Vec<AppendUpdate<PushId>>) {
        let name = self.catalog.log(log).log_id;
        for result in results {
            self.coordinator.spans.on_result(&result);
            match result {
                AppendUpdate::Stored { push, seq, duplicate } => {
                    let stored = Stored { log: Some(name.into()), sequence: seq, duplicate };
                    self.coordinator.queue_result(push, append_result::Kind::Stored(stored));
                }
                AppendUpdate::Ordered { push, id } => {
                    self.coordinator
                        .queue_result(push, append_result::Kind::Ordered(Ordered { message_id: id }));
                }
                AppendUpdate::Duplicate { push } => {
                    self.coordinator.queue_result(push, append_result::Kind::Duplicate(Duplicate {}));
                }
                AppendUpdate::Everywhere { push } => {
                    let datacenters =
                        self.layout.map.active_datacenters().map(|dc| dc.name.0.clone()).collect();
                    self.coordinator
                        .queue_result(push, append_result::Kind::Everywhere(Everywhere { datacenters }));
                }
            }
        }
    }

    /// Returns whether this incarnation still appends to `log`.
    pub(super) fn is_current(&self, log: LogNo, bucket: Bucket) -> bool {
        self.coordinator.is_current(log, bucket) || self.large.is_current(log, bucket)
    }

    /// Notes that more of one of this incarnation's logs is durable in another datacenter.
    pub(super) fn on_remote_progress(&mut self, log: LogNo) {
        let state = self.catalog.log(log);
        let bucket = state.log_id.bucket;
        if self.coordinator.is_current(log, bucket) {
            let is_caught_up = state.remote_end(self.layout.local_datacenter) >= state.accepted_end();
            let now = self.now();
            self.coordinator.rollovers[usize::from(bucket.0)].progressed(now, is_caught_up);
        }
    }

    /// Notes that a follower in another datacenter has connected, which may end an outage.
    pub(super) fn on_remote_contact(&mut self, node: trunkline_types::NodeId) {
        let now = self.now();
        for (bucket, rollover) in (0u16..).zip(self.coordinator.rollovers.iter_mut()) {
            if self.layout.is_replica(node, Bucket(bucket)) {
                rollover.follower_connected(now);
            }
        }
    }

    /// Sends the queued results. Drops streams that are closed or too far behind.
    pub(super) fn flush_results(&mut self) {
        let coordinator = &mut self.coordinator;
        let streams = &mut coordinator.streams;
        coordinator.streams_with_results.retain(|id| {
            let Some(stream) = streams.get_mut(id) else { return false };
            if stream.tx.is_closed() || stream.results.len() > UNSENT_RESULTS_MAX {
                streams.remove(id);
                return false;
            }
            if !stream.tx.has_capacity() {
                return true;
            }
            let results = std::mem::take(&mut stream.results);
            stream.tx.send(AppendResponse { hello: None, results });
            false
        });
    }

    /// Drops pushes that have timed out or whose stream has closed.
    pub(super) fn expire_appends(&mut self) {
        let now = self.now();
        self.coordinator.streams.retain(|_, stream| !stream.tx.is_closed());
        let streams = &self.coordinator.streams;
        for appends in self.coordinator.appends.values_mut() {
            appends.expire(now, |push| !streams.contains_key(&push.stream));
        }
        self.coordinator.spans.expire(now, |push| !streams.contains_key(&push.stream));
        self.coordinator.appends.retain(|_, appends| !appends.is_empty());
        self.coordinator.waiting = self.coordinator.appends.values().map(PendingAppends::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_levels_are_rejected_first() {
        let full = |waiting| {
            let coordinator = Coordinator { waiting, ..Coordinator::new(1) };
            [AppendStage::Stored, AppendStage::Ordered, AppendStage::Everywhere]
                .map(|level| coordinator.is_full_for(level))
        };
        assert_eq!(full(131_071), [false, false, false]);
        assert_eq!(full(131_072), [false, false, true]);
        assert_eq!(full(196_608), [false, true, true]);
        assert_eq!(full(262_144), [true, true, true]);
    }
}
