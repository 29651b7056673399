//! The definition of a subscription's lag, which the API and the metrics share.

use std::time::Duration;

use trunkline_types::MessageId;
use trunkline_wire::internal::AckSummary;

/// The readable messages that a subscription has not acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) messages: u64,
    /// The oldest unacknowledged message. `None` if `messages` is 0.
    pub(crate) oldest: Option<MessageId>,
}

impl Backlog {
    /// Returns the backlog of a subscription at `position`, in a topic with the readable IDs `earliest..=watermark`.
    ///
    /// `summary` does not tell which of the IDs below its end are unacknowledged. If some of those IDs are not readable,
    /// the count can therefore be too high, but never too low.
    pub(crate) fn new(
        position: MessageId,
        summary: AckSummary,
        earliest: MessageId,
        watermark: MessageId,
    ) -> Self {
        // Expired messages are not lag, although the position passes them only when a client acknowledges the
        // expired range.
        let position = position.max(earliest.saturating_sub(1));
        let after_last_ack = watermark.saturating_since(MessageId(summary.end).saturating_sub(1));
        let messages =
            watermark.saturating_since(position).min(after_last_ack.saturating_add(summary.unacknowledged));
        Self { messages, oldest: (messages > 0).then(|| position + 1) }
    }
}

/// Returns the age of a message from its commit time and the current commit time, both in Unix milliseconds. Returns
/// `None` if either is unknown.
pub(crate) fn age(ordered_at_ms: Option<u64>, now_ms: Option<u64>) -> Option<Duration> {
    Some(Duration::from_millis(now_ms?.saturating_sub(ordered_at_ms?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_counts_only_readable_messages() {
        for (position, earliest, watermark, messages, oldest) in [
            (0, 0, 0, 0, None),
            (3, 1, 9, 6, Some(4)),
            (3, 8, 9, 2, Some(8)),
            (3, 10, 9, 0, None),
            (12, 1, 9, 0, None),
        ] {
            let summary = AckSummary { end: position + 1, unacknowledged: 0 };
            let backlog =
                Backlog::new(MessageId(position), summary, MessageId(earliest), MessageId(watermark));
            assert_eq!(backlog, Backlog { messages, oldest: oldest.map(MessageId) });
        }
    }

    #[test]
    fn backlog_omits_acknowledged_messages() {
        let summary = AckSummary { end: 1_000_001, unacknowledged: 2 };
        for (earliest, watermark, messages) in [(1, 1_000_005, 7), (1, 900, 2), (1_000_003, 1_000_005, 3)] {
            let backlog = Backlog::new(MessageId(3), summary, MessageId(earliest), MessageId(watermark));
            assert_eq!(backlog.messages, messages, "{earliest}..={watermark}");
        }
    }
}
