//! Deletes the subscriptions that have been idle for longer than their option `delete_after_idle`.
//!
//! [`trunkline_delivery::position::idle`] decides when. This task runs it for the groups that this node leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::info;
use trunkline_delivery::position::idle::IdleTimers;
use trunkline_delivery::position::{ApplyResult, DeleteIdle, Entry};
use trunkline_ports::NodeContext;
use trunkline_types::GroupId;
use trunkline_types::limits::CLOCK_JUMP_MAX;

use crate::groups::{GroupMember, PositionGroups};
use crate::sweep::find_topic;

/// The time between two checks of a group.
const INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of deletions per group and check.
const DELETIONS_MAX: usize = 256;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the groups that this node leads. Never returns.
pub(crate) async fn run(ctx: NodeContext, groups: Arc<PositionGroups>) {
    let origin = Instant::now();
    // By group and term.
    let mut timers: BTreeMap<(GroupId, u64), IdleTimers> = BTreeMap::new();
    let mut checked_at = origin;
    loop {
        sleep(INTERVAL).await;
        if std::mem::replace(&mut checked_at, Instant::now()).elapsed() > CLOCK_JUMP_MAX {
            // The monotonic clock may have jumped.
            timers.clear();
        }
        let mut before = std::mem::take(&mut timers);
        for member in groups.iter() {
            let leadership = *member.group.leadership().borrow();
            if !leadership.is_leader {
                continue;
            }
            let key = (member.group.id(), leadership.term);
            let timers = timers.entry(key).or_insert(before.remove(&key).unwrap_or_default());
            let now_ms = u64::try_from(origin.elapsed().as_millis()).unwrap_or(u64::MAX);
            let due = timers.check(now_ms, &member.state.read());
            let deletions =
                due.into_iter().take(DELETIONS_MAX).map(|idle| delete(&ctx, &groups, member, idle));
            join_all(deletions).await.into_iter().flatten().for_each(|instance| timers.restart(instance));
        }
    }
}

/// Proposes a deletion. If that fails, the next check repeats it.
///
/// Returns the subscription's instance instead if its topic is being restored, because no client can use it yet.
async fn delete(
    ctx: &NodeContext,
    groups: &PositionGroups,
    member: &GroupMember,
    idle: DeleteIdle,
) -> Option<u64> {
    let topic = find_topic(ctx, idle.delete.topic_id, false).await?.topic.unwrap_or_default();
    if topic.restore().is_some_and(|restore| !restore.complete) {
        return Some(idle.delete.instance);
    }
    let (consumer, until) = (idle.delete.consumer.clone(), Instant::now() + PROPOSAL_TIMEOUT);
    let result = groups.propose(member, "delete_idle", &Entry::DeleteIdle(idle), until).await.ok()?;
    let is_deleted = matches!(result, ApplyResult::Deleted { .. });
    groups.metrics.record_proposal("delete_idle", if is_deleted { "applied" } else { "conflict" });
    if is_deleted {
        groups.metrics.idle_deletions.inc();
        info!(topic = %topic.name, %consumer, "deleted a subscription that was idle for longer than its delete_after_idle");
    }
    None
}
