//! Checks the correctness of one topic.
//!
//! Each datacenter has a reader, which reads the topic in order, and may have a consumer, which pops it. Any
//! observation that contradicts the pushes, their responses, or another reader is a [`Violation`].

mod event;
mod old_messages;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use trunkline_types::IntervalSet;

use crate::slo::indicator::Violation;
use crate::slo::payload::PayloadKind;
use crate::slo::schedule::{PlannedPush, RETENTION};
use old_messages::OldMessages;

pub(crate) use event::{Finding, FreshnessSample};
pub use event::{PushStatus, ReceiptStatus, TopicEvent};

/// The maximum number of messages that are tracked until all readers have seen them.
const MESSAGES_MAX: usize = 4_096;
/// The maximum number of IDs whose content is remembered.
const IDS_MAX: usize = 4_096;
/// The age at which an unread message counts as late. It is not counted again if it arrives afterwards.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The progress of one datacenter's reader.
#[derive(Clone, Debug, Default)]
struct Reader {
    next: Option<u64>,
    /// The time at which the reader last received a message. In a datacenter that is cut off, reads can
    /// succeed for hours without returning any.
    last_message_at: Option<Duration>,
    /// See [`FreshnessSample::reading_since`].
    reading_since: Option<Duration>,
}

/// The expected and observed contents of one topic.
#[derive(Clone, Debug)]
pub(crate) struct TopicChecker {
    readers: Vec<Reader>,
    consumers: Vec<ConsumerChecker>,
    /// The tracked messages, by their probe-assigned number.
    messages: BTreeMap<u64, TrackedMessage>,
    /// The content that was first observed at each ID.
    ids: BTreeMap<u64, PayloadKind>,
    /// The highest message number pushed so far.
    last_pushed: Option<u64>,
    /// Messages up to this number may have been evicted, so they are not checked for duplicates.
    evicted_through: Option<u64>,
    /// The highest ID that a push has returned.
    highest_acked_id: u64,
    old_messages: OldMessages,
}

impl TopicChecker {
    pub(crate) fn new(datacenters: usize) -> Self {
        Self {
            readers: vec![Reader::default(); datacenters],
            consumers: vec![ConsumerChecker::default(); datacenters],
            messages: BTreeMap::new(),
            ids: BTreeMap::new(),
            last_pushed: None,
            evicted_through: None,
            highest_acked_id: 0,
            old_messages: OldMessages::default(),
        }
    }

    /// Processes an event and appends the resulting findings to `findings`.
    pub(crate) fn step(&mut self, now: Duration, event: TopicEvent, findings: &mut Vec<Finding>) {
        match event {
            TopicEvent::PushStarted(push) => self.on_push_started(&push),
            TopicEvent::PushFinished { number, status } => self.on_push_finished(number, status, findings),
            TopicEvent::Receipt { number, status } => self.on_receipt(number, status, findings),
            TopicEvent::Read { reader, started_at: since, messages, expired, next } => {
                let Reader { last_message_at, reading_since, .. } = &mut self.readers[reader];
                let expired = plausible_expirations(expired, *last_message_at, now);
                reading_since.get_or_insert(since);
                if !messages.is_empty() {
                    *last_message_at = Some(now);
                }
                for (id, content) in messages {
                    self.check_gap(reader, id, &expired, findings);
                    self.readers[reader].next = Some(id + 1);
                    let is_new = self.check_content(id, content, findings);
                    if let PayloadKind::Own(number) = content {
                        self.on_message_read(number, id, reader, is_new, findings);
                    }
                }
                self.check_gap(reader, next, &expired, findings);
                self.readers[reader].next = Some(next);
            }
            TopicEvent::ReadFailed { reader } => self.readers[reader].reading_since = None,
            TopicEvent::Subscribed { consumer } => self.consumers[consumer] = ConsumerChecker::default(),
            TopicEvent::Popped { consumer, messages, expired } => {
                let expired = self.consumers[consumer].on_pop(now, expired);
                for (id, content) in messages {
                    findings.extend(self.consumers[consumer].check_delivery(id, content, &expired));
                    self.check_reread(id, content, findings);
                }
            }
            TopicEvent::ReadAgain { messages, expired } => {
                for range in expired {
                    let description = format!("ID {} expired before its retention age", range.start);
                    findings.push(Finding::violation(Violation::Lost, None, description));
                }
                for (id, content) in messages {
                    self.check_reread(id, content, findings);
                }
            }
            TopicEvent::Acked { consumer, ids } => self.consumers[consumer].on_acked(&ids),
            TopicEvent::FailedOver { consumer } => self.consumers[consumer].on_failover(),
            TopicEvent::Tick => self.check_timeouts(now, findings),
        }
    }

