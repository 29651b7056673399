//! The primary role: appends batches from push servers to the current origin log of their bucket, and
//! sends a result at each ack level that they reach.

mod delays;
mod foreign_writes;
mod open_streams;
mod origin_logs;
mod recent_digests;
mod spans;
mod stopped;
pub(crate) mod stream;
mod survey;
mod wan_linger;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_api::{Status, status};
use trunkline_cluster::Shutdown;
use trunkline_ordering::group::OrderedRun;
use trunkline_ordering::store::{
    AppendProgress, AppendStage, AppendUpdate, ConditionalAppends, ConflictResults, LogNo, LogState,
    PendingAppends, Run, latest_writer,
};
use trunkline_ports::{NodeContext, Span};
use trunkline_replication::Topology;
use trunkline_types::limits::{DEADLINE_MAX, STRANDED_AFTER};
use trunkline_types::{Bucket, IntervalSet, Lane, MessageId, NodeId, Sequence, TopicId};
use trunkline_wire::convert::{Malformed, producer};
use trunkline_wire::internal::{
    Accepted, AppendResponse, Barrier, Conflict, Duplicate, Everywhere, Ordered, Stored, StoredBatch,
    TaggedBatch, append_result,
};

use self::delays::Delays;
use self::foreign_writes::ForeignWrites;
use self::open_streams::{OpenStreams, PushId};
use self::origin_logs::{Destination, OriginLogs};
use self::recent_digests::{Comparison, RecentDigests};
use self::spans::PushSpans;
use self::stopped::{Flow, producer_flow};
use self::survey::Surveys;
use self::wan_linger::WanLinger;
use crate::convert;
use crate::disk::log_batch::LogBatch;
use crate::disk::pairing::Origin;
use crate::error::StoreError;
use crate::layout::Layout;
use crate::mailbox::input::{AppendFrame, AppendInput};
use crate::metrics::Metrics;
use crate::rpc_context::RpcContext;
use crate::rpc_context::diverged::DivergedGroups;
use crate::state::StoreState;
use crate::write::large::LargePayloads;
use crate::write::log_ends::{self, LogEnds};

/// See [`Primary::sibling_late_until`].
const SIBLING_LATE_FOR: Duration = Duration::from_secs(1);
/// The maximum number of batches waiting for a result. Further ones are rejected.
const WAITING_MAX: usize = 1 << 18;

/// The primary's origin logs and the pushes that are waiting for results.
#[derive(Debug)]
pub(crate) struct Primary {
    ctx: NodeContext,
    shutdown: Shutdown,
    diverged: DivergedGroups,
    metrics: Metrics,
    logs: OriginLogs,
    surveys: Surveys,
    appends: BTreeMap<LogNo, PendingAppends<PushId>>,
    /// A client stream is identified by its Append stream and its flow.
    conditional: ConditionalAppends<PushId, (u64, Flow)>,
    foreign: ForeignWrites,
    recent: RecentDigests,
    streams: OpenStreams,
    waiting: usize,
    spans: PushSpans,
    delays: Delays,
    wan_linger: WanLinger,
    /// Until when `LOCAL` pushes count as waiting for their IDs, because an ID has come before the sibling's copy.
    sibling_late_until: Duration,
}

impl Primary {
    pub(crate) fn new(rpc: &RpcContext, shutdown: Shutdown, topology: &Topology) -> Self {
        let RpcContext { ctx, handle, diverged, metrics, .. } = rpc.clone();
        Self {
            wan_linger: WanLinger::new(&ctx.batching),
            sibling_late_until: Duration::ZERO,
            logs: OriginLogs::new(ctx.clone(), topology.buckets().count()),
            surveys: Surveys::new(ctx.clone(), handle, topology),
            ctx,
            shutdown,
            diverged,
            metrics,
            appends: BTreeMap::new(),
            conditional: ConditionalAppends::default(),
            foreign: ForeignWrites::default(),
            recent: RecentDigests::new(),
            streams: OpenStreams::default(),
            waiting: 0,
            spans: PushSpans::default(),
            delays: Delays::default(),
        }
    }

