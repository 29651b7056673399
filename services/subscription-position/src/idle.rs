//! Deletes the subscriptions that have been idle for longer than their option `delete_after_idle`.
//!
//! [`trunkline_delivery::position::idle`] decides when. This task runs it for the groups that this node leads.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use trunkline_delivery::position::idle::IdleTimers;
use trunkline_delivery::position::{ApplyResult, DeleteIdle, Entry};
use trunkline_ports::NodeContext;
use trunkline_rpc::{Authentication, Caller};
use trunkline_types::limits::CLOCK_JUMP_MAX;
use trunkline_types::{GroupId, MessageId, Role, TopicId};

use crate::groups::{GroupMember, PositionGroups};
use crate::sweep::{find_named_topic, find_topic};

/// The time between two checks of a group.
const INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of deletions per group and check.
const DELETIONS_MAX: usize = 256;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The action in the audit record of a deletion.
const AUDIT_ACTION: &str = "PopService/DeleteSubscription (idle)";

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
            let lookups = due.into_iter().take(DELETIONS_MAX).map(|idle| look_up(&ctx, member, idle));
            let mut deletions = Vec::new();
            for Candidate { idle, topic, is_restoring, dead_letters } in
                join_all(lookups).await.into_iter().flatten()
            {
                let instance = idle.delete.instance;
                if is_restoring
                    || dead_letters
                        .is_some_and(|(id, retained)| timers.retains_dead_letters(instance, id, retained))
                {
                    timers.restart(instance, now_ms);
                } else {
                    deletions.push(delete(&groups, member, idle, topic));
                }
            }
            join_all(deletions).await;
        }
    }
}

/// A subscription whose deletion is due, with the state of its topics.
struct Candidate {
    idle: DeleteIdle,
    /// The name of its topic.
    topic: String,
    /// Whether one of its topics is being restored, so that no client can use it yet.
    is_restoring: bool,
    /// The topic that may have waiting dead letters of the subscription, and the IDs that it retains.
    dead_letters: Option<(TopicId, Range<MessageId>)>,
}

/// Looks up the topics of a subscription. Returns `None` if that fails. The next check then repeats it.
async fn look_up(ctx: &NodeContext, member: &GroupMember, idle: DeleteIdle) -> Option<Candidate> {
    let dead_letter_topic = {
        let positions = member.state.read();
        positions
            .find(idle.delete.topic_id, &idle.delete.consumer)?
            .topic_with_waiting_dead_letters()
            .cloned()
    };
    let topic = find_topic(ctx, idle.delete.topic_id, false).await?.topic.unwrap_or_default();
    let (mut is_restoring, mut dead_letters) = (topic.is_restoring(), None);
    if let Some(name) = dead_letter_topic {
        let found = find_named_topic(ctx, &name).await?;
        if let Some(dead) = &found.topic {
            is_restoring |= dead.is_restoring();
            dead_letters =
                Some((TopicId(dead.topic_id), MessageId::range(found.earliest_id.max(1)..found.next_id)));
        }
    }
    Some(Candidate { idle, topic: topic.name, is_restoring, dead_letters })
}

/// Proposes a deletion. If that fails, the next check repeats it.
async fn delete(groups: &PositionGroups, member: &GroupMember, idle: DeleteIdle, topic: String) {
    let (consumer, until) = (idle.delete.consumer.clone(), Instant::now() + PROPOSAL_TIMEOUT);
    let Ok(result) = groups.propose(member, "delete_idle", &Entry::DeleteIdle(idle), until).await else {
        return;
    };
    let is_deleted = matches!(result, ApplyResult::Deleted { .. });
    groups.metrics.record_proposal("delete_idle", if is_deleted { "applied" } else { "conflict" });
    if is_deleted {
        groups.metrics.idle_deletions.inc();
        let node = Caller::new(Authentication::Node(Role::SubscriptionPosition.as_str().into()));
        node.audit(AUDIT_ACTION, &format!("topic={topic} consumer={consumer}"), Ok(()));
    }
}