    /// Returns the ID of a message that is old but has not expired.
    pub(crate) fn old_message_id(&self, now: Duration) -> Option<u64> {
        self.old_messages.id(now)
    }

    /// Returns the number of acknowledged messages that are at least `after` old and have no known ID.
    pub(crate) fn overdue(&self, now: Duration, after: Duration) -> usize {
        let is_overdue =
            |entry: &&TrackedMessage| entry.awaits_id() && now.saturating_sub(entry.pushed_at) >= after;
        self.messages.values().filter(is_overdue).count()
    }

    /// Returns whether any message still awaits its push response, or is stored and still awaits a reader.
    pub(crate) fn is_waiting(&self) -> bool {
        self.messages.values().any(TrackedMessage::is_awaited)
    }

    fn on_push_started(&mut self, push: &PlannedPush) {
        self.last_pushed = self.last_pushed.max(Some(push.number));
        self.messages
            .insert(push.number, TrackedMessage::new(push, self.highest_acked_id, self.readers.len()));
        while self.messages.len() > MESSAGES_MAX {
            let first = self.messages.pop_first().map(|(number, _)| number);
            self.evicted_through = self.evicted_through.max(first);
        }
    }

    fn on_push_finished(&mut self, number: u64, status: PushStatus, findings: &mut Vec<Finding>) {
        let Some(entry) = self.messages.get_mut(&number) else { return };
        if status == PushStatus::Rejected && entry.id.is_some() {
            findings.push(rejected_but_present(number));
        }
        let id = if let PushStatus::Stored { id, .. } = status { id } else { None };
        entry.status = Some(status);
        if let Some(id) = id {
            self.highest_acked_id = self.highest_acked_id.max(id);
            self.check_reported_id(number, id, findings);
        }
        self.untrack_if_settled(number);
    }

    fn on_receipt(&mut self, number: u64, status: ReceiptStatus, findings: &mut Vec<Finding>) {
        match status {
            ReceiptStatus::Pending => return,
            ReceiptStatus::Ordered(id) => return self.check_reported_id(number, id, findings),
            ReceiptStatus::NeverStored => {
                let description = format!("message {number} was acknowledged and is not stored anywhere");
                findings.push(Finding::violation(Violation::Lost, number, description));
            }
            ReceiptStatus::Archived | ReceiptStatus::Deleted => {}
        }
        if let Some(entry) = self.messages.get_mut(&number) {
            entry.status = Some(PushStatus::Unknown);
        }
    }

    /// Checks an ID that a push response or a receipt reports for a message.
    fn check_reported_id(&mut self, number: u64, id: u64, findings: &mut Vec<Finding>) {
        let is_another =
            |content: &PayloadKind| ![PayloadKind::Own(number), PayloadKind::Corrupted].contains(content);
        if self.ids.get(&id).is_some_and(is_another) {
            let description =
                format!("message {number} reportedly has ID {id}, which belongs to another message");
            findings.push(Finding::violation(Violation::Reordered, number, description));
        } else if let Some(entry) = self.messages.get_mut(&number) {
            findings.extend(entry.record_id(id));
        }
    }

