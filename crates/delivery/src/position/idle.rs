//! Decides when an idle subscription is deleted.
//!
//! Every entry that shows a subscription in use changes its [`activity`](super::Subscription::activity) counter. The
//! group's leader measures on its monotonic clock how long it has seen the same value. It then proposes a deletion,
//! which takes effect only if the counter still has that value. No wall clock is involved.
//!
//! A dispatcher does not commit every call. It makes sure of one commit per [`renewal_interval_ms`] while it has
//! clients, and the leader adds that interval to the idle time.

use std::collections::BTreeMap;

use super::{Delete, DeleteIdle, Positions};

/// The time that the leader waits in addition. A Consume stream without credit contacts its dispatcher only every 20 s,
/// and may then have to replace it.
pub const GRACE_MS: u64 = 30_000;

/// Returns the longest time for which a dispatcher may leave the use of a subscription uncommitted.
pub fn renewal_interval_ms(delete_after_idle_ms: u64) -> u64 {
    delete_after_idle_ms / 10
}

/// Measures the idle times of one group's subscriptions. A leader starts with a new value in each term, so that the
/// time in which no client could reach the group does not count.
#[derive(Debug, Default)]
pub struct IdleTimers {
    /// By subscription instance: the activity counter, and the time at which that value was first seen.
    seen: BTreeMap<u64, (u64, u64)>,
}

impl IdleTimers {
    /// Examines the subscriptions that have a limit on their idle time, and returns the deletions to propose. `now_ms`
    /// is a monotonic time in milliseconds.
    pub fn check(&mut self, now_ms: u64, positions: &Positions) -> Vec<DeleteIdle> {
        let (before, mut due) = (std::mem::take(&mut self.seen), Vec::new());
        for subscription in positions.with_idle_limit() {
            let Some(limit_ms) = subscription.options.delete_after_idle_ms() else { continue };
            let (instance, activity) = (subscription.instance, subscription.activity);
            let unchanged = before.get(&instance).filter(|(seen, _)| *seen == activity);
            let since_ms = unchanged.map_or(now_ms, |&(_, since_ms)| since_ms);
            self.seen.insert(instance, (activity, since_ms));
            if now_ms - since_ms >= limit_ms.saturating_add(renewal_interval_ms(limit_ms) + GRACE_MS) {
                let (topic_id, consumer) = (subscription.topic_id, subscription.consumer.clone());
                due.push(DeleteIdle {
                    delete: Delete { topic_id, consumer, instance },
                    activity_seen: activity,
                });
            }
        }
        due
    }

    /// Starts the idle time of a subscription instance again.
    pub fn restart(&mut self, instance: u64) {
        self.seen.remove(&instance);
    }
}
