//! The state that all components of the worker share, and the effects through which they notify each other.

use std::borrow::Cow;
mod waiting_pushes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_ordering::group::{OrderedRun, Predecessor};
use trunkline_ordering::store::{
    AcceptResult, Catalog, CatalogEffect, Dependency, IndexRun, LogNo, LogState, RowWrite, Run, StagedChange,
    TopicIndex, Writer,
};
use trunkline_ports::Batching;
use trunkline_replication::{LogInfo, StoreView, Topology};
use trunkline_types::{Bucket, BucketRole, Incarnation, LogId, MessageId, NodeId, Sequence, TopicId};

use self::waiting_pushes::WaitingPushes;
use crate::disk::journal::JournaledStorage;
use crate::disk::loader::Loader;
use crate::disk::log_batch::LogBatch;
use crate::disk::pairing::Origin;
use crate::disk::recent::RecentBatches;
use crate::disk::selection::Selection;
use crate::disk::space::MessageSpace;
use crate::disk::write_batcher::WriteBatcher;
use crate::layout::Layout;
use crate::mailbox::Contacts;

/// A consequence of one component's step that concerns another component. The worker routes all effects, in
/// order, before it takes the next step.
#[derive(Debug)]
pub(crate) enum Effect {
    /// The primary has started to append to `log`, in place of `replaced`.
    OriginLogOpened { log: LogNo, replaced: Option<LogNo> },
    /// The records of `log` below `stored_end` can be acknowledged at `LOCAL`, and those below `everywhere_end` are durable in
    /// every datacenter.
    ReplicaProgress { log: LogNo, stored_end: Sequence, everywhere_end: Sequence },
    /// More of one of this store's own logs is durable in another datacenter. `is_caught_up` means all of it.
    RemoteProgress { log: LogNo, is_caught_up: bool },
    /// A follower in another datacenter has connected.
    RemoteFollowerConnected(NodeId),
    /// A peer has reported that the running change switched to its target placement in this map version.
    SwitchReported(u64),
    /// Records of `log` that were turned away can be accepted now, and must be requested from `node` again.
    RecordsWanted { node: NodeId, log: LogNo },
    /// These catalog changes have become visible.
    Published(Vec<StagedChange>),
    /// The log was closed at `end`, and its records from there on were dropped.
    Truncated { log: LogNo, end: Sequence },
    /// A group has diverged from its voter, or has been confirmed again.
    DivergenceChanged(u16),
    /// The voter has only the group's events from `events_from` on, so the index must be copied.
    IndexBehind { group: u16, events_from: u64 },
    /// An index copy contains the order of records that pushes are waiting for.
    OrderCopied { log: LogNo, from: Sequence, runs: Vec<OrderedRun> },
    /// An index copy has stopped holding back the group's events, so they must be requested again.
    EventsResumed(u16),
    /// A topic's retention size, or the range of its messages that exceeds it, has changed.
    TopicSizeChanged(TopicId),
    /// All rows of a deleted topic have been purged.
    TopicPurged(TopicId),
}

/// The store's logs and index, and its access to the disk. The worker lends it to one component at a time.
///
/// The methods keep the catalog, the cache and the next write consistent with each other.
pub(crate) struct StoreState {
    pub(crate) layout: Layout,
    pub(crate) catalog: Catalog,
    pub(crate) recent: RecentBatches,
    pub(crate) batcher: WriteBatcher,
    pub(crate) loader: Loader,
    /// The disk is too full to copy the buckets of which this store is a learner.
    pub(crate) is_copy_paused: bool,
    pub(crate) space: MessageSpace,
    /// The disk is too full to copy any bucket.
    pub(crate) is_full: bool,
    /// The buckets that connected followers have paused. Followers without such a bucket have no entry.
    pub(crate) paused_by_peers: BTreeMap<NodeId, BTreeSet<Bucket>>,
    pub(crate) received: ReceivedBytes,
    pub(crate) uncounted: UncountedBytes,
    pub(crate) waiting_pushes: WaitingPushes,
    contacts: Contacts,
    /// Logs that have received records since the last flush.
    grown: BTreeSet<LogNo>,
    /// Catalog effects to run at the next flush.
    catalog_effects: Vec<CatalogEffect>,
    effects: VecDeque<Effect>,
    started: Instant,
}

