//! Selects the origin log of each batch that the primary appends, and the records that the batch must follow (I8).

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_ordering::group::Predecessor;
use trunkline_ordering::store::{DependencyPlanner, LogNo, LogRollover};
use trunkline_ports::NodeContext;
use trunkline_replication::Topology;
use trunkline_types::{Bucket, Lane, LogId, LogPrefix, NodeId, Ordinal, ProducerId, Sequence, TopicId};
use trunkline_wire::internal::{self, StoredBatch};

use crate::state::{Effect, StoreState};

/// The place of a batch that is about to be appended.
#[derive(Debug)]
pub(super) struct Destination {
    pub(super) lane: Lane,
    bucket: Bucket,
    /// The unordered records that must get their IDs first.
    earlier: Vec<LogPrefix>,
}

/// The logs to which this incarnation appends.
#[derive(Debug)]
pub(super) struct OriginLogs {
    ctx: NodeContext,
    current: BTreeMap<(Bucket, Lane), LogNo>,
    /// The last log, and its end, of each bucket and lane in which this incarnation has stopped being a replica. If it
    /// becomes one again, it continues the ordinals, because a log ID must never be used twice (I3).
    ended: BTreeMap<(Bucket, Lane), (LogId, Sequence)>,
    /// The end of the last failed push of each log, while that is on no other store.
    failed_ends: BTreeMap<LogNo, Sequence>,
    /// Decides, for each bucket, when to start an overtaking log.
    rollovers: Vec<LogRollover>,
    planner: DependencyPlanner,
    /// Whether feature version 2 is known to be active. Older nodes would drop a batch's dependencies.
    has_dependencies: bool,
}

impl OriginLogs {
    pub(super) fn new(ctx: NodeContext, buckets: usize) -> Self {
        Self {
            ctx,
            current: BTreeMap::new(),
            ended: BTreeMap::new(),
            failed_ends: BTreeMap::new(),
            rollovers: vec![LogRollover::default(); buckets],
            planner: DependencyPlanner::default(),
            has_dependencies: false,
        }
    }

    /// Notes that a push server relies on dependencies. Its map can be newer than this store's.
    pub(super) fn enable_dependencies(&mut self) {
        self.has_dependencies = true;
    }

    /// See [`DependencyPlanner::on_acknowledged`].
    pub(super) fn on_acknowledged(&mut self, prefix: LogPrefix) {
        self.planner.on_acknowledged(prefix);
    }

    /// Returns the log to which this incarnation has last appended in a bucket and lane.
    pub(super) fn last(&self, store: &StoreState, bucket: Bucket, lane: Lane) -> Option<LogNo> {
        let current = self.current.get(&(bucket, lane)).copied();
        current.or_else(|| store.catalog.logs().find(&self.ended.get(&(bucket, lane))?.0))
    }

    /// Decides where `batch` belongs. Starts an overtaking log first if one is due.
    pub(super) fn destination(
        &mut self,
        store: &mut StoreState,
        batch: &StoredBatch,
        is_large: bool,
        now: Duration,
    ) -> Destination {
        self.has_dependencies = self.has_dependencies || self.ctx.map().features.allows_version_2();
        let topic = TopicId(batch.topic_id);
        let bucket = topic.bucket();
        // Without dependencies, an overtaking log would reorder a producer's messages.
        if self.rollovers[usize::from(bucket.0)].take_due(now) && self.has_dependencies {
            self.start_overtaking(store, bucket);
        }
        let earlier = if self.has_dependencies && !is_copy(batch) {
            self.earlier_records(store, topic)
        } else {
            Vec::new()
        };
        let lane =
            if is_large { Lane::LARGE } else { self.planner.lane_for_small(store.catalog.logs(), &earlier) };
        Destination { lane, bucket, earlier }
    }

    fn earlier_records(&self, store: &StoreState, topic: TopicId) -> Vec<LogPrefix> {
        store.as_writer(self.ctx.identity.incarnation, |writer| {
            self.planner.earlier_records(store.catalog.logs(), writer, topic)
        })
    }

    /// Returns the log of `destination`, and opens it if necessary.
    pub(super) fn log(&mut self, store: &mut StoreState, destination: &Destination) -> LogNo {
        let key = (destination.bucket, destination.lane);
        if let Some(&log) = self.current.get(&key) {
            return log;
        }
        // A log of a regained bucket was ordered to its end before this store was drained.
        let ended = self.ended.remove(&key);
        let predecessor =
            ended.map(|(log, end)| Predecessor { ordinal: log.ordinal.0, end, overtaking: true });
        self.open(store, key, predecessor)
    }

    /// Returns the log and the dependencies of a batch that the caller appends now.
    pub(super) fn begin_append(
        &mut self,
        store: &mut StoreState,
        destination: Destination,
        now: Duration,
    ) -> (LogNo, Vec<internal::LogPrefix>) {
        let log = self.log(store, &destination);
        if destination.lane == Lane::SMALL && store.layout.datacenters > 1 {
            self.rollovers[usize::from(destination.bucket.0)].appended(now);
        }
        let (logs, state) = (store.catalog.logs(), store.catalog.log(log));
        let awaited = self.planner.declare(logs, state.log_id, state.accepted_end(), destination.earlier);
        (log, awaited.into_iter().map(Into::into).collect())
    }

