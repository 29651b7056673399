//! A pure state machine that turns the outcomes of a batch's records into their results. It keeps one state for each
//! range of records that have had the same outcomes.

use std::ops::Range;

use trunkline_api::status;
use trunkline_api::v1::{AckLevel, PushResult};
use trunkline_types::{ClusterId, MessageId, Partition, PartitionCount, Receipt, TopicId};

use crate::error::PushError;
use crate::request::batch::Members;
use crate::stores::append::{AppendOutcome, AppendUpdate};

/// The result of pushing one message, or the first of a range. A failed message reports the progress that it has made.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageResult {
    pub(crate) error: Option<PushError>,
    /// Set once the message is stored.
    pub(crate) receipt: Option<Receipt>,
    reached: AckLevel,
    message_id: Option<MessageId>,
    datacenters: Vec<String>,
    pub(crate) duplicate: bool,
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

    /// Returns whether `next` succeeds in the same way as the message after a range of `count`.
    pub(crate) fn continues_with(&self, count: u64, next: &Self) -> bool {
        self.error.is_none()
            && next.error.is_none()
            && self.receipt.map(|receipt| receipt.skip(count)) == next.receipt
            && skip_id(self.message_id, count) == next.message_id
            && (self.reached, self.duplicate) == (next.reached, next.duplicate)
            && self.datacenters == next.datacenters
    }

    /// Returns the client's results for the range `offsets` of `members`, each with its index in the call. The messages were
    /// pushed to `partition`, in a topic that has `partitions`.
    pub(crate) fn expand(
        self,
        members: &Members,
        offsets: Range<u32>,
        partition: Partition,
        partitions: PartitionCount,
    ) -> impl Iterator<Item = (u64, PushResult)> {
        let (start, receipt, id) = (offsets.start, self.receipt, self.message_id);
        let (end, count) =
            if members.is_encoded() { (start + 1, offsets.end - start) } else { (offsets.end, 0) };
        let partitions = if partitions == PartitionCount::ONE { 0 } else { partitions.get() };
        let shared = PushResult {
            count,
            partition: partition.get(),
            partitions,
            ..PushResult::from(Self { receipt: None, ..self })
        };
        (start..end).map(move |offset| {
            let skipped = u64::from(offset - start);
            let result = PushResult {
                receipt: receipt.map(|receipt| receipt.skip(skipped).to_text()).unwrap_or_default(),
                message_id: skip_id(id, skipped).map_or(0, |id| id.0),
                ..shared.clone()
            };
            (members.index(offset), result)
        })
    }

    /// Returns the result of a later message of the range.
    fn skip(&self, count: u64) -> Self {
        let receipt = self.receipt.map(|receipt| receipt.skip(count));
        Self { receipt, message_id: skip_id(self.message_id, count), ..self.clone() }
    }
}

/// The ID 0 stands for an unknown one, so it stays.
fn skip_id(id: Option<MessageId>, count: u64) -> Option<MessageId> {
    id.map(|id| if id.0 == 0 { id } else { id.saturating_add(count) })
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
            ..Self::default()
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
    /// The records are stored. Poll the replicas for their further progress. Holds the receipt of the first.
    PollReplicas(Receipt),
}

/// The properties of a batch that decide how its failures are reported.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchRules {
    /// The ordering group can discard the batch while it has no IDs (I13).
    pub(crate) may_be_discarded: bool,
    /// The loss of the primary is reported only by [`BatchProgress::fail_lost`]. An immediate retry would be a new message,
    /// and this one could still follow it.
    pub(crate) defers_loss: bool,
    /// A known duplicate is acknowledged only after a replica has compared it with its original, even at `LOCAL`.
    pub(crate) compares_duplicates: bool,
}

/// The progress of a batch's messages towards their requested ack level.
#[derive(Debug)]
pub(crate) struct BatchProgress {
    /// The offsets of the messages that have no result yet, in ascending order.
    pending: Vec<(Range<u32>, MessageProgress)>,
    rules: BatchRules,
}

impl BatchProgress {
    /// Starts tracking `count` messages that are appended to `topic`, which can be a delay log. `level` must not be
    /// `UNSPECIFIED`.
    pub(crate) fn new(
        cluster: ClusterId,
        topic: TopicId,
        count: u32,
        level: AckLevel,
        rules: BatchRules,
    ) -> Self {
        let so_far = MessageResult::default();
        let progress = MessageProgress { cluster, topic, level, so_far, is_lost: false, is_sequenced: false };
        Self { pending: vec![(0..count, progress)], rules }
    }