impl StoreState {
    /// Creates the state from a recovered catalog and the effects of its recovery.
    pub(crate) fn new(
        layout: Layout,
        catalog: Catalog,
        catalog_effects: Vec<CatalogEffect>,
        storage: JournaledStorage,
        space: MessageSpace,
        cache_bytes: usize,
        contacts: Contacts,
    ) -> Self {
        Self {
            layout,
            catalog,
            recent: RecentBatches::new(cache_bytes),
            batcher: WriteBatcher::new(storage.clone()),
            loader: Loader::new(Arc::new(storage)),
            received: ReceivedBytes::default(),
            uncounted: UncountedBytes::default(),
            waiting_pushes: WaitingPushes::default(),
            is_copy_paused: false,
            space,
            is_full: false,
            paused_by_peers: BTreeMap::new(),
            contacts,
            grown: BTreeSet::new(),
            catalog_effects,
            effects: VecDeque::new(),
            started: Instant::now(),
        }
    }

    /// Returns the time since the worker started, which is the clock of the pure state machines.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(crate) fn me(&self) -> NodeId {
        self.topology().me()
    }

    pub(crate) fn topology(&self) -> &Topology {
        &self.layout.topology
    }

    /// Adopts a new layout, and returns the previous one.
    pub(crate) fn set_layout(&mut self, layout: Layout) -> Layout {
        std::mem::replace(&mut self.layout, layout)
    }

    /// Returns whether this store currently accepts records of `bucket` from other stores.
    pub(crate) fn fetches(&self, bucket: Bucket) -> bool {
        let by_role = match self.layout.role(bucket) {
            Some(BucketRole::Replica) => true,
            Some(BucketRole::Learner) => !self.is_copy_paused,
            Some(BucketRole::Leaver) | None => false,
        };
        by_role && !self.is_full && self.catalog.holds(bucket)
    }

    /// Returns whether `bucket` has other replicas and all of them have paused it, so that a new record would not get a
    /// second copy.
    pub(crate) fn is_paused_elsewhere(&self, bucket: Bucket) -> bool {
        let mut others = self.topology().replicas(bucket).filter(|replica| replica.node != self.me());
        !self.paused_by_peers.is_empty()
            && !self.layout.is_only_replica(bucket)
            && others.all(|replica| self.has_paused(replica.node, bucket))
    }

    /// Queues an effect for the worker to route.
    pub(crate) fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub(crate) fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub(crate) fn take_catalog_effects(&mut self) -> Vec<CatalogEffect> {
        std::mem::take(&mut self.catalog_effects)
    }

    /// Returns the local number of a log. Adds the log to the catalog and to the next write if it is new.
    pub(crate) fn open_log(&mut self, name: LogId, predecessor: Option<Predecessor>) -> LogNo {
        let mut rows = Vec::new();
        let log = self.catalog.logs_mut().open(name, predecessor, &mut rows);
        self.batcher.add_rows(&self.catalog, rows);
        log
    }

    /// Accepts a batch from another store, whose runs are `runs`. Returns the runs of its new records, which the caller
    /// must write, or `None` if the batch would leave a gap.
    ///
    /// Only a part of a batch is new if this store has skipped its first records.
    pub(crate) fn accept(&mut self, log: LogNo, batch: &LogBatch, mut runs: Vec<Run>) -> Option<Vec<Run>> {
        let accepted = self.catalog.logs_mut().accept(log, batch.first, &runs, &batch.dependencies());
        let AcceptResult::New(new) = accepted else {
            return None;
        };
        if new.is_empty() {
            return Some(Vec::new());
        }
        let mut known = new.start - batch.first;
        runs.retain_mut(|run| {
            let skipped = known.min(run.count);
            known -= skipped;
            let is_new = skipped < run.count;
            if is_new {
                *run = run.skip(skipped);
            }
            is_new
        });
        Some(runs)
    }

    /// Adds an accepted batch to the cache and to the next write. `runs` describe its new records. `now` is
    /// [`Self::now`], which callers read once for many batches.
    pub(crate) fn add_batch(&mut self, log: LogNo, batch: &LogBatch, runs: &[Run], now: Duration) {
        let (topic, bytes) = (TopicId(batch.stored.topic_id), batch.stored.stored_bytes());
        let parts = self.recent.push(log, batch, now);
        self.batcher.add_records(log, batch, parts, runs);
        self.uncounted.add(topic, log, batch.last(), bytes);
        self.received.add(topic.bucket(), bytes);
        self.mark_grown(log);
    }

    /// Starts the write of new records that pushes wait for. While no push waits for its ID, a busy store may first wait a
    /// quarter of an interval for records of the other origin.
    pub(crate) fn expedite(&mut self, origin: Origin, batching: &Batching, now: Duration) {
        let wait = if self.waiting_pushes.has_any(now) { Duration::ZERO } else { batching.interval() / 4 };
        self.batcher.expedite_paired(origin, wait);
    }

    /// Selects the readable messages from the ID `from` to the end of its batch, if they are in memory.
    pub(crate) fn select_cached(&self, topic: &TopicIndex, from: MessageId) -> Option<Selection<'_>> {
        let run = topic.find(from)?;
        let batch = self.recent.get(run.log, run.seq_of(from))?;
        Selection::new(run.log, Cow::Borrowed(batch), from..topic.watermark() + 1, |id| topic.find(id))
    }

    /// Removes the ordered and durable records of `topic` from [`Self::uncounted`]. Call it when the topic's size
    /// includes all readable messages.
    pub(crate) fn forget_counted(&mut self, topic: TopicId) {
        let logs = self.catalog.logs();
        self.uncounted.remove_below(topic, |log| {
            logs.get(log).map_or(Sequence::MAX, |state| state.ordered_end().min(state.durable_end()))
        });
    }

    /// Notes that `log` has records that can be sent to followers at the next flush.
    pub(crate) fn mark_grown(&mut self, log: LogNo) {
        self.grown.insert(log);
    }

    pub(crate) fn take_grown(&mut self) -> BTreeSet<LogNo> {
        std::mem::take(&mut self.grown)
    }

    /// Records that `log` is durable here below `end`.
    pub(crate) fn on_durable(&mut self, log: LogNo, end: Sequence) {
        self.catalog.written(log, end, &mut self.catalog_effects);
        self.emit_replica_progress(log);
    }

    /// Returns the end of the records of `log` that are durable on two stores.
    pub(crate) fn stored_end(&self, log: &LogState) -> Sequence {
        let bucket = log.log_id.bucket;
        log.stored_end(self.layout.is_only_replica(bucket), |node| self.topology().is_replica(node, bucket))
    }

    /// Returns the end of the records of `log` that can be acknowledged at `LOCAL` before they have IDs.
    ///
    /// **Invariant** (I8): if this store has a sibling, a copy in another datacenter is not enough. The sibling can be the next
    /// primary, and orders its batches only after the records that it has. Until it has them, their pushes wait for their IDs.
    fn acknowledgeable_end(&self, log: &LogState) -> Sequence {
        let (topology, bucket) = (self.topology(), log.log_id.bucket);
        if topology.siblings(bucket).next().is_some() {
            log.stored_end(false, |node| topology.siblings(bucket).any(|sibling| sibling == node))
        } else {
            self.stored_end(log)
        }
    }

    /// Emits the ack levels that `log` has reached, after more of it has become durable on any store.
    pub(crate) fn emit_replica_progress(&mut self, log: LogNo) {
        let state = self.catalog.log(log);
        let stored_end = self.acknowledgeable_end(state);
        let everywhere_end =
            state.everywhere_end(self.topology().local_datacenter(), self.layout.datacenters);
        self.catalog.log_mut(log).expose(stored_end);
        self.emit(Effect::ReplicaProgress { log, stored_end, everywhere_end });
    }

    /// Updates the followers and the ordering group after a change in the withheld records of `log`.
    pub(crate) fn on_shared_end_changed(&mut self, log: LogNo) {
        self.mark_grown(log);
        self.catalog_effects.push(CatalogEffect::Reportable(log));
    }

    /// Returns what `decide` computes from this store's view as a primary. `incarnation` is its current one.
    pub(crate) fn as_writer<R>(&self, incarnation: Incarnation, decide: impl FnOnce(Writer<'_>) -> R) -> R {
        decide(Writer {
            node: self.me(),
            incarnation,
            datacenter: self.topology().local_datacenter(),
            is_remote: &|node| self.is_remote(node),
            stored_end: &|log: &LogState| self.stored_end(log),
        })
    }

    /// Returns whether the store `node` is known to be in another datacenter.
    pub(crate) fn is_remote(&self, node: NodeId) -> bool {
        self.topology().peer(node).is_some_and(|peer| !peer.is_local)
    }

    /// Applies staged changes, and adds their rows to the next write. Orderings take effect immediately
    /// because they are committed. Changes that describe this store's disk wait until the rows are durable.
    pub(crate) fn apply_staged(&mut self, rows: Vec<RowWrite>, changes: Vec<StagedChange>) {
        for row in &rows {
            if let RowWrite::DropBeyond { log, end } = *row {
                self.recent.drop_from(log, end);
                self.emit(Effect::Truncated { log, end });
            }
        }
        self.batcher.add_rows(&self.catalog, rows);
        let (later, now): (Vec<_>, Vec<_>) = changes.into_iter().partition(StagedChange::needs_disk);
        self.publish(now);
        self.batcher.defer(later);
    }

    /// Makes staged catalog changes visible.
    pub(crate) fn publish(&mut self, changes: Vec<StagedChange>) {
        self.catalog.publish(&changes, &mut self.catalog_effects);
        self.emit(Effect::Published(changes));
    }

    /// Passes the index runs that the catalog has requested to it.
    pub(crate) fn on_index_loaded(&mut self, topic: TopicId, runs: Vec<IndexRun>) {
        self.catalog.index_loaded(topic, runs, &mut self.catalog_effects);
    }

    /// Passes the runs of a log that the catalog has requested to it.
    pub(crate) fn on_runs_loaded(
        &mut self,
        log: LogNo,
        runs: &[(Sequence, Run)],
        dependencies: &[Dependency],
    ) {
        self.catalog.logs_mut().runs_loaded(log, runs, dependencies, &mut self.catalog_effects);
    }

    /// Evicts durable records until the cache is within its limit.
    pub(crate) fn evict(&mut self) {
        for topic in self.recent.evict(|log| self.catalog.logs().durable_end(log)) {
            self.forget_cold_runs(topic);
        }
    }

    /// Evicts the batches that no reader is likely to need. `has_readers` returns whether this store has recently served
    /// a read of a bucket. Called once a second.
    pub(crate) fn evict_unread(&mut self, has_readers: impl Fn(Bucket) -> bool) {
        let (now, topology, logs) = (self.now(), &self.layout.topology, self.catalog.logs());
        let is_served = |bucket| topology.is_first_replica(bucket) || has_readers(bucket);
        for topic in self.recent.expire(now, |log| logs.durable_end(log), is_served) {
            self.forget_cold_runs(topic);
        }
    }

    /// Drops the topic's index runs whose records have left the cache. Called after an eviction, and when
    /// messages become readable, because those may have been evicted earlier.
    pub(crate) fn forget_cold_runs(&mut self, topic: TopicId) {
        self.catalog.topics_mut().evict_cold_runs(topic, |log, seq| self.recent.contains(log, seq));
    }

    /// Removes the cached records of a log whose bucket is being dropped.
    pub(crate) fn forget_records(&mut self, log: LogNo) {
        self.recent.drop_from(log, Sequence::FIRST);
        self.grown.remove(&log);
        self.batcher.forget(log);
    }

    /// Removes a closed and complete log. No component may refer to it any more.
    pub(crate) fn forget(&mut self, log: LogNo) {
        self.grown.remove(&log);
        self.batcher.forget(log);
        self.catalog.logs_mut().forget(log);
    }
}