    pub(crate) fn on_input(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        input: AppendInput,
    ) {
        match input {
            AppendInput::Opened { stream, tx } => self.streams.open(stream, tx, self.foreign.count()),
            AppendInput::Heartbeat { stream } => self.streams.on_heartbeat(stream, store.now()),
            AppendInput::Append(frame) => {
                self.streams.on_frame(frame.stream, store.now());
                if let Some(frame) = self.surveys.admit(store, frame) {
                    self.append(store, payloads, frame);
                }
            }
            AppendInput::Surveyed(responses) => self.on_surveyed(store, payloads, &responses),
            AppendInput::ListLogEnds { request, reply } => {
                let _ = reply.send(log_ends::list(store, self.ctx.identity.incarnation, &request));
            }
            AppendInput::BeginUpload { header, reply } => {
                let admitted = self.admit(store, header.topic);
                let _ = reply.send(admitted.and_then(|()| payloads.begin_upload(header)));
            }
        }
    }

    fn on_surveyed(&mut self, store: &mut StoreState, payloads: &mut LargePayloads, responses: &[LogEnds]) {
        let prefixes = responses.iter().flat_map(|(_, ends)| ends.iter().flatten());
        for &prefix in prefixes.filter(|prefix| !store.is_remote(prefix.log.node)) {
            if store.catalog.holds(prefix.log.bucket) {
                self.logs.on_acknowledged(prefix);
            }
        }
        for frame in self.surveys.on_done(store, responses) {
            self.append(store, payloads, frame);
        }
    }

    /// Notes that the replication stream from the store `node` has opened or ended.
    pub(crate) fn on_source(&mut self, store: &StoreState, node: NodeId, is_open: bool) {
        self.surveys.on_source(store, node, is_open);
    }

    /// Keeps the records of failed pushes from the connecting follower `node`, if no other store has them (I13).
    pub(crate) fn before_follower_connects(&mut self, store: &mut StoreState, node: NodeId) {
        // A push server that has fallen silent while it waits has failed its pushes, although its stream is still open here.
        let silent_before = store.now().saturating_sub(self.ctx.process.failure_timeout());
        for push in self.appends.values().flat_map(PendingAppends::pushes) {
            self.streams.close_if_silent(push.stream, silent_before);
        }
        self.expire_pushes(store.now());
        // A sibling that has stayed connected has received the records, even if it has not acknowledged them yet.
        let is_alone = |topology: &Topology, bucket: Bucket| {
            topology.siblings(bucket).all(|sibling| sibling == node || self.surveys.is_absent(sibling))
        };
        if self.logs.withhold_failed(store, is_alone) {
            // Pushes that still wait can be among those records, and their streams must not continue behind the gap.
            self.streams.fail_all();
            self.expire_pushes(store.now());
        }
    }

    /// Ends the current logs of the buckets of which this store is no longer a replica. Their waiting pushes still get
    /// their results, for the replicas and datacenters of the new layout.
    pub(crate) fn on_layout_changed(&mut self, store: &StoreState, before: &Layout) {
        let layout = &store.layout;
        self.logs.on_layout_changed(store);
        self.surveys.on_layout_changed(store, &before.topology);
        let is_counted = |name| before.map.datacenter(name).is_some();
        if !layout.map.datacenters.iter().all(|datacenter| is_counted(&datacenter.name)) {
            self.appends.values_mut().for_each(PendingAppends::reset_everywhere);
        }
    }

    /// Returns the number of pushes that are waiting for a result. It is at least 1 while records linger, so that a
    /// shutdown does not leave them in this datacenter.
    pub(crate) fn waiting(&self) -> usize {
        (self.waiting + self.surveys.waiting()).max(self.wan_linger.due().is_some().into())
    }

