//! Retry policy: classifies errors, and limits retries with a budget. This module performs no I/O.

use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::cause::Cause;
use trunkline_api::retry::{ErrorClass, classify};
use trunkline_api::status::{is_not_stored, maybe_stored, reason, reason_of, unavailable};
use trunkline_api::v1::Message;
use trunkline_api::{Code, Status};
use trunkline_channel::{is_tls_failure, is_token_replaced};

/// Describes whether a call is safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetrySafety {
    /// A read or another call that has no further effect when repeated.
    Idempotent,
    /// A push without producer IDs. Repeating it can create duplicates, unless nothing was stored.
    Push,
    /// A push whose messages all have producer IDs. It is safe to repeat, but a later error cannot prove that
    /// nothing was stored.
    DeduplicatedPush,
}

impl RetrySafety {
    /// Returns the retry safety of a push of `messages`.
    pub(crate) fn for_push(messages: &[Message]) -> Self {
        let has_producer_ids = messages.iter().all(|message| !message.producer_id.is_empty());
        if has_producer_ids { Self::DeduplicatedPush } else { Self::Push }
    }
}

/// The action to take after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Return the error to the caller.
    Final,
    /// Retry at another endpoint. If `suspect` is true, other calls should avoid the failed endpoint too.
    FailOver { suspect: bool },
    /// Retry after this delay, at any endpoint.
    After(Duration),
    /// Fail over, unless the client's own settings seem to be wrong. See `Client::is_misconfigured`.
    TlsFailed,
    /// The endpoint's datacenter is cut off. Retry at another endpoint, and let other calls prefer those too.
    CutOff,
}

/// Removes the "not stored" marker from an error, because an earlier attempt may have stored the messages.
pub(crate) fn mark_maybe_stored(error: &Status) -> Status {
    if !is_not_stored(error) {
        return error.clone();
    }
    match reason_of(error) {
        Some(reason) if error.code() == Code::Unavailable => unavailable(&reason, error.message()),
        _ => Status::new(error.code(), error.message()),
    }
}

/// Returns the error of an operation of several calls, with the number of messages that the earlier ones have `changed`.
pub(crate) fn with_progress(error: Status, changed: &str, count: u64) -> Status {
    if count == 0 {
        return error;
    }
    let message = format!(
        "{}; messages {changed} before that: {count}; repeat the request for the others",
        error.message()
    );
    maybe_stored(&Status::with_details(error.code(), message, error.details().to_vec().into()))
}

/// Returns whether a conditional push was discarded. Its retry stays at the endpoint, which now knows the store that has won.
pub(crate) fn is_conflict(error: &Status) -> bool {
    reason_of(error).as_deref() == Some(reason::WRITE_CONFLICT)
}

/// Decides whether to retry after `error`, following the error rules of the API (docs/reference/errors.md).
pub(crate) fn retry_decision(safety: RetrySafety, error: &Status) -> RetryDecision {
    if safety == RetrySafety::Push && !is_not_stored(error) {
        return RetryDecision::Final;
    }
    match classify(error) {
        ErrorClass::Unreachable if is_tls_failure(error) => RetryDecision::TlsFailed,
        ErrorClass::Permanent if is_token_replaced(error) => RetryDecision::After(Duration::ZERO),
        ErrorClass::Unreachable | ErrorClass::NoResponse | ErrorClass::Draining => {
            RetryDecision::FailOver { suspect: true }
        }
        ErrorClass::Unavailable if Cause::of(error) == Cause::CutOff => RetryDecision::CutOff,
        ErrorClass::Unavailable | ErrorClass::DiskFull => RetryDecision::FailOver { suspect: false },
        ErrorClass::Overloaded(delay) => RetryDecision::After(delay),
        ErrorClass::Unsupported | ErrorClass::Permanent => RetryDecision::Final,
    }
}

/// A token bucket that limits retries to a fraction of calls, so that clients do not multiply the load on a
/// struggling cluster. Modeled on Finagle's retry budget.
#[derive(Clone, Debug)]
pub(crate) struct RetryBudget {
    /// The balance, in tenths of a retry.
    tenths: u64,
    refilled_at: Instant,
}

/// The capacity of the budget, which is the largest burst of retries.
const RETRIES_MAX: u64 = 20;
/// The interval at which the budget gains one retry regardless of calls.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);

impl RetryBudget {
    pub(crate) fn new(now: Instant) -> Self {
        Self { tenths: RETRIES_MAX * 10, refilled_at: now }
    }

    /// Adds a tenth of a retry. Called once for each call.
    pub(crate) fn deposit(&mut self) {
        self.tenths = (self.tenths + 1).min(RETRIES_MAX * 10);
    }

