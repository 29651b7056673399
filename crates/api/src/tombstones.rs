//! The rules that all readers of tombstones share.

use std::collections::BTreeMap;

use crate::v1::{ExpiredRange, ReadResponse};

/// Marks the copy of a tombstone in another partition. The value is the partition of the original.
///
/// A copy never hides a value in another partition, because a retry can push it after the key's next value.
pub const COPY_ATTRIBUTE: &str = "trunkline-tombstone-copy";

/// Detects that one reader may have missed tombstones, by the rule of `ReadResponse.tombstones_removed_below`.
#[derive(Debug, Default)]
pub struct TombstoneWatch {
    /// By partition, an ID below which the reader needs no tombstone, because it cannot have seen the deleted value.
    safe_below: BTreeMap<u32, u64>,
}

impl TombstoneWatch {
    /// Records a read, and returns the ID below which its gaps may have had tombstones that the reader needs, or 0.
    /// `is_at_start` is whether the partition has no earlier message.
    pub fn on_read(
        &mut self,
        partition: u32,
        is_at_start: bool,
        compacted_below: u64,
        removed_below: u64,
    ) -> u64 {
        let safe_below = self.safe_below.entry(partition).or_insert(if is_at_start { u64::MAX } else { 0 });
        *safe_below = compacted_below.min(*safe_below);
        if removed_below > *safe_below { removed_below } else { 0 }
    }

    /// Adds these gaps to the expired ranges of the `response` to a read at `from` without `accept_gaps`.
    pub fn report(&mut self, partition: u32, from: u64, response: &mut ReadResponse) {
        let below =
            self.on_read(partition, from <= 1, response.compacted_below, response.tombstones_removed_below);
        let from = response.expired.last().map_or(from, |range| range.to);
        let ids = response.messages.iter().map(|received| received.message_id).chain([response.next]);
        response.expired.extend(gaps(partition, from.max(1), ids, below));
    }
}

/// Returns the gaps before each of the ascending `ids` that start from `from` on, and below `below`.
pub fn gaps(
    partition: u32,
    mut from: u64,
    ids: impl Iterator<Item = u64>,
    below: u64,
) -> impl Iterator<Item = ExpiredRange> {
    ids.map(move |id| (std::mem::replace(&mut from, id.saturating_add(1)), id))
        .take_while(move |(from, _)| *from < below)
        .filter(|(from, to)| from < to)
        .map(move |(from, to)| ExpiredRange { from, to, partition, ..ExpiredRange::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::ReceivedMessage;

    #[test]
    fn gaps_are_reported_only_to_a_reader_that_can_have_deleted_values() {
        // (whether the first read was at the start, its `compacted_below`, expected ranges)
        for (is_at_start, compacted_below, expected) in
            [(true, 8, vec![]), (true, 7, vec![3..4, 6..9]), (false, 20, vec![3..4, 6..9])]
        {
            let mut watch = TombstoneWatch::default();
            watch.on_read(0, is_at_start, compacted_below, 0);
            let mut response = ReadResponse {
                messages: [4, 5, 9]
                    .map(|message_id| ReceivedMessage { message_id, ..Default::default() })
                    .into(),
                next: 12,
                compacted_below: 20,
                tombstones_removed_below: 8,
                ..ReadResponse::default()
            };
            watch.report(0, 3, &mut response);
            assert_eq!(Vec::from_iter(response.expired.iter().map(|ids| ids.from..ids.to)), expected);
        }
    }
}
