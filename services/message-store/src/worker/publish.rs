//! Publishes the store's status and gauges once a second.

use std::time::Duration;

use super::Worker;

impl Worker {
    pub(super) fn publish(&mut self) {
        let topics = self.catalog.topics().count();
        let open = self.catalog.all_open_logs().count();
        self.metrics.logs_open.set(i64::try_from(open).unwrap_or(i64::MAX));
        self.metrics.recent_bytes.set(i64::try_from(self.recent.bytes()).unwrap_or(i64::MAX));
        let recent =
            self.recent.oldest_added_at().map_or(Duration::ZERO, |since| self.now().saturating_sub(since));
        self.metrics.recent_seconds.set(i64::try_from(recent.as_secs()).unwrap_or(i64::MAX));
        let replication = self.replication_status();
        let groups = || self.layout.plans.iter().flat_map(|plan| plan.groups.iter().copied());
        let lacks_index =
            |group: &u16| self.index_copies.contains_key(group) || self.catalog.event_index(*group) == 0;
        let records_missing: u64 = groups().map(|group| self.catalog.missing_record_count(group)).sum();
        let expansion_version =
            groups().map(|group| self.catalog.expansion_version(group)).min().unwrap_or(0);
        // All but the first two counts describe what a new store still has to copy.
        let counts = [
            ("logs_open", open),
            ("topics", topics),
            ("logs_incomplete", self.catalog.incomplete_log_count()),
            ("indexes_copying", self.index_copies.len()),
            ("indexes_missing", groups().filter(lacks_index).count()),
            ("records_missing", usize::try_from(records_missing).unwrap_or(usize::MAX)),
            ("expansion_version", usize::try_from(expansion_version).unwrap_or(usize::MAX)),
        ];
        self.stats.publish(replication, counts, &self.metrics);
    }
}
