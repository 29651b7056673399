//! Checks the correctness of one topic.
//!
//! Each datacenter has a reader, which reads the topic in order, and may have a consumer, which pops it. Any
//! observation that contradicts the pushes, their responses, or another reader is a [`Violation`].

mod consumer;
mod entry;
mod heard;
mod old;
#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::indicator::Violation;
use crate::mark::Content;
use crate::schedule::{Push, RETENTION};
use consumer::Consumer;
use entry::{Entry, Sight};
use old::Old;

pub use heard::{Answer, Fate, Heard};
pub(crate) use heard::{Finding, Fresh};

/// The maximum number of messages that are tracked until all readers have seen them.
const MESSAGES_MAX: usize = 4_096;
/// The maximum number of IDs whose content is remembered.
const IDS_MAX: usize = 4_096;
/// The age at which an unread message counts as late. It is not counted again if it arrives afterwards.
const GIVEN_UP: Duration = Duration::from_secs(30);

/// The progress of one datacenter's reader.
#[derive(Clone, Debug, Default)]
struct Reader {
    next: Option<u64>,
    /// The time at which the reader last received a message. In a datacenter that is cut off, reads can
    /// succeed for hours without returning any.
    got: Option<Duration>,
    /// See [`FreshnessSample::reading_since`].
    watching: Option<Duration>,
}

/// The expected and observed contents of one topic.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    readers: Vec<Reader>,
    consumers: Vec<Consumer>,
    /// The tracked messages, by their probe-assigned number.
    messages: BTreeMap<u64, Entry>,
    /// The content that was first observed at each ID.
    ids: BTreeMap<u64, Content>,
    /// The highest message number pushed so far.
    pushed: Option<u64>,
    /// Messages up to this number may have been evicted, so they are not checked for duplicates.
    forgotten: Option<u64>,
    /// The highest ID that a push has returned.
    ordered: u64,
    old: Old,
}

impl Ledger {
    pub(crate) fn new(datacenters: usize) -> Self {
        Self {
            readers: vec![Reader::default(); datacenters],
            consumers: vec![Consumer::default(); datacenters],
            messages: BTreeMap::new(),
            ids: BTreeMap::new(),
            pushed: None,
            forgotten: None,
            ordered: 0,
            old: Old::default(),
        }
    }

    /// Processes an event and appends the resulting findings to `findings`.
    pub(crate) fn step(&mut self, now: Duration, heard: Heard, findings: &mut Vec<Finding>) {
        match heard {
            Heard::Pushing(push) => self.pushing(&push),
            Heard::Pushed { number, answer } => self.answered(number, answer, findings),
            Heard::Receipt { number, fate } => self.receipt(number, fate, findings),
            Heard::Read { reader, since, messages, expired, next } => {
                let Reader { got, watching, .. } = &mut self.readers[reader];
                let expired = credible(expired, *got, now);
                watching.get_or_insert(since);
                if !messages.is_empty() {
                    *got = Some(now);
                }
                for (id, content) in messages {
                    self.pass(reader, id, &expired, findings);
                    self.readers[reader].next = Some(id + 1);
                    let is_new = self.stands(id, content, findings);
                    if let Content::Own(number) = content {
                        self.seen(number, id, reader, is_new, findings);
                    }
                }
                self.pass(reader, next, &expired, findings);
                self.readers[reader].next = Some(next);
            }
            Heard::ReadFailed { reader } => self.readers[reader].watching = None,
            Heard::Subscribed { consumer } => self.consumers[consumer] = Consumer::default(),
            Heard::Popped { consumer, messages, expired } => {
                let expired = self.consumers[consumer].pops(now, expired);
                for (id, content) in messages {
                    findings.extend(self.consumers[consumer].popped(id, &expired));
                    self.again(id, content, findings);
                }
            }
            Heard::ReadAgain { messages, expired } => {
                for range in expired {
                    let what = format!("ID {} expired before its retention age", range.start);
                    findings.push(Finding::wrong(Violation::Lost, None, what));
                }
                for (id, content) in messages {
                    self.again(id, content, findings);
                }
            }
            Heard::Acked { consumer, ids } => self.consumers[consumer].acked(&ids),
            Heard::FailedOver { consumer } => self.consumers[consumer].failed_over(),
            Heard::Time => self.look(now, findings),
        }
    }

