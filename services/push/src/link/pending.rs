//! Matches a store's append responses to the callers that wait for them.

use std::collections::BTreeMap;
use std::iter;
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

/// A batch with records that have not received their final response.
#[derive(Debug)]
struct Waiter {
    /// The caller's index of the first record.
    first_index: u64,
    /// For each record, whether it still waits.
    is_pending: Vec<bool>,
    /// The number of records that still wait.
    remaining: usize,
    level: AckLevel,
    deadline: Instant,
    reply: mpsc::Sender<Vec<AppendUpdate>>,
    _permit: Arc<Permit>,
}

impl Waiter {
    /// Applies a response to the record at `offset`. Returns `None` if that record no longer waits, or if this version
    /// cannot decode the response.
    fn update(&mut self, offset: u64, response: AppendResult) -> Option<AppendUpdate> {
        let is_pending =
            self.is_pending.get_mut(usize::try_from(offset).ok()?).filter(|pending| **pending)?;
        let outcome = decode_outcome(response.kind)?;
        if is_final(self.level, &outcome) {
            *is_pending = false;
            self.remaining -= 1;
        }
        Some(AppendUpdate { index: self.first_index + offset, outcome })
    }
}

/// The records that were sent and have not received their final response. Tags increase over the link's whole
/// lifetime.
#[derive(Debug, Default)]
pub(super) struct PendingAppends {
    /// By the tag of their first record. The other tags follow consecutively.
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
        let (count, mut bytes) = (batch.record_count(), 0);
        let waiter = Waiter {
            first_index: batch.first_index,
            is_pending: vec![true; count],
            remaining: count,
            level: batch.level,
            deadline: batch.deadline,
            reply: batch.reply,
            _permit: batch.permit,
        };
        self.waiters.insert(self.last_tag + 1, waiter);
        frame.reserve(count);
        let push_stream = batch.push_stream;
        let mut add = |record, upload, barrier| {
            self.last_tag += 1;
            let (tag, level, traceparent) = (self.last_tag, batch.level.into(), String::new());
            frame.push(AppendRecord {
                tag,
                record,
                level,
                timeout_ms,
                traceparent,
                upload,
                barrier,
                push_stream,
            });
        };
        match batch.content {
            BatchContent::Records { topic, records, upload } => {
                for record in records {
                    let topic = record.destination(topic);
                    let EncodedRecord { checksum, body, producer_seq, .. } = record;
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

    /// Forwards a store's responses to their callers. Returns whether the store reported that it is draining.
    pub(super) fn on_responses(&mut self, responses: Vec<AppendResult>) -> bool {
        let (mut responses, mut is_draining) = (responses.into_iter().peekable(), false);
        while let Some(response) = responses.next() {
            let Some((&first, waiter)) = self.waiters.range_mut(..=response.tag).next_back() else {
                continue; // The caller no longer waits.
            };
            let tags = first..first + waiter.is_pending.len() as u64;
            let following = iter::from_fn(|| responses.next_if(|next| tags.contains(&next.tag)));
            let responses = iter::once(response).chain(following);
            let updates: Vec<_> =
                responses.filter_map(|response| waiter.update(response.tag - first, response)).collect();
            is_draining |= updates.iter().any(|update| {
                matches!(&update.outcome, AppendOutcome::Rejected(PushError::Rejected(status))
                    if status::reason_of(status).as_deref() == Some(reason::DRAINING))
            });
            if !updates.is_empty() {
                let _ = waiter.reply.try_send(updates);
            }
            if waiter.remaining == 0 {
                self.waiters.remove(&first);
            }
        }
        is_draining
    }

    /// Reports `Lost` for every pending record, after the stream has broken.
    pub(super) fn mark_all_lost(&mut self) {
        for waiter in std::mem::take(&mut self.waiters).into_values() {
            let records = (waiter.first_index..).zip(waiter.is_pending);
            let pending = records.filter_map(|(index, is_pending)| is_pending.then_some(index));
            let _ = waiter.reply.try_send(AppendUpdate::for_all(pending, &AppendOutcome::Lost));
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