    /// Returns whether the limit on waiting pushes has been reached.
    fn is_full(&self) -> bool {
        self.waiting >= WAITING_MAX
    }

    /// Returns whether a push is waiting for a record of this log below `end`.
    pub(crate) fn waits_below(&self, log: LogNo, end: Sequence) -> bool {
        self.appends.get(&log).is_some_and(|appends| appends.has_pending_below(end))
    }

    fn append(&mut self, store: &mut StoreState, payloads: &mut LargePayloads, frame: AppendFrame) {
        let AppendFrame { stream, batches, permit } = frame;
        if self.streams.has_failed(stream) {
            return;
        }
        let now = store.now();
        self.ctx.batching.record_traffic(batches.len());
        let is_awaited = now < self.sibling_late_until
            || batches.iter().any(|append| append.batch.is_none() || append.level() >= AckLevel::Ordered);
        let is_urgent = is_awaited || !store.layout.has_wan;
        // Between nearby datacenters, the longer ticks of background work would be most of a message's latency.
        if is_awaited || (is_urgent && self.ctx.batching.is_busy()) {
            store.waiting_pushes.record_own(now);
        }
        self.wan_linger.add(permit.num_permits(), is_urgent, Instant::now());
        for append in batches {
            let (push, count) = (PushId { stream, tag: append.tag }, u64::from(convert::tag_count(&append)));
            let span = self.ctx.traces.child_span(Some(&append.traceparent), "append");
            let (flow, of_producer) = (Flow::of(&append), producer_flow(&append));
            let at_overload = Flow::at_overload(&append);
            if let Err(rejection) = self.append_one(store, payloads, push, append, span.as_ref(), now) {
                if let Some(stopped) = self.streams.stopped(stream) {
                    if !stopped.record_producer(of_producer, &rejection) {
                        stopped.record(if rejection.is_lack_of_room() { at_overload } else { flow });
                    }
                    if stopped.is_full() {
                        self.streams.close(stream);
                    }
                }
                self.metrics.rejected.inc_by(count);
                let error: Status = rejection.not_stored().into();
                if let Some(span) = &span {
                    span.fail(&error);
                }
                self.streams.queue_result(
                    push,
                    0..count,
                    append_result::Kind::Rejected(status::to_message(&error)),
                );
            }
        }
        store.expedite(Origin::ThisStore, &self.ctx.batching, now);
        store.batcher.hold_permit(permit);
    }

