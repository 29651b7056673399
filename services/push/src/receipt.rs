//! The handler of GetReceipt, which returns the status of an earlier push from any datacenter.

use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::status::{invalid, permission_denied, reason, unavailable};
use trunkline_api::v1::{GetReceiptRequest, GetReceiptResponse, ReceiptState};
use trunkline_frontend::topics::Reach;
use trunkline_rpc::{Authentication, Caller};
use trunkline_types::access::Permission;
use trunkline_types::receipt::InvalidReceipt;
use trunkline_types::{MessageId, Receipt, TopicId};

use crate::context::PushContext;
use crate::stores::replicas::RecordStatus;

/// Time to wait for the local voter to report whether the topic was deleted.
const DELETION_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// The reason why a receipt has no status.
#[derive(Debug, Error)]
pub(crate) enum ReceiptError {
    /// Holds the problem with the receipt.
    #[error("{0}")]
    Invalid(String),
    /// The message is the same for another principal's topic and for a missing one, because anyone can forge a receipt.
    #[error("{0} does not have the push permission on the receipt's topic, or that topic no longer exists")]
    Denied(Authentication),
    /// The name of the receipt's topic could not be looked up.
    #[error(transparent)]
    Lookup(Status),
    #[error("only {responded} of {queried} replicas responded, and none of them has the record")]
    Inconclusive { responded: usize, queried: usize },
}

impl From<ReceiptError> for Status {
    fn from(error: ReceiptError) -> Self {
        match error {
            ReceiptError::Invalid(problem) => invalid("receipt", problem),
            ReceiptError::Denied(_) => permission_denied(error.to_string()),
            ReceiptError::Lookup(status) => status,
            ReceiptError::Inconclusive { .. } => unavailable(reason::UNREACHABLE, error.to_string()),
        }
    }
}

/// Parses a receipt and returns the status that the bucket's replicas report for it.
pub(crate) async fn get(
    ctx: &PushContext,
    caller: &Caller,
    request: &GetReceiptRequest,
    deadline: Instant,
) -> Result<GetReceiptResponse, ReceiptError> {
    let receipt = parse(request).map_err(|error| ReceiptError::Invalid(error.to_string()))?;
    let map = ctx.node.map();
    if receipt.cluster != map.cluster {
        return Err(ReceiptError::Invalid("belongs to another cluster".to_owned()));
    }
    if u32::from(receipt.log.bucket.max(receipt.topic.bucket()).0) >= map.buckets {
        return Err(ReceiptError::Invalid("names a bucket that does not exist".to_owned()));
    }
    let topic = map.partition_layout().topic_of(receipt.topic);
    authorize(ctx, caller, topic, deadline).await?;
    let reach = if request.local_only { Reach::Datacenter } else { Reach::Cluster };
    let check_deadline = deadline.min(Instant::now() + DELETION_CHECK_TIMEOUT);
    let (mut status, is_deleted) = futures::join!(
        ctx.replicas.query(&receipt, 1, reach, deadline),
        ctx.topics.client().is_deleted(topic, Reach::Datacenter, check_deadline)
    );
    // Stores keep reporting a record's old status until they have purged its deleted topic.
    if is_deleted && !status.never_stored {
        (status.duplicate, status.expired, status.archived) = (false, false, false);
        status.sequenced = Some(MessageId(0));
    }
    // A message is archived only after it has reached every datacenter.
    if status.archived {
        status.on_disk.extend(map.datacenters.iter().map(|datacenter| datacenter.name.clone()));
    }
    // The caller wants to know whether this datacenter can still serve the record, so one replica's response is enough.
    if request.local_only && status.responded > 0 {
        status.queried = status.responded;
    }
    let cut_off = ctx.topics.client().is_id_cut_off(topic);
    Ok(GetReceiptResponse { cut_off, ..to_response(&receipt, topic, &status)? })
}

/// Returns the receipt of the message that `request` selects. The client libraries write its offset as a suffix.
fn parse(request: &GetReceiptRequest) -> Result<Receipt, InvalidReceipt> {
    let (text, offset) = request.receipt.split_once('.').unwrap_or((request.receipt.as_str(), "0"));
    let offset: u32 = offset.parse().map_err(|_| InvalidReceipt)?;
    Ok(Receipt::from_text(text)?.skip(u64::from(offset) + u64::from(request.offset)))
}

/// Checks that `caller` may push to the topic of a receipt.
async fn authorize(
    ctx: &PushContext,
    caller: &Caller,
    topic: TopicId,
    deadline: Instant,
) -> Result<(), ReceiptError> {
    if ctx.authorizer.allows_all_topics(caller, Permission::Push) {
        return Ok(());
    }
    match ctx.topics.name_of(topic, deadline).await.map_err(ReceiptError::Lookup)? {
        Some(name) if ctx.authorizer.check(caller, Permission::Push, &name).is_ok() => Ok(()),
        _ => Err(ReceiptError::Denied(caller.authentication.clone())),
    }
}

