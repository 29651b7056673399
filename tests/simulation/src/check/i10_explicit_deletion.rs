//! I10: data is deleted only when retention or a topic deletion requires it.
//!
//! - In topics with long retention, nothing expires, no receipt of an acknowledged push reports the message
//!   as lost or deleted, and every ordered message ends up on disk in every datacenter.
//! - In the topic with short retention, no message expires early or before every datacenter has it, and
//!   expired messages are eventually removed from all disks.
//! - A recreated topic contains no messages of its predecessor.
//!
//! An archived message counts as being in the datacenters whose location has its object. [`crate::oracle::Archive`] checks
//! the commits and the deletions of objects.

use trunkline_api::v1::ReceiptState;

use super::Findings;
use crate::oracle::{Copies, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings: Findings = record.expired.iter().map(|range| format!("expired: {range}")).collect();
    let ids = record.ids();
    for receipt in &record.receipts {
        let is_durable = record.must_survive(receipt.message);
        let is_missing = matches!(
            receipt.state,
            ReceiptState::NeverStored | ReceiptState::TopicDeleted | ReceiptState::Expired
        );
        let datacenter = &record.deployment.names[receipt.datacenter];
        if is_durable && is_missing {
            findings.push(format!(
                "{} was acknowledged, but its receipt in {datacenter} is {:?}",
                receipt.message, receipt.state
            ));
        }
        let has_other_id =
            ids.get(&receipt.message).is_some_and(|ids| !ids.iter().any(|id| receipt.matches(*id)));
        if receipt.state == ReceiptState::Ordered && has_other_id {
            findings.push(format!(
                "{} has ID {} in {datacenter}, but a different ID elsewhere",
                receipt.message, receipt.id
            ));
        }
    }
    findings.extend(
        record.ephemeral.findings(|from, until| record.deployment.redundancy(from, until).datacenters),
    );
    let none = Copies::default();
    for (name, seen) in record.sightings.iter().filter_map(|(name, seen)| Some((name, seen.first()?))) {
        let copies = record.final_copies.get(&seen.message).unwrap_or(&none).datacenters();
        if record.is_finished() && copies < record.deployment.last_redundancy().datacenters {
            findings.push(format!("{name} is on disk in {copies} datacenter(s) at the end"));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{copies, local_push, observe_id, record};
    use super::*;
    use crate::oracle::ResolvedReceipt;

    #[test]
    fn detects_lost_and_expired_messages() {
        let mut record = record();
        let message = local_push(&mut record, 0, 1);
        observe_id(&mut record, 1, message);
        record.final_copies.insert(message, copies(&[(0, 0), (1, 1), (2, 0)]));
        let ordered = ResolvedReceipt {
            message,
            state: ReceiptState::Ordered,
            id: 1,
            datacenter: 2,
            archived_below: 0,
        };
        record.receipts.extend([ordered, ResolvedReceipt { id: 0, archived_below: 2, ..ordered }]);
        assert_eq!(check(&record), Findings::new());
        record.receipts.push(ResolvedReceipt { state: ReceiptState::NeverStored, ..ordered });
        record.receipts.push(ResolvedReceipt { id: 2, ..ordered });
        record.receipts.push(ResolvedReceipt { id: 0, archived_below: 1, ..ordered });
        record.final_copies.insert(message, copies(&[(0, 0), (1, 1)]));
        record.expired.push("[1, 2) of topic 0".to_owned());
        assert_eq!(
            check(&record),
            [
                "expired: [1, 2) of topic 0",
                "#0 was acknowledged, but its receipt in sea is NeverStored",
                "#0 has ID 2 in sea, but a different ID elsewhere",
                "#0 has ID 0 in sea, but a different ID elsewhere",
                "topic 0 ID 1 is on disk in 2 datacenter(s) at the end"
            ]
        );
    }
}
