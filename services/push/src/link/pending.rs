//! Matches a store's append responses to the callers that wait for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_types::{LogId, MessageId, Sequence};
use trunkline_wire::convert::from_producer_seq;
use trunkline_wire::internal::{AppendRecord, AppendResult, Record, append_result};
use trunkline_wire::status::{self, reason};
use trunkline_wire::v1::AckLevel;

use crate::admission::Permit;
use crate::append::{AppendBatch, AppendOutcome, AppendUpdate, BatchContent, EncodedRecord};
use crate::error::PushError;

#[derive(Debug)]
struct Waiter {
    index: u64,
    level: AckLevel,
    deadline: Instant,
    reply: mpsc::Sender<AppendUpdate>,
    _permit: Arc<Permit>,
}

/// The records that were sent and have not received their final response. Tags increase over the link's whole
/// lifetime.
#[derive(Debug, Default)]
pub(super) struct PendingAppends {
    waiters: BTreeMap<u64, Waiter>,
    last_tag: u64,
}

impl PendingAppends {
    /// Registers a batch's records and appends their wire form to `frame`. Returns the bytes of their bodies.
    pub(super) fn register(
        &mut self,
        batch: AppendBatch,
        now: Instant,
        frame: &mut Vec<AppendRecord>,
    ) -> usize {
        // At least 1 ms, because 0 means no timeout.
        let timeout = batch.deadline.saturating_duration_since(now).as_micros().div_ceil(1_000).max(1);
        let timeout_ms = u32::try_from(timeout).unwrap_or(u32::MAX);
        let traceparent = batch.span.as_ref().map(|span| span.traceparent());
        let (mut index, mut bytes) = (batch.first_index, 0);
        let mut add = |record, upload, barrier| {
            self.last_tag += 1;
            let (level, deadline, reply) = (batch.level, batch.deadline, batch.reply.clone());
            self.waiters.insert(
                self.last_tag,
                Waiter { index, level, deadline, reply, _permit: batch.permit.clone() },
            );
            let (tag, level, traceparent) = (self.last_tag, level.into(), String::new());
            frame.push(AppendRecord { tag, record, level, timeout_ms, traceparent, upload, barrier });
            index += 1;
        };
        match batch.content {
            BatchContent::Records { topic, records, upload } => {
                for EncodedRecord { checksum, body, producer_seq } in records {
                    bytes += body.len();
                    let (producer_id, producer_sequence) = from_producer_seq(producer_seq);
                    let record = Record { topic_id: topic.0, checksum, body, producer_id, producer_sequence };
                    add(Some(record), upload.unwrap_or(0), None);
                }
            }
            BatchContent::Barrier(barrier) => add(None, 0, Some(barrier)),
        }
        // A log keeps its records in order, so tracing the last record covers the whole batch.
        if let (Some(last), Some(traceparent)) = (frame.last_mut(), traceparent) {
            last.traceparent = traceparent;
        }
        bytes
    }

    /// Forwards a store's response to its caller. Returns whether the store reported that it is draining.
    pub(super) fn on_response(&mut self, response: AppendResult) -> bool {
        let Some(waiter) = self.waiters.get(&response.tag) else {
            return false; // The caller no longer waits.
        };
        let Some(outcome) = decode_outcome(response.kind) else {
            return false; // A response that this version cannot decode.
        };
        let is_draining = matches!(&outcome, AppendOutcome::Rejected(PushError::Rejected(status))
            if status::reason_of(status).as_deref() == Some(reason::DRAINING));
        let last = is_final(waiter.level, &outcome);
        let _ = waiter.reply.try_send(AppendUpdate { index: waiter.index, outcome });
        if last {
            self.waiters.remove(&response.tag);
        }
        is_draining
    }

    /// Reports `Lost` for every pending record, after the stream has broken.
    pub(super) fn mark_all_lost(&mut self) {
        for (_, waiter) in std::mem::take(&mut self.waiters) {
            let _ = waiter.reply.try_send(AppendUpdate { index: waiter.index, outcome: AppendOutcome::Lost });
        }
    }

    /// Removes the records whose deadline has passed.
    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.waiters.retain(|_, waiter| waiter.deadline > now);
    }
}

/// Returns whether `outcome` is the last one that a store sends for a record at `level`.
fn is_final(level: AckLevel, outcome: &AppendOutcome) -> bool {
    match outcome {
        AppendOutcome::Accepted => level <= AckLevel::None,
        AppendOutcome::Stored(..) => level <= AckLevel::Local,
        AppendOutcome::Ordered(MessageId(id)) => *id == 0 || level <= AckLevel::Ordered,
        AppendOutcome::Everywhere(_)
        | AppendOutcome::Duplicate(_)
        | AppendOutcome::Rejected(_)
        | AppendOutcome::Lost => true,
    }
}

fn decode_outcome(kind: Option<append_result::Kind>) -> Option<AppendOutcome> {
    Some(match kind? {
        append_result::Kind::Accepted(_) => AppendOutcome::Accepted,
        append_result::Kind::Stored(stored) => {
            let log = LogId::try_from(stored.log?).ok()?;
            AppendOutcome::Stored(log, Sequence(stored.sequence), stored.duplicate)
        }
        append_result::Kind::Ordered(ordered) => AppendOutcome::Ordered(MessageId(ordered.message_id)),
        append_result::Kind::Duplicate(_) => AppendOutcome::Duplicate(None),
        append_result::Kind::Everywhere(everywhere) => AppendOutcome::Everywhere(everywhere.datacenters),
        append_result::Kind::Rejected(status) => {
            AppendOutcome::Rejected(PushError::Rejected(status::from_message(&status)))
        }
    })
}
