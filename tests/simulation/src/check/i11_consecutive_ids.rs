//! I11: the messages of one push request that get IDs get consecutive ones, in the request's order.
//!
//! A gap counts only once a client has seen a message in it. The final reads see every ID.

use super::Findings;
use crate::oracle::{RunRecord, TopicMessageId};

pub(super) fn check(record: &RunRecord) -> Findings {
    let ids = record.ids();
    let mut findings = Findings::new();
    for request in &record.requests {
        let with_id: Vec<_> = request
            .iter()
            .filter_map(|&message| {
                let (topic, id) = (record.push(message)?.topic, *ids.get(&message)?.first()?);
                Some((message, TopicMessageId { topic, id }))
            })
            .collect();
        for (&(earlier, from), &(later, to)) in with_id.iter().zip(with_id.iter().skip(1)) {
            if to <= from || record.sightings.range(from..to).nth(1).is_some() {
                let (from, to) = (from.id, to.id);
                findings.push(format!("{earlier} and {later} of one request have the IDs {from} and {to}"));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, observe_id, record};
    use super::*;
    use crate::oracle::MessageNumber;

    /// Checks a record in which #0 to #2 share a request, and #3 is another push. `seen` has (message, ID) pairs.
    fn findings(seen: &[(u64, u64)]) -> Findings {
        let mut record = record();
        let messages = [(); 4].map(|()| local_push(&mut record, 0, 1));
        record.requests.push(messages[..3].to_vec());
        seen.iter().for_each(|&(message, id)| observe_id(&mut record, id, MessageNumber(message)));
        check(&record)
    }

    #[test]
    fn duplicates_and_unseen_ids_are_no_gap() {
        assert_eq!(findings(&[(0, 1), (2, 2), (3, 3)]), Findings::new());
        assert_eq!(findings(&[(0, 1), (2, 3)]), Findings::new());
    }

    #[test]
    fn detects_interleaved_and_reordered_messages() {
        assert_eq!(
            findings(&[(0, 1), (1, 2), (3, 3), (2, 4)]),
            ["#1 and #2 of one request have the IDs 2 and 4"]
        );
        assert_eq!(findings(&[(0, 2), (1, 1)]), ["#0 and #1 of one request have the IDs 2 and 1"]);
    }
}