    /// Applies an update. Returns the next action for each of its ranges that had no result yet.
    pub(crate) fn step(&mut self, update: &AppendUpdate) -> Vec<(Range<u32>, Step)> {
        let affected = self.split_at(update.offsets.start)..self.split_at(update.offsets.end);
        let (mut steps, rules) = (Vec::new(), self.rules);
        let completed = self.pending.extract_if(affected, |(offsets, progress)| {
            let outcome = update.outcome.clone().skip((offsets.start - update.offsets.start).into());
            let step = progress.step(outcome, update.checksum, rules);
            let is_done = matches!(step, Step::Done(_));
            steps.push((offsets.clone(), step));
            is_done
        });
        completed.for_each(drop);
        steps
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Completes the messages whose primary was lost before it reported them as stored.
    pub(crate) fn fail_lost(&mut self) -> Vec<(Range<u32>, MessageResult)> {
        let lost = self.pending.extract_if(.., |(_, progress)| progress.is_lost);
        lost.map(|(offsets, progress)| (offsets, progress.failed(PushError::PrimaryLost))).collect()
    }

    /// Completes the remaining messages, because their deadline has passed or this datacenter `is_cut_off`.
    pub(crate) fn give_up(&mut self, is_cut_off: bool) -> Vec<(Range<u32>, MessageResult)> {
        for (_, progress) in &mut self.pending {
            // A receipt promises delivery, so clients do not retry. That a primary knows the original of a duplicate is not
            // enough: the group can still discard its batch, and the receipt would then report `NEVER_STORED`.
            if self.rules.may_be_discarded && !progress.is_sequenced {
                progress.so_far = MessageResult::default();
            }
        }
        self.pending.drain(..).map(|(offsets, progress)| (offsets, progress.unfinished(is_cut_off))).collect()
    }

    /// Makes sure that no range has offsets both below and from `offset` on. Returns the number of those below.
    fn split_at(&mut self, offset: u32) -> usize {
        let at = self.pending.partition_point(|(offsets, _)| offsets.end <= offset);
        let Some((offsets, progress)) =
            self.pending.get_mut(at).filter(|(offsets, _)| offsets.start < offset)
        else {
            return at;
        };
        let so_far = progress.so_far.skip((offset - offsets.start).into());
        let rest = (offset..offsets.end, MessageProgress { so_far, ..*progress });
        offsets.end = offset;
        self.pending.insert(at + 1, rest);
        at + 1
    }
}

/// The progress of the first message of a range.
#[derive(Debug)]
struct MessageProgress {
    cluster: ClusterId,
    topic: TopicId,
    level: AckLevel,
    so_far: MessageResult,
    /// See [`BatchRules::defers_loss`].
    is_lost: bool,
    /// Whether the ordering group has given the message an ID, or has found it to be a duplicate.
    is_sequenced: bool,
}

impl MessageProgress {
    /// Applies an outcome and returns the next action. `checksum` is that of the stored batch.
    fn step(&mut self, outcome: AppendOutcome, checksum: u64, rules: BatchRules) -> Step {
        self.is_sequenced |= matches!(outcome, AppendOutcome::Ordered(_) | AppendOutcome::Duplicate(_));
        let so_far = &mut self.so_far;
        match outcome {
            AppendOutcome::Accepted => self.reach(AckLevel::None),
            AppendOutcome::Stored(log, sequence, duplicate) => {
                let (cluster, topic) = (self.cluster, self.topic);
                so_far.receipt = Some(Receipt { cluster, topic, log, sequence, checksum });
                so_far.duplicate |= duplicate;
                if let Some(receipt) = so_far.receipt.filter(|_| duplicate && rules.compares_duplicates) {
                    return Step::PollReplicas(receipt);
                }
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
            AppendOutcome::Rejected(error) => Step::Done(MessageResult::failed(error)),
            AppendOutcome::Resent => {
                *so_far = MessageResult::default();
                Step::Wait
            }
            AppendOutcome::Lost => match so_far.receipt {
                Some(receipt) => Step::PollReplicas(receipt),
                None if rules.defers_loss => {
                    self.is_lost = true;
                    Step::Wait
                }
                None => Step::Done(self.failed(PushError::PrimaryLost)),
            },
        }
    }

    /// Returns the result for a message that has not reached its level.
    fn unfinished(&self, is_cut_off: bool) -> MessageResult {
        let (requested, reached) = (self.level, self.so_far.reached);
        self.failed(if is_cut_off {
            PushError::CutOffWhileWaiting { requested, reached }
        } else {
            PushError::LevelNotReached { requested, reached, missing: Vec::new() }
        })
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
        let mut progress = MessageProgress {
            cluster: ClusterId(9),
            topic: TOPIC,
            level,
            so_far: MessageResult::default(),
            is_lost: false,
            is_sequenced: false,
        };
        let rules = BatchRules::default();
        let (last, before) = outcomes.split_last().expect("at least one outcome");
        for outcome in before {
            assert!(
                matches!(progress.step(outcome.clone(), 42, rules), Step::Wait),
                "{outcome:?} is not the last"
            );
        }
        let step = progress.step(last.clone(), 42, rules);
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
    fn parts_of_a_range_keep_their_own_sequences_and_ids() {
        let mut batch =
            BatchProgress::new(ClusterId(9), TOPIC, 10, AckLevel::Everywhere, BatchRules::default());
        // Returns the offsets, the sequence and the ID of each completed range.
        let mut step = |offsets: Range<u32>, outcome: AppendOutcome| {
            let mut done = Vec::new();
            for (offsets, step) in batch.step(&AppendUpdate { batch: 0, offsets, outcome, checksum: 42 }) {
                if let Step::Done(result) = step {
                    done.push((offsets, result.receipt.unwrap().sequence.0, result.message_id.unwrap().0));
                }
            }
            done
        };
        let everywhere = || AppendOutcome::Everywhere(Vec::new());
        assert!(step(0..10, AppendOutcome::Stored(log(), Sequence(100), false)).is_empty());
        assert!(step(2..8, AppendOutcome::Ordered(MessageId(50))).is_empty());
        assert_eq!(step(4..5, everywhere()), [(4..5, 104, 52)]);
        assert_eq!(step(3..8, everywhere()), [(3..4, 103, 51), (5..8, 105, 53)]);
        let late = batch.give_up(false).into_iter().map(|(offsets, result)| (offsets, result.reached));
        let expected = [(0..2, AckLevel::Local), (2..3, AckLevel::Ordered), (8..10, AckLevel::Local)];
        assert_eq!(late.collect::<Vec<_>>(), expected);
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
    fn lost_primary_triggers_replica_poll() {
        let (_, step) =
            run(AckLevel::Ordered, &[AppendOutcome::Stored(log(), Sequence(3), false), AppendOutcome::Lost]);
        assert!(matches!(step, Step::PollReplicas(receipt) if receipt.log == log()));
    }

    #[test]
    fn duplicate_returns_original_id() {
        let stored = |duplicate| AppendOutcome::Stored(log(), Sequence(3), duplicate);
        let (progress, step) = run(AckLevel::Everywhere, &[stored(false), AppendOutcome::Duplicate(None)]);
        assert!(matches!(step, Step::PollReplicas(receipt) if receipt.sequence == Sequence(3)));
        assert!(progress.unfinished(false).duplicate);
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
        let result = PushResult::from(progress.unfinished(false));
        let error = error_of(&result);
        assert_eq!(error.code(), Code::Unavailable);
        assert_eq!(reason_of(&error).as_deref(), Some(reason::LEVEL_NOT_REACHED));
        assert!(!is_not_stored(&error));
        assert_eq!(result.reached(), AckLevel::Local);
        assert!(!result.receipt.is_empty());
    }

    #[test]
    fn message_that_may_be_discarded_fails_late_and_without_a_receipt() {
        let rules = BatchRules { may_be_discarded: true, defers_loss: true, compares_duplicates: false };
        let mut batch = BatchProgress::new(ClusterId(9), TOPIC, 2, AckLevel::Ordered, rules);
        let stored = AppendOutcome::Stored(log(), Sequence(3), false);
        for (offsets, outcome) in [(0..1, stored), (0..2, AppendOutcome::Lost)] {
            let steps = batch.step(&AppendUpdate { batch: 0, offsets, outcome, checksum: 42 });
            assert!(!steps.iter().any(|(_, step)| matches!(step, Step::Done(_))));
        }
        let (lost, cut_off) = (batch.fail_lost(), batch.give_up(true));
        for (mut results, offsets, expected) in
            [(lost, 1..2, reason::UNREACHABLE), (cut_off, 0..1, reason::CUT_OFF)]
        {
            assert_eq!((results.len(), &results[0].0), (1, &offsets));
            let result = PushResult::from(results.remove(0).1);
            assert_eq!(reason_of(&error_of(&result)).as_deref(), Some(expected));
            assert!(result.receipt.is_empty() && !is_not_stored(&error_of(&result)));
        }
    }

    #[test]
    fn duplicate_that_misses_its_level_has_a_receipt_only_once_it_is_sequenced() {
        let rules = BatchRules { may_be_discarded: true, ..BatchRules::default() };
        let mut batch = BatchProgress::new(ClusterId(9), TOPIC, 2, AckLevel::Everywhere, rules);
        let stored = AppendOutcome::Stored(log(), Sequence(3), true);
        for (offsets, outcome) in [(0..2, stored), (0..1, AppendOutcome::Duplicate(None))] {
            batch.step(&AppendUpdate { batch: 0, offsets, outcome, checksum: 42 });
        }
        let results = batch.give_up(false).into_iter();
        let receipts = Vec::from_iter(results.map(|(offsets, result)| (offsets, result.receipt.is_some())));
        assert_eq!(receipts, [(0..1, true), (1..2, false)]);
    }

    #[test]
    fn deleted_topic_yields_receipt_without_id() {
        let stored = AppendOutcome::Stored(log(), Sequence(3), false);
        let result = done(AckLevel::Ordered, &[stored, AppendOutcome::Ordered(MessageId(0))]);
        assert_eq!((error_of(&result).code(), result.message_id), (Code::NotFound, 0));
        assert!(!result.receipt.is_empty());
    }
}