impl StoreView<LogNo> for StoreState {
    fn topology(&self) -> &Topology {
        &self.layout.topology
    }

    fn open_logs(&self) -> impl Iterator<Item = LogNo> {
        self.catalog.logs().all_unfinished()
    }

    fn log(&self, log: LogNo) -> LogInfo {
        let state = self.catalog.log(log);
        LogInfo {
            id: state.log_id,
            accepted_end: state.accepted_end(),
            durable_end: state.durable_end(),
            closed: state.closed,
            ended: state.ended,
        }
    }

    fn served_log(&self, log: LogNo) -> LogInfo {
        let state = self.catalog.log(log);
        LogInfo { accepted_end: state.shared_end(), durable_end: state.shared_durable_end(), ..self.log(log) }
    }

    fn acknowledged_by(&self, log: LogNo, peer: NodeId) -> Sequence {
        self.catalog.log(log).acknowledged_by(peer)
    }

    fn acknowledged_before(&self, log: LogNo, peer: NodeId, counter: u32) -> Sequence {
        self.catalog.log(log).acknowledged_before(peer, counter)
    }

    fn has_paused(&self, peer: NodeId, bucket: Bucket) -> bool {
        self.paused_by_peers.get(&peer).is_some_and(|buckets| buckets.contains(&bucket))
    }

