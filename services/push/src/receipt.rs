//! The handler of GetReceipt, which returns the status of an earlier push from any datacenter.

use tokio::time::Instant;
use trunkline_ports::NodeContext;
use trunkline_runtime::respond_by;
use trunkline_types::{MessageId, Receipt};
use trunkline_wire::Status;
use trunkline_wire::status::{invalid, reason, unavailable};
use trunkline_wire::v1::{GetReceiptResponse, ReceiptState};

use crate::replicas::{self, RecordStatus};
use crate::topics::{LOCAL_TIMEOUT, VoterClient};

/// Parses a receipt and returns the status that the bucket's replicas report for it.
pub(crate) async fn get(
    host: &NodeContext,
    voters: &VoterClient,
    text: &str,
    deadline: Instant,
) -> Result<GetReceiptResponse, Status> {
    let receipt = Receipt::from_text(text).map_err(|error| invalid("receipt", error.to_string()))?;
    let map = host.map();
    if receipt.cluster != map.cluster {
        return Err(invalid("receipt", "belongs to another cluster"));
    }
    if u32::from(receipt.log.bucket.0) >= map.buckets {
        return Err(invalid("receipt", "names a bucket that does not exist"));
    }
    let until = respond_by(deadline);
    let (mut status, is_deleted) = futures::join!(
        replicas::query(host, &receipt, until),
        voters.was_deleted(receipt.topic, until.min(Instant::now() + LOCAL_TIMEOUT))
    );
    // Stores keep reporting a record's old status until they have purged its deleted topic.
    if is_deleted && !status.never_stored {
        (status.duplicate, status.expired) = (false, false);
        status.sequenced = Some(MessageId(0));
    }
    to_response(&receipt, &status)
}

/// Converts the replicas' combined reports to a response. Fails if the record was not found and some replicas
/// did not respond.
fn to_response(receipt: &Receipt, status: &RecordStatus) -> Result<GetReceiptResponse, Status> {
    let state = match status.sequenced {
        _ if status.duplicate => ReceiptState::Duplicate,
        _ if status.expired => ReceiptState::Expired,
        Some(id) if id.0 == 0 => ReceiptState::TopicDeleted,
        Some(_) => ReceiptState::Ordered,
        None if status.never_stored => ReceiptState::NeverStored,
        // A replica that did not respond may know the ID. A record that is on any disk will get one in any
        // case.
        None if !status.on_disk.is_empty() || status.responded == status.queried => ReceiptState::Pending,
        None => {
            let message = format!(
                "only {} of {} replicas responded, and none of them has the record",
                status.responded, status.queried
            );
            return Err(unavailable(reason::UNREACHABLE, message));
        }
    };
    Ok(GetReceiptResponse {
        state: state.into(),
        topic_id: receipt.topic.0,
        message_id: status.sequenced.map_or(0, |id| id.0),
        datacenters: status.datacenters(),
    })
}

#[cfg(test)]
mod tests {
    use trunkline_types::{ClusterId, Incarnation, Lane, LogId, NodeId, Ordinal, Sequence, TopicId};
    use trunkline_wire::Code;

    use super::*;

    fn receipt() -> Receipt {
        let topic = TopicId(1 << 16 | 3);
        let boot = Incarnation { counter: 1, random: 1 };
        let log = LogId {
            bucket: topic.bucket(),
            node: NodeId(1),
            incarnation: boot,
            lane: Lane(0),
            ordinal: Ordinal(1),
        };
        Receipt { cluster: ClusterId(1), topic, log, sequence: Sequence(1), checksum: 0 }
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
            (
                RecordStatus { expired: true, sequenced: Some(MessageId(7)), responded: 1, ..none.clone() },
                Some(ReceiptState::Expired),
            ),
            (RecordStatus { never_stored: true, responded: 1, ..none }, Some(ReceiptState::NeverStored)),
        ];
        for (status, state) in table {
            match (to_response(&receipt(), &status), state) {
                (Ok(response), Some(state)) => assert_eq!(response.state(), state, "{status:?}"),
                (Err(error), None) => assert_eq!(error.code(), Code::Unavailable),
                (other, _) => panic!("{status:?}: {other:?}"),
            }
        }
    }
}
