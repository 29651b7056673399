//! Decides whether a conditional push may get IDs (ADR 41).

use serde::{Deserialize, Serialize};
use trunkline_types::MessageId;

/// The origin log that has a partition's latest message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastWriter {
    /// The group's number for the log, or 0 if no message has got an ID.
    log: u32,
    /// All IDs from this one on belong to that log.
    first_id: MessageId,
}

impl LastWriter {
    /// Records that `log` has got the partition's next IDs, starting at `first_id`.
    pub(super) fn record(&mut self, log: u32, first_id: MessageId) {
        if self.log != log {
            *self = Self { log, first_id };
        }
    }

    /// Returns whether records of `log` with this [`seen_below`](super::Run::seen_below) may get IDs from `next_id` on.
    ///
    /// **Invariant** (I13): a conditional record gets no ID after a record of another log that its primary had not seen.
    pub(super) fn admits(self, log: u32, seen_below: MessageId, next_id: MessageId) -> bool {
        seen_below == MessageId(0) || seen_below >= if self.log == log { self.first_id } else { next_id }
    }
}
