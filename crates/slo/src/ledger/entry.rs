//! The state of one pushed message, which is tracked until it has a response and all readers have seen it.

use std::time::Duration;

use super::{Answer, Finding, Fresh};
use crate::indicator::Violation;
use crate::schedule::Push;

/// Whether one reader has seen a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    Awaited,
    /// The message has already been counted as late, but may still arrive.
    GivenUp,
    /// The reader saw the message at this ID.
    Seen(u64),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    number: u64,
    from: usize,
    pub(super) at: Duration,
    /// The highest ID acknowledged before this push. The message must get a higher ID.
    above: u64,
    pub(super) answer: Option<Answer>,
    pub(super) id: Option<u64>,
    /// The state for each reader, by index.
    pub(super) sights: Vec<Sight>,
    /// The age of the message at its last receipt lookup.
    asked: Option<Duration>,
}

impl Entry {
    pub(super) fn new(push: &Push, above: u64, readers: usize) -> Self {
        Self {
            number: push.number,
            from: push.datacenter,
            at: push.at,
            above,
            answer: None,
            id: None,
            sights: vec![Sight::Awaited; readers],
            asked: None,
        }
    }

    /// Records an observed or reported ID. Returns a violation if the ID is too low or differs from an
    /// earlier one.
    pub(super) fn has(&mut self, id: u64) -> Option<Finding> {
        let (number, above) = (self.number, self.above);
        match self.id.replace(id) {
            None if id <= above => {
                let what =
                    format!("message {number} has ID {id}, but {above} was acknowledged before its push");
                Some(Finding::wrong(Violation::Reordered, number, what))
            }
            Some(other) if other != id => {
                let what = format!("message {number} has ID {id}, but {other} elsewhere");
                Some(Finding::wrong(Violation::Reordered, number, what))
            }
            _ => None,
        }
    }

    pub(super) fn fresh(&self, reader: usize, watched: Option<Duration>) -> Fresh {
        Fresh { number: self.number, from: self.from, to: reader, since: self.at, watched }
    }

    /// Returns the receipt. A message that has one must not be lost.
    pub(super) fn receipt(&self) -> Option<&String> {
        match &self.answer {
            Some(Answer::Stored { receipt, .. }) => receipt.as_ref(),
            _ => None,
        }
    }

    pub(super) fn awaits_id(&self) -> bool {
        self.id.is_none() && self.receipt().is_some()
    }

    /// Returns the receipt if a lookup is due. A lookup is due each time the message's age has doubled,
    /// because a long outage leaves thousands of messages pending.
    pub(super) fn ask(&mut self, now: Duration) -> Option<String> {
        let age = now.saturating_sub(self.at);
        if self.asked.is_some_and(|asked| age < asked * 2) || !self.awaits_id() {
            return None;
        }
        self.asked = Some(age);
        self.receipt().cloned()
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.answer.is_none() || (self.receipt().is_some() && self.sights.contains(&Sight::Awaited))
    }

    pub(super) fn is_settled(&self) -> bool {
        self.answer.is_some() && self.sights.iter().all(|sight| matches!(sight, Sight::Seen(_)))
    }
}