    fn append_one(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        push: PushId,
        mut append: TaggedBatch,
        span: Option<&Span>,
        now: Duration,
    ) -> Result<(), StoreError> {
        let level = awaited_stage(&append)?;
        if level.is_some_and(|level| self.waiting >= waiting_max(level)) {
            return Err(StoreError::Overloaded("too many pushes are waiting for this ack level"));
        }
        if let Some(barrier) = append.barrier {
            return self.barrier(store, push, barrier, level, append.timeout_ms);
        }
        self.check_order(push.stream, &append)?;
        let expires_ms = expires_ms(&append);
        let flow =
            if expires_ms.is_some() { Flow::at_overload(&append) } else { Flow::of_conditional(&append) };
        let mut stored = append.batch.take().ok_or(StoreError::Invalid("batch", "is missing"))?;
        let (topic, count) = (TopicId(stored.topic_id), u64::from(stored.count));
        self.streams.check_push_stream(&store.layout, push.stream, topic.bucket(), append.push_stream)?;
        self.admit(store, topic)?;
        let is_transactional = stored.transaction().is_some();
        check_condition(&append, is_transactional)?;
        let may_conflict = append.conditional || is_transactional || expires_ms.is_some();
        if may_conflict && self.conditional.run_count() >= waiting_max(AppendStage::Ordered) {
            return Err(StoreError::Overloaded("too many pushes are waiting for their IDs"));
        }
        let destination = self.logs.destination(store, &stored, append.upload > 0, now);
        if append.conditional {
            if self.foreign.has_one_after(topic, append.foreign_writes) {
                self.streams.stop_flows(Vec::from_iter(flow.map(|flow| (push.stream, flow))));
                self.streams.queue_result(push, 0..count, conflict(latest_writer(&store.catalog, topic)));
                return Ok(());
            }
            stored.seen_below = self.prepare_conditional(store, push.stream, topic, &destination, flow)?.0;
        } else if let Some(expires_ms) = expires_ms {
            let extended_ms = extended_expiry_ms(expires_ms, &destination, append.timeout_ms);
            let now_ms = self.ctx.process.wall_clock_ms();
            let expiry = self.conditional.expiry(&store.catalog, topic, extended_ms, now_ms, flow.is_some());
            stored.seen_below = expiry.encoded().0;
        } else if !is_transactional {
            stored.seen_below = 0;
        }
        let runs = convert::batch_runs(&stored)?;
        let comparison = append.digest.map(|digest| self.recent.compare(&runs[0], digest));
        if comparison == Some(Comparison::Reuse) {
            // The producer can continue with other numbers, so its flow does not stop.
            let error = status::to_message(&status::sequence_reused());
            self.streams.queue_result(push, 0..count, append_result::Kind::Rejected(error));
            return Ok(());
        }
        let (log, first, duplicates) =
            self.append_batch(store, payloads, stored, &runs, append.upload, destination)?;
        if let Some(digest) = append.digest.filter(|_| duplicates.is_empty()) {
            self.recent.record(&runs[0], digest);
        }
        if may_conflict {
            self.conditional.add(log, first + (count - 1), runs, push, flow.map(|flow| (push.stream, flow)));
        }
        self.metrics.appended.inc_by(count);
        let Some(level) = level else {
            span.inspect(|span| span.event("accepted"));
            self.streams.queue_result(push, 0..count, append_result::Kind::Accepted(Accepted {}));
            return Ok(());
        };
        let deadline = deadline(now, append.timeout_ms);
        // Only the group knows whether a duplicate's transaction is still open.
        let hides_duplicates = is_transactional || comparison == Some(Comparison::Retry);
        let duplicates = if hides_duplicates { IntervalSet::new() } else { duplicates };
        self.wait_for(log, first..first + count, push, level, deadline, &duplicates);
        if let Some(span) = span {
            self.spans.begin(push, count, span.clone(), level, deadline);
        }
        Ok(())
    }

    /// Notes the acknowledged records that `append` must follow. Fails if it would overtake a rejected batch of its stream.
    fn check_order(&mut self, stream: u64, append: &TaggedBatch) -> Result<(), StoreError> {
        for &prefix in &append.acknowledged {
            self.logs.on_acknowledged(prefix.try_into()?);
        }
        if let Some(stopped) = self.streams.stopped(stream) {
            stopped.check(Flow::at_overload(append))?;
            stopped.check_producer(producer_flow(append))?;
        }
        Ok(())
    }

    /// Returns the `seen_below` of a conditional batch that is about to be appended. Fails if the batch could overtake an
    /// earlier one of its flow.
    fn prepare_conditional(
        &mut self,
        store: &mut StoreState,
        stream: u64,
        topic: TopicId,
        destination: &Destination,
        flow: Option<Flow>,
    ) -> Result<MessageId, StoreError> {
        let log = self.logs.log(store, destination);
        let (seen_below, stopped) = self.conditional.prepare(&store.catalog, topic, log);
        self.streams.stop_flows(stopped);
        self.streams.stopped(stream).ok_or(StoreError::SlowCaller)?.check(flow)?;
        Ok(seen_below)
    }