    /// Takes one retry from the budget. Returns false if the budget is exhausted.
    pub(crate) fn withdraw(&mut self, now: Instant) -> bool {
        while now.saturating_duration_since(self.refilled_at) >= REFILL_INTERVAL {
            if self.tenths >= RETRIES_MAX * 10 {
                self.refilled_at = now;
                break;
            }
            self.refilled_at += REFILL_INTERVAL;
            self.tenths += 10;
        }
        self.tenths = self.tenths.min(RETRIES_MAX * 10);
        let allowed = self.tenths >= 10;
        if allowed {
            self.tenths -= 10;
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::status::{
        disk_full, failed_precondition, invalid, not_found, not_stored, overloaded, permission_denied,
        quota_exceeded, reason, unauthenticated, unavailable,
    };

    use super::*;

    #[test]
    fn decision_depends_on_retry_safety() {
        let wait = Duration::from_millis(70);
        let unreachable = unavailable(reason::UNREACHABLE, "gone");
        let level = unavailable(reason::LEVEL_NOT_REACHED, "late");
        let suspect_failover = RetryDecision::FailOver { suspect: true };
        let failover = RetryDecision::FailOver { suspect: false };
        let table = [
            (unreachable.clone(), RetryDecision::Final, suspect_failover),
            (not_stored(&unreachable), suspect_failover, suspect_failover),
            (not_stored(&unavailable(reason::DRAINING, "ending")), suspect_failover, suspect_failover),
            (not_stored(&unavailable(reason::NO_QUORUM, "cut off")), failover, failover),
            (level, RetryDecision::Final, failover),
            (failed_precondition(reason::STALE, "an older map"), RetryDecision::Final, failover),
            (
                failed_precondition(reason::NOT_SUBSCRIBED, "missing"),
                RetryDecision::Final,
                RetryDecision::Final,
            ),
            (Status::cancelled("reset by a proxy"), RetryDecision::Final, suspect_failover),
            (overloaded("full", wait), RetryDecision::After(wait), RetryDecision::After(wait)),
            (not_stored(&disk_full("full")), failover, failover),
            (Status::resource_exhausted("too many topics"), RetryDecision::Final, RetryDecision::Final),
            (quota_exceeded("too fast", wait), RetryDecision::After(wait), RetryDecision::After(wait)),
            (unauthenticated("expired"), RetryDecision::Final, RetryDecision::Final),
            (permission_denied("no grant"), RetryDecision::Final, RetryDecision::Final),
            (Status::deadline_exceeded("late"), RetryDecision::Final, suspect_failover),
            (Status::unknown("a proxy failed"), RetryDecision::Final, suspect_failover),
            (Status::unimplemented("wrong port"), RetryDecision::Final, RetryDecision::Final),
            (Status::internal("bug"), RetryDecision::Final, RetryDecision::Final),
            (not_stored(&Status::internal("bug")), RetryDecision::Final, RetryDecision::Final),
            (invalid("topic", "is wrong"), RetryDecision::Final, RetryDecision::Final),
            (not_stored(&not_found("no topic")), RetryDecision::Final, RetryDecision::Final),
        ];
        for (error, push, read) in table {
            assert_eq!(retry_decision(RetrySafety::Push, &error), push, "push: {error:?}");
            assert_eq!(retry_decision(RetrySafety::Idempotent, &error), read, "read: {error:?}");
            assert_eq!(
                retry_decision(RetrySafety::DeduplicatedPush, &error),
                read,
                "with a producer: {error:?}"
            );
        }
    }

    #[test]
    fn mark_maybe_stored_clears_marker() {
        let unreachable = unavailable(reason::UNREACHABLE, "gone");
        for error in [not_stored(&unreachable), unreachable, overloaded("full", Duration::ZERO)] {
            let marked = mark_maybe_stored(&error);
            assert!(
                !is_not_stored(&marked)
                    && marked.code() == error.code()
                    && marked.message() == error.message()
            );
        }
    }

    #[test]
    fn budget_refills_from_calls_and_time() {
        let start = Instant::now();
        let mut budget = RetryBudget::new(start);
        assert_eq!((0..100).filter(|_| budget.withdraw(start)).count(), 20);
        (0..30).for_each(|_| budget.deposit());
        assert_eq!((0..100).filter(|_| budget.withdraw(start)).count(), 3);
        let later = start + Duration::from_secs(2);
        assert_eq!((0..100).filter(|_| budget.withdraw(later)).count(), 2);
        let much_later = start + Duration::from_secs(3_600);
        assert_eq!((0..100).filter(|_| budget.withdraw(much_later)).count(), 20);
    }
}
