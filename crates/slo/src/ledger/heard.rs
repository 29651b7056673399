//! What a ledger is told, and what it says.

use std::ops::Range;
use std::time::Duration;

use crate::indicator::Violation;
use crate::mark::Content;
use crate::schedule::Push;

/// What has happened in a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    Pushing(Push),
    Pushed {
        number: u64,
        answer: Answer,
    },
    /// What its receipt says of a message that was acknowledged and not seen.
    Receipt {
        number: u64,
        fate: Fate,
    },
    /// A reader got these, by a call that it made at `since`, and will ask for `next`.
    Read {
        reader: usize,
        since: Duration,
        messages: Vec<(u64, Content)>,
        expired: Vec<Range<u64>>,
        next: u64,
    },
    ReadFailed {
        reader: usize,
    },
    /// A consumer begins, or begins anew for its subscription was gone: what comes first says nothing.
    Subscribed {
        consumer: usize,
    },
    Popped {
        consumer: usize,
        messages: Vec<(u64, Content)>,
        expired: Vec<Range<u64>>,
    },
    /// What was there before was read once more, from [`crate::Judge::old`] on.
    ReadAgain {
        messages: Vec<(u64, Content)>,
        expired: Vec<Range<u64>>,
    },
    /// The acknowledgement of these is committed.
    Acked {
        consumer: usize,
        ids: Vec<u64>,
    },
    /// The consumer's client has switched to another datacenter since its previous pop.
    FailedOver {
        consumer: usize,
    },
    /// Some time has passed.
    Time,
}

/// How a push was answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It is stored. Without a receipt nothing of it is promised.
    Stored { id: Option<u64>, receipt: Option<String> },
    /// Certainly not stored.
    Refused,
    /// It may have been stored.
    Unknown,
}

/// What a receipt says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Pending,
    Ordered(u64),
    NeverStored,
    /// Expired, or its topic is deleted: nothing can be said any more.
    Gone,
}

/// What that means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// A message could first be read in a datacenter, or could not for too long.
    Fresh(Fresh),
    Wrong {
        violation: Violation,
        /// Of the message, where it is known.
        number: Option<u64>,
        what: String,
    },
    /// Ask what became of it.
    Ask { number: u64, receipt: String },
}

impl Finding {
    pub(super) fn wrong(violation: Violation, number: impl Into<Option<u64>>, what: String) -> Self {
        Self::Wrong { violation, number: number.into(), what }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fresh {
    pub(crate) number: u64,
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// When its push was to begin.
    pub(crate) since: Duration,
    /// Since when the reader has read without a failure; `None` while it cannot.
    pub(crate) watched: Option<Duration>,
}
