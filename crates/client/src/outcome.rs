//! The result of pushing one message, and its conversion from the API's form.

use trunkline_api::Status;
use trunkline_api::status::{from_message, reason, reason_of};
use trunkline_api::v1::{AckLevel, PushResponse, PushResult};
use trunkline_types::{MessageId, Partition, PartitionedId};

use crate::batch;
use crate::retry::mark_maybe_stored;

/// The result of a successful push: the message has reached the requested ack level (durability).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// An opaque handle for [`Client::receipt`](crate::Client::receipt). Empty at level `NONE`.
    pub receipt: String,
    /// The partition to which the message was pushed.
    pub partition: Partition,
    /// The ID of the message in its partition. Set at level `ORDERED` and above, unless the message is delayed.
    pub message_id: Option<u64>,
    /// The ack level that the message reached.
    pub reached: AckLevel,
    /// At level `EVERYWHERE`, the datacenters that have the message on disk.
    pub datacenters: Vec<String>,
    /// True if a message with the same producer ID and sequence number was pushed before. `message_id` is
    /// then the ID of that message, or `None` if that message was delayed, or if retention has removed it and its ID
    /// is no longer known.
    pub duplicate: bool,
}

impl Pushed {
    /// Returns the partition and the ID of the message, if it has an ID.
    pub fn partitioned_id(&self) -> Option<PartitionedId> {
        self.message_id.map(|id| PartitionedId { partition: self.partition, id: MessageId(id) })
    }
}

/// The error of a push whose message did not reach the requested ack level (durability). The message may still have
/// been stored.
#[derive(Clone, Debug)]
pub struct PushError {
    /// The cause. Unless [`is_not_stored`](crate::status::is_not_stored) returns true for it, the message may have
    /// been stored.
    pub status: Status,
    /// The receipt, if the message was stored despite the error.
    pub receipt: Option<String>,
    /// The ack level that the message reached, or `Unspecified` if none is known.
    pub reached: AckLevel,
}

/// The result of pushing one message.
pub type PushOutcome = Result<Pushed, PushError>;

impl From<Status> for PushError {
    fn from(status: Status) -> Self {
        Self { status, receipt: None, reached: AckLevel::Unspecified }
    }
}

impl std::fmt::Display for PushError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.status.message())
    }
}

impl std::error::Error for PushError {}

/// Returns one result for each of the `count` messages of a request.
pub(crate) fn single_results(response: PushResponse, count: usize) -> Result<Vec<PushResult>, Status> {
    let results = Vec::from_iter(response.results.into_iter().flat_map(batch::expand_result));
    if results.len() != count {
        return Err(Status::internal("the server did not return one result per message"));
    }
    Ok(results)
}

/// Returns the outcome of a message's last attempt, without the "not stored" marker if any attempt may have stored it.
pub(crate) fn final_outcome(mut outcome: PushOutcome, maybe_stored: bool) -> PushOutcome {
    if let (true, Err(failure)) = (maybe_stored, &mut outcome) {
        failure.status = mark_maybe_stored(&failure.status);
    }
    outcome
}

/// Returns whether the error means that a topic has too many producers, or a producer has too many gaps.
pub(crate) fn is_producer_limit(error: &Status) -> bool {
    reason_of(error).as_deref() == Some(reason::PRODUCER_LIMIT)
}

/// Converts a protobuf result to the client's result type.
pub(crate) fn to_outcome(result: PushResult) -> PushOutcome {
    let reached = result.reached();
    match &result.error {
        None => Ok(Pushed {
            receipt: result.receipt,
            partition: Partition::new(result.partition).unwrap_or_default(),
            message_id: (result.message_id > 0).then_some(result.message_id),
            reached,
            datacenters: result.datacenters,
            duplicate: result.duplicate,
        }),
        Some(error) => Err(PushError {
            status: from_message(error),
            receipt: (!result.receipt.is_empty()).then_some(result.receipt),
            reached,
        }),
    }
}
