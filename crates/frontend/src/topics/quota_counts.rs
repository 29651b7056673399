//! Decides when a creation under a quota has to count the topics or the subscriptions of its prefix again.
//!
//! A count lists the whole prefix, so counting for each creation would take quadratic time. A server therefore adds up to 1% to
//! a count without another listing. It misses the creations of other servers meanwhile, and can exceed a quota by that much.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::MutexExt as _;
use trunkline_types::access::TopicPrefix;

/// A listing covers one further creation for this many entries in it.
const LISTED_PER_CREATION: u64 = 100;
/// How long a listing covers further creations.
const LIFETIME: Duration = Duration::from_secs(10);

/// The results of this server's recent listings, by the prefix of their quota. They count either partitions or subscriptions.
#[derive(Debug, Default)]
pub struct QuotaCounts(Mutex<BTreeMap<TopicPrefix, Count>>);

#[derive(Debug)]
struct Count {
    listed: u64,
    /// The sum of the creations since the listing, including the one that has caused it, and those that have failed.
    added: u64,
    expires_at: Instant,
}

impl QuotaCounts {
    /// Adds `amount` to the count of `prefix` and returns `true`, if a recent listing shows that it stays within `limit`.
    /// Otherwise the caller has to list the prefix.
    pub fn try_add(&self, prefix: &TopicPrefix, amount: u64, limit: u64, now: Instant) -> bool {
        let mut counts = self.0.locked();
        let Some(count) = counts.get_mut(prefix) else { return false };
        let added = count.added + amount;
        let is_covered = now < count.expires_at && added <= 1 + count.listed / LISTED_PER_CREATION;
        let has_room = is_covered && count.listed + added <= limit;
        if has_room {
            count.added = added;
        }
        has_room
    }

    /// Records that a creation of `amount` entries has found `listed` others under `prefix`.
    pub fn record_listing(&self, prefix: &TopicPrefix, listed: u64, amount: u64, now: Instant) {
        let mut counts = self.0.locked();
        counts.retain(|_, count| now < count.expires_at);
        counts.insert(prefix.clone(), Count { listed, added: amount, expires_at: now + LIFETIME });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_grow_linearly_and_stop_at_the_limit() {
        let (prefix, limit, now) = (TopicPrefix::new("a.").unwrap(), 50_000, Instant::now());
        let (counts, mut listed_total) = (QuotaCounts::default(), 0);
        for existing in 0..limit {
            if !counts.try_add(&prefix, 1, limit, now) {
                counts.record_listing(&prefix, existing, 1, now);
                listed_total += existing;
            }
        }
        assert!(listed_total <= (LISTED_PER_CREATION + 1) * limit, "{listed_total}");
        assert!(!counts.try_add(&prefix, 1, limit, now));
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
            let counts = QuotaCounts::default();
            counts.record_listing(&prefix, listed, 1, now);
            let added = (0..20).filter(|_| counts.try_add(&prefix, 1, limit, now + age)).count();
            assert_eq!(added, expected, "{listed} of {limit}");
        }
    }
}
