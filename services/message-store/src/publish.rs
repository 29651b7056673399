//! Publishes the store's status and gauges once a second.

use std::time::Duration;

use trunkline_wire::internal::ReplicationStatus;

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
    let topics = store.catalog.topics().iter().count();
    let open = store.catalog.logs().all_open().count();
    metrics.logs_open.set(i64::try_from(open).unwrap_or(i64::MAX));
    metrics.recent_bytes.set(i64::try_from(store.recent.bytes()).unwrap_or(i64::MAX));
    let recent =
        store.recent.oldest_added_at().map_or(Duration::ZERO, |since| store.now().saturating_sub(since));
    metrics.recent_seconds.set(i64::try_from(recent.as_secs()).unwrap_or(i64::MAX));

    let groups = || store.layout.plans.iter().flat_map(|plan| plan.groups.iter().copied());
    let lacks_index = |group: &u16| is_copying(*group) || store.catalog.groups().event_index(*group) == 0;
    let records_missing: u64 = groups().map(|group| store.catalog.logs().missing_record_count(group)).sum();
    let expansion_version =
        groups().map(|group| store.catalog.logs().expansion_version(group)).min().unwrap_or(0);
    // All but the first two counts describe what a new store still has to copy.
    let counts = [
        ("logs_open", open),
        ("topics", topics),
        ("logs_incomplete", store.catalog.logs().incomplete_count()),
        ("indexes_copying", groups().filter(|group| is_copying(*group)).count()),
        ("indexes_missing", groups().filter(lacks_index).count()),
        ("records_missing", usize::try_from(records_missing).unwrap_or(usize::MAX)),
        ("expansion_version", usize::try_from(expansion_version).unwrap_or(usize::MAX)),
    ];
    stats.publish(replication, counts, metrics);
}
