//! The coordinator role: appends records from push servers to the current origin log of their bucket, and
//! sends a result at each ack level that they reach.

mod recorded;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{Answer, Appends, Level, LogNo, Run, Succession};
use trunkline_ports::Span;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_types::{Bucket, Lane, LogName, Ordinal, Produced, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::{
    Accepted, AppendRecord, AppendResponse, Appended, Duplicate, Everywhere, Ordered, Record, Stored,
    appended,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::v1::AckLevel;

use super::Worker;
use crate::convert;
use crate::outlet::Outlet;
use recorded::Recorded;

/// The maximum number of pushes waiting for a result. Further pushes are rejected.
const WAITING_MAX: usize = 1 << 18;
/// The maximum number of unsent results per stream. A stream that exceeds it is closed.
const ANSWERS_MAX: usize = 1 << 17;
pub(super) const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Identifies a push by its stream ID and its tag in that stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Push {
    stream: u64,
    tag: u64,
}

#[derive(Debug)]
struct AppendStream {
    outlet: Outlet<AppendResponse>,
    answers: Vec<Appended>,
}

/// The coordinator's origin logs and the pushes that are waiting for results.
#[derive(Debug)]
pub(crate) struct Coordinator {
    /// This incarnation's current lane 0 log of each bucket.
    current: Vec<Option<LogNo>>,
    /// Decides, for each bucket, when to start an overtaking log.
    successions: Vec<Succession>,
    appends: BTreeMap<LogNo, Appends<Push>>,
    streams: BTreeMap<u64, AppendStream>,
    /// Streams that have unsent results.
    answering: BTreeSet<u64>,
    waiting: usize,
    recorded: Recorded,
}

impl Coordinator {
    pub(crate) fn new(buckets: usize) -> Self {
        Self {
            current: vec![None; buckets],
            successions: vec![Succession::default(); buckets],
            appends: BTreeMap::new(),
            streams: BTreeMap::new(),
            answering: BTreeSet::new(),
            waiting: 0,
            recorded: Recorded::default(),
        }
    }

    pub(crate) fn resize(&mut self, buckets: usize) {
        self.current.resize(buckets, None);
        self.successions.resize(buckets, Succession::default());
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
    fn is_full_for(&self, level: Level) -> bool {
        self.waiting
            >= match level {
                Level::Stored => WAITING_MAX,
                Level::Ordered => WAITING_MAX / 4 * 3,
                Level::Everywhere => WAITING_MAX / 2,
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
        self.appends.get(&log).is_some_and(|appends| appends.waits_below(end))
    }

    pub(super) fn answer(&mut self, push: Push, what: appended::What) {
        if let Some(stream) = self.streams.get_mut(&push.stream) {
            stream.answers.push(Appended { tag: push.tag, what: Some(what) });
            self.answering.insert(push.stream);
        }
    }

    /// Applies `step` to the pushes waiting for one log, and returns the results that it produces.
    fn step(
        &mut self,
        log: LogNo,
        step: impl FnOnce(&mut Appends<Push>, &mut Vec<Answer<Push>>),
    ) -> Vec<Answer<Push>> {
        let mut answers = Vec::new();
        if let Some(appends) = self.appends.get_mut(&log) {
            let before = appends.len();
            step(appends, &mut answers);
            self.waiting -= before - appends.len();
        }
        answers
    }
}

impl Worker {
    pub(super) fn append_up(&mut self, stream: u64, outlet: Outlet<AppendResponse>) {
        self.coordinator.streams.insert(stream, AppendStream { outlet, answers: Vec::new() });
    }

    pub(super) fn append(&mut self, stream: u64, records: Vec<AppendRecord>, permit: OwnedSemaphorePermit) {
        for record in records {
            let push = Push { stream, tag: record.tag };
            let span = self.host.traces.under(Some(&record.traceparent), "append");
            if let Err(refused) = self.append_one(push, record, span.as_ref()) {
                self.metrics.refused.inc();
                span.inspect(|span| span.attribute("refused", refused.message().to_owned()));
                let refused = appended::What::Refused(status::to_message(&status::not_stored(&refused)));
                self.coordinator.answer(push, refused);
            }
        }
        self.commit.hold(permit);
    }

    fn append_one(&mut self, push: Push, append: AppendRecord, span: Option<&Span>) -> Result<(), Status> {
        let level = match AckLevel::try_from(append.level) {
            Ok(AckLevel::None) => None,
            Ok(AckLevel::Unspecified | AckLevel::Local) => Some(Level::Stored),
            Ok(AckLevel::Ordered) => Some(Level::Ordered),
            Ok(AckLevel::Everywhere) => Some(Level::Everywhere),
            Err(_) => return Err(status::invalid("level", "is unknown")),
        };
        if level.is_some_and(|level| self.coordinator.is_full_for(level)) {
            return Err(status::overloaded("too many pushes are waiting for this ack level", RETRY_AFTER));
        }
        if let Some(barrier) = append.barrier {
            return self.barrier(push, barrier, append.patience_ms);
        }
        let record = append.record.ok_or_else(|| status::invalid("record", "is missing"))?;
        let kind = convert::kind(&record)?;
        self.admit(kind.topic, kind.produced)?;
        let (log, seq) = match append.upload {
            0 => self.append_small(&record, kind),
            upload => self.append_large(&record, kind, upload)?,
        };
        let duplicate =
            kind.produced.is_some_and(|of| self.catalog.producers_mut().appended(kind.topic, &of));
        self.metrics.appended.inc();
        match level {
            None => {
                span.inspect(|span| span.event("accepted"));
                self.coordinator.answer(push, appended::What::Accepted(Accepted {}));
            }
            Some(level) => {
                let until = self.wait_for(log, seq, push, level, append.patience_ms, duplicate);
                if let Some(span) = span {
                    self.coordinator.recorded.begin(push, span.clone(), level, until);
                }
            }
        }
        Ok(())
    }

    fn append_small(&mut self, record: &Record, kind: Run) -> (LogNo, u64) {
        let (now, bucket) = (self.now(), kind.topic.bucket());
        let log = self.current_log(bucket, now);
        let seq = self.catalog.log(log).accepted();
        self.catalog.accept(log, seq, &[kind]);
        self.store(log, seq, record, kind);
        if self.layout.datacenters > 1 {
            self.coordinator.successions[usize::from(bucket.0)].appended(now);
        }
        (log, seq)
    }

    fn append_large(&mut self, record: &Record, kind: Run, upload: u64) -> Result<(LogNo, u64), Status> {
        let kept = self.uploaded(upload, record)?;
        let log = self.current_large_log(kind.topic.bucket());
        let seq = self.catalog.log(log).accepted();
        self.catalog.accept(log, seq, &[kind]);
        self.store_large(log, seq, record, kind, kept);
        self.metrics.payloads_taken.inc();
        Ok((log, seq))
    }

    /// Registers a push that waits for a record to reach `level`. Returns the push's deadline.
    pub(super) fn wait_for(
        &mut self,
        log: LogNo,
        seq: u64,
        push: Push,
        level: Level,
        patience_ms: u32,
        duplicate: bool,
    ) -> Duration {
        let patience = match patience_ms {
            0 => DEADLINE_MAX,
            ms => Duration::from_millis(ms.into()).min(DEADLINE_MAX),
        };
        let until = self.now() + patience;
        self.coordinator.appends.entry(log).or_default().push(seq, push, level, until, duplicate);
        self.coordinator.waiting += 1;
        until
    }

    /// Checks that a record of this topic may be appended. An unknown topic is allowed, because its order
    /// event may still be on its way.
    pub(super) fn admit(&self, topic: TopicId, produced: Option<Produced>) -> Result<(), Status> {
        if self.shutdown.is_draining() {
            return Err(status::unavailable(reason::DRAINING, "the store is draining"));
        }
        if topic.counter() == 0 || !self.catalog.holds(topic.bucket()) {
            return Err(status::failed_precondition(reason::STALE, "this store is not a replica of the topic's bucket"));
        }
        self.diverged.check(topic.bucket())?;
        if self.catalog.is_deleted(topic) {
            return Err(status::not_found("the topic was deleted"));
        }
        if self.coordinator.is_full() {
            return Err(status::overloaded("too many pushes are waiting for results", RETRY_AFTER));
        }
        let fits = produced.map_or(Ok(()), |of| self.catalog.producers().check(topic, &of));
        fits.map_err(|unfit| status::producer_limit(unfit.to_string()))
    }

    /// Adds an accepted record to the cache and to the next write.
    pub(super) fn store(&mut self, log: LogNo, seq: u64, record: &Record, kind: Run) {
        let name = self.catalog.log(log).name;
        let value = self.recent.push(log, seq, record, self.now());
        self.commit.record(log, seq, value, kind, self.layout.is_near(name.node));
        self.grown.insert(log);
    }

    /// Returns the bucket's current lane 0 log. Opens a new one if there is none or an overtaking log is due.
    fn current_log(&mut self, bucket: Bucket, now: Duration) -> LogNo {
        let at = usize::from(bucket.0);
        let current = self.coordinator.current[at];
        let overtaking = self.coordinator.successions[at].take_due(now);
        let predecessor = match current {
            Some(log) if !overtaking => return log,
            Some(log) => {
                let (ordinal, end) = (self.catalog.log(log).name.ordinal.0, self.catalog.log(log).accepted());
                Some(Predecessor { ordinal, end, overtaking })
            }
            None => None,
        };
        let ordinal = Ordinal(predecessor.map_or(1, |before| before.ordinal + 1));
        let (node, boot) = (self.me(), self.host.identity.boot);
        let name = LogName { bucket, node, boot, lane: Lane(0), ordinal };
        let mut rows = Vec::new();
        let log = self.catalog.open_log(name, predecessor, &mut rows);
        self.commit.rows(&self.catalog, rows);
        self.coordinator.current[at] = Some(log);
        if predecessor.is_some() {
            tracing::info!(log = %name, "an outage has ended: fresh messages overtake the backlog");
        }
        log
    }

    /// Sends `Stored` and `Everywhere` results after more of a log has become durable, here or on another
    /// store.
    pub(super) fn own_log_moved(&mut self, log: LogNo) {
        let known = self.catalog.log(log);
        let stored = known.stored_end(self.layout.is_alone(known.name.bucket));
        let everywhere = known.everywhere_end(self.layout.here, self.layout.datacenters);
        let answers = self.coordinator.step(log, |appends, answers| {
            appends.stored(stored, answers);
            appends.everywhere(everywhere, answers);
        });
        self.answer(log, answers);
    }

    /// Sends `Ordered` and `Duplicate` results for records that have been sequenced.
    pub(crate) fn own_log_ordered(&mut self, log: LogNo, from: u64, runs: &[OrderedRun]) {
        let answers = self.coordinator.step(log, |appends, answers| appends.ordered(from, runs, answers));
        self.answer(log, answers);
    }

    /// Completes the pushes of a closed log. A log closes only after every replica in every datacenter has it
    /// on disk up to its end.
    pub(super) fn own_log_closed(&mut self, log: LogNo) {
        let answers = self.coordinator.step(log, |appends, answers| appends.everywhere(u64::MAX, answers));
        self.answer(log, answers);
        let waiting = self.coordinator.appends.remove(&log).map_or(0, |appends| appends.len());
        self.coordinator.waiting -= waiting;
    }

    fn answer(&mut self, log: LogNo, answers: Vec<Answer<Push>>) {
        let name = self.catalog.log(log).name;
        for answer in answers {
            self.coordinator.recorded.answered(&answer);
            match answer {
                Answer::Stored { push, seq, duplicate } => {
                    let stored = Stored { log: Some(name.into()), sequence: seq, duplicate };
                    self.coordinator.answer(push, appended::What::Stored(stored));
                }
                Answer::Ordered { push, id } => {
                    self.coordinator.answer(push, appended::What::Ordered(Ordered { message_id: id }));
                }
                Answer::Duplicate { push } => {
                    self.coordinator.answer(push, appended::What::Duplicate(Duplicate {}));
                }
                Answer::Everywhere { push } => {
                    let datacenters = self.layout.map.counting().map(|dc| dc.name.0.clone()).collect();
                    self.coordinator.answer(push, appended::What::Everywhere(Everywhere { datacenters }));
                }
            }
        }
    }

    /// Returns whether this incarnation still appends to `log`.
    pub(super) fn is_current(&self, log: LogNo, bucket: Bucket) -> bool {
        self.coordinator.is_current(log, bucket) || self.large.is_current(log, bucket)
    }

    /// Notes that more of one of this incarnation's logs is durable in another datacenter.
    pub(super) fn progressed_away(&mut self, log: LogNo) {
        let known = self.catalog.log(log);
        let bucket = known.name.bucket;
        if self.coordinator.is_current(log, bucket) {
            let all = known.away_end(self.layout.here) >= known.accepted();
            let now = self.now();
            self.coordinator.successions[usize::from(bucket.0)].progressed(now, all);
        }
    }

    /// Notes that a follower in another datacenter has connected, which may end an outage.
    pub(super) fn contact(&mut self, node: trunkline_types::NodeId) {
        let now = self.now();
        for (bucket, succession) in (0u16..).zip(self.coordinator.successions.iter_mut()) {
            if self.layout.shares(node, Bucket(bucket)) {
                succession.contact(now);
            }
        }
    }

    /// Sends the queued results. Drops streams that are closed or too far behind.
    pub(super) fn flush_answers(&mut self) {
        let coordinator = &mut self.coordinator;
        let streams = &mut coordinator.streams;
        coordinator.answering.retain(|id| {
            let Some(stream) = streams.get_mut(id) else { return false };
            if stream.outlet.is_closed() || stream.answers.len() > ANSWERS_MAX {
                streams.remove(id);
                return false;
            }
            if !stream.outlet.has_room() {
                return true;
            }
            let results = std::mem::take(&mut stream.answers);
            stream.outlet.send(AppendResponse { hello: None, results });
            false
        });
    }

    /// Drops pushes that have timed out or whose stream has closed.
    pub(super) fn expire_appends(&mut self) {
        let now = self.now();
        self.coordinator.streams.retain(|_, stream| !stream.outlet.is_closed());
        let streams = &self.coordinator.streams;
        for appends in self.coordinator.appends.values_mut() {
            appends.expire(now, |push| !streams.contains_key(&push.stream));
        }
        self.coordinator.recorded.expire(now, |push| !streams.contains_key(&push.stream));
        self.coordinator.appends.retain(|_, appends| !appends.is_empty());
        self.coordinator.waiting = self.coordinator.appends.values().map(Appends::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_levels_are_refused_first() {
        let full = |waiting| {
            let coordinator = Coordinator { waiting, ..Coordinator::new(1) };
            [Level::Stored, Level::Ordered, Level::Everywhere].map(|level| coordinator.is_full_for(level))
        };
        assert_eq!(full(131_071), [false, false, false]);
        assert_eq!(full(131_072), [false, false, true]);
        assert_eq!(full(196_608), [false, true, true]);
        assert_eq!(full(262_144), [true, true, true]);
    }
}
