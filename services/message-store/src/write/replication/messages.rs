//! Converts between the replication state machines' types and protobuf messages.

use trunkline_ordering::store::{LogNo, LogState};
use trunkline_replication::{FollowerOutput, FollowerStatus, LogRequest, Rollback};
use trunkline_types::{Bucket, NodeId, Sequence};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    self, DatacenterEnd, DiskBehind, DurableAck, LogCursor, LogEnd, LogRecords, LogSkip, ReplicateRejected,
    ReplicateRequest, ReplicateResponse, replicate_rejected,
};

use crate::convert;
use crate::disk::log_batch::LogBatch;
use crate::state::StoreState;

pub(super) fn follower_status(status: internal::FollowerStatus) -> Result<FollowerStatus, Malformed> {
    let bucket = |bucket: u32| u16::try_from(bucket).map(Bucket).map_err(|_| Malformed("paused_buckets"));
    Ok(FollowerStatus {
        can_relay: status.can_relay,
        unreachable: status.unreachable.into_iter().map(NodeId).collect(),
        paused: status.paused_buckets.into_iter().map(bucket).collect::<Result<_, _>>()?,
    })
}

pub(super) fn log_request(request: internal::LogRequest) -> Result<LogRequest, Malformed> {
    let (log, from) = (convert::log_id(request.log)?, Sequence(number(request.from, "from")?));
    Ok(LogRequest { log, from, stop: request.stop, keeps_in_flight: request.keeps_in_flight })
}

/// Returns the message that rejects a follower.
pub(super) fn rejection(reason: replicate_rejected::Reason) -> ReplicateResponse {
    ReplicateResponse {
        rejected: Some(ReplicateRejected { reason: Some(reason) }),
        ..ReplicateResponse::default()
    }
}

pub(super) fn disk_behind(rollback: Rollback) -> replicate_rejected::Reason {
    replicate_rejected::Reason::DiskBehind(DiskBehind {
        log: Some(rollback.log.into()),
        acknowledged_end: rollback.acknowledged_end.0,
        current_end: rollback.current_end.0,
    })
}

pub(super) fn announcement(log: &LogState) -> LogEnd {
    let predecessor = convert::to_predecessor(log.predecessor);
    LogEnd { log: Some(log.log_id.into()), predecessor, end: log.shared_durable_end().0 }
}

pub(super) fn records(log: &LogState, from: Sequence, batches: Vec<LogBatch>) -> LogRecords {
    let batches = batches.into_iter().map(|batch| batch.stored).collect();
    let predecessor = convert::to_predecessor(log.predecessor);
    LogRecords { log: Some(log.log_id.into()), predecessor, from: from.0, batches }
}

pub(super) fn skip(log: &LogState, from: Sequence, to: Sequence) -> LogSkip {
    let predecessor = convert::to_predecessor(log.predecessor);
    LogSkip { log: Some(log.log_id.into()), predecessor, from: from.0, to: to.0 }
}

/// Builds a follower's message to the source `node`.
pub(super) fn to_source(
    store: &StoreState,
    node: NodeId,
    parts: impl Iterator<Item = FollowerOutput<LogNo>>,
) -> ReplicateRequest {
    let mut frame = ReplicateRequest::default();
    for part in parts {
        match part {
            FollowerOutput::Status(FollowerStatus { can_relay, unreachable, paused }) => {
                let unreachable = unreachable.into_iter().map(|node| node.0).collect();
                let paused_buckets = paused.into_iter().map(|bucket| bucket.0.into()).collect();
                frame.status = Some(internal::FollowerStatus { can_relay, unreachable, paused_buckets });
                let map = &store.layout.map;
                frame.map_version = map.version;
                frame.switched_in = map.change.as_ref().and_then(|change| change.switched_in).unwrap_or(0);
            }
            FollowerOutput::Cursor(log) => {
                let log = store.catalog.log(log);
                let (next, on_disk) = (log.accepted_end(), log.durable_end());
                frame.cursors.push(LogCursor {
                    log: Some(log.log_id.into()),
                    next: next.0,
                    on_disk: on_disk.0,
                    withheld: on_disk - log.shared_durable_end(),
                });
            }
            FollowerOutput::CursorsDone => frame.cursors_done = true,
            FollowerOutput::Request(LogRequest { log, from, stop, keeps_in_flight }) => {
                frame.requests.push(internal::LogRequest {
                    log: Some(log.into()),
                    from: from.0,
                    stop,
                    keeps_in_flight,
                });
            }
            FollowerOutput::AckClosed { log, end } => {
                let (log, other_datacenters) = (Some(log.into()), Vec::new());
                frame.on_disk.push(DurableAck { log, end: end.0, other_datacenters, closed: true });
            }
            FollowerOutput::Ack(log) => frame.on_disk.push(ack(store, store.catalog.log(log), node)),
        }
    }
    frame
}

/// Returns an acknowledgement for `source`. It includes the log's durable ends in third datacenters, which
/// travel this way to the log's origin.
fn ack(store: &StoreState, log: &LogState, source: NodeId) -> DurableAck {
    let topology = store.topology();
    let source_datacenter = topology.peer(source).map(|peer| peer.datacenter);
    let is_third =
        |datacenter| datacenter != topology.local_datacenter() && Some(datacenter) != source_datacenter;
    let ends =
        log.datacenter_ends().filter(|&(datacenter, end)| is_third(datacenter) && end > Sequence::FIRST);
    let other_datacenters = ends
        .map(|(datacenter, end)| DatacenterEnd {
            datacenter: store.layout.datacenter_name(datacenter).to_owned(),
            end: end.0,
        })
        .collect();
    DurableAck {
        log: Some(log.log_id.into()),
        end: log.durable_end().0,
        other_datacenters,
        closed: log.is_complete(),
    }
}
