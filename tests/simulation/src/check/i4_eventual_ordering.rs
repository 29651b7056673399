//! I4: once enough nodes are healthy, every acknowledged message on a live store gets an ID within a time
//! limit. After all nodes have recovered, this holds for every acknowledged message.
//!
//! Among messages with the same deduplication key, one must get an ID. I3 and I6 check that no more than one
//! does.

use super::Findings;
use crate::oracle::RunRecord;

/// Maximum number of messages listed in a finding.
const EXAMPLES_MAX: usize = 5;

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings = Findings::new();
    for settled in record.settled.iter().filter(|settled| !settled.not_ordered.is_empty()) {
        let (when, waited, count) = (&settled.when, settled.took.as_secs(), settled.not_ordered.len());
        let examples = &settled.not_ordered[..count.min(EXAMPLES_MAX)];
        findings
            .push(format!("{when}: {count} acknowledged messages have no ID after {waited} s: {examples:?}"));
    }
    let ordered = record.ordered();
    let lost: Vec<_> = record
        .messages()
        .filter(|(message, _)| record.must_survive(*message) && !ordered.contains(message))
        .map(|(message, _)| message)
        .collect();
    if record.is_finished() && !lost.is_empty() {
        let examples = &lost[..lost.len().min(EXAMPLES_MAX)];
        findings.push(format!("{} acknowledged messages never got an ID: {examples:?}", lost.len()));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{local_push, ms, observe_id, record};
    use super::*;
    use crate::oracle::LivenessResult;

    #[test]
    fn detects_acked_message_without_id() {
        let mut record = record();
        let message = local_push(&mut record, 0, 1);
        assert_eq!(check(&record), ["1 acknowledged messages never got an ID: [MessageNumber(0)]"]);
        observe_id(&mut record, 1, message);
        assert_eq!(check(&record), Findings::new());
        let (when, took) = ("after recovery".to_owned(), ms(60_000));
        record.settled.push(LivenessResult {
            when,
            took,
            not_ordered: vec![message],
            not_delivered: Vec::new(),
        });
        assert_eq!(
            check(&record),
            ["after recovery: 1 acknowledged messages have no ID after 60 s: [MessageNumber(0)]"]
        );
    }
}