    /// Appends a batch with these `runs` to one of its bucket's current logs. `upload` is as in [`TaggedBatch`]. Returns the log,
    /// the first sequence, and the offsets of the known duplicates.
    fn append_batch(
        &mut self,
        store: &mut StoreState,
        payloads: &mut LargePayloads,
        stored: StoredBatch,
        runs: &[Run],
        upload: u64,
        destination: Destination,
    ) -> Result<(LogNo, Sequence, IntervalSet), StoreError> {
        let payload = (upload > 0).then(|| payloads.find_upload(upload, &stored)).transpose()?;
        // This records the batch's keys, so no check may follow it.
        let duplicates = store.catalog.producers_mut().try_append(runs)?;
        let now = store.now();
        let (log, dependencies) = self.logs.begin_append(store, destination, now);
        let stored = StoredBatch { dependencies, ..stored };
        let batch = LogBatch { first: store.catalog.log(log).accepted_end(), stored };
        store.catalog.logs_mut().accept(log, batch.first, runs, &batch.dependencies());
        if let Some(payload_ref) = payload {
            payloads.add_record(store, log, &batch, runs[0], payload_ref);
            self.metrics.payloads_uploaded.inc();
        } else {
            store.add_batch(log, &batch, runs, now);
            // The delay of a record that waits for slow ones is no sign of overload.
            if store.catalog.log(log).log_id.lane == Lane::SMALL {
                self.delays.on_appended(store, log, batch.first, now);
            }
        }
        Ok((log, batch.first, duplicates))
    }

    /// Handles a barrier. It completes when all records in the current log of its bucket and lane are
    /// sequenced, or stored if that is its `level`. It completes immediately if it names a producer that has no unsequenced records.
    fn barrier(
        &mut self,
        store: &StoreState,
        push: PushId,
        barrier: Barrier,
        level: Option<AppendStage>,
        timeout_ms: u32,
    ) -> Result<(), StoreError> {
        let bucket = Bucket(u16::try_from(barrier.bucket).map_err(|_| Malformed("barrier.bucket"))?);
        let lane = u8::try_from(barrier.lane).ok().map(Lane).filter(|lane| *lane <= Lane::WAITING);
        let log = self.logs.last(store, bucket, lane.ok_or(Malformed("barrier.lane"))?);
        let level = level.filter(|level| *level == AppendStage::Stored).unwrap_or(AppendStage::Ordered);
        if level == AppendStage::Stored {
            self.logs.enable_dependencies();
        }
        let passed_end = |log: &LogState| match level {
            AppendStage::Stored => store.stored_end(log).max(log.ordered_end()),
            AppendStage::Ordered | AppendStage::Everywhere => log.ordered_end(),
        };
        let producer_id =
            (!barrier.producer_id.is_empty()).then(|| producer(&barrier.producer_id)).transpose()?;
        let waits =
            |producer_id| store.catalog.producers().has_unsequenced(TopicId(barrier.topic_id), &producer_id);
        let log = log.filter(|_| producer_id.is_none_or(waits));
        let open = log.and_then(|log| Some((log, store.catalog.logs().get(log)?)));
        match open {
            Some(_) if self.is_full() => {
                return Err(StoreError::Overloaded("too many pushes are waiting for results"));
            }
            Some((log, state)) if passed_end(state) < state.accepted_end() => {
                let (end, deadline) = (state.accepted_end(), deadline(store.now(), timeout_ms));
                self.wait_for(log, end - 1..end, push, level, deadline, &IntervalSet::new());
            }
            _ => {
                self.streams.queue_result(push, 0..1, append_result::Kind::Ordered(Ordered { message_id: 0 }))
            }
        }
        Ok(())
    }

    /// Registers a push that waits for the records `seqs` to reach `level`.
    fn wait_for(
        &mut self,
        log: LogNo,
        seqs: Range<Sequence>,
        push: PushId,
        level: AppendStage,
        deadline: Duration,
        duplicates: &IntervalSet,
    ) {
        let appends = self.appends.entry(log).or_default();
        let before = appends.len();
        appends.push(seqs, push, level, deadline, duplicates);
        self.waiting += appends.len() - before;
    }

