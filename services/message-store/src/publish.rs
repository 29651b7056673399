//! Publishes the store's status and gauges once a second.

use std::time::Duration;

use trunkline_wire::internal::{ReplicationStatus, StoreStatus};

use crate::metrics::Metrics;
use crate::state::StoreState;
use crate::stats::StoreStats;

/// Publishes the status and the gauges. `is_copying` returns whether the index of an ordering group is being
/// copied to this store.
pub(crate) fn publish(
    store: &StoreState,
    replication: Vec<ReplicationStatus>,
    is_copying: impl Fn(u16) -> bool,
    stats: &StoreStats,
    metrics: &Metrics,
) {
    let open = store.catalog.logs().all_open().count();
    metrics.logs_open.set(i64::try_from(open).unwrap_or(i64::MAX));
    metrics.recent_bytes.set(i64::try_from(store.recent.bytes()).unwrap_or(i64::MAX));
    let recent =
        store.recent.oldest_added_at().map_or(Duration::ZERO, |since| store.now().saturating_sub(since));
    metrics.recent_seconds.set(i64::try_from(recent.as_secs()).unwrap_or(i64::MAX));
    metrics.pushes_waiting.set(i64::try_from(stats.waiting()).unwrap_or(i64::MAX));
    metrics.set_replication_lag(&replication);

    let groups = || store.layout.plans.iter().flat_map(|plan| plan.groups.iter().copied());
    let lacks_index = |group: &u16| is_copying(*group) || store.catalog.groups().event_index(*group) == 0;
    let expansion_version = groups().map(|group| store.catalog.logs().expansion_version(group)).min();
    let status = StoreStatus {
        topics: store.catalog.topics().iter().count() as u64,
        indexes_copying: groups().filter(|group| is_copying(*group)).count() as u64,
        indexes_missing: groups().filter(lacks_index).count() as u64,
        logs_incomplete: store.catalog.logs().incomplete_count() as u64,
        records_missing: groups().map(|group| store.catalog.logs().missing_record_count(group)).sum(),
        expansion_version: expansion_version.map_or(0, u64::from),
    };
    stats.publish(replication, status);
}
