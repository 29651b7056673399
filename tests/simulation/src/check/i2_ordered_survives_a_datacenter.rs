//! I2: when a client first sees a message's ID, the message is on disk in two datacenters and on two stores,
//! and it stays there.
//!
//! A copy on a destroyed disk counts only if the ID may have been assigned before that disk's store was
//! replaced.

use std::time::Duration;

use super::Findings;
use crate::oracle::{Copies, Name, Record, Sighting};

pub(super) fn check(record: &Record) -> Findings {
    let (datacenters, stores) = (record.deployment.datacenters_min(), record.deployment.stores_min());
    let enough = |copies: &Copies| copies.datacenters() >= datacenters && copies.stores() >= stores;
    let none = Copies::default();
    let mut findings = Findings::new();
    for (name, seen) in record.named.iter().flat_map(|(name, all)| all.iter().map(move |seen| (name, seen))) {
        let copies = counting(record, *name, seen);
        if !enough(&copies) {
            let places = copies.datacenters();
            findings.push(format!("{name} was seen by {} while on disk in {places} datacenter(s)", seen.by));
        }
        let now = record.copies_at_the_end.get(&seen.message).unwrap_or(&none);
        if record.is_finished() && !enough(now) {
            findings.push(format!("{name} is on disk in {} datacenter(s) at the end", now.datacenters()));
        }
    }
    findings
}

/// Returns the copies that the ordering group may have counted when it assigned the ID.
fn counting(record: &Record, name: Name, seen: &Sighting) -> Copies {
    let gone: Vec<_> =
        seen.destroyed.iter().filter(|(_, since)| is_ordered_after(record, name, *since)).collect();
    let counts = |place: &&(usize, usize)| gone.iter().all(|(destroyed, _)| destroyed != *place);
    Copies(seen.copies.0.iter().filter(counts).copied().collect())
}

/// Returns whether the ID was definitely assigned after `time`, because a message pushed after `time` has a
/// lower ID.
fn is_ordered_after(record: &Record, name: Name, time: Duration) -> bool {
    let lower = record.named.range(Name { id: 0, ..name }..name).rev().flat_map(|(_, seen)| seen);
    lower.filter_map(|seen| record.push(seen.message)).any(|push| push.sent > time)
}

#[cfg(test)]
mod tests {
    use super::super::small::{copies, local, ms, named, record};
    use super::*;

    #[test]
    fn two_disks_of_one_datacenter_are_too_few() {
        let mut record = record();
        let message = local(&mut record, 0, 1);
        named(&mut record, 1, message);
        record.copies_at_the_end.insert(message, copies(&[(0, 0), (2, 1)]));
        assert_eq!(check(&record), Findings::new());
        record.named.values_mut().next().unwrap()[0].copies = copies(&[(0, 0), (0, 1)]);
        assert_eq!(check(&record), ["topic 0 ID 1 was seen by a pop while on disk in 1 datacenter(s)"]);
        record.copies_at_the_end.clear();
        assert_eq!(check(&record).len(), 2);
    }

    #[test]
    fn a_disk_that_was_destroyed_before_the_order_is_none() {
        let mut record = record();
        for sent in [7, 1] {
            let message = local(&mut record, sent, 9);
            named(&mut record, message.0 + 1, message);
            record.copies_at_the_end.insert(message, copies(&[(0, 0), (2, 1)]));
        }
        for (since, expected) in [(8, 0), (6, 1)] {
            record.named.values_mut().for_each(|seen| seen[0].destroyed = vec![((1, 0), ms(since))]);
            assert_eq!(check(&record).len(), expected, "the first was sent at 7, the disk gone at {since}");
        }
    }
}
