//! G1: after `DeleteTopic` returns, no push is acknowledged into the deleted topic and nothing is read or delivered from
//! it. This holds at once in the same datacenter and after a second in the others (`docs/concepts/metadata-consistency.md`).

use std::time::Duration;

use super::Findings;
use crate::faults::FaultKind;
use crate::oracle::{Deletion, Deletions, RunRecord, TopicUse};

const REACHES_OTHERS_WITHIN: Duration = Duration::from_secs(1);
/// The time that servers and voters may need to reconnect and catch up after a fault.
const RECOVERS_WITHIN: Duration = Duration::from_secs(8);

pub(super) fn check(record: &RunRecord) -> Findings {
    let (Deletions { returned, uses }, names) = (&record.deletions, &record.deployment.names);
    let finding = |call: &TopicUse| {
        let deletion = returned[..call.deletions_before].iter().find(|deletion| {
            uses[..deletion.uses_before].iter().any(|earlier| earlier.topic_id == call.topic_id)
                && must_be_visible(record, deletion, call)
        })?;
        Some(format!(
            "a {} in {} at {} ms used a topic whose deletion had returned in {} at {} ms",
            call.method,
            names[call.datacenter],
            call.sent.as_millis(),
            names[deletion.datacenter],
            deletion.returned.as_millis()
        ))
    };
    uses.iter().filter_map(finding).collect()
}

/// Servers that are cut off from the voters may use their last known metadata.
fn must_be_visible(record: &RunRecord, deletion: &Deletion, call: &TopicUse) -> bool {
    let from = call.sent.saturating_sub(RECOVERS_WITHIN);
    // The servers of a datacenter that is not a full member may have no voter.
    if [call.datacenter, deletion.datacenter]
        .iter()
        .any(|at| record.deployment.local_replicas(*at, from, call.returned) == 0)
    {
        return false;
    }
    let mut faults = record.faults.iter().filter(|fault| {
        fault.overlaps(from, call.returned)
            && !matches!(fault.kind, FaultKind::ClockJump | FaultKind::DiskFull)
    });
    if call.datacenter != deletion.datacenter {
        return call.sent >= deletion.returned + REACHES_OTHERS_WITHIN && faults.next().is_none();
    }
    let is_single_node = |kind| {
        matches!(kind, FaultKind::Crash | FaultKind::Pause | FaultKind::VoterAway | FaultKind::StoreAway)
    };
    !faults
        .any(|fault| !is_single_node(fault.kind) && fault.touches(&record.deployment.names[call.datacenter]))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, record};
    use super::*;
    use crate::oracle::Fault;

    /// Topic 7 is deleted through nyc at 1,000 ms. Returns the number of findings for a later call.
    fn findings(datacenter: usize, topic_id: u64, sent: u64, fault: Option<(FaultKind, &str)>) -> usize {
        let mut record = record();
        let (method, sent) = ("Push", ms(sent));
        let later = TopicUse { method, datacenter, topic_id, deletions_before: 1, sent, returned: sent };
        let earlier = TopicUse { topic_id: 7, deletions_before: 0, sent: ms(0), returned: ms(0), ..later };
        record.deletions.uses = vec![earlier, later];
        record.deletions.returned.push(Deletion { datacenter: 0, uses_before: 1, returned: ms(1_000) });
        record.faults.extend(fault.map(|(kind, node)| Fault {
            kind,
            from: ms(0),
            until: None,
            nodes: [node.to_owned()].into(),
            datacenters: [].into(),
        }));
        check(&record).len()
    }

    #[test]
    fn same_datacenter_is_excused_only_by_its_own_links() {
        assert_eq!(findings(0, 7, 1_000, None), 1);
        assert_eq!(findings(0, 8, 1_000, None), 0);
        assert_eq!(findings(0, 7, 1_000, Some((FaultKind::Crash, "nyc-message-id-1"))), 1);
        assert_eq!(findings(0, 7, 1_000, Some((FaultKind::OneWay, "sea-pop-1"))), 1);
        assert_eq!(findings(0, 7, 1_000, Some((FaultKind::OneWay, "nyc-pop-1"))), 0);
    }

    #[test]
    fn other_datacenters_have_one_second() {
        assert_eq!(findings(1, 7, 1_999, None), 0);
        assert_eq!(findings(1, 7, 2_000, None), 1);
        assert_eq!(findings(1, 7, 2_000, Some((FaultKind::Crash, "sea-message-id-1"))), 0);
    }
}
