//! Matches a store's append responses to the callers that wait for them.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::v1::AckLevel;
use trunkline_cluster::append::timeout_ms;
use trunkline_wire::internal::{AppendRecord, AppendResult, Record};

use crate::admission::Permit;
use crate::append::{AppendBatch, AppendOutcome, AppendUpdate, BatchContent};
use crate::error::{PushError, Rejection};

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
        let outcome = AppendOutcome::decode(response.kind, PushError::rejected)?;
        if outcome.is_final(self.level) {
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
    pub(super) fn register(&mut self, batch: AppendBatch, frame: &mut Vec<AppendRecord>) -> usize {
        let timeout_ms = timeout_ms(batch.deadline);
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
                    let record = Record { topic_id: record.destination(topic).0, ..record.record };
                    bytes += record.body.len();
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
                matches!(
                    &update.outcome,
                    AppendOutcome::Rejected(PushError::Rejected(Rejection::Draining, _))
                )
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