    /// Checks that a batch of this topic may be appended. An unknown topic is allowed, because its order
    /// event may still be on its way.
    fn admit(&self, store: &StoreState, topic: TopicId) -> Result<(), StoreError> {
        if self.shutdown.is_draining() {
            return Err(StoreError::Draining);
        }
        let bucket = topic.bucket();
        if topic.counter() == 0 || !store.layout.is_replica(bucket) || !store.catalog.holds(bucket) {
            return Err(StoreError::NotReplica);
        }
        self.diverged.check(bucket)?;
        if store.catalog.topics().is_deleted(topic.base()) {
            return Err(StoreError::TopicDeleted);
        }
        if !store.space.allows_new(store.batcher.pending_bytes()) || store.is_paused_elsewhere(bucket) {
            return Err(StoreError::DiskFull);
        }
        if self.is_full() {
            return Err(StoreError::Overloaded("too many pushes are waiting for results"));
        }
        Ok(())
    }

    /// Sends `Stored` and `Everywhere` results for the records of `log` below these ends.
    pub(crate) fn on_replica_progress(
        &mut self,
        store: &StoreState,
        log: LogNo,
        stored_end: Sequence,
        everywhere_end: Sequence,
    ) {
        let results = self.step(log, |appends, results| {
            appends.stored(stored_end, results);
            appends.everywhere(everywhere_end, results);
        });
        self.queue_results(store, log, results);
    }

    /// Notes that more of one of this store's logs is durable in another datacenter.
    pub(crate) fn on_remote_progress(&mut self, store: &StoreState, log: LogNo, is_caught_up: bool) {
        self.logs.on_remote_progress(store, log, is_caught_up);
    }

    /// Sends `Ordered`, `Duplicate` and `Conflict` results for records that have been sequenced.
    pub(crate) fn on_records_ordered(
        &mut self,
        store: &mut StoreState,
        log: LogNo,
        from: Sequence,
        runs: &[OrderedRun],
    ) {
        let ConflictResults { stopped, conflicts } =
            self.conditional.ordered(&mut store.catalog, log, from, runs);
        self.streams.stop_flows(stopped);
        if store.catalog.logs().get(log).is_none_or(|log| log.log_id.node != self.ctx.identity.node) {
            self.on_foreign_writes(store, runs.iter().filter(|run| !run.is_discarded()).map(|run| run.topic));
        }
        let results = self.step(log, |appends, results| appends.ordered(from, runs, &conflicts, results));
        if results.iter().any(|result| matches!(result.progress, AppendProgress::Stored { .. })) {
            self.sibling_late_until = store.now() + SIBLING_LATE_FOR;
        }
        self.queue_results(store, log, results);
    }

    /// Notes that records of another store may have got IDs in `topics`, and tells the push servers if one has conditional
    /// pushes.
    pub(crate) fn on_foreign_writes(&mut self, store: &StoreState, topics: impl Iterator<Item = TopicId>) {
        let before = self.foreign.count();
        for id in topics.filter(|id| !id.is_hidden()) {
            if store.catalog.topic(id).is_some_and(|topic| topic.options().has_conditional_pushes()) {
                self.foreign.add(id);
            }
        }
        if self.foreign.count() > before {
            self.streams.notify_all();
        }
    }

    /// Drops the state of a topic that has been purged.
    pub(crate) fn forget(&mut self, topic: TopicId) {
        self.foreign.forget(topic);
    }

    /// Completes the pushes of a closed log. A log closes only after every replica in every datacenter has it
    /// on disk up to its end.
    pub(crate) fn on_log_closed(&mut self, store: &StoreState, log: LogNo) {
        let results = self.step(log, |appends, results| appends.everywhere(Sequence::MAX, results));
        self.queue_results(store, log, results);
        let waiting = self.appends.remove(&log).map_or(0, |appends| appends.len());
        self.waiting -= waiting;
    }

