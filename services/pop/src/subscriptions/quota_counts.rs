//! Decides when a creation under a quota has to count the subscriptions of its prefix again.
//!
//! A count lists the whole prefix, so counting for each creation would take quadratic time. A server therefore adds up to 1% to
//! a count without another listing. It misses the creations of other servers meanwhile, and can exceed a quota by that much.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::access::TopicPrefix;

/// A listing covers one further creation for this many subscriptions in it.
const LISTED_PER_CREATION: u64 = 100;
/// How long a listing covers further creations.
const LIFETIME: Duration = Duration::from_secs(10);

/// The recent listings of this server, by the prefix of their quota.
#[derive(Debug, Default)]
pub(super) struct QuotaCounts(BTreeMap<TopicPrefix, Count>);

#[derive(Debug)]
struct Count {
    listed: u64,
    /// The creations since the listing, including the one that has caused it, and those that have failed.
    added: u64,
    expires_at: Instant,
}

impl QuotaCounts {
    /// Counts a creation and returns `true` if a recent listing of `prefix` shows that it stays within `limit`. Otherwise the
    /// caller has to list the prefix.
    pub(super) fn try_add(&mut self, prefix: &TopicPrefix, limit: u64, now: Instant) -> bool {
        let Some(count) = self.0.get_mut(prefix) else { return false };
        let is_covered = now < count.expires_at && count.added <= count.listed / LISTED_PER_CREATION;
        let has_room = is_covered && count.listed + count.added < limit;
        count.added += u64::from(has_room);
        has_room
    }

    /// Records that a creation has found `listed` subscriptions under `prefix`.
    pub(super) fn record_listing(&mut self, prefix: &TopicPrefix, listed: u64, now: Instant) {
        self.0.retain(|_, count| now < count.expires_at);
        self.0.insert(prefix.clone(), Count { listed, added: 1, expires_at: now + LIFETIME });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_grow_linearly_and_stop_at_the_limit() {
        let (prefix, limit, now) = (TopicPrefix::new("a.").unwrap(), 50_000, Instant::now());
        let (mut counts, mut listed_total) = (QuotaCounts::default(), 0);
        for existing in 0..limit {
            if !counts.try_add(&prefix, limit, now) {
                counts.record_listing(&prefix, existing, now);
                listed_total += existing;
            }
        }
        assert!(listed_total <= (LISTED_PER_CREATION + 1) * limit, "{listed_total}");
        assert!(!counts.try_add(&prefix, limit, now));
    }

    #[test]
    fn listing_covers_one_percent_for_a_short_time() {
        let (prefix, now) = (TopicPrefix::new("a.").unwrap(), Instant::now());
        for (listed, limit, age, expected) in [
            (99, 2_000, Duration::ZERO, 0),
            (1_000, 2_000, Duration::ZERO, 10),
            (1_000, 1_003, Duration::ZERO, 2),
            (1_000, 2_000, LIFETIME, 0),
        ] {
            let mut counts = QuotaCounts::default();
            counts.record_listing(&prefix, listed, now);
            let added = (0..20).filter(|_| counts.try_add(&prefix, limit, now + age)).count();
            assert_eq!(added, expected, "{listed} of {limit}");
        }
    }
}
