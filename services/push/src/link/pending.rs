//! Matches a store's append responses to the callers that wait for them.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_types::{LogName, MessageId, Sequence};
use trunkline_wire::convert::from_produced;
use trunkline_wire::internal::{AppendRecord, Appended, Record, appended};
use trunkline_wire::status::{self, reason};
use trunkline_wire::v1::AckLevel;

use super::{Batch, Outgoing, Told};
use crate::admission::Room;
use crate::progress::Outcome;

#[derive(Debug)]
struct Waiter {
    index: u64,
    level: AckLevel,
    until: Instant,
    reply: mpsc::Sender<Told>,
    _room: Arc<Room>,
}

/// The records that were sent and have not received their final response. Tags increase over the link's whole
/// lifetime.
#[derive(Debug, Default)]
pub(super) struct Pending {
    waiters: BTreeMap<u64, Waiter>,
    last_tag: u64,
}

impl Pending {
    /// Registers a batch's records and appends their wire form to `frame`.
    pub(super) fn hand_over(&mut self, batch: Batch, now: Instant, frame: &mut Vec<AppendRecord>) {
        // At least 1 ms, because 0 means no timeout.
        let patience = batch.until.saturating_duration_since(now).as_micros().div_ceil(1_000).max(1);
        let patience_ms = u32::try_from(patience).unwrap_or(u32::MAX);
        let traceparent = batch.span.as_ref().map(|span| span.traceparent());
        let mut add = |index, record, upload, barrier| {
            self.last_tag += 1;
            let (level, until, reply) = (batch.level, batch.until, batch.reply.clone());
            self.waiters
                .insert(self.last_tag, Waiter { index, level, until, reply, _room: batch.room.clone() });
            let (tag, level, traceparent) = (self.last_tag, level.into(), String::new());
            frame.push(AppendRecord { tag, record, level, patience_ms, traceparent, upload, barrier });
        };
        for Outgoing { index, topic, checksum, body, produced, upload } in batch.records {
            let (producer_id, producer_sequence) = from_produced(produced);
            let record = Record { topic_id: topic.0, checksum, body, producer_id, producer_sequence };
            add(index, Some(record), upload, None);
        }
        if batch.barrier.is_some() {
            add(0, None, 0, batch.barrier);
        }
        // A log keeps its records in order, so tracing the last record covers the whole batch.
        if let (Some(last), Some(traceparent)) = (frame.last_mut(), traceparent) {
            last.traceparent = traceparent;
        }
    }

    /// Forwards a store's response to its caller. Returns whether the store reported that it is draining.
    pub(super) fn answer(&mut self, answer: Appended) -> bool {
        let Some(waiter) = self.waiters.get(&answer.tag) else {
            return false; // The caller no longer waits.
        };
        let Some(outcome) = outcome(answer.what) else {
            return false; // A response that this version cannot decode.
        };
        let refusing = matches!(&outcome, Outcome::Refused(why)
            if status::reason_of(why).as_deref() == Some(reason::DRAINING));
        let last = is_last(waiter.level, &outcome);
        let _ = waiter.reply.try_send(Told { index: waiter.index, outcome });
        if last {
            self.waiters.remove(&answer.tag);
        }
        refusing
    }

    /// Reports `Lost` for every pending record, after the stream has broken.
    pub(super) fn lose(&mut self) {
        for (_, waiter) in std::mem::take(&mut self.waiters) {
            let _ = waiter.reply.try_send(Told { index: waiter.index, outcome: Outcome::Lost });
        }
    }

    /// Removes the records whose deadline has passed.
    pub(super) fn forget_overdue(&mut self, now: Instant) {
        self.waiters.retain(|_, waiter| waiter.until > now);
    }
}

/// Returns whether `outcome` is the last one that a store sends for a record at `level`.
fn is_last(level: AckLevel, outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Accepted => level <= AckLevel::None,
        Outcome::Stored(..) => level <= AckLevel::Local,
        Outcome::Ordered(MessageId(id)) => *id == 0 || level <= AckLevel::Ordered,
        Outcome::Everywhere(_)
        | Outcome::Duplicate(_)
        | Outcome::Refused(_)
        | Outcome::Failed(_)
        | Outcome::Lost => true,
    }
}

fn outcome(what: Option<appended::What>) -> Option<Outcome> {
    Some(match what? {
        appended::What::Accepted(_) => Outcome::Accepted,
        appended::What::Stored(stored) => {
            let log = LogName::try_from(stored.log?).ok()?;
            Outcome::Stored(log, Sequence(stored.sequence), stored.duplicate)
        }
        appended::What::Ordered(ordered) => Outcome::Ordered(MessageId(ordered.message_id)),
        appended::What::Duplicate(_) => Outcome::Duplicate(None),
        appended::What::Everywhere(everywhere) => Outcome::Everywhere(everywhere.datacenters),
        appended::What::Refused(why) => Outcome::Refused(status::not_stored(&status::from_message(&why))),
        appended::What::Failed(why) => Outcome::Failed(status::from_message(&why)),
    })
}