    /// Reports a gap if a reader advances to ID `to` and skips IDs that have not expired.
    fn check_gap(&self, reader: usize, to: u64, expired: &[Range<u64>], findings: &mut Vec<Finding>) {
        let Some(next) = self.readers[reader].next.filter(|next| *next != to) else { return };
        if !covers(expired, next..to) {
            let description = format!("a reader received ID {to} instead of {next}");
            findings.push(Finding::violation(Violation::Gap, None, description));
        }
    }

    /// Checks that an ID has the same content for every observer. Returns true if the ID is new, in which
    /// case this also checks that the content belongs in the topic.
    fn check_content(&mut self, id: u64, content: PayloadKind, findings: &mut Vec<Finding>) -> bool {
        if let Some(previous) = self.ids.get(&id) {
            if *previous != content {
                let is_altered = content == PayloadKind::Corrupted || *previous == PayloadKind::Corrupted;
                let violation = if is_altered { Violation::Corrupted } else { Violation::Reordered };
                let number = [content, *previous].iter().find_map(PayloadKind::number);
                let description = format!("ID {id} has different content for different readers");
                findings.push(Finding::violation(violation, number, description));
            }
            return false;
        }
        self.ids.insert(id, content);
        if self.ids.len() > IDS_MAX
            && let Some((_, PayloadKind::Own(oldest))) = self.ids.pop_first()
        {
            self.evicted_through = self.evicted_through.max(Some(oldest));
        }
        match content {
            PayloadKind::Own(number) => self.check_new_message(number, id, findings),
            PayloadKind::EarlierRun => {}
            PayloadKind::OtherTopic => {
                let description = format!("ID {id} is a message that was pushed to another topic");
                findings.push(Finding::violation(Violation::Phantom, None, description));
            }
            PayloadKind::Corrupted => {
                let description = format!("ID {id} does not match its checksum");
                findings.push(Finding::violation(Violation::Corrupted, None, description));
            }
        }
        true
    }

    /// Checks a message from a pop or a repeated read. A plausible message at a new ID is left for the
    /// readers to check, because only they see every ID in order.
    fn check_reread(&mut self, id: u64, content: PayloadKind, findings: &mut Vec<Finding>) {
        let is_possible = matches!(content, PayloadKind::Own(_) | PayloadKind::EarlierRun);
        if !is_possible || self.ids.contains_key(&id) {
            self.check_content(id, content, findings);
        }
    }

    /// Checks that a message at a new ID was pushed, was not rejected, and does not already have another ID.
    fn check_new_message(&mut self, number: u64, id: u64, findings: &mut Vec<Finding>) {
        if let Some(entry) = self.messages.get(&number) {
            if entry.status == Some(PushStatus::Rejected) {
                findings.push(rejected_but_present(number));
            }
        } else if self.last_pushed < Some(number) {
            let description = format!("ID {id} is message {number}, which was not pushed");
            findings.push(Finding::violation(Violation::Phantom, None, description));
        } else if self.evicted_through < Some(number) {
            let description = format!("ID {id} is message {number}, which has another ID already");
            findings.push(Finding::violation(Violation::Duplicated, number, description));
        }
    }

    /// Records that a reader saw a message, and checks that all readers see it at the same single ID.
    fn on_message_read(
        &mut self,
        number: u64,
        id: u64,
        reader: usize,
        is_new: bool,
        findings: &mut Vec<Finding>,
    ) {
        let reading_since = self.readers[reader].reading_since;
        let Some(entry) = self.messages.get_mut(&number) else { return };
        if is_new {
            self.old_messages.offer(entry.pushed_at, id);
        }
        match entry.read_states[reader] {
            ReadState::Seen(other) if is_new && other != id => {
                let description = format!("message {number} has the IDs {other} and {id}");
                findings.push(Finding::violation(Violation::Duplicated, number, description));
            }
            _ if is_new || entry.id.is_none() => findings.extend(entry.record_id(id)),
            _ => {}
        }
        if entry.read_states[reader] == ReadState::Awaited {
            findings.push(Finding::Freshness(entry.freshness_sample(reader, reading_since)));
        }
        entry.read_states[reader] = ReadState::Seen(id);
        self.untrack_if_settled(number);
    }

