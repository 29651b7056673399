//! I7: a LOCAL push succeeds as long as its push server and two stores of its datacenter are healthy,
//! regardless of other failures.
//!
//! Two cases depend on other datacenters, so any fault excuses them: a datacenter with only one store, and a
//! publisher that changes lanes. A change of the placement excuses only the end of a stream at the switch, and the pushes
//! in a datacenter that is joining or leaving.
//!
//! The invariant's exception for overload does not apply, because the load of a seed never exceeds the capacity.

use std::time::Duration;

use trunkline_api::status::reason;
use trunkline_api::v1::AckLevel;

use super::Findings;
use crate::load::PUSH_TIMEOUT;
use crate::oracle::{Fault, PUBLISHER_ABORTED, PushAttempt, PushOutcome, RunRecord};

/// Time to reconnect after a fault, including failure detection and dial backoff.
const RECOVERS_WITHIN: Duration = Duration::from_secs(8);
/// Parts of the errors that a publisher records when its stream ends to keep the order.
const STREAM_ENDS: [&str; 3] = [reason::ORDER_NOT_KEPT, "the primary has changed", "the stream has ended"];

pub(super) fn check(record: &RunRecord) -> Findings {
    let mut findings = Findings::new();
    for (message, push) in record.messages().filter(|(_, push)| push.level == AckLevel::Local) {
        let error = match &push.outcome {
            PushOutcome::Acked(_) | PushOutcome::InFlight => continue,
            PushOutcome::Rejected(error) | PushOutcome::Unknown(error) => error,
        };
        // A publisher that abandons its stream misses the response. That is excused unless the response was
        // already overdue.
        let took = push.ended.unwrap_or(push.sent).saturating_sub(push.sent);
        let was_abandoned = error.contains(PUBLISHER_ABORTED) && took < PUSH_TIMEOUT;
        // A roaming producer may push to a remote datacenter over a link that is cut.
        let is_local = !push.roams && !was_abandoned;
        if is_local && !was_ended_by_switch(record, push, error) && is_fault_free(record, push) {
            let (publisher, at) = (&push.publisher, push.sent.as_millis());
            findings.push(format!("{message} of {publisher}, sent at {at} ms, failed at LOCAL: {error}"));
        }
    }
    findings
}

/// Returns whether the push failed because its stream ended when the switch of a change gave it another primary.
fn was_ended_by_switch(record: &RunRecord, push: &PushAttempt, error: &str) -> bool {
    let from = push.sent.saturating_sub(RECOVERS_WITHIN);
    push.stream.is_some()
        && STREAM_ENDS.iter().any(|text| error.contains(text))
        && record.deployment.is_switching(from, push.ended.unwrap_or(push.sent))
}

fn is_fault_free(record: &RunRecord, push: &PushAttempt) -> bool {
    let until = push.ended.unwrap_or(push.sent);
    let from = push.sent.saturating_sub(RECOVERS_WITHIN);
    let (name, stores) = (
        &record.deployment.names[push.datacenter],
        record.deployment.local_replicas(push.datacenter, from, until),
    );
    let needs_all = stores < 2;
    let touches = |fault: &Fault| needs_all || fault.is_on_push_path_of(name);
    stores > 0 && !record.faults.iter().any(|fault| fault.overlaps(from, until) && touches(fault))
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, push, record};
    use super::*;
    use crate::faults::FaultKind;

    fn failed_during(node: &str) -> Findings {
        failed(node, "DeadlineExceeded")
    }

    fn failed(node: &str, error: &str) -> Findings {
        let mut record = record();
        push(&mut record, 20_000, 25_000, PushOutcome::Unknown(error.to_owned()));
        record.faults.push(Fault {
            kind: FaultKind::Crash,
            from: ms(14_000),
            until: Some(ms(15_000)),
            nodes: [node.to_owned()].into(),
            datacenters: ["nyc".to_owned()].into(),
        });
        check(&record)
    }

    #[test]
    fn detects_failure_without_local_fault() {
        for node in ["nyc-message-id-1", "sea-message-store-1"] {
            assert_eq!(
                failed_during(node),
                ["#0 of nyc-0, sent at 20000 ms, failed at LOCAL: DeadlineExceeded"]
            );
        }
        for node in ["nyc-message-store-2", "nyc-push-1"] {
            assert_eq!(failed_during(node), Findings::new());
        }
    }

    #[test]
    fn switch_excuses_only_the_end_of_a_stream() {
        for (is_switched, error, expected) in
            [(true, reason::ORDER_NOT_KEPT, 0), (false, reason::ORDER_NOT_KEPT, 1), (true, reason::STALE, 1)]
        {
            let mut record = record();
            record.deployment.periods[0].is_switched = is_switched;
            push(&mut record, 0, 1, PushOutcome::Rejected(error.to_owned()));
            assert_eq!(check(&record).len(), expected, "{error}");
        }
    }

    #[test]
    fn excuses_only_quick_aborts() {
        assert_eq!(failed("sea-message-store-1", PUBLISHER_ABORTED).len(), 1, "after five seconds");
    }
}
