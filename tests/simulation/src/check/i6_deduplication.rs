//! I6: at most one message per (topic, producer, sequence) gets an ID, regardless of the datacenter it was
//! pushed through. A push that is reported as a duplicate is given the ID of that message. A retry of a message that
//! retention has removed, or that is archived, is still a duplicate, but may be given no ID.

use trunkline_api::v1::ReceiptState;

use super::Findings;
use crate::oracle::{MessageNumber, PushOutcome, RunRecord, TopicMessageId};

pub(super) fn check(record: &RunRecord) -> Findings {
    let (ids, by_key) = (record.ids(), record.by_dedup_key());
    let mut findings = record.ephemeral.retry_findings();
    for ((topic, producer_seq), messages) in &by_key {
        let with_id: Vec<_> =
            messages.iter().filter_map(|message| Some((message, ids.get(message)?))).collect();
        if with_id.len() > 1 {
            let descriptions: Vec<String> =
                with_id.iter().map(|(message, ids)| format!("{message} as {ids:?}")).collect();
            let (producer, sequence) = (producer_seq.producer, producer_seq.sequence);
            findings.push(format!(
                "sequence {sequence} of producer {producer} in topic {topic} has IDs {}",
                descriptions.join(" and ")
            ));
        }
    }
    for (message, push) in record.messages() {
        let PushOutcome::Acked(acked) = &push.outcome else { continue };
        if let (true, Some(id)) = (acked.duplicate, acked.id) {
            findings.extend(check_original(record, message, id, "a push result"));
        }
        if acked.duplicate && push.producer_seq.is_none() {
            findings.push(format!("{message} has no producer, but was reported as a duplicate"));
        }
    }
    for receipt in record.receipts.iter().filter(|receipt| receipt.state == ReceiptState::Duplicate) {
        let datacenter = &record.deployment.names[receipt.datacenter];
        let key = record.push(receipt.message).and_then(|push| Some((push.topic, push.producer_seq?)));
        let same_key = key.and_then(|key| by_key.get(&key)).into_iter().flatten();
        let original =
            same_key.filter_map(|message| ids.get(message)).flatten().find(|id| receipt.matches(**id));
        findings.extend(check_original(
            record,
            receipt.message,
            *original.unwrap_or(&receipt.id),
            datacenter,
        ));
    }
    findings
}

/// Checks that `id`, which `by` reported as the original of `message`, belongs to a message with the same
/// deduplication key.
fn check_original(record: &RunRecord, message: MessageNumber, id: u64, by: &str) -> Option<String> {
    let push = record.push(message)?;
    let named = record.sightings.get(&TopicMessageId { topic: push.topic, id });
    let originals =
        named.into_iter().flatten().filter_map(|seen| Some((seen.message, record.push(seen.message)?)));
    let other = originals
        .filter(|(_, first)| first.producer_seq.is_none() || first.producer_seq != push.producer_seq)
        .map(|(m, _)| m);
    let other = other.collect::<Vec<_>>();
    match (named.is_some(), other.first()) {
        (true, None) => None,
        (true, Some(other)) => Some(format!(
            "{message} is a duplicate of ID {id} according to {by}, but that is {other}, which has another deduplication key"
        )),
        (false, _) if !record.is_finished() => None,
        (false, _) => {
            Some(format!("{message} is a duplicate of ID {id} according to {by}, but no client saw that ID"))
        }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::v1::AckLevel;
    use trunkline_types::{ProducerId, ProducerSeq};

    use super::super::fixtures::{acked, local_push, observe_id, push, record};
    use super::*;
    use crate::oracle::{Acked, ResolvedReceipt};

    fn set_sequence(record: &mut RunRecord, message: MessageNumber, sequence: u64) {
        let at = usize::try_from(message.0).unwrap();
        record.pushes[at].producer_seq = Some(ProducerSeq { producer: ProducerId([7; 16]), sequence });
    }

    /// Returns a record in which #0 has ID 1 and sequence number 5, and #1 is its duplicate.
    fn good() -> RunRecord {
        let mut record = record();
        let first = local_push(&mut record, 0, 1);
        let again = push(&mut record, 2, 3, acked(AckLevel::Ordered, Some(1)));
        let PushOutcome::Acked(Acked { duplicate, .. }) = &mut record.pushes[1].outcome else {
            panic!("acked")
        };
        *duplicate = true;
        [first, again].into_iter().for_each(|message| set_sequence(&mut record, message, 5));
        observe_id(&mut record, 1, first);
        let receipt = ResolvedReceipt {
            message: again,
            state: ReceiptState::Duplicate,
            id: 1,
            datacenter: 2,
            archived_below: 0,
        };
        record.receipts.push(receipt);
        assert_eq!(check(&record), Findings::new());
        record
    }

    #[test]
    fn detects_two_ids_for_one_sequence() {
        let mut record = good();
        observe_id(&mut record, 2, MessageNumber(1));
        let producer = ProducerId([7; 16]);
        assert_eq!(
            check(&record),
            [format!("sequence 5 of producer {producer} in topic 0 has IDs #0 as [1] and #1 as [2]")]
        );
        set_sequence(&mut record, MessageNumber(1), 6);
        assert_eq!(check(&record).len(), 2, "a different sequence number is not a duplicate");
    }

    #[test]
    fn detects_duplicate_with_wrong_original() {
        let mut record = good();
        record.receipts[0].id = 0;
        assert_eq!(check(&record), ["#1 is a duplicate of ID 0 according to sea, but no client saw that ID"]);
        let mut record = good();
        let other = local_push(&mut record, 4, 5);
        observe_id(&mut record, 2, other);
        record.receipts[0].id = 2;
        assert_eq!(
            check(&record),
            [
                "#1 is a duplicate of ID 2 according to sea, but that is #2, which has another deduplication key"
            ]
        );
        let mut record = good();
        record.pushes[1].producer_seq = None;
        assert_eq!(
            check(&record).last().unwrap(),
            "#1 is a duplicate of ID 1 according to sea, but that is #0, which has another deduplication key"
        );
    }
}