    /// Stops tracking a message that has its response and was seen by all readers. If it appears again at a
    /// new ID, it is a duplicate.
    fn untrack_if_settled(&mut self, number: u64) {
        if self.messages.get(&number).is_some_and(TrackedMessage::is_settled) {
            self.messages.remove(&number);
        }
    }

    /// Reports messages that readers have not seen within the timeout as late, and requests their receipts.
    fn check_timeouts(&mut self, now: Duration, findings: &mut Vec<Finding>) {
        for (&number, entry) in &mut self.messages {
            // Message numbers increase with time, so all later messages are younger.
            if now.saturating_sub(entry.pushed_at) < READ_TIMEOUT {
                break;
            }
            if entry.receipt().is_none() {
                continue;
            }
            for (reader, state) in self.readers.iter().enumerate() {
                if entry.read_states[reader] == ReadState::Awaited {
                    findings.push(Finding::Freshness(entry.freshness_sample(reader, state.reading_since)));
                    entry.read_states[reader] = ReadState::TimedOut;
                }
            }
            findings
                .extend(entry.receipt_if_due(now).map(|receipt| Finding::LookUpReceipt { number, receipt }));
        }
    }
}

fn rejected_but_present(number: u64) -> Finding {
    let description = format!("message {number} was reported as not stored, but is in the topic");
    Finding::violation(Violation::Phantom, number, description)
}

// The state of one pushed message, which is tracked until it has a response and all readers have seen it.

/// Whether one reader has seen a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadState {
    Awaited,
    /// The message has already been counted as late, but may still arrive.
    TimedOut,
    /// The reader saw the message at this ID.
    Seen(u64),
}

#[derive(Clone, Debug)]
struct TrackedMessage {
    number: u64,
    from: usize,
    pushed_at: Duration,
    /// The highest ID acknowledged before this push. The message must get a higher ID.
    id_floor: u64,
    status: Option<PushStatus>,
    id: Option<u64>,
    /// The state for each reader, by index.
    read_states: Vec<ReadState>,
    /// The age of the message at its last receipt lookup.
    last_lookup_age: Option<Duration>,
}

impl TrackedMessage {
    fn new(push: &PlannedPush, id_floor: u64, readers: usize) -> Self {
        Self {
            number: push.number,
            from: push.datacenter,
            pushed_at: push.at,
            id_floor,
            status: None,
            id: None,
            read_states: vec![ReadState::Awaited; readers],
            last_lookup_age: None,
        }
    }

    /// Records an observed or reported ID. Returns a violation if the ID is too low or differs from an
    /// earlier one.
    fn record_id(&mut self, id: u64) -> Option<Finding> {
        let (number, id_floor) = (self.number, self.id_floor);
        match self.id.replace(id) {
            None if id <= id_floor => {
                let description =
                    format!("message {number} has ID {id}, but {id_floor} was acknowledged before its push");
                Some(Finding::violation(Violation::Reordered, number, description))
            }
            Some(other) if other != id => {
                let description = format!("message {number} has ID {id}, but {other} elsewhere");
                Some(Finding::violation(Violation::Reordered, number, description))
            }
            _ => None,
        }
    }

    fn freshness_sample(&self, reader: usize, reading_since: Option<Duration>) -> FreshnessSample {
        FreshnessSample {
            number: self.number,
            from: self.from,
            to: reader,
            started_at: self.pushed_at,
            reading_since,
        }
    }

    /// Returns the receipt. A message that has one must not be lost.
    fn receipt(&self) -> Option<&String> {
        match &self.status {
            Some(PushStatus::Stored { receipt, .. }) => receipt.as_ref(),
            _ => None,
        }
    }

    fn awaits_id(&self) -> bool {
        self.id.is_none() && self.receipt().is_some()
    }