    fn is_silent(&self, peer: NodeId) -> bool {
        self.contacts.is_silent(peer)
    }

    fn cached_batches(&self, log: LogNo, from: Sequence) -> Option<u64> {
        self.recent.count_from(log, from)
    }
}

/// The bytes of the message bodies and large payloads that this process has written, for each bucket.
#[derive(Debug, Default)]
pub(crate) struct ReceivedBytes(Vec<u64>);

impl ReceivedBytes {
    pub(crate) fn add(&mut self, bucket: Bucket, bytes: u64) {
        let index = usize::from(bucket.0);
        if self.0.len() <= index {
            self.0.resize(index + 1, 0);
        }
        self.0[index] += bytes;
    }

    pub(crate) fn get(&self, bucket: Bucket) -> u64 {
        self.0.get(usize::from(bucket.0)).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    pub(crate) fn reset(&mut self, buckets: &BTreeSet<Bucket>) {
        for bucket in buckets {
            self.0.get_mut(usize::from(bucket.0)).into_iter().for_each(|bytes| *bytes = 0);
        }
    }
}

/// The number of sums at which those of one topic and log are merged in pairs. This bounds the memory during an outage.
const SUMS_MAX: usize = 64;

/// The total size of consecutive records of one topic in one origin log.
#[derive(Clone, Copy, Debug)]
struct Sum {
    last: Sequence,
    bytes: u64,
}

/// The bytes of records that a store has accepted, and that are not yet part of the size of their topic.
///
/// A topic's size covers only messages that have an ID. Storage quotas also need the others, because a datacenter that is
/// cut off accepts pushes and orders none. The sums are not saved, so a store that restarts overlooks its earlier records
/// until they have IDs.
///
/// Nothing is recorded unless a quota needs it.
#[derive(Debug, Default)]
pub(crate) struct UncountedBytes {
    is_enabled: bool,
    /// The sums are in log order. No map or list is empty.
    topics: BTreeMap<TopicId, BTreeMap<LogNo, Vec<Sum>>>,
}

impl UncountedBytes {
    pub(crate) fn set_enabled(&mut self, is_enabled: bool) {
        self.is_enabled = is_enabled;
    }

