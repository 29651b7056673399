//! The node's status report, its readiness check, and the gauges that are computed from its groups.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use trunkline_ordering::group::GroupState;
use trunkline_placement::required_voters;
use trunkline_ports::{Group, NodeContext};
use trunkline_runtime::Shutdown;
use trunkline_runtime::metrics::{collector, computed_gauge};
use trunkline_types::BACKUP_STATUS_TOPIC;
use trunkline_wire::internal::{GetStatusResponse, GroupStatus};

use crate::clocks::Clocks;
use crate::convert;
use crate::map::MapGroup;
use crate::member::Members;
use crate::routing::ReportRouter;

/// Adds the gauges that are computed whenever `registry` is read.
pub(crate) fn register_gauges(registry: &mut Registry, members: &Arc<Members>, router: Arc<ReportRouter>) {
    let registry = registry.sub_registry_with_prefix("message_id");
    let links_up = computed_gauge(move || router.links_up() as u64);
    registry.register(
        "voter_links_up",
        "Connected streams on which this voter forwards stores' reports to other voters",
        links_up,
    );
    let mut register = |name: &str, help: &str, read: fn(&Members) -> u64| {
        let members = members.clone();
        registry.register(name, help, computed_gauge(move || read(&members)));
    };
    register("groups_led", "Ordering groups that this node leads", |members| {
        members.iter().filter(|member| member.leadership().is_leader).count() as u64
    });
    register("topics", "Topics in this node's groups, counting each partition", |members| {
        sum(members, |state| state.topics().len())
    });
    register("logs_open", "Origin logs whose end is not final yet, in this node's groups", |members| {
        sum(members, |state| state.logs().open_count())
    });
    register(
        "event_history_runs",
        "Size of the order event history from which disconnected stores catch up, in runs of consecutive \
         records",
        |members| sum(members, |state| state.history().size_in_runs()),
    );
    let members = members.clone();
    registry.register_collector(collector(move |writer| {
        let times = members.iter().map(|member| member.read(GroupState::time).commit_ms);
        writer.gauge(
            "commit_timestamp_seconds",
            "The latest commit time (the timestamp given to messages with their IDs) of this node's groups, as Unix time.",
            Duration::from_millis(times.max().unwrap_or(0)).as_secs_f64(),
        )
    }));
}

/// Adds the gauges that describe the last backup. They are 0 unless a group of this voter has the status topic.
pub(crate) fn register_backup_gauges(registry: &mut Registry, members: &Arc<Members>, clocks: Arc<Clocks>) {
    let registry = registry.sub_registry_with_prefix("message_id");
    for (name, help, label, divisor) in [
        ("backup_number", "The number of the last backup, or 0 if none is recorded", "number", 1),
        ("backup_bytes", "The size of the last backup", "bytes", 1),
        (
            "backup_age_max_seconds",
            "The age at which the last backup counts as overdue, or 0 if backups are not monitored",
            "age-max-ms",
            1_000,
        ),
    ] {
        let members = members.clone();
        registry.register(
            name,
            help,
            computed_gauge(move || backup_label(&members, label).unwrap_or(0) / divisor),
        );
    }
    let members = members.clone();
    let age_ms = move || Some(clocks.cluster_ms().saturating_sub(backup_label(&members, "started-ms")?));
    let help = "Time since the last successful backup started or, if there is none, since the first attempt";
    registry.register("backup_age_seconds", help, computed_gauge(move || age_ms().unwrap_or(0) / 1_000));
}

/// Returns a numeric label of [`BACKUP_STATUS_TOPIC`], limited to the range of a gauge.
fn backup_label(members: &Members, label: &str) -> Option<u64> {
    let find = |state: &GroupState| state.topics().find(BACKUP_STATUS_TOPIC).map(convert::topic);
    let topic = members.iter().find_map(|member| member.read(find))?;
    topic.options?.labels.get(label)?.parse::<i64>().ok()?.try_into().ok()
}

fn sum(members: &Members, count: fn(&GroupState) -> usize) -> u64 {
    members.iter().map(|member| member.read(count) as u64).sum()
}

/// Returns the status of this voter's groups. The caller fills in the node's identity and the map version.
pub(crate) fn status(members: &Members, map_group: Option<&MapGroup>) -> GetStatusResponse {
    let groups = map_group.map(MapGroup::raft).into_iter().chain(members.iter().map(|member| member.raft()));
    GetStatusResponse { groups: groups.map(group_status).collect(), ..GetStatusResponse::default() }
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
///
/// A group has no leader for a node that has yet to join it or has left it, so such a group does not count.
pub(crate) fn is_ready(ctx: &NodeContext, members: &Members, shutdown: &Shutdown) -> bool {
    let map = ctx.map();
    let is_required = |group| required_voters(&map, group).iter().any(|voter| voter.id == ctx.identity.node);
    !shutdown.is_draining()
        && members
            .iter()
            .all(|member| member.keeps_up() || (map.change.is_some() && !is_required(member.id())))
}
