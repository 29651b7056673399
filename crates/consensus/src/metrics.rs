//! The metrics of each Raft group, which are read when the registry is encoded.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::member::Member;
use crate::members::MemberRegistry;

/// The name, help text and type of a metric, and the function that reads its value.
type GroupMetric = (&'static str, &'static str, MetricType, fn(&Member) -> u64);

const METRICS: [GroupMetric; 4] = [
    ("raft_is_leader", "1 if this voter leads the group and has a quorum.", MetricType::Gauge, |member| {
        member.leadership().borrow().is_leader.into()
    }),
    ("raft_has_leader", "1 if this voter is in contact with a leader.", MetricType::Gauge, |member| {
        member.leadership().borrow().leader.is_some().into()
    }),
    ("raft_term", "The group's current Raft term on this voter.", MetricType::Gauge, |member| {
        member.leadership().borrow().term
    }),
    (
        "raft_leader_changes",
        "Elections and leadership transfers that this voter has seen. The first leader after its start counts too.",
        MetricType::Counter,
        |member| member.stats().leader_changes,
    ),
];

/// Encodes [`METRICS`] for each group of a node, with the label `group`.
#[derive(Debug)]
pub(crate) struct GroupMetrics(pub(crate) Arc<MemberRegistry>);

impl Collector for GroupMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let members = self.0.all();
        for (name, help, kind, read) in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for member in &members {
                let (labels, value) = ([("group", member.id().to_string())], read(member));
                let mut series = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => series.encode_counter::<NoLabelSet, _, u64>(&value, None)?,
                    _ => series.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}
