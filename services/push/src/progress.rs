//! A pure state machine that turns the outcomes of one record into its result.

use trunkline_api::status;
use trunkline_api::v1::{AckLevel, PushResult};
use trunkline_types::{ClusterId, MessageId, Receipt, TopicId};

use crate::append::AppendOutcome;
use crate::error::PushError;

/// The result of pushing one message. A failed message reports the progress that it has made.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageResult {
    pub(crate) error: Option<PushError>,
    /// Set once the message is stored.
    pub(crate) receipt: Option<Receipt>,
    reached: AckLevel,
    message_id: Option<MessageId>,
    datacenters: Vec<String>,
    duplicate: bool,
}

impl MessageResult {
    /// Returns the result for a message that failed before any store confirmed it.
    pub(crate) fn failed(error: PushError) -> Self {
        Self { error: Some(error), ..Self::default() }
    }

    /// Returns whether it is certain that the message was not stored.
    pub(crate) fn is_not_stored(&self) -> bool {
        self.error.as_ref().is_some_and(PushError::is_not_stored)
    }
}

impl From<MessageResult> for PushResult {
    fn from(result: MessageResult) -> Self {
        Self {
            error: result.error.map(|error| status::to_message(&error.into())),
            receipt: result.receipt.map(|receipt| receipt.to_text()).unwrap_or_default(),
            message_id: result.message_id.map_or(0, |id| id.0),
            reached: result.reached.into(),
            datacenters: result.datacenters,
            duplicate: result.duplicate,
        }
    }
}

/// The caller's next action after an outcome.
#[derive(Debug)]
pub(crate) enum Step {
    /// Wait for the next outcome.
    Wait,
    /// Return this final result to the client.
    Done(MessageResult),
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
    so_far: MessageResult,
}

impl MessageProgress {
    /// Starts tracking a message that is appended to `topic`, which can be a delay log. `level` must not be `UNSPECIFIED`.
    pub(crate) fn new(cluster: ClusterId, topic: TopicId, checksum: u64, level: AckLevel) -> Self {
        Self { cluster, topic, checksum, level, so_far: MessageResult::default() }
    }

    /// Applies an outcome and returns the next action.
    pub(crate) fn step(&mut self, outcome: AppendOutcome) -> Step {
        let so_far = &mut self.so_far;
        match outcome {
            AppendOutcome::Accepted => self.reach(AckLevel::None),
            AppendOutcome::Stored(log, sequence, duplicate) => {
                let (cluster, topic, checksum) = (self.cluster, self.topic, self.checksum);
                so_far.receipt = Some(Receipt { cluster, topic, log, sequence, checksum });
                so_far.duplicate |= duplicate;
                self.reach(AckLevel::Local)
            }
            AppendOutcome::Ordered(MessageId(0)) => Step::Done(self.failed(PushError::TopicDeleted)),
            AppendOutcome::Ordered(id) => {
                // An ID in a delay log is not the message's ID.
                so_far.message_id = (!self.topic.is_delay_log()).then_some(id);
                self.reach(AckLevel::Ordered)
            }
            AppendOutcome::Duplicate(Some(original)) => {
                (so_far.duplicate, so_far.message_id) = (true, Some(original));
                self.reach(AckLevel::Ordered)
            }
            AppendOutcome::Duplicate(None) => {
                so_far.duplicate = true;
                // A store always reports `Stored` first.
                so_far.receipt.map_or(Step::Wait, Step::PollReplicas)
            }
            AppendOutcome::Everywhere(datacenters) => {
                so_far.datacenters = datacenters;
                self.reach(AckLevel::Everywhere)
            }
            AppendOutcome::Rejected(error) => Step::Done(self.failed(error)),
            AppendOutcome::Lost => match so_far.receipt {
                Some(receipt) => Step::PollReplicas(receipt),
                None => Step::Done(self.failed(PushError::CoordinatorLost)),
            },
        }
    }

    /// Returns the result for a message whose deadline has passed.
    pub(crate) fn timed_out(&self) -> MessageResult {
        self.failed(PushError::LevelNotReached { requested: self.level, reached: self.so_far.reached })
    }

    fn reach(&mut self, level: AckLevel) -> Step {
        self.so_far.reached = self.so_far.reached.max(level);
        if self.so_far.reached >= self.level { Step::Done(self.so_far.clone()) } else { Step::Wait }
    }

    fn failed(&self, error: PushError) -> MessageResult {
        MessageResult { error: Some(error), ..self.so_far.clone() }
    }
}

#[cfg(test)]
mod tests {
    use trunkline_api::status::{is_not_stored, reason, reason_of, unavailable};
    use trunkline_api::{Code, Status};
    use trunkline_types::{Bucket, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence};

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
            Step::Done(result) => result.into(),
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
        let rejection = PushError::rejected(unavailable(reason::DRAINING, "ending"));
        assert!(is_not_stored(&error_of(&done(AckLevel::Local, &[AppendOutcome::Rejected(rejection)]))));
        let lost = done(AckLevel::Local, &[AppendOutcome::Lost]);
        assert!(!is_not_stored(&error_of(&lost)));
        assert_eq!(lost.receipt, "");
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
        let result = PushResult::from(progress.timed_out());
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
