//! Publishes the store's status and gauges once a second.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use trunkline_api::admin_v1::{NodeReport, StoreStatus};
use trunkline_ordering::store::BucketState;
use trunkline_types::{MutexExt as _, TopicId};

use crate::metrics::Metrics;
use crate::recovery::catchup::CatchUp;
use crate::recovery::catchup::progress::{CatchUpLog, Sample};
use crate::state::StoreState;
use crate::write::replication::Replication;

/// Publishes the status and the gauges, and passes a sample of the status to `catch_up_log`.
pub(crate) fn publish(
    store: &StoreState,
    replication: &mut Replication,
    catch_up: &CatchUp,
    catch_up_log: &mut CatchUpLog,
    stats: &StoreStats,
    metrics: &Metrics,
) {
    let is_first = stats.status().store.is_none();
    let (missing_on_connect, replication) =
        (replication.take_missing_on_connect(), replication.status(store));
    let is_copying = |group| catch_up.is_copying(group);
    let open = store.catalog.logs().all_unfinished().count();
    metrics.logs_open.set(i64::try_from(open).unwrap_or(i64::MAX));
    metrics.recent_bytes.set(i64::try_from(store.recent.bytes()).unwrap_or(i64::MAX));
    let recent =
        store.recent.oldest_added_at().map_or(Duration::ZERO, |since| store.now().saturating_sub(since));
    metrics.recent_seconds.set(i64::try_from(recent.as_secs()).unwrap_or(i64::MAX));
    metrics.pushes_waiting.set(i64::try_from(stats.waiting()).unwrap_or(i64::MAX));
    metrics.set_replication_lag(&replication);
    let producers = store.catalog.producers();
    let principals_at_producer_quota =
        Vec::from_iter(producers.principals_at_quota().into_iter().map(String::from));
    metrics.producers.set(i64::try_from(producers.count()).unwrap_or(i64::MAX));
    metrics
        .principals_at_producer_quota
        .set(i64::try_from(principals_at_producer_quota.len()).unwrap_or(i64::MAX));

    let count = |state| store.catalog.buckets().in_state(state).count();
    for (gauge, state) in [
        (&metrics.buckets_gaining, BucketState::Gaining),
        (&metrics.buckets_deleting, BucketState::Deleting),
        (&metrics.buckets_stranded, BucketState::Stranded),
    ] {
        gauge.set(i64::try_from(count(state)).unwrap_or(i64::MAX));
    }

    // A store is not behind because of the buckets that it gains or leaves.
    let is_replica = |bucket| store.layout.is_replica(bucket);
    let all_groups = store.layout.plans.iter().flat_map(|plan| plan.groups.iter().copied());
    let groups: Vec<u16> = all_groups.filter(|group| store.catalog.held_in(*group).any(is_replica)).collect();
    let groups = || groups.iter().copied();
    let lacks_index = |group: &u16| is_copying(*group) || store.catalog.groups().event_index(*group) == 0;
    let (index_entries, index_entries_missing) = catch_up.index_progress();
    let mut status = StoreStatus {
        topics: store.catalog.topics().ids_from(TopicId(0)).filter(|id| !id.is_hidden()).count() as u64,
        indexes_copying: groups().filter(|group| is_copying(*group)).count() as u64,
        indexes_missing: groups().filter(lacks_index).count() as u64,
        logs_incomplete: store.catalog.logs().incomplete_count(is_replica) as u64,
        records_missing: store.catalog.logs().missing_record_count(|log| is_replica(log.bucket)),
        buckets_stranded: count(BucketState::Stranded) as u64,
        index_entries_missing,
        producers: producers.count(),
        ..StoreStatus::default()
    };
    let connected = replication.iter().filter(|source| source.connected);
    let sample = Sample {
        missing: status.records_missing.max(connected.map(|source| source.records_behind).sum()),
        missing_on_connect,
        copied: metrics.replicated_in.get(),
        indexes_copying: status.indexes_copying,
        index_entries,
    };
    catch_up_log.update(store.now(), sample);
    if let Some(progress) = catch_up_log.progress(store.now()) {
        status.catching_up = true;
        (status.records_copied, status.index_entries_copied) = (progress.records, progress.index_entries);
    }
    // A store that has restarted learns only from its first connections whether it is behind.
    let is_unsure = is_first && status.topics > 0;
    let is_ready = !status.catching_up && !is_unsure;
    stats.publish(NodeReport {
        replication,
        store: Some(status),
        principals_at_producer_quota,
        ..NodeReport::default()
    });
    stats.set_ready(is_ready);
}

/// Combines the reports of two workers.
pub(crate) fn combine_reports(mut all: NodeReport, other: NodeReport) -> NodeReport {
    for source in other.replication {
        match all.replication.iter_mut().find(|known| known.from == source.from) {
            Some(known) => {
                known.connected &= source.connected;
                known.records_behind += source.records_behind;
                known.behind_ms = known.behind_ms.max(source.behind_ms);
            }
            None => all.replication.push(source),
        }
    }
    all.principals_at_producer_quota.extend(other.principals_at_producer_quota);
    all.principals_at_producer_quota.sort();
    all.principals_at_producer_quota.dedup();
    all.store = all.store.zip(other.store).map(|(a, b)| StoreStatus {
        topics: a.topics + b.topics,
        indexes_copying: a.indexes_copying + b.indexes_copying,
        indexes_missing: a.indexes_missing + b.indexes_missing,
        logs_incomplete: a.logs_incomplete + b.logs_incomplete,
        records_missing: a.records_missing + b.records_missing,
        catching_up: a.catching_up || b.catching_up,
        index_entries_copied: a.index_entries_copied + b.index_entries_copied,
        index_entries_missing: a.index_entries_missing + b.index_entries_missing,
        records_copied: a.records_copied + b.records_copied,
        buckets_stranded: a.buckets_stranded + b.buckets_stranded,
        // The limit applies to each worker.
        producers: a.producers.max(b.producers),
    });
    all
}

/// The latest status, shared between the worker and the status endpoint.
#[derive(Debug, Default)]
pub(crate) struct StoreStats {
    status: Mutex<NodeReport>,
    ready: AtomicBool,
    waiting: AtomicUsize,
}

impl StoreStats {
    /// Replaces the published status.
    pub(crate) fn publish(&self, status: NodeReport) {
        *self.status.locked() = status;
    }

    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.ready.store(is_ready, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> NodeReport {
        self.status.locked().clone()
    }

    /// Returns whether the worker has started and the store is not catching up.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    pub(crate) fn set_waiting(&self, waiting: usize) {
        self.waiting.store(waiting, Ordering::Relaxed);
    }

    /// Returns the number of pushes that are waiting for a result.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }
}
