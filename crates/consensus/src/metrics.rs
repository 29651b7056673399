//! The metrics of each Raft group, which are read when the registry is encoded.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use trunkline_runtime::metrics::collector;

use crate::member::Member;
use crate::members::MemberRegistry;

/// Returns the metrics of each group of a node, with the label `group`.
pub(crate) fn group_metrics(members: Arc<MemberRegistry>) -> Box<dyn Collector> {
    collector(move |writer| {
        let members = members.all();
        let series = |read: fn(&Member) -> u64| {
            members.iter().map(move |member| ([("group", member.id().to_string())], read(member)))
        };
        writer.gauges(
            "raft_is_leader",
            "1 if this voter leads the group and has a quorum.",
            series(|member| member.leadership().borrow().is_leader.into()),
        )?;
        writer.gauges(
            "raft_has_leader",
            "1 if this voter is in contact with a leader.",
            series(|member| member.leadership().borrow().leader.is_some().into()),
        )?;
        writer.gauges(
            "raft_term",
            "The group's current Raft term on this voter.",
            series(|member| member.leadership().borrow().term),
        )?;
        writer.counters(
            "raft_early_commits",
            "Times that this voter has committed entries as a follower without waiting for the leader's commit index.",
            series(|member| member.stats().early_commits),
        )?;
        writer.counters(
            "raft_leader_changes",
            "Elections and leadership transfers that this voter has seen. The first leader after its start counts too.",
            series(|member| member.stats().leader_changes),
        )
    })
}
