//! A pure state machine that turns the outcomes of one record into the client's `PushResult`.

use trunkline_types::{ClusterId, Incarnation, LogId, MessageId, NodeId, Receipt, Sequence, TopicId};
use trunkline_wire::v1::{AckLevel, PushResult};
use trunkline_wire::{Status, status};

use crate::error;

/// An event reported for a record after it was queued on a store's link.
#[derive(Clone, Debug)]
pub(crate) enum AppendOutcome {
    /// The record is in the coordinator's memory.
    Accepted,
    /// The record is durable in this datacenter (I1). The flag is set if it is already known to be a
    /// duplicate.
    Stored(LogId, Sequence, bool),
    /// The record got this ID. `MessageId(0)` means that it was discarded because the topic was deleted.
    Ordered(MessageId),
    /// The record is a duplicate of the message with this ID. `None` means that the ID must be requested from
    /// replicas.
    Duplicate(Option<MessageId>),
    /// The record is durable in every datacenter. Holds their names.
    Everywhere(Vec<String>),
    /// The record was certainly not stored.
    Rejected(Status),
    /// The stream to the coordinator broke, so it reports no further outcome.
    Lost,
}

/// The caller's next action after an outcome.
#[derive(Debug)]
pub(crate) enum Step {
    /// Wait for the next outcome.
    Wait,
    /// Return this final result to the client.
    Done(PushResult),
    /// The record is stored. Poll the replicas with this receipt for its further progress.
    PollReplicas(Receipt),
}

/// The progress of one message towards its requested ack level.
#[derive(Clone, Debug)]
pub(crate) struct MessageProgress {
    cluster: ClusterId,
    topic: TopicId,
    checksum: u64,
    level: AckLevel,
    receipt: Option<Receipt>,
    reached: AckLevel,
    message_id: MessageId,
    datacenters: Vec<String>,
    duplicate: bool,
}

impl MessageProgress {
    /// Starts tracking a message. `level` must not be `UNSPECIFIED`.
    pub(crate) fn new(cluster: ClusterId, topic: TopicId, checksum: u64, level: AckLevel) -> Self {
        Self {
            cluster,
            topic,
            checksum,
            level,
            receipt: None,
            reached: AckLevel::Unspecified,
            message_id: MessageId(0),
            datacenters: Vec::new(),
            duplicate: false,
        }
    }

    /// Applies an outcome and returns the next action.
    pub(crate) fn step(&mut self, outcome: AppendOutcome) -> Step {
        match outcome {
            AppendOutcome::Accepted => self.reach(AckLevel::None),
            AppendOutcome::Stored(log, sequence, duplicate) => {
                self.duplicate |= duplicate;
                let (cluster, topic, checksum) = (self.cluster, self.topic, self.checksum);
                self.receipt = Some(Receipt { cluster, topic, log, sequence, checksum });
                self.reach(AckLevel::Local)
            }
            AppendOutcome::Ordered(MessageId(0)) => Step::Done(self.failed(&error::topic_deleted())),
            AppendOutcome::Ordered(id) => {
                self.message_id = id;
                self.reach(AckLevel::Ordered)
            }
            AppendOutcome::Duplicate(first) => {
                self.duplicate = true;
                match (first, self.receipt) {
                    (Some(id), _) => {
                        self.message_id = id;
                        self.reach(AckLevel::Ordered)
                    }
                    (None, Some(receipt)) => Step::PollReplicas(receipt),
                    (None, None) => Step::Wait, // A store always reports `Stored` first.
                }
            }
            AppendOutcome::Everywhere(datacenters) => {
                self.datacenters = datacenters;
                self.reach(AckLevel::Everywhere)
            }
            AppendOutcome::Rejected(status) => Step::Done(self.failed(&status)),
            AppendOutcome::Lost => match self.receipt {
                Some(receipt) => Step::PollReplicas(receipt),
                None => Step::Done(self.failed(&error::coordinator_lost())),
            },
        }
    }

    /// Returns the result for a message whose deadline has passed.
    pub(crate) fn timed_out(&self) -> PushResult {
        let so_far = match self.reached {
            AckLevel::Unspecified => "and the message may have been stored",
            AckLevel::None => "the message is in the memory of one store",
            AckLevel::Local => "the message is stored and will be ordered",
            AckLevel::Ordered | AckLevel::Everywhere => "the message is ordered",
        };
        self.failed(&error::level_not_reached(level_name(self.level), so_far))
    }

    pub(crate) fn level(&self) -> AckLevel {
        self.level
    }

    fn reach(&mut self, level: AckLevel) -> Step {
        self.reached = self.reached.max(level);
        if self.reached >= self.level { Step::Done(self.result()) } else { Step::Wait }
    }

    fn result(&self) -> PushResult {
        PushResult {
            error: None,
            receipt: self.receipt.map(|receipt| receipt.to_text()).unwrap_or_default(),
            message_id: self.message_id.0,
            reached: self.reached.into(),
            datacenters: self.datacenters.clone(),
            duplicate: self.duplicate,
        }
    }

    fn failed(&self, cause: &Status) -> PushResult {
        PushResult { error: Some(status::to_message(cause)), ..self.result() }
    }
}

/// Returns the result for a message that failed before any store confirmed it.
pub(crate) fn rejected(cause: &Status) -> PushResult {
    PushResult { error: Some(status::to_message(cause)), ..PushResult::default() }
}

/// Returns the name of an ack level in the API.
pub(crate) fn level_name(level: AckLevel) -> &'static str {
    match level {
        AckLevel::Unspecified => "UNSPECIFIED",
        AckLevel::None => "NONE",
        AckLevel::Local => "LOCAL",
        AckLevel::Ordered => "ORDERED",
        AckLevel::Everywhere => "EVERYWHERE",
    }
}

