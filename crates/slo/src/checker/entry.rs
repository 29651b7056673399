//! The state of one pushed message, which is tracked until it has a response and all readers have seen it.

use std::time::Duration;

use super::event::{Finding, FreshnessSample, PushStatus};
use crate::indicator::Violation;
use crate::schedule::PlannedPush;

/// Whether one reader has seen a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadState {
    Awaited,
    /// The message has already been counted as late, but may still arrive.
    TimedOut,
    /// The reader saw the message at this ID.
    Seen(u64),
}

#[derive(Clone, Debug)]
pub(super) struct TrackedMessage {
    number: u64,
    from: usize,
    pub(super) pushed_at: Duration,
    /// The highest ID acknowledged before this push. The message must get a higher ID.
    id_floor: u64,
    pub(super) status: Option<PushStatus>,
    pub(super) id: Option<u64>,
    /// The state for each reader, by index.
    pub(super) read_states: Vec<ReadState>,
    /// The age of the message at its last receipt lookup.
    last_lookup_age: Option<Duration>,
}

impl TrackedMessage {
    pub(super) fn new(push: &PlannedPush, id_floor: u64, readers: usize) -> Self {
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
    pub(super) fn record_id(&mut self, id: u64) -> Option<Finding> {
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

    pub(super) fn freshness_sample(&self, reader: usize, reading_since: Option<Duration>) -> FreshnessSample {
        FreshnessSample {
            number: self.number,
            from: self.from,
            to: reader,
            started_at: self.pushed_at,
            reading_since,
        }
    }

    /// Returns the receipt. A message that has one must not be lost.
    pub(super) fn receipt(&self) -> Option<&String> {
        match &self.status {
            Some(PushStatus::Stored { receipt, .. }) => receipt.as_ref(),
            _ => None,
        }
    }

    pub(super) fn awaits_id(&self) -> bool {
        self.id.is_none() && self.receipt().is_some()
    }

    /// Returns the receipt if a lookup is due. A lookup is due each time the message's age has doubled,
    /// because a long outage leaves thousands of messages pending.
    pub(super) fn receipt_if_due(&mut self, now: Duration) -> Option<String> {
        let age = now.saturating_sub(self.pushed_at);
        if self.last_lookup_age.is_some_and(|last_lookup_age| age < last_lookup_age * 2) || !self.awaits_id()
        {
            return None;
        }
        self.last_lookup_age = Some(age);
        self.receipt().cloned()
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.status.is_none() || (self.receipt().is_some() && self.read_states.contains(&ReadState::Awaited))
    }

    pub(super) fn is_settled(&self) -> bool {
        self.status.is_some() && self.read_states.iter().all(|state| matches!(state, ReadState::Seen(_)))
    }
}
