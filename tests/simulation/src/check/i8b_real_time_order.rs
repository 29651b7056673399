//! I8b: if a message was acknowledged at ORDERED before another push started in any datacenter, it has the
//! lower ID.

use std::collections::BTreeMap;

use trunkline_api::v1::AckLevel;

use super::Findings;
use crate::oracle::{MessageNumber, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let ids = record.ids();
    let mut findings = Findings::new();
    let id_of = |message: &MessageNumber| ids.get(message).and_then(|ids| ids.first().copied());
    // Per topic: the time of each ORDERED acknowledgement, and the highest ID acknowledged by then.
    let mut acks: BTreeMap<usize, Vec<(std::time::Duration, u64, MessageNumber)>> = BTreeMap::new();
    for (message, push) in record.messages() {
        if let (true, Some(ended), Some(id)) =
            (push.reached() >= Some(AckLevel::Ordered), push.ended, id_of(&message))
        {
            acks.entry(push.topic).or_default().push((ended, id, message));
        }
    }
    for acknowledged in acks.values_mut() {
        acknowledged.sort_unstable();
        let mut highest = (0, MessageNumber(0));
        for (_, id, message) in acknowledged {
            highest = highest.max((*id, *message));
            (*id, *message) = highest;
        }
    }
    for (message, push) in record.messages() {
        let (Some(id), Some(acks)) = (id_of(&message), acks.get(&push.topic)) else { continue };
        let before = acks.partition_point(|(ended, _, _)| *ended < push.sent);
        let Some((_, highest, earlier)) = before.checked_sub(1).map(|last| acks[last]) else { continue };
        if highest > id {
            findings.push(format!(
                "{earlier} was acknowledged with ID {highest} before {message} was sent, which has ID {id}"
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{acked, local_push, observe_id, push, record};
    use super::*;

    #[test]
    fn detects_later_push_with_lower_id() {
        let mut record = record();
        let one = push(&mut record, 0, 10, acked(AckLevel::Ordered, Some(2)));
        let two = local_push(&mut record, 11, 20);
        observe_id(&mut record, 2, one);
        observe_id(&mut record, 1, two);
        assert_eq!(check(&record), ["#0 was acknowledged with ID 2 before #1 was sent, which has ID 1"]);
        record.pushes[1].sent = std::time::Duration::from_millis(9);
        assert_eq!(check(&record), Findings::new());
    }
}
