//! Finds the part of a partition's saved IDs in which compaction has removed messages.

use crate::error::Error;
use crate::format::{CompactedPart, MessageRange, Messages, TopicIndex, id_count, id_of};
use crate::location::Location;

/// Counts ascending message IDs, and remembers the last gap between them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GapFinder {
    next_id: u64,
    messages: u64,
    /// The ID after the first message that follows the last gap, or 0.
    below: u64,
}

impl GapFinder {
    pub(crate) fn new(first_id: u64) -> Self {
        Self { next_id: first_id, messages: 0, below: 0 }
    }

    /// Adds the next message, unless it precedes the first ID.
    pub(crate) fn add(&mut self, id: u64) {
        if id > self.next_id {
            self.below = id + 1;
        }
        if id >= self.next_id {
            (self.next_id, self.messages) = (id + 1, self.messages + 1);
        }
    }

    /// Adds the messages of an object that starts at the first ID or later.
    fn add_range(&mut self, range: &MessageRange) {
        self.add(range.first_id);
        self.below = self.below.max(range.gaps_below);
        self.messages += range.message_count().saturating_sub(1);
        self.next_id = range.last_id + 1;
    }

    /// Returns the messages up to the first one after the last gap, or `None` if there is no gap.
    pub(crate) fn compacted(self) -> Option<CompactedPart> {
        let consecutive = id_count(self.below, self.next_id.saturating_sub(1));
        (self.below > 0).then(|| CompactedPart { below: self.below, messages: self.messages - consecutive })
    }
}

/// Returns the compacted part of `index`. Reads the first object if it has both gaps and expired messages.
pub(crate) async fn compacted_part(
    location: &Location,
    index: &TopicIndex,
) -> Result<Option<CompactedPart>, Error> {
    let mut finder = GapFinder::new(index.first_id);
    for range in &index.ranges {
        if range.first_id >= index.first_id {
            finder.add_range(range);
        } else if range.removed == 0 {
            finder.add_range(&MessageRange { first_id: index.first_id, ..range.clone() });
        } else {
            let object: Messages = location.decode(&range.object).await?;
            object.messages.iter().for_each(|message| finder.add(id_of(message)));
        }
    }
    Ok(finder.compacted())
}
