//! Ranges of IDs that will never be delivered. Each range is reported to clients until one acknowledges it.
//!
//! The IDs are packed, not merged, so that the consecutive IDs of a partition form one range.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::limits::EXPIRED_RANGES_MAX;
use trunkline_types::{IntervalSet, MessageId};

use crate::dispatcher::client::Client;

/// The maximum number of ranges that clients have received and not acknowledged. Every step examines them.
const REPORTED_MAX: usize = 4 * EXPIRED_RANGES_MAX;

/// A range that was reported to a client, which must acknowledge it by `due_ms`.
#[derive(Debug)]
struct ReportedRange {
    to: MessageId,
    client: Client,
    due_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ExpiredRanges {
    /// The expired IDs that no client has acknowledged, whether they are reported or not.
    all: IntervalSet,
    /// The number of IDs in `all`.
    count: u64,
    unreported: IntervalSet,
    /// Keyed by the first ID of the range.
    reported: BTreeMap<MessageId, ReportedRange>,
}

impl ExpiredRanges {
    pub(super) fn add(&mut self, range: Range<MessageId>) {
        self.count += self.all.insert(MessageId::raw_range(&range));
        self.unreported.insert(MessageId::raw_range(&range));
    }

    /// Returns the number of expired IDs, not counting the first of each range.
    pub(super) fn surplus(&self) -> u64 {
        self.count - self.all.range_count() as u64
    }

    /// Returns the unreported ranges, and assigns them to `client` until `due_ms`.
    pub(super) fn take(&mut self, client: &Client, due_ms: u64) -> Vec<Range<MessageId>> {
        let count = EXPIRED_RANGES_MAX.min(REPORTED_MAX - self.reported.len());
        let ranges: Vec<Range<MessageId>> =
            self.unreported.iter().take(count).map(MessageId::range).collect();
        for range in &ranges {
            self.unreported.remove(MessageId::raw_range(range));
            self.reported
                .insert(range.start, ReportedRange { to: range.end, client: client.clone(), due_ms });
        }
        ranges
    }

    /// Returns the ranges that `client` has received and not acknowledged.
    pub(crate) fn held_by(&self, client: &Client) -> Vec<Range<MessageId>> {
        let of_client = self.reported.iter().filter(|(_, reported)| reported.client == *client);
        of_client.map(|(&from, reported)| from..reported.to).collect()
    }

    /// Makes a reported range available to be reported again.
    pub(super) fn requeue(&mut self, range: Range<MessageId>) {
        // The token may belong to an earlier report with a different end.
        if let Some(reported) = self.reported.remove(&range.start) {
            self.unreported.insert(range.start.0..reported.to.0);
        }
    }

    /// Makes all ranges of `client` available to be reported again.
    pub(super) fn requeue_all(&mut self, client: &Client) {
        self.held_by(client).into_iter().for_each(|range| self.requeue(range));
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        let due = self.reported.iter().filter(|(_, reported)| reported.due_ms <= now_ms);
        let due: Vec<Range<MessageId>> = due.map(|(&from, reported)| from..reported.to).collect();
        due.into_iter().for_each(|range| self.requeue(range));
    }

    /// Forgets a range that a client has acknowledged.
    pub(super) fn acknowledged(&mut self, range: &Range<MessageId>) {
        let ids = MessageId::raw_range(range);
        let unexpired: u64 = self.all.gaps(ids.clone()).map(|gap| gap.end - gap.start).sum();
        self.count -= ids.end - ids.start - unexpired;
        self.all.remove(ids.clone());
        self.unreported.remove(ids);
        self.reported.extract_if(range.clone(), |_, reported| reported.to <= range.end).for_each(drop);
    }

    pub(super) fn next_due(&self) -> Option<u64> {
        self.reported.values().map(|reported| reported.due_ms).min()
    }

    pub(super) fn are_outstanding(&self) -> bool {
        !self.reported.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(range: Range<u64>) -> Range<MessageId> {
        MessageId::range(range)
    }

    fn client(name: &str) -> Client {
        Client::Named(None, name.into())
    }

    #[test]
    fn nack_of_older_range_loses_nothing() {
        let mut expired = ExpiredRanges::default();
        expired.add(ids(1..9));
        expired.take(&client("a"), 100);
        expired.requeue(ids(1..5));
        assert_eq!(expired.take(&client("a"), 100), [ids(1..9)]);
    }

    #[test]
    fn range_has_one_client_at_a_time() {
        let mut expired = ExpiredRanges::default();
        expired.add(ids(1..5));
        assert_eq!(expired.take(&client("a"), 100), [ids(1..5)]);
        assert_eq!(expired.take(&client("b"), 100), []);
        expired.add(ids(7..9));
        assert_eq!(expired.take(&client("b"), 200), [ids(7..9)]);
        expired.expire(100);
        assert_eq!((expired.take(&client("b"), 300), expired.next_due()), (vec![ids(1..5)], Some(200)));
        expired.requeue_all(&client("b"));
        assert_eq!(expired.take(&client("c"), 400), [ids(1..5), ids(7..9)]);
        expired.acknowledged(&ids(1..5));
        expired.expire(400);
        assert_eq!(expired.take(&client("d"), 500), [ids(7..9)]);
    }
}
