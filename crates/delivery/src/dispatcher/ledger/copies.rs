//! The redriven copies that wait for the message that they replace, which is called their *previous* message.

use std::collections::BTreeSet;
use std::ops::Range;

use trunkline_types::MessageId;

/// The waiting copies. All are within the delivery window, which bounds their number.
#[derive(Debug, Default)]
pub(super) struct WaitingCopies {
    ids: BTreeSet<MessageId>,
    /// The same copies, as (previous message, copy).
    by_previous: BTreeSet<(MessageId, MessageId)>,
    /// The copies that the current step has acknowledged.
    skipped: Vec<MessageId>,
}

impl WaitingCopies {
    pub(super) fn record_skipped(&mut self, copy: MessageId) {
        self.skipped.push(copy);
    }

    /// Removes and returns the copies from [`Self::record_skipped`].
    pub(super) fn take_skipped(&mut self) -> Vec<MessageId> {
        std::mem::take(&mut self.skipped)
    }

    pub(super) fn add(&mut self, copy: MessageId, previous: MessageId) {
        self.ids.insert(copy);
        self.by_previous.insert((previous, copy));
    }

    pub(super) fn contains(&self, copy: MessageId) -> bool {
        self.ids.contains(&copy)
    }

    /// Removes and returns the copies that wait for a message in `previous`.
    pub(super) fn take(&mut self, previous: &Range<MessageId>) -> Vec<MessageId> {
        if self.ids.is_empty() || previous.is_empty() {
            return Vec::new();
        }
        let pairs = (previous.start, MessageId(0))..(previous.end, MessageId(0));
        let copies = Vec::from_iter(self.by_previous.range(pairs).copied());
        for pair in &copies {
            self.by_previous.remove(pair);
            self.ids.remove(&pair.1);
        }
        copies.into_iter().map(|(_, copy)| copy).collect()
    }
}
