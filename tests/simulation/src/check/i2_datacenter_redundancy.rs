//! I2: when a client first sees a message's ID, the message is on disk in two datacenters and on two stores,
//! and it stays there.
//!
//! A copy on a destroyed disk counts only if the ID may have been assigned before that disk's store was
//! replaced.

use std::time::Duration;

use super::Findings;
use crate::oracle::{Copies, Redundancy, RunRecord, Sighting, TopicMessageId};

pub(super) fn check(record: &RunRecord) -> Findings {
    let enough = |copies: &Copies, redundancy: Redundancy| {
        copies.datacenters() >= redundancy.datacenters_min() && copies.stores() >= redundancy.stores_min()
    };
    let none = Copies::default();
    let mut findings = Findings::new();
    for (name, seen) in
        record.sightings.iter().flat_map(|(name, all)| all.iter().map(move |seen| (name, seen)))
    {
        let copies = countable_copies(record, *name, seen);
        let sent = record.push(seen.message).map_or(Duration::ZERO, |push| push.sent);
        if !enough(&copies, record.deployment.redundancy(sent, seen.at)) {
            let datacenter_count = copies.datacenters();
            findings.push(format!(
                "{name} was seen by {} while durable in only {datacenter_count} datacenter(s)",
                seen.by
            ));
        }
        let final_copies = record.final_copies.get(&seen.message).unwrap_or(&none);
        if record.is_finished() && !enough(final_copies, record.deployment.last_redundancy()) {
            findings.push(format!(
                "{name} is on disk in {} datacenter(s) at the end",
                final_copies.datacenters()
            ));
        }
    }
    findings
}

/// Returns the copies that the ordering group may have counted when it assigned the ID.
fn countable_copies(record: &RunRecord, name: TopicMessageId, seen: &Sighting) -> Copies {
    let invalid: Vec<_> =
        seen.destroyed.iter().filter(|(_, since)| is_ordered_after(record, name, *since)).collect();
    let counts = |place: &&(usize, usize)| invalid.iter().all(|(destroyed, _)| destroyed != *place);
    Copies(seen.copies.0.iter().filter(counts).copied().collect())
}

/// Returns whether the ID was definitely assigned after `time`, because a message pushed after `time` has a
/// lower ID.
fn is_ordered_after(record: &RunRecord, name: TopicMessageId, time: Duration) -> bool {
    let lower =
        record.sightings.range(TopicMessageId { id: 0, ..name }..name).rev().flat_map(|(_, seen)| seen);
    lower.filter_map(|seen| record.push(seen.message)).any(|push| push.sent > time)
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{copies, local_push, ms, observe_id, record};
    use super::*;

    #[test]
    fn detects_copies_in_one_datacenter() {
        let mut record = record();
        let message = local_push(&mut record, 0, 1);
        observe_id(&mut record, 1, message);
        record.final_copies.insert(message, copies(&[(0, 0), (2, 1)]));
        assert_eq!(check(&record), Findings::new());
        record.sightings.values_mut().next().unwrap()[0].copies = copies(&[(0, 0), (0, 1)]);
        assert_eq!(check(&record), ["topic 0 ID 1 was seen by a pop while durable in only 1 datacenter(s)"]);
        record.final_copies.clear();
        assert_eq!(check(&record).len(), 2);
    }

    #[test]
    fn previously_destroyed_disk_does_not_count() {
        let mut record = record();
        for sent in [7, 1] {
            let message = local_push(&mut record, sent, 9);
            observe_id(&mut record, message.0 + 1, message);
            record.final_copies.insert(message, copies(&[(0, 0), (2, 1)]));
        }
        for (since, expected) in [(8, 0), (6, 1)] {
            record.sightings.values_mut().for_each(|seen| seen[0].destroyed = vec![((1, 0), ms(since))]);
            assert_eq!(
                check(&record).len(),
                expected,
                "the first message was sent at 7, and the disk was lost at {since}"
            );
        }
    }
}