    /// Returns the ID of a message that is old but has not expired.
    pub(crate) fn old(&self, now: Duration) -> Option<u64> {
        self.old.id(now)
    }

    /// Returns the number of acknowledged messages that are at least `after` old and have no known ID.
    pub(crate) fn overdue(&self, now: Duration, after: Duration) -> usize {
        let is_overdue = |entry: &&Entry| entry.awaits_id() && now.saturating_sub(entry.at) >= after;
        self.messages.values().filter(is_overdue).count()
    }

    /// Returns whether any message still awaits its push response, or is stored and still awaits a reader.
    pub(crate) fn is_waiting(&self) -> bool {
        self.messages.values().any(Entry::is_awaited)
    }

    fn pushing(&mut self, push: &Push) {
        self.pushed = self.pushed.max(Some(push.number));
        self.messages.insert(push.number, Entry::new(push, self.ordered, self.readers.len()));
        while self.messages.len() > MESSAGES_MAX {
            let first = self.messages.pop_first().map(|(number, _)| number);
            self.forgotten = self.forgotten.max(first);
        }
    }

    fn answered(&mut self, number: u64, answer: Answer, findings: &mut Vec<Finding>) {
        let Some(entry) = self.messages.get_mut(&number) else { return };
        if answer == Answer::Refused && entry.id.is_some() {
            findings.push(refused(number));
        }
        let id = if let Answer::Stored { id, .. } = answer { id } else { None };
        entry.answer = Some(answer);
        if let Some(id) = id {
            self.ordered = self.ordered.max(id);
            self.told(number, id, findings);
        }
        self.settle(number);
    }

    fn receipt(&mut self, number: u64, fate: Fate, findings: &mut Vec<Finding>) {
        match fate {
            Fate::Pending => return,
            Fate::Ordered(id) => return self.told(number, id, findings),
            Fate::NeverStored => {
                let what = format!("message {number} was acknowledged and is not stored anywhere");
                findings.push(Finding::wrong(Violation::Lost, number, what));
            }
            Fate::Gone => {}
        }
        if let Some(entry) = self.messages.get_mut(&number) {
            entry.answer = Some(Answer::Unknown);
        }
    }

    /// Checks an ID that a push response or a receipt reports for a message.
    fn told(&mut self, number: u64, id: u64, findings: &mut Vec<Finding>) {
        let is_another = |stands: &Content| ![Content::Own(number), Content::Altered].contains(stands);
        if self.ids.get(&id).is_some_and(is_another) {
            let what = format!("message {number} reportedly has ID {id}, which belongs to another message");
            findings.push(Finding::wrong(Violation::Reordered, number, what));
        } else if let Some(entry) = self.messages.get_mut(&number) {
            findings.extend(entry.has(id));
        }
    }

    /// Reports a gap if a reader advances to ID `to` and skips IDs that have not expired.
    fn pass(&self, reader: usize, to: u64, expired: &[Range<u64>], findings: &mut Vec<Finding>) {
        let Some(next) = self.readers[reader].next.filter(|next| *next != to) else { return };
        if !covers(expired, next..to) {
            let what = format!("a reader received ID {to} instead of {next}");
            findings.push(Finding::wrong(Violation::Gap, None, what));
        }
    }

    /// Checks that an ID has the same content for every observer. Returns true if the ID is new, in which
    /// case this also checks that the content belongs in the topic.
    fn stands(&mut self, id: u64, content: Content, findings: &mut Vec<Finding>) -> bool {
        if let Some(known) = self.ids.get(&id) {
            if *known != content {
                let is_altered = content == Content::Altered || *known == Content::Altered;
                let violation = if is_altered { Violation::Altered } else { Violation::Reordered };
                let number = [content, *known].iter().find_map(Content::number);
                let what = format!("ID {id} has different content for different readers");
                findings.push(Finding::wrong(violation, number, what));
            }
            return false;
        }
        self.ids.insert(id, content);
        if self.ids.len() > IDS_MAX
            && let Some((_, Content::Own(oldest))) = self.ids.pop_first()
        {
            self.forgotten = self.forgotten.max(Some(oldest));
        }
        match content {
            Content::Own(number) => self.first_seen(number, id, findings),
            Content::Before => {}
            Content::Elsewhere => {
                let what = format!("ID {id} is a message that was pushed to another topic");
                findings.push(Finding::wrong(Violation::Invented, None, what));
            }
            Content::Altered => {
                let what = format!("ID {id} does not match its checksum");
                findings.push(Finding::wrong(Violation::Altered, None, what));
            }
        }
        true
    }

