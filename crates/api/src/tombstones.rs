//! The rules that all readers of tombstones share.

use std::collections::BTreeMap;

use crate::batch::Record;
use crate::convert::timestamp::from_ms;
use crate::v1::{Delivery, ExpiredRange, Message, ReadResponse, ReceivedMessage, TopicOptions};

/// Marks the copy of a tombstone in another partition. The value is the partition of the original.
///
/// A copy never hides a value in another partition, because a retry can push it after the key's next value.
pub const COPY_ATTRIBUTE: &str = "trunkline-tombstone-copy";

impl Message {
    /// Returns whether this is the [copy](COPY_ATTRIBUTE) of a tombstone.
    pub fn is_tombstone_copy(&self) -> bool {
        self.null_payload && self.attributes.contains_key(COPY_ATTRIBUTE)
    }
}

impl Record<'_> {
    /// Returns whether this is the [copy](COPY_ATTRIBUTE) of a tombstone.
    pub fn is_tombstone_copy(&self) -> bool {
        self.value.is_none() && self.attribute(COPY_ATTRIBUTE).is_some()
    }
}

/// The age from which readers ignore the values of a topic with several partitions. These expire at slightly different times, so
/// an older value could outlast the message that has deleted its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgeLimit {
    age_ms: Option<u64>,
    /// The last restored ID of each partition. The age of those messages counts from their restore.
    restored: Vec<u64>,
}

impl AgeLimit {
    /// Returns the limit of a topic with these options.
    pub fn new(options: &TopicOptions) -> Self {
        let age = options.expiry_age().filter(|_| options.partitions > 1);
        let restored = options.restored_ranges().iter().map(|ids| ids.last_id).collect();
        Self { age_ms: age.and_then(|age| u64::try_from(age.as_millis()).ok()), restored }
    }

    /// Returns when the message `id`, which was pushed at `push_ms`, reaches the limit, or `u64::MAX`. Both are Unix milliseconds.
    pub fn end_ms(&self, partition: u32, id: u64, push_ms: u64) -> u64 {
        let age_ms = self.age_ms.filter(|_| self.restored.get(partition as usize) < Some(&id));
        push_ms.saturating_add(age_ms.unwrap_or(u64::MAX))
    }
}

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

/// Turns an expired range of a compacted topic into a message, for the readers that can receive nothing else. Its ack
/// acknowledges the range. It has no key, so a publisher cannot forge it.
pub fn missed_notice(range: ExpiredRange, now_ms: u64) -> Delivery {
    let attributes = [("trunkline-missed-tombstones".to_owned(), "true".to_owned())].into();
    let received = ReceivedMessage {
        partition: range.partition,
        // Receivers deduplicate by ID, and may know those of the range. The IDs of a compacted topic are below 2^48.
        message_id: range.to + (1 << 48),
        push_time: Some(from_ms(now_ms)),
        message: Some(Message { null_payload: true, attributes, ..Message::default() }),
        ..ReceivedMessage::default()
    };
    Delivery { message: Some(received), token: range.token, attempt: 1, ..Delivery::default() }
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

    #[test]
    fn age_limit_applies_only_to_several_partitions() {
        let retention_age = Some(prost_types::Duration { seconds: 2, nanos: 0 });
        let limit =
            |partitions| AgeLimit::new(&TopicOptions { partitions, retention_age, ..Default::default() });
        assert_eq!([1, 2].map(|partitions| limit(partitions).end_ms(0, 1, 500)), [u64::MAX, 2_500]);
    }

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
