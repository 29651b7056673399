//! I8: acknowledged messages get their IDs in send order if they share a PushStream, or if the later one was sent to the same
//! datacenter after the response to the earlier one. The publisher, the size and the ack level do not matter.
//!
//! Cuts, crashes and changes of the primary excuse nothing. The order is given up only if the push server has restarted, and
//! the next primary is new to the bucket and cannot reach a store that has the earlier message.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Findings;
use crate::oracle::{Fault, MessageNumber, PushAttempt, PushOutcome, RunRecord};

/// An acknowledged push that got an ID of its own.
#[derive(Clone, Copy)]
struct Ordered<'a> {
    message: MessageNumber,
    push: &'a PushAttempt,
    id: u64,
    acknowledged: Duration,
}

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings = Findings::new();
    let mut report = |earlier: &Ordered<'_>, later: &Ordered<'_>| {
        if earlier.id > later.id && !is_untraceable(record, earlier, later.push) {
            let (publisher, ids) = (&earlier.push.publisher, (earlier.id, later.id));
            findings.push(format!(
                "{publisher} sent {} before {}, and their IDs are {ids:?}",
                earlier.message, later.message
            ));
        }
    };
    for by_start in ordered_pushes(record).values() {
        let mut by_end = by_start.clone();
        by_end.sort_by_key(|ordered| ordered.acknowledged);
        let mut by_end = by_end.into_iter().peekable();
        let mut highest: Option<Ordered<'_>> = None;
        let mut last_of_stream = BTreeMap::new();
        for later in by_start {
            // A publisher sends its next message at the instant of the response.
            let precedes = |earlier: &Ordered<'_>| {
                earlier.acknowledged <= later.push.sent && earlier.message < later.message
            };
            while let Some(earlier) = by_end.next_if(precedes) {
                highest = highest.filter(|highest| highest.id > earlier.id).or(Some(earlier));
            }
            let stream = later.push.stream.map(|stream| (&later.push.publisher, stream));
            let previous = stream.and_then(|stream| last_of_stream.insert(stream, *later));
            if let Some(earlier) = previous.into_iter().chain(highest).max_by_key(|earlier| earlier.id) {
                report(&earlier, later);
            }
        }
    }
    findings
}

/// Returns the pushes of each datacenter and topic, in send order.
fn ordered_pushes(record: &RunRecord) -> BTreeMap<(usize, usize), Vec<Ordered<'_>>> {
    let (ids, mut pushes) = (record.ids(), BTreeMap::<_, Vec<_>>::new());
    for (message, push) in record.messages().filter(|(_, push)| push.is_durable()) {
        let (PushOutcome::Acked(acked), Some(acknowledged)) = (&push.outcome, push.ended) else { continue };
        let Some(&id) = ids.get(&message).and_then(|ids| ids.first()).filter(|_| !acked.duplicate) else {
            continue;
        };
        let ordered = Ordered { message, push, id, acknowledged };
        pushes.entry((push.datacenter, push.topic)).or_default().push(ordered);
    }
    pushes
}

/// Returns whether the primary of `later` could not know of `earlier`. The push server has restarted, and so forgotten its
/// acknowledgement. A store of the datacenter is new to the bucket or has lost the message, and a further fault has hit its stores.
fn is_untraceable(record: &RunRecord, earlier: &Ordered<'_>, later: &PushAttempt) -> bool {
    let name = &record.deployment.names[later.datacenter];
    let (from, until) = (earlier.acknowledged, later.ended.unwrap_or(later.sent));
    let faults = || record.faults.iter().filter(|fault| fault.overlaps(from, until));
    let hits = |fault: &Fault, role: &str| {
        fault.nodes.iter().any(|node| node.starts_with(&format!("{name}-{role}-")))
    };
    let destroys = |fault: &Fault| fault.kind.destroys_records() && fault.touches(name);
    let is_switching = record.deployment.is_switching(from, until);
    let store_faults = faults().filter(|fault| hits(fault, "message-store") || destroys(fault)).count();
    let may_lack = is_switching || faults().any(destroys);
    may_lack && store_faults + usize::from(is_switching) > 1 && faults().any(|fault| hits(fault, "push"))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, ms, observe_id, record};
    use super::*;
    use crate::faults::FaultKind;

    /// Returns two pushes of one stream with swapped IDs. The first is acknowledged at 5 ms.
    fn swapped(second_sent: u64) -> RunRecord {
        let mut record = record();
        let (one, two) = (local_push(&mut record, 0, 5), local_push(&mut record, second_sent, 15));
        observe_id(&mut record, 2, one);
        observe_id(&mut record, 1, two);
        record
    }

    fn crash(record: &mut RunRecord, node: &str) {
        let (nodes, datacenters) = ([node.to_owned()].into(), Default::default());
        record.faults.push(Fault {
            kind: FaultKind::Crash,
            from: ms(6),
            until: Some(ms(7)),
            nodes,
            datacenters,
        });
    }

    #[test]
    fn concurrent_pushes_are_ordered_only_within_a_stream() {
        let mut record = swapped(3);
        assert_eq!(check(&record), ["nyc-0 sent #0 before #1, and their IDs are (2, 1)"]);
        record.pushes[1].stream = Some(2);
        assert_eq!(check(&record), Findings::new());
    }

    #[test]
    fn consecutive_pushes_are_ordered_within_a_datacenter() {
        let mut record = swapped(10);
        (record.pushes[1].stream, record.pushes[1].publisher) = (None, "nyc-1".to_owned());
        assert_eq!(check(&record).len(), 1);
        record.pushes[1].datacenter = 1;
        assert_eq!(check(&record), Findings::new());
    }

    #[test]
    fn crashes_excuse_only_a_message_that_left_no_trace() {
        let mut record = swapped(10);
        crash(&mut record, "nyc-message-store-1");
        crash(&mut record, "nyc-push-1");
        assert_eq!(check(&record).len(), 1, "the sibling has it");
        record.faults[0].kind = FaultKind::DiskLost;
        assert_eq!(check(&record).len(), 1, "the sibling reports it");
        crash(&mut record, "nyc-message-store-2");
        assert_eq!(check(&record), Findings::new());
        record.faults.remove(1);
        assert_eq!(check(&record).len(), 1, "the push server remembers it");
    }
}