    /// Adds `bytes` for the batch whose last record is `seq` of `log`.
    pub(crate) fn add(&mut self, topic: TopicId, log: LogNo, seq: Sequence, bytes: u64) {
        if !self.is_enabled {
            return;
        }
        let sums = self.topics.entry(topic).or_default().entry(log).or_default();
        if sums.len() == SUMS_MAX {
            let merge = |pair: &[Sum]| Sum { last: pair[1].last, bytes: pair[0].bytes + pair[1].bytes };
            *sums = sums.chunks(2).map(merge).collect();
        }
        sums.push(Sum { last: seq, bytes });
    }

    /// Removes the records of `topic` below the sequence that `end` returns for their log. A merged sum stays until all
    /// its records are below it.
    pub(crate) fn remove_below(&mut self, topic: TopicId, end: impl Fn(LogNo) -> Sequence) {
        let Some(logs) = self.topics.get_mut(&topic) else { return };
        logs.retain(|log, sums| {
            let end = end(*log);
            sums.retain(|sum| sum.last >= end);
            !sums.is_empty()
        });
        if logs.is_empty() {
            self.topics.remove(&topic);
        }
    }

    /// Returns the topics that have uncounted records.
    pub(crate) fn topics(&self) -> Vec<TopicId> {
        self.topics.keys().copied().collect()
    }

    pub(crate) fn bytes(&self, topic: TopicId) -> u64 {
        let sums = self.topics.get(&topic).into_iter().flat_map(BTreeMap::values).flatten();
        sums.map(|sum| sum.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_recent_records_are_exact() {
        let (mut uncounted, topic, log) = (UncountedBytes::default(), TopicId(1), LogNo(1));
        uncounted.set_enabled(true);
        (1..=10_000).for_each(|seq| uncounted.add(topic, log, Sequence(seq), 10));
        assert_eq!(uncounted.bytes(topic), 100_000);
        assert!(uncounted.topics[&topic][&log].len() <= SUMS_MAX);
        uncounted.remove_below(topic, |_| Sequence(9_996));
        assert_eq!(uncounted.bytes(topic), 50);
        uncounted.remove_below(topic, |_| Sequence(10_001));
        assert!(uncounted.topics().is_empty());
    }
}