    /// Returns the receipt if a lookup is due. A lookup is due each time the message's age has doubled,
    /// because a long outage leaves thousands of messages pending.
    fn receipt_if_due(&mut self, now: Duration) -> Option<String> {
        let age = now.saturating_sub(self.pushed_at);
        if self.last_lookup_age.is_some_and(|last_lookup_age| age < last_lookup_age * 2) || !self.awaits_id()
        {
            return None;
        }
        self.last_lookup_age = Some(age);
        self.receipt().cloned()
    }

    fn is_awaited(&self) -> bool {
        self.status.is_none() || (self.receipt().is_some() && self.read_states.contains(&ReadState::Awaited))
    }

    fn is_settled(&self) -> bool {
        self.status.is_some() && self.read_states.iter().all(|state| matches!(state, ReadState::Seen(_)))
    }
}

// Checks that a consumer receives every message in order, and never receives an acknowledged message again.

/// The number of recent IDs for which acknowledgements are remembered. This is far more than a probe topic
/// retains.
const CONSUMED_IDS_MAX: u64 = 4_096;

#[derive(Clone, Debug, Default)]
struct ConsumerChecker {
    /// The highest delivered ID. It is `None` until a message of this run is delivered, because the consumer of an
    /// earlier run may have acknowledged any of the IDs before that message.
    highest: Option<u64>,
    /// The exact set of acknowledged IDs. IDs in the holes may have been delivered to an earlier client, and
    /// may be redelivered.
    acked: IntervalSet,
    /// The time of the last pop that returned anything.
    last_pop_at: Option<Duration>,
}

impl ConsumerChecker {
    /// Records a pop, and returns the plausible ranges of `expired`.
    fn on_pop(&mut self, now: Duration, expired: Vec<Range<u64>>) -> Vec<Range<u64>> {
        plausible_expirations(expired, self.last_pop_at.replace(now), now)
    }

    /// Checks one delivered ID for a redelivery after its ack, or for a gap.
    fn check_delivery(&mut self, id: u64, content: PayloadKind, expired: &[Range<u64>]) -> Option<Finding> {
        let before = self.highest;
        if before.is_some() || content != PayloadKind::EarlierRun {
            self.highest = before.max(Some(id));
        }
        if self.acked.contains(id) {
            let description = format!("ID {id} was delivered again after its acknowledgement was committed");
            return Some(Finding::violation(Violation::RedeliveredAfterAck, None, description));
        }
        let highest = before.filter(|highest| id > highest + 1 && !covers(expired, highest + 1..id))?;
        let description = format!("a consumer received ID {id} after {highest}");
        Some(Finding::violation(Violation::Gap, None, description))
    }

    /// Allows acknowledged messages to be redelivered: the consumer may have returned to a dispatcher that does not know
    /// yet that it was replaced.
    fn on_failover(&mut self) {
        self.acked = IntervalSet::default();
    }

    fn on_acked(&mut self, ids: &[u64]) {
        for &id in ids {
            self.acked.insert(id..id + 1);
        }
        let last = self.acked.last().unwrap_or_default();
        self.acked.remove_below(last.saturating_sub(CONSUMED_IDS_MAX));
    }
}

// Decides whether expired ranges explain a gap in the IDs that a reader or consumer received.

/// Returns `expired` if it is plausible, and otherwise no ranges. Messages can have expired unread only if
/// the last one was received at least a retention period ago.
fn plausible_expirations(expired: Vec<Range<u64>>, last: Option<Duration>, now: Duration) -> Vec<Range<u64>> {
    let is_long_ago = last.is_none_or(|last| now.saturating_sub(last) >= RETENTION);
    if is_long_ago { expired } else { Vec::new() }
}

/// Returns whether one expired range contains all of `gap`. An empty or backward gap is never covered.
fn covers(expired: &[Range<u64>], gap: Range<u64>) -> bool {
    gap.start < gap.end && expired.iter().any(|range| range.start <= gap.start && gap.end <= range.end)
}