    fn start_overtaking(&mut self, store: &mut StoreState, bucket: Bucket) {
        let Some(&old) = self.current.get(&(bucket, Lane::SMALL)) else { return };
        self.planner.on_outage_ended(store.catalog.logs(), bucket);
        let old = store.catalog.log(old);
        let predecessor =
            Predecessor { ordinal: old.log_id.ordinal.0, end: old.accepted_end(), overtaking: true };
        // The first push may come long after the outage, when the backlog has its IDs.
        if old.ordered_end() < old.accepted_end() {
            tracing::info!(log = %old.log_id, "an outage has ended: partitions without a backlog overtake it");
        }
        self.open(store, (bucket, Lane::SMALL), Some(predecessor));
    }

    /// Notes that a push has failed whose last record is the one before `end`.
    pub(super) fn on_push_failed(&mut self, log: LogNo, end: Sequence) {
        let failed_end = self.failed_ends.entry(log).or_default();
        *failed_end = end.max(*failed_end);
    }

    /// Ends each current log in which a failed push has reached no other store, and withholds such records (I13). Returns
    /// whether it has ended one. The caller must then fail the pushes that are still waiting.
    ///
    /// `is_alone` returns whether this store has lost its siblings in a bucket. Other buckets are left as they are.
    pub(super) fn withhold_failed(
        &mut self,
        store: &mut StoreState,
        is_alone: impl Fn(&Topology, Bucket) -> bool,
    ) -> bool {
        let mut has_ended = false;
        for (log, failed_end) in self.failed_ends.clone() {
            let Some(state) = store.catalog.logs().get(log) else { continue };
            let (LogId { bucket, lane, ordinal, .. }, end) = (state.log_id, state.exposed_end());
            let is_current = self.current.get(&(bucket, lane)) == Some(&log);
            if !self.has_dependencies
                || !is_current
                || failed_end <= end
                || !is_alone(store.topology(), bucket)
            {
                continue;
            }
            tracing::info!(log = %state.log_id, %end, "dropping failed pushes that no other store has received");
            store.catalog.log_mut(log).withhold();
            store.on_shared_end_changed(log);
            self.open(store, (bucket, lane), Some(Predecessor { ordinal: ordinal.0, end, overtaking: true }));
            has_ended = true;
        }
        has_ended
    }

    fn open(
        &mut self,
        store: &mut StoreState,
        (bucket, lane): (Bucket, Lane),
        predecessor: Option<Predecessor>,
    ) -> LogNo {
        let ordinal = Ordinal(predecessor.map_or(1, |before| before.ordinal + 1));
        let (node, incarnation) = (store.me(), self.ctx.identity.incarnation);
        let log = store.open_log(LogId { bucket, node, incarnation, lane, ordinal }, predecessor);
        let replaced = self.current.insert((bucket, lane), log);
        store.emit(Effect::OriginLogOpened { log, replaced });
        log
    }

    /// Ends the current logs of the buckets of which this store is no longer a replica.
    pub(super) fn on_layout_changed(&mut self, store: &StoreState) {
        let layout = &store.layout;
        for bucket in layout.topology.buckets() {
            if !layout.is_replica(bucket) || layout.datacenters == 1 {
                self.rollovers[usize::from(bucket.0)] = LogRollover::default();
            }
        }
        for (key, log) in self.current.extract_if(.., |(bucket, _), _| !layout.is_replica(*bucket)) {
            let log = store.catalog.log(log);
            self.ended.insert(key, (log.log_id, log.accepted_end()));
        }
    }

    /// Notes that more of one of this store's logs is durable in another datacenter.
    pub(super) fn on_remote_progress(&mut self, store: &StoreState, log: LogNo, is_caught_up: bool) {
        let bucket = store.catalog.log(log).log_id.bucket;
        if self.current.get(&(bucket, Lane::SMALL)) == Some(&log) {
            self.rollovers[usize::from(bucket.0)].progressed(store.now(), is_caught_up);
        }
    }

    /// Notes that a follower in another datacenter has connected, which may end an outage.
    pub(super) fn on_remote_follower(&mut self, store: &StoreState, node: NodeId) {
        let now = store.now();
        for (bucket, rollover) in (0u16..).zip(self.rollovers.iter_mut()) {
            if store.topology().is_replica(node, Bucket(bucket)) {
                rollover.follower_connected(now);
            }
        }
    }

    /// Drops the state of ordered records.
    pub(super) fn each_second(&mut self, store: &StoreState) {
        let logs = store.catalog.logs();
        self.planner.forget_ordered(logs);
        self.failed_ends.retain(|log, end| logs.get(*log).is_some_and(|log| log.exposed_end() < *end));
    }
}

/// Returns whether a store has copied `batch` from a delay log or for a compaction. Its numbers then decide its order.
fn is_copy(batch: &StoredBatch) -> bool {
    let copiers = [ProducerId::RELEASE, ProducerId::COMPACTION];
    batch.producers.first().is_some_and(|run| copiers.iter().any(|copier| run.producer_id == copier.0[..]))
}
