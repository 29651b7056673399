//! Counts hours in the Raft logs of the position groups. Offsets and consumer groups expire by that count.
//!
//! Every voter counts the minutes, so that a new leader continues the hour. Only the leader proposes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_delivery::position::{ApplyResult, Entry};
use trunkline_types::GroupId;

use crate::groups::{GroupMember, PositionGroups};
use crate::offsets::outcome_label;

const MINUTE: Duration = Duration::from_secs(60);
const MINUTES_PER_HOUR: u32 = 60;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Never returns. It counts its own wake-ups, so that a jump of the monotonic clock adds at most a minute.
pub(crate) async fn run(groups: Arc<PositionGroups>) {
    // By position group and hour.
    let mut minutes: BTreeMap<(GroupId, u64), u32> = BTreeMap::new();
    loop {
        sleep(MINUTE).await;
        let before = std::mem::take(&mut minutes);
        for member in groups.iter() {
            let Some(hour_seen) = hour(member) else { continue };
            let key = (member.group.id(), hour_seen);
            let passed = before.get(&key).copied().unwrap_or(0) + 1;
            minutes.insert(key, passed);
            let is_leader = member.group.leadership().borrow().is_leader;
            if passed < MINUTES_PER_HOUR || !is_leader {
                continue;
            }
            // A failed proposal is repeated after a minute.
            let (entry, until) = (Entry::HourPassed { hour_seen }, Instant::now() + PROPOSAL_TIMEOUT);
            let result = groups.propose(member, "hour_passed", &entry, until).await;
            if let Ok(ApplyResult::ConsumerGroup(outcome)) = result {
                groups.metrics.record_proposal("hour_passed", outcome_label(&outcome));
            }
        }
    }
}

/// Returns `None` if the position group has no consumer groups.
fn hour(member: &GroupMember) -> Option<u64> {
    let positions = member.state.read();
    let groups = positions.consumer_groups();
    (!groups.is_empty()).then_some(groups.hour())
}