/// Identifies one Append stream to one incarnation of a coordinator.
///
/// Order is guaranteed only while it stays the same: a new incarnation writes to new logs, and records on a
/// new stream may overtake those on the old one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppendStreamId {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    /// The stream's number within its link.
    pub(crate) stream: u64,
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Bucket, Lane, Ordinal};
    use trunkline_wire::Code;
    use trunkline_wire::status::{is_not_stored, reason, reason_of, unavailable};

    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16 | 5);

    fn log() -> LogId {
        let incarnation = Incarnation { counter: 1, random: 2 };
        LogId { bucket: Bucket(5), node: NodeId(7), incarnation, lane: Lane(0), ordinal: Ordinal(1) }
    }

    fn run(level: AckLevel, outcomes: &[AppendOutcome]) -> (MessageProgress, Step) {
        let mut progress = MessageProgress::new(ClusterId(9), TOPIC, 42, level);
        let (last, before) = outcomes.split_last().expect("at least one outcome");
        for outcome in before {
            assert!(matches!(progress.step(outcome.clone()), Step::Wait), "{outcome:?} is not the last");
        }
        let step = progress.step(last.clone());
        (progress, step)
    }

    fn done(level: AckLevel, outcomes: &[AppendOutcome]) -> PushResult {
        match run(level, outcomes).1 {
            Step::Done(result) => result,
            other => panic!("not done: {other:?}"),
        }
    }

    fn error_of(result: &PushResult) -> Status {
        status::from_message(result.error.as_ref().expect("an error"))
    }

    #[test]
    fn completes_when_level_is_reached() {
        let stored = AppendOutcome::Stored(log(), Sequence(3), false);
        let ordered = AppendOutcome::Ordered(MessageId(11));
        let all = vec!["nyc".to_owned(), "sea".to_owned()];
        let none = done(AckLevel::None, &[AppendOutcome::Accepted]);
        assert_eq!((none.reached(), none.receipt.as_str(), none.message_id), (AckLevel::None, "", 0));
        let local = done(AckLevel::Local, std::slice::from_ref(&stored));
        let receipt = Receipt::from_text(&local.receipt).expect("a receipt");
        assert_eq!((local.reached(), receipt.sequence, receipt.checksum), (AckLevel::Local, Sequence(3), 42));
        let third = done(AckLevel::Ordered, &[stored.clone(), ordered.clone()]);
        assert_eq!(
            (third.reached(), third.message_id, third.receipt),
            (AckLevel::Ordered, 11, local.receipt)
        );
        let everywhere =
            done(AckLevel::Everywhere, &[stored, ordered, AppendOutcome::Everywhere(all.clone())]);
        assert_eq!((everywhere.reached(), everywhere.datacenters), (AckLevel::Everywhere, all));
    }

    #[test]
    fn only_rejection_is_not_stored() {
        let rejection = status::not_stored(&unavailable(reason::DRAINING, "ending"));
        assert!(is_not_stored(&error_of(&done(AckLevel::Local, &[AppendOutcome::Rejected(rejection)]))));
        let result = done(AckLevel::Local, &[AppendOutcome::Lost]);
        assert!(!is_not_stored(&error_of(&result)));
        assert_eq!(result.receipt, "");
    }

    #[test]
    fn lost_coordinator_triggers_replica_poll() {
        let (_, step) =
            run(AckLevel::Ordered, &[AppendOutcome::Stored(log(), Sequence(3), false), AppendOutcome::Lost]);
        assert!(matches!(step, Step::PollReplicas(receipt) if receipt.log == log()));
    }

    #[test]
    fn duplicate_returns_original_id() {
        let stored = |duplicate| AppendOutcome::Stored(log(), Sequence(3), duplicate);
        let (progress, step) = run(AckLevel::Everywhere, &[stored(false), AppendOutcome::Duplicate(None)]);
        assert!(matches!(step, Step::PollReplicas(receipt) if receipt.sequence == Sequence(3)));
        assert!(progress.timed_out().duplicate);
        let first = AppendOutcome::Duplicate(Some(MessageId(9)));
        let ordered = done(AckLevel::Ordered, &[stored(false), first.clone()]);
        assert_eq!((ordered.duplicate, ordered.message_id, ordered.reached()), (true, 9, AckLevel::Ordered));
        let everywhere = done(
            AckLevel::Everywhere,
            &[stored(true), first, AppendOutcome::Everywhere(vec!["nyc".to_owned()])],
        );
        assert_eq!((everywhere.duplicate, everywhere.message_id, everywhere.datacenters.len()), (true, 9, 1));
        let local = done(AckLevel::Local, &[stored(true)]);
        assert_eq!((local.duplicate, local.message_id, local.reached()), (true, 0, AckLevel::Local));
    }

    #[test]
    fn timeout_reports_level_reached() {
        let (progress, _) = run(AckLevel::Ordered, &[AppendOutcome::Stored(log(), Sequence(3), false)]);
        let result = progress.timed_out();
        let error = error_of(&result);
        assert_eq!(error.code(), Code::Unavailable);
        assert_eq!(reason_of(&error).as_deref(), Some(reason::LEVEL_NOT_REACHED));
        assert!(!is_not_stored(&error));
        assert_eq!(result.reached(), AckLevel::Local);
        assert!(!result.receipt.is_empty());
    }

    #[test]
    fn deleted_topic_yields_receipt_without_id() {
        let stored = AppendOutcome::Stored(log(), Sequence(3), false);
        let result = done(AckLevel::Ordered, &[stored, AppendOutcome::Ordered(MessageId(0))]);
        assert_eq!((error_of(&result).code(), result.message_id), (Code::NotFound, 0));
        assert!(!result.receipt.is_empty());
    }
}
