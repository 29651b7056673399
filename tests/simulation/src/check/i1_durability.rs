//! I1: when a client receives an acknowledgement at LOCAL or above, the message is on disk on two stores and
//! stays there. At EVERYWHERE, it is on disk in every datacenter.

use std::collections::BTreeMap;
use std::time::Duration;

use trunkline_api::v1::AckLevel;

use super::Findings;
use crate::oracle::{Copies, PushOutcome, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let none = Copies::default();
    let ids = record.ids();
    let originals: BTreeMap<_, _> = record
        .by_dedup_key()
        .into_iter()
        .filter_map(|(name, messages)| {
            Some((name, messages.into_iter().find(|message| ids.contains_key(message))?))
        })
        .collect();
    let mut findings = Findings::new();
    for (message, push) in record.messages().filter(|(_, push)| push.is_durable()) {
        let PushOutcome::Acked(acked) = &push.outcome else { continue };
        // The original of a duplicate may have been stored under any earlier placement.
        let since = if acked.duplicate { Duration::ZERO } else { push.sent };
        let redundancy = record.deployment.redundancy(since, push.ended.unwrap_or(push.sent));
        if acked.copies.stores() < redundancy.stores_min() {
            let (level, copies) = (acked.reached, acked.copies.stores());
            findings.push(format!(
                "{message} was acknowledged at {level:?} while durable on only {copies} store(s)"
            ));
        }
        let datacenters = acked.copies.datacenters();
        if acked.reached == AckLevel::Everywhere && datacenters < redundancy.datacenters {
            findings.push(format!(
                "{message} was acknowledged at Everywhere while durable in only {datacenters} datacenter(s)"
            ));
        }
        // For a duplicate, the original message is the one that must stay on disk.
        let original = push.producer_seq.and_then(|of| originals.get(&(push.topic, of))).unwrap_or(&message);
        let final_copies = record.final_copies.get(original).unwrap_or(&none);
        let is_short = final_copies.stores() < record.deployment.last_redundancy().stores_min();
        if record.is_finished() && record.must_survive(message) && is_short {
            findings.push(format!("{message} is on disk on {} store(s) at the end", final_copies.stores()));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{acked, copies, local_push, push, record};
    use super::*;
    use crate::oracle::Acked;

    #[test]
    fn detects_single_copy() {
        let mut record = record();
        let good = local_push(&mut record, 0, 1);
        record.final_copies.insert(good, copies(&[(0, 0), (0, 1)]));
        push(&mut record, 0, 1, acked(AckLevel::None, None));
        assert_eq!(check(&record), Findings::new());
        let early = Acked { reached: AckLevel::Local, copies: copies(&[(0, 0)]), ..Acked::default() };
        let early = push(&mut record, 0, 1, PushOutcome::Acked(early));
        record.final_copies.insert(early, copies(&[(0, 0), (0, 1)]));
        assert_eq!(check(&record), ["#2 was acknowledged at Local while durable on only 1 store(s)"]);
        record.final_copies.remove(&good);
        assert_eq!(check(&record).len(), 2);
    }

    #[test]
    fn everywhere_requires_all_datacenters() {
        let mut record = record();
        let message = push(&mut record, 0, 1, acked(AckLevel::Everywhere, Some(1)));
        record.final_copies.insert(message, copies(&[(0, 0), (1, 0), (2, 0)]));
        assert_eq!(
            check(&record),
            ["#0 was acknowledged at Everywhere while durable in only 2 datacenter(s)"]
        );
    }
}
