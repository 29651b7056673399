//! I8: messages get IDs in send order if they share a PushStream, or if each was sent after the response to
//! the previous one. This requires that the primary stays alive and its datacenter is not cut off.
//!
//! Faults do not excuse a PushStream, because the stream ends if order cannot be kept. The only exception is
//! an outage, after which new messages overtake the backlog. Overtaking without an outage is a violation.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_api::v1::AckLevel;

use super::Findings;
use crate::faults::FaultKind;
use crate::oracle::{MessageNumber, PushAttempt, RunRecord};

/// Maximum time between a fault and the overtaking that it causes.
const AFTER_FAULT: Duration = Duration::from_secs(45);
/// Maximum time for a push server to notice that it has lost a primary.
const MARGIN: Duration = Duration::from_secs(8);

/// A publisher, its PushStream if it has one, and a topic.
type Producer<'a> = (&'a str, Option<u64>, usize);

pub(super) fn check(record: &RunRecord) -> Findings {
    let ids = record.ids();
    let mut findings = Findings::new();
    let mut last: BTreeMap<Producer<'_>, (MessageNumber, &PushAttempt, u64)> = BTreeMap::new();
    for (message, push) in record.messages() {
        let Some(id) = ids.get(&message).and_then(|ids| ids.first().copied()) else { continue };
        if push.reached().is_none_or(|level| level < AckLevel::Local) {
            continue;
        }
        if push.roams {
            continue;
        }
        let producer = (push.publisher.as_str(), push.stream, push.topic);
        let before = last.insert(producer, (message, push, id));
        let Some((earlier, sent_before, earlier_id)) = before else { continue };
        if earlier_id > id && must_be_in_order(record, sent_before, push) {
            let publisher = &push.publisher;
            findings.push(format!(
                "{publisher} sent {earlier} before {message}, and their IDs are {earlier_id}, {id}"
            ));
        }
    }
    for (at, datacenter) in &record.overtakes {
        let from = at.saturating_sub(AFTER_FAULT);
        // A clock fault never delays ordering.
        let mut faults = record.faults.iter().filter(|fault| fault.kind != FaultKind::ClockJump);
        if !faults.any(|fault| fault.overlaps(from, *at)) {
            findings.push(format!("messages overtook each other in {datacenter} without an outage"));
        }
    }
    findings
}

fn must_be_in_order(record: &RunRecord, before: &PushAttempt, push: &PushAttempt) -> bool {
    let name = &record.deployment.names[push.datacenter];
    // An outage can affect the order until the later message has its ID.
    let until = push.ended.unwrap_or(push.sent) + MARGIN;
    let overtaken =
        |(at, datacenter): &(Duration, String)| datacenter == name && *at >= before.sent && *at <= until;
    if record.overtakes.iter().any(overtaken) || record.unfinished_at.is_some_and(|now| now <= until) {
        return false;
    }
    let from = before.sent.saturating_sub(MARGIN);
    let touched = || {
        let mut during = record.faults.iter().filter(|fault| fault.overlaps(from, until));
        during.any(|fault| fault.is_on_push_path_of(name))
    };
    // The switch of a change gives buckets new primaries.
    push.stream.is_some()
        || !(touched() || record.deployment.is_switching(from, push.ended.unwrap_or(push.sent)))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, ms, observe_id, record};
    use super::*;
    use crate::oracle::Fault;

    fn swapped() -> RunRecord {
        let mut record = record();
        let (one, two) = (local_push(&mut record, 0, 5), local_push(&mut record, 10, 15));
        observe_id(&mut record, 2, one);
        observe_id(&mut record, 1, two);
        record
    }

    #[test]
    fn detects_reordered_ids() {
        let mut record = swapped();
        assert_eq!(check(&record), ["nyc-0 sent #0 before #1, and their IDs are 2, 1"]);
        record.pushes[1].stream = Some(2);
        assert_eq!(check(&record), Findings::new());
    }

    #[test]
    fn store_fault_excuses_only_unary_pushes() {
        let mut record = swapped();
        let nodes = ["nyc-message-store-1".to_owned()].into();
        let datacenters = Default::default();
        record.faults.push(Fault {
            kind: FaultKind::Crash,
            from: ms(6),
            until: Some(ms(7)),
            nodes,
            datacenters,
        });
        assert_eq!(check(&record).len(), 1);
        record.pushes.iter_mut().for_each(|push| push.stream = None);
        assert_eq!(check(&record), Findings::new());
    }

    #[test]
    fn overtaking_requires_outage() {
        let mut record = swapped();
        record.overtakes.push((ms(7), "nyc".to_owned()));
        assert_eq!(check(&record), ["messages overtook each other in nyc without an outage"]);
    }
}