    fn queue_results(&mut self, store: &StoreState, log: LogNo, results: Vec<AppendUpdate<PushId>>) {
        let name = store.catalog.log(log).log_id;
        for result in results {
            self.spans.on_result(&result);
            let kind = match result.progress {
                AppendProgress::Stored { seq, duplicate } => {
                    append_result::Kind::Stored(Stored { log: Some(name.into()), sequence: seq.0, duplicate })
                }
                AppendProgress::Ordered(id) => append_result::Kind::Ordered(Ordered { message_id: id.0 }),
                AppendProgress::Duplicate => append_result::Kind::Duplicate(Duplicate {}),
                AppendProgress::Conflict { writer } => conflict(writer),
                AppendProgress::Everywhere => {
                    let datacenters =
                        store.layout.map.datacenters.iter().map(|dc| dc.name.0.clone()).collect();
                    append_result::Kind::Everywhere(Everywhere { datacenters })
                }
            };
            self.streams.queue_result(result.push, result.offsets, kind);
        }
    }

    /// Notes that a follower in another datacenter has connected, which may end an outage.
    pub(crate) fn on_remote_follower(&mut self, store: &StoreState, node: NodeId) {
        self.logs.on_remote_follower(store, node);
    }

    /// Returns when [`Self::flush`] must be called even if nothing happens.
    pub(crate) fn due(&self, store: &StoreState) -> Option<Instant> {
        let measure_at = self.delays.due().map(|due| Instant::now() + due.saturating_sub(store.now()));
        measure_at.into_iter().chain(self.wan_linger.due()).min()
    }

    /// See [`WanLinger::poll`].
    pub(crate) fn poll_wan_linger(&mut self, now: Instant) -> bool {
        self.wan_linger.poll(now)
    }

    /// Measures the delays, and sends the queued results. Drops streams that are closed or too far behind.
    pub(crate) fn flush(&mut self, store: &StoreState, wan_delay: Duration) {
        self.delays.measure(store, wan_delay, self.ctx.batching.stretch(), &self.ctx.load);
        self.streams.flush(self.foreign.count());
    }

    pub(crate) fn each_second(&mut self, store: &mut StoreState) {
        self.logs.each_second(store);
        let stopped = self.conditional.drop_missed(&mut store.catalog);
        self.streams.stop_flows(stopped);
        self.expire_pushes(store.now());
        self.report_missing_datacenters(store);
    }

    /// Tells each stream which datacenters its oldest `EVERYWHERE` push waits for, so that the push's error can name them.
    fn report_missing_datacenters(&mut self, store: &StoreState) {
        let mut oldest = BTreeMap::new();
        for (&log, appends) in &self.appends {
            for (push, deadline, end) in appends.awaiting_everywhere() {
                let found = oldest.entry(push.stream).or_insert((deadline, log, end));
                if deadline < found.0 {
                    *found = (deadline, log, end);
                }
            }
        }
        let here = store.topology().local_datacenter();
        for (id, (_, log, end)) in oldest {
            let missing_datacenters = (0..store.layout.datacenters)
                .filter(|datacenter| store.catalog.log(log).datacenter_end(*datacenter, here) < end)
                .map(|datacenter| store.layout.datacenter_name(datacenter).to_owned())
                .collect();
            self.streams.try_send(id, AppendResponse { missing_datacenters, ..AppendResponse::default() });
        }
    }

    /// Drops pushes that have timed out or whose stream has closed.
    fn expire_pushes(&mut self, now: Duration) {
        self.streams.remove_closed();
        let streams = &self.streams;
        for (&log, appends) in &mut self.appends {
            if let Some(end) = appends.expire(now, |push| !streams.is_open(push.stream)) {
                self.logs.on_push_failed(log, end);
            }
        }
        self.spans.expire(now, |push| !streams.is_open(push.stream));
        self.appends.retain(|_, appends| !appends.is_empty());
        self.waiting = self.appends.values().map(PendingAppends::len).sum();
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
            self.waiting = self.waiting + appends.len() - before;
        }
        results
    }
}

