//! I9: a message that was reported as definitely not stored never gets an ID and is not on any disk.

use super::Findings;
use crate::oracle::{PushOutcome, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let ids = record.ids();
    let mut findings = Findings::new();
    for (message, push) in record.messages() {
        let PushOutcome::Rejected(error) = &push.outcome else { continue };
        if let Some(ids) = ids.get(&message) {
            findings.push(format!("{message} was reported as not stored ({error}) but has ID {ids:?}"));
        } else if record.final_copies.contains_key(&message) {
            findings.push(format!("{message} was reported as not stored ({error}) but is on disk"));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{copies, observe_id, push, record};
    use super::*;

    #[test]
    fn detects_stored_rejected_message() {
        let mut record = record();
        let refused = push(&mut record, 0, 1, PushOutcome::Rejected("Unavailable".to_owned()));
        let unknown = push(&mut record, 0, 1, PushOutcome::Unknown("DeadlineExceeded".to_owned()));
        observe_id(&mut record, 1, unknown);
        assert_eq!(check(&record), Findings::new());
        record.final_copies.insert(refused, copies(&[(0, 0)]));
        assert_eq!(check(&record), ["#0 was reported as not stored (Unavailable) but is on disk"]);
        observe_id(&mut record, 2, refused);
        assert_eq!(check(&record), ["#0 was reported as not stored (Unavailable) but has ID [2]"]);
    }
}