/// Converts the replicas' combined reports to a response. Fails if the record was not found and some replicas
/// did not respond. `topic` is the one whose partition the receipt names.
fn to_response(
    receipt: &Receipt,
    topic: TopicId,
    status: &RecordStatus,
) -> Result<GetReceiptResponse, ReceiptError> {
    let is_delayed = receipt.topic.is_delay_log();
    let state = match status.sequenced {
        _ if status.duplicate => ReceiptState::Duplicate,
        // A replica that has forgotten a discarded conditional push reports it as expired.
        None if status.never_stored => ReceiptState::NeverStored,
        // A delay log is trimmed only after its messages have got their IDs in the topic, or were cancelled.
        _ if status.expired && is_delayed => ReceiptState::Released,
        _ if status.archived => ReceiptState::Ordered,
        _ if status.expired => ReceiptState::Expired,
        Some(id) if id.0 == 0 => ReceiptState::TopicDeleted,
        Some(_) if is_delayed => ReceiptState::Scheduled,
        Some(_) => ReceiptState::Ordered,
        // A replica that did not respond may know the ID. A record that is on any disk will get one in any
        // case.
        None if !status.on_disk.is_empty() || status.responded == status.queried => ReceiptState::Pending,
        None => {
            return Err(ReceiptError::Inconclusive { responded: status.responded, queried: status.queried });
        }
    };
    Ok(GetReceiptResponse {
        state: state.into(),
        topic_id: topic.0,
        partition: receipt.topic.partition().get(),
        message_id: status.sequenced.filter(|_| !is_delayed || status.duplicate).map_or(0, |id| id.0),
        datacenters: status.datacenters(),
        cut_off: false,
    })
}

#[cfg(test)]
mod tests {
    use trunkline_api::Code;
    use trunkline_types::{ClusterId, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence};

    use super::*;

    fn receipt() -> Receipt {
        let topic = TopicId(1 << 16 | 3);
        let incarnation = Incarnation { counter: 1, random: 1 };
        let log = LogId {
            bucket: topic.bucket(),
            node: NodeId(1),
            incarnation,
            lane: Lane(0),
            ordinal: Ordinal(1),
        };
        Receipt { cluster: ClusterId(1), topic, log, sequence: Sequence(1), checksum: 0 }
    }

    #[test]
    fn offset_can_be_a_suffix() {
        let parsed = |suffix: &str, offset| {
            parse(&GetReceiptRequest { receipt: receipt().to_text() + suffix, offset, local_only: false })
                .ok()
        };
        assert_eq!([parsed(".7", 0), parsed("", 7)], [Some(receipt().skip(7)); 2]);
        assert_eq!([parsed(".", 0), parsed(".x", 0)], [None; 2]);
    }

    #[test]
    fn delayed_message_shows_no_id() {
        let delayed = Receipt { topic: receipt().topic.delay_log(), ..receipt() };
        for (expired, state) in [(false, ReceiptState::Scheduled), (true, ReceiptState::Released)] {
            let status = RecordStatus { sequenced: Some(MessageId(7)), expired, ..RecordStatus::default() };
            let response = to_response(&delayed, receipt().topic, &status).unwrap();
            assert_eq!(
                (response.state(), response.message_id, response.topic_id),
                (state, 0, receipt().topic.0)
            );
        }
    }

    #[test]
    fn state_combines_replica_reports() {
        let none = RecordStatus { responded: 6, queried: 6, ..RecordStatus::default() };
        let disk = RecordStatus { on_disk: ["nyc".into()].into(), responded: 1, ..none.clone() };
        let table = [
            (none.clone(), Some(ReceiptState::Pending)),
            (RecordStatus { responded: 5, ..none.clone() }, None),
            (disk.clone(), Some(ReceiptState::Pending)),
            (RecordStatus { sequenced: Some(MessageId(7)), ..disk.clone() }, Some(ReceiptState::Ordered)),
            (
                RecordStatus { sequenced: Some(MessageId(0)), ..disk.clone() },
                Some(ReceiptState::TopicDeleted),
            ),
            (RecordStatus { duplicate: true, ..disk.clone() }, Some(ReceiptState::Duplicate)),
            (RecordStatus { expired: true, responded: 1, ..none.clone() }, Some(ReceiptState::Expired)),
            (RecordStatus { expired: true, archived: true, ..none.clone() }, Some(ReceiptState::Ordered)),
            (
                RecordStatus { expired: true, sequenced: Some(MessageId(7)), responded: 1, ..none.clone() },
                Some(ReceiptState::Expired),
            ),
            (
                RecordStatus { never_stored: true, expired: true, ..none.clone() },
                Some(ReceiptState::NeverStored),
            ),
            (RecordStatus { never_stored: true, responded: 1, ..none }, Some(ReceiptState::NeverStored)),
        ];
        for (status, state) in table {
            match (to_response(&receipt(), receipt().topic, &status), state) {
                (Ok(response), Some(state)) => assert_eq!(response.state(), state, "{status:?}"),
                (Err(error), None) => assert_eq!(Status::from(error).code(), Code::Unavailable),
                (other, _) => panic!("{status:?}: {other:?}"),
            }
        }
    }
}