fn awaited_stage(append: &TaggedBatch) -> Result<Option<AppendStage>, StoreError> {
    match AckLevel::try_from(append.level) {
        Ok(AckLevel::None) => Ok(None),
        Ok(AckLevel::Unspecified | AckLevel::Local) => Ok(Some(AppendStage::Stored)),
        Ok(AckLevel::Ordered) => Ok(Some(AppendStage::Ordered)),
        Ok(AckLevel::Everywhere) => Ok(Some(AppendStage::Everywhere)),
        Err(_) => Err(StoreError::Invalid("level", "is unknown")),
    }
}

/// Checks that a batch which the ordering group may discard has only one condition, and is not acknowledged without IDs (I4).
fn check_condition(append: &TaggedBatch, is_transactional: bool) -> Result<(), StoreError> {
    let waits_for_ids = append.level() >= AckLevel::Ordered;
    if is_transactional && (!waits_for_ids || append.conditional) {
        return Err(StoreError::Invalid(
            "batch",
            "is transactional, so it must be ORDERED and not conditional",
        ));
    }
    if append.conditional && (!waits_for_ids || append.upload > 0) {
        return Err(StoreError::Invalid("conditional", "needs at least the level ORDERED, and no upload"));
    }
    Ok(())
}

/// Returns the commit time from which the batch counts as stranded, if that can discard it. See `TaggedBatch.expires_ms`.
fn expires_ms(append: &TaggedBatch) -> Option<u64> {
    let has_other_condition = append.conditional || append.batch.as_ref()?.transaction().is_some();
    let applies = append.expires_ms > 0 && append.level() >= AckLevel::Ordered && !has_other_condition;
    applies.then_some(append.expires_ms)
}

/// Returns the expiry of a batch in its `destination`. Only the lane of small records keeps the normal one, `expires_ms`.
fn extended_expiry_ms(expires_ms: u64, destination: &Destination, timeout_ms: u32) -> u64 {
    if destination.lane == Lane::SMALL {
        return expires_ms;
    }
    expires_ms.saturating_add(time_beyond_expiry_ms(timeout_ms))
}

/// Returns how long a push with this timeout waits after its normal expiry. A large payload or a backlog can need that long.
fn time_beyond_expiry_ms(timeout_ms: u32) -> u64 {
    let beyond = Duration::from_millis(timeout_ms.into()).saturating_sub(STRANDED_AFTER);
    u64::try_from(beyond.as_millis()).expect("it is less than the timeout")
}

fn conflict(writer: Option<NodeId>) -> append_result::Kind {
    append_result::Kind::Conflict(Conflict { writer: writer.map_or(0, |node| node.0) })
}

/// Returns the number of waiting pushes at which pushes at `level` are rejected. The levels that stall when
/// other datacenters are unreachable are rejected earlier, so that their backlog leaves capacity for the lower
/// levels (I7).
fn waiting_max(level: AppendStage) -> usize {
    match level {
        AppendStage::Stored => WAITING_MAX,
        AppendStage::Ordered => WAITING_MAX / 4 * 3,
        AppendStage::Everywhere => WAITING_MAX / 2,
    }
}

/// Returns the deadline of a push. A timeout of 0 selects the maximum.
fn deadline(now: Duration, timeout_ms: u32) -> Duration {
    match timeout_ms {
        0 => now + DEADLINE_MAX,
        ms => now + Duration::from_millis(ms.into()).min(DEADLINE_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_levels_are_rejected_first() {
        let full = |waiting: usize| {
            [AppendStage::Stored, AppendStage::Ordered, AppendStage::Everywhere]
                .map(|level| waiting >= waiting_max(level))
        };
        assert_eq!(full(131_071), [false, false, false]);
        assert_eq!(full(131_072), [false, false, true]);
        assert_eq!(full(196_608), [false, true, true]);
        assert_eq!(full(262_144), [true, true, true]);
    }
}