    /// Checks a message from a pop or a repeated read. A plausible message at a new ID is left for the
    /// readers to check, because only they see every ID in order.
    fn again(&mut self, id: u64, content: Content, findings: &mut Vec<Finding>) {
        let is_possible = matches!(content, Content::Own(_) | Content::Before);
        if !is_possible || self.ids.contains_key(&id) {
            self.stands(id, content, findings);
        }
    }

    /// Checks that a message at a new ID was pushed, was not rejected, and does not already have another ID.
    fn first_seen(&mut self, number: u64, id: u64, findings: &mut Vec<Finding>) {
        if let Some(entry) = self.messages.get(&number) {
            if entry.answer == Some(Answer::Refused) {
                findings.push(refused(number));
            }
        } else if self.pushed < Some(number) {
            let what = format!("ID {id} is message {number}, which was not pushed");
            findings.push(Finding::wrong(Violation::Invented, None, what));
        } else if self.forgotten < Some(number) {
            let what = format!("ID {id} is message {number}, which has another ID already");
            findings.push(Finding::wrong(Violation::Doubled, number, what));
        }
    }

    /// Records that a reader saw a message, and checks that all readers see it at the same single ID.
    fn seen(&mut self, number: u64, id: u64, reader: usize, is_new: bool, findings: &mut Vec<Finding>) {
        let watched = self.readers[reader].watching;
        let Some(entry) = self.messages.get_mut(&number) else { return };
        if is_new {
            self.old.see(entry.at, id);
        }
        match entry.sights[reader] {
            Sight::Seen(other) if is_new && other != id => {
                let what = format!("message {number} has the IDs {other} and {id}");
                findings.push(Finding::wrong(Violation::Doubled, number, what));
            }
            _ if is_new || entry.id.is_none() => findings.extend(entry.has(id)),
            _ => {}
        }
        if entry.sights[reader] == Sight::Awaited {
            findings.push(Finding::Fresh(entry.fresh(reader, watched)));
        }
        entry.sights[reader] = Sight::Seen(id);
        self.settle(number);
    }

    /// Stops tracking a message that has its response and was seen by all readers. If it appears again at a
    /// new ID, it is a duplicate.
    fn settle(&mut self, number: u64) {
        if self.messages.get(&number).is_some_and(Entry::is_settled) {
            self.messages.remove(&number);
        }
    }

    /// Reports messages that readers have not seen within the timeout as late, and requests their receipts.
    fn look(&mut self, now: Duration, findings: &mut Vec<Finding>) {
        for (&number, entry) in &mut self.messages {
            // Message numbers increase with time, so all later messages are younger.
            if now.saturating_sub(entry.at) < GIVEN_UP {
                break;
            }
            if entry.receipt().is_none() {
                continue;
            }
            for (reader, known) in self.readers.iter().enumerate() {
                if entry.sights[reader] == Sight::Awaited {
                    findings.push(Finding::Fresh(entry.fresh(reader, known.watching)));
                    entry.sights[reader] = Sight::GivenUp;
                }
            }
            findings.extend(entry.ask(now).map(|receipt| Finding::Ask { number, receipt }));
        }
    }
}

/// Returns `expired` if it is plausible, and otherwise no ranges. Messages can have expired unread only if
/// the last one was received at least a retention period ago.
fn credible(expired: Vec<Range<u64>>, last: Option<Duration>, now: Duration) -> Vec<Range<u64>> {
    let is_long_ago = last.is_none_or(|last| now.saturating_sub(last) >= RETENTION);
    if is_long_ago { expired } else { Vec::new() }
}

/// Returns whether one expired range contains all of `gap`. An empty or backward gap is never covered.
fn covers(expired: &[Range<u64>], gap: Range<u64>) -> bool {
    gap.start < gap.end && expired.iter().any(|range| range.start <= gap.start && gap.end <= range.end)
}

fn refused(number: u64) -> Finding {
    let what = format!("message {number} was reported as not stored, but is in the topic");
    Finding::wrong(Violation::Invented, number, what)
}
