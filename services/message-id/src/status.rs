//! The node's status report and readiness check.

use std::collections::BTreeMap;

use trunkline_ordering::group::GroupState;
use trunkline_ports::Group;
use trunkline_runtime::Shutdown;
use trunkline_wire::internal::{GetStatusResponse, GroupStatus};

use crate::map::MapGroup;
use crate::member::Members;
use crate::metrics::Metrics;
use crate::routing::ReportRouter;

/// Returns the status of this voter's groups, and its metrics. The caller fills in the node's identity and
/// the map version.
pub(crate) fn status(
    members: &Members,
    map_group: Option<&MapGroup>,
    router: &ReportRouter,
    metrics: &Metrics,
) -> GetStatusResponse {
    let groups = map_group.map(MapGroup::raft).into_iter().chain(members.iter().map(|member| member.raft()));
    let led = members.iter().filter(|member| member.leadership().is_leader).count();
    let mut metrics: BTreeMap<String, f64> = metrics.values().collect();
    let total =
        |count: fn(&GroupState) -> usize| members.iter().map(|member| member.read(count)).sum::<usize>();
    let counts = [
        ("message_id_groups_led", led),
        ("message_id_relay_streams_up", router.links_up()),
        ("message_id_topics", total(|state| state.topics().len())),
        ("message_id_logs_open", total(|state| state.logs().open_count())),
        ("message_id_event_history_runs", total(|state| state.history().runs())),
    ];
    for (name, count) in counts {
        metrics.insert(name.to_owned(), f64::from(u32::try_from(count).unwrap_or(u32::MAX)));
    }
    let commit_time_ms = members.iter().map(|member| member.read(GroupState::time).commit_ms).max();
    #[allow(clippy::cast_precision_loss, reason = "exact for some 280,000 years")]
    metrics.insert("message_id_commit_time_ms".to_owned(), commit_time_ms.unwrap_or(0) as f64);
    GetStatusResponse {
        groups: groups.map(group_status).collect(),
        stats: metrics,
        ..GetStatusResponse::default()
    }
}

fn group_status(group: &dyn Group) -> GroupStatus {
    let leadership = *group.leadership().borrow();
    GroupStatus {
        group: group.id().to_u32(),
        leader: leadership.leader.map_or(0, |leader| leader.0),
        term: leadership.term,
        applied: *group.applied().borrow(),
        voters: u32::try_from(group.voters().len()).unwrap_or(u32::MAX),
    }
}

/// Returns whether the node is not draining, and keeps up with a leader in each of its ordering groups.
pub(crate) fn is_ready(members: &Members, shutdown: &Shutdown) -> bool {
    !shutdown.is_draining() && members.iter().all(|member| member.keeps_up())
}
