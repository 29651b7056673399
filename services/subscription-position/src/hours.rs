//! Counts hours in the Raft logs of the position groups that this node leads. Offsets and consumer groups expire by that count.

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
    // By position group, term and hour.
    let mut minutes: BTreeMap<(GroupId, u64, u64), u32> = BTreeMap::new();
    loop {
        sleep(MINUTE).await;
        let before = std::mem::take(&mut minutes);
        for member in groups.iter() {
            let Some((term, hour_seen)) = term_and_hour(member) else { continue };
            let key = (member.group.id(), term, hour_seen);
            let passed = before.get(&key).copied().unwrap_or(0) + 1;
            minutes.insert(key, passed);
            if passed < MINUTES_PER_HOUR {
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

/// Returns `None` unless this node leads the position group, and that has consumer groups.
fn term_and_hour(member: &GroupMember) -> Option<(u64, u64)> {
    let leadership = *member.group.leadership().borrow();
    let positions = member.state.read();
    let groups = positions.consumer_groups();
    (leadership.is_leader && !groups.is_empty()).then_some((leadership.term, groups.hour()))
}
