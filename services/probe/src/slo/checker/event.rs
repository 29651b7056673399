//! The inputs and outputs of the topic checker.

use std::ops::Range;
use std::time::Duration;

use crate::slo::indicator::Violation;
use crate::slo::payload::PayloadKind;
use crate::slo::schedule::PlannedPush;

/// Something that the probe did or observed on one topic, such as a push, a read or a pop. These events are the
/// input of the correctness checks. The `reader` and `consumer` fields are indexes into the probe's list of
/// clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicEvent {
    /// A push is starting.
    PushStarted(PlannedPush),
    /// A push has finished.
    PushFinished {
        /// The probe's number for the message.
        number: u64,
        /// The result of the push.
        status: PushStatus,
    },
    /// A receipt lookup for an acknowledged but unseen message has returned.
    Receipt {
        /// The probe's number for the message.
        number: u64,
        /// The state that the lookup returned.
        status: ReceiptStatus,
    },
    /// A read has succeeded.
    Read {
        /// The index of the reader.
        reader: usize,
        /// The time at which the call started.
        started_at: Duration,
        /// The ID and content of each returned message.
        messages: Vec<(u64, PayloadKind)>,
        /// The ID ranges that were reported as expired.
        expired: Vec<Range<u64>>,
        /// The ID from which the reader continues.
        next: u64,
    },
    /// A read has failed.
    ReadFailed {
        /// The index of the reader.
        reader: usize,
    },
    /// A consumer has subscribed, initially or because its subscription was deleted. Its first delivery may
    /// have any ID.
    Subscribed {
        /// The index of the consumer.
        consumer: usize,
    },
    /// A pop has returned messages or expired ranges.
    Popped {
        /// The index of the consumer.
        consumer: usize,
        /// The ID and content of each delivered message.
        messages: Vec<(u64, PayloadKind)>,
        /// The ID ranges that were reported as expired.
        expired: Vec<Range<u64>>,
    },
    /// An old message was read again. See [`crate::slo::SloEvaluator::old_message_id`].
    ReadAgain {
        /// The ID and content of each returned message.
        messages: Vec<(u64, PayloadKind)>,
        /// The ID ranges that were reported as expired. Each one is a violation.
        expired: Vec<Range<u64>>,
    },
    /// An acknowledgement has been committed.
    Acked {
        /// The index of the consumer.
        consumer: usize,
        /// The acknowledged IDs.
        ids: Vec<u64>,
    },
    /// The consumer's client has switched to another datacenter since its previous pop.
    FailedOver {
        /// The index of the consumer.
        consumer: usize,
    },
    /// A periodic tick, which triggers the timeout checks.
    Tick,
}

/// The result of one of the probe's pushes: whether the message was stored. It determines whether readers must, may
/// or must not see the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushStatus {
    /// The message is stored.
    Stored {
        /// The message ID, if the push returned one.
        id: Option<u64>,
        /// The receipt. A message without one has no durability guarantee.
        receipt: Option<String>,
    },
    /// The message was certainly not stored.
    Rejected,
    /// The message may have been stored.
    Unknown,
}

/// The state of a pushed message, as the probe learns it by calling `GetReceipt` with the receipt that the push
/// returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptStatus {
    /// The message has no known ID yet.
    Pending,
    /// The message has this ID.
    Ordered(u64),
    /// The message has an ID, which the cluster has forgotten because the message is archived.
    Archived,
    /// The message was never stored and will not be delivered.
    NeverStored,
    /// The message has expired or its topic was deleted, so it can no longer be checked.
    Deleted,
}

/// An output of the topic checker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// A message became readable in a datacenter, or timed out there.
    Freshness(FreshnessSample),
    Violation {
        violation: Violation,
        /// The number of the affected message, if it is known.
        number: Option<u64>,
        description: String,
    },
    /// Requests a receipt lookup for a message.
    LookUpReceipt { number: u64, receipt: String },
}

impl Finding {
    pub(super) fn violation(
        violation: Violation,
        number: impl Into<Option<u64>>,
        description: String,
    ) -> Self {
        Self::Violation { violation, number: number.into(), description }
    }
}

/// The data for one freshness measurement, which ends at the time of the finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FreshnessSample {
    pub(crate) number: u64,
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// The time at which the push was scheduled to start.
    pub(crate) started_at: Duration,
    /// The time since which the reader has been reading without a failure, or `None` if its last read failed
    /// or it has not read yet.
    pub(crate) reading_since: Option<Duration>,
}
