//! I3: an ID refers to the same message everywhere, each message has one ID, IDs have no gaps, and every
//! received message was pushed.

use super::Findings;
use crate::oracle::{RunRecord, TopicMessageId};

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings: Findings = record
        .unexpected
        .iter()
        .map(|description| format!("received content that was never pushed: {description}"))
        .collect();
    for (name, seen) in record.sightings.iter().filter(|(_, seen)| seen.len() > 1) {
        let messages: Vec<String> =
            seen.iter().map(|seen| format!("{} by {}", seen.message, seen.by)).collect();
        findings.push(format!("{name} identifies {}", messages.join(" and ")));
    }
    for (message, ids) in record.ids().into_iter().filter(|(_, ids)| ids.len() > 1) {
        findings.push(format!("{message} has the IDs {ids:?}"));
    }
    for (name, seen) in &record.sightings {
        let others =
            seen.iter().filter(|seen| record.push(seen.message).is_none_or(|push| push.topic != name.topic));
        findings
            .extend(others.map(|seen| {
                format!("{name} identifies {}, which was pushed to another topic", seen.message)
            }));
    }
    check_final_reads(record, &mut findings);
    findings
}

/// Checks that the final reads of all datacenters are equal, have no gaps, and include every ID that a client
/// has seen.
fn check_final_reads(record: &RunRecord, findings: &mut Findings) {
    for ((datacenter, topic), rows) in &record.final_reads {
        let datacenter_name = &record.deployment.names[*datacenter];
        if let Some((at, (id, _))) = rows.iter().enumerate().find(|(at, (id, _))| *id != *at as u64 + 1) {
            findings.push(format!(
                "{datacenter_name} reads ID {id} of topic {topic} where {} was expected",
                at + 1
            ));
        }
        let first = record.final_reads.iter().find(|((_, other), _)| other == topic);
        if let Some(((other, _), _)) = first.filter(|(_, expected)| *expected != rows) {
            let other = &record.deployment.names[*other];
            findings.push(format!("{datacenter_name} and {other} read different sequences of topic {topic}"));
        }
        let highest = rows.last().map_or(0, |(id, _)| *id);
        let range =
            TopicMessageId { topic: *topic, id: highest + 1 }..TopicMessageId { topic: topic + 1, id: 0 };
        let mut later = record.sightings.range(range);
        if let Some((beyond, _)) =
            later.find(|(_, seen)| seen.iter().any(|seen| seen.at <= record.final_reads_from))
        {
            findings
                .push(format!("{datacenter_name} reads only up to ID {highest}, although {beyond} was seen"));
        }
        for (id, message) in rows {
            let sightings = record.sightings.get(&TopicMessageId { topic: *topic, id: *id });
            if let Some(seen) = sightings.and_then(|seen| seen.iter().find(|seen| seen.message != *message)) {
                findings.push(format!(
                    "{datacenter_name} reads {message} as ID {id}, which was {}",
                    seen.message
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, observe_id, record};
    use super::*;
    use crate::oracle::MessageNumber;

    type Rows = Vec<(u64, MessageNumber)>;

    fn good() -> RunRecord {
        let mut record = record();
        for id in 1..=3 {
            let message = local_push(&mut record, id, id + 1);
            observe_id(&mut record, id, message);
        }
        let rows: Rows = (1..=3).map(|id| (id, MessageNumber(id - 1))).collect();
        for datacenter in 0..3 {
            record.final_reads.insert((datacenter, 0), rows.clone());
        }
        assert_eq!(check(&record), Findings::new());
        record
    }

    #[test]
    fn detects_conflicting_ids() {
        let mut record = good();
        observe_id(&mut record, 2, MessageNumber(0));
        let findings = check(&record);
        assert!(findings.contains(&"topic 0 ID 2 identifies #1 by a pop and #0 by a pop".to_owned()));
        assert!(findings.contains(&"#0 has the IDs [1, 2]".to_owned()));
    }

    #[test]
    fn detects_inconsistent_final_reads() {
        let changes: [fn(&mut Rows); 3] = [
            |rows| rows.retain(|(id, _)| *id != 2),
            |rows| rows[1].1 = MessageNumber(2),
            |rows| rows.truncate(2),
        ];
        for change in changes {
            let mut record = good();
            change(record.final_reads.get_mut(&(1, 0)).unwrap());
            assert!(!check(&record).is_empty());
        }
        let mut record = good();
        record.unexpected.push("topic 0, ID 4: a pop".to_owned());
        record.pushes[0].topic = 1;
        assert_eq!(check(&record).len(), 2);
    }
}
