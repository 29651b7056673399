//! Ranges of IDs that will never be delivered. Each range is reported to clients until one acknowledges it.

use std::collections::BTreeMap;
use std::ops::Range;

use trunkline_types::IntervalSet;
use trunkline_types::limits::EXPIRED_RANGES_MAX;

use super::outstanding::Client;

/// A range that was reported to a client, which must acknowledge it by `due_ms`.
#[derive(Debug)]
struct Told {
    to: u64,
    client: Client,
    due_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Notices {
    untold: IntervalSet,
    /// Keyed by the first ID of the range.
    told: BTreeMap<u64, Told>,
}

impl Notices {
    pub(super) fn add(&mut self, range: Range<u64>) {
        self.untold.insert(range);
    }

    /// Returns the unreported ranges, and assigns them to `client` until `due_ms`.
    pub(super) fn take(&mut self, client: &Client, due_ms: u64) -> Vec<Range<u64>> {
        let ranges: Vec<Range<u64>> = self.untold.iter().take(EXPIRED_RANGES_MAX).collect();
        for range in &ranges {
            self.untold.remove(range.clone());
            self.told.insert(range.start, Told { to: range.end, client: client.clone(), due_ms });
        }
        ranges
    }

    /// Returns the ranges that `client` has received and not acknowledged.
    pub(super) fn of(&self, client: &Client) -> Vec<Range<u64>> {
        let of_client = self.told.iter().filter(|(_, told)| told.client == *client);
        of_client.map(|(&from, told)| from..told.to).collect()
    }

    /// Makes a reported range available to be reported again.
    pub(super) fn take_back(&mut self, range: Range<u64>) {
        // The token may belong to an earlier report with a different end.
        if let Some(told) = self.told.remove(&range.start) {
            self.untold.insert(range.start..told.to);
        }
    }

    /// Makes all ranges of `client` available to be reported again.
    pub(super) fn leave(&mut self, client: &Client) {
        self.of(client).into_iter().for_each(|range| self.take_back(range));
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        let due = self.told.iter().filter(|(_, told)| told.due_ms <= now_ms);
        let due: Vec<Range<u64>> = due.map(|(&from, told)| from..told.to).collect();
        due.into_iter().for_each(|range| self.take_back(range));
    }

    /// Forgets a range that a client has acknowledged.
    pub(super) fn acknowledged(&mut self, range: &Range<u64>) {
        self.untold.remove(range.clone());
        self.told.retain(|&from, told| !(range.contains(&from) && told.to <= range.end));
    }

    pub(super) fn next_due(&self) -> Option<u64> {
        self.told.values().map(|told| told.due_ms).min()
    }

    /// Returns the first ID at or above `from` that is not in an expired range.
    pub(super) fn first_after(&self, from: u64) -> u64 {
        let mut id = from;
        loop {
            let told = self.told.range(..=id).next_back().filter(|(_, told)| told.to > id);
            let next = told.map_or_else(|| self.untold.first_missing(id), |(_, told)| told.to);
            if next == id {
                return id;
            }
            id = next;
        }
    }

    pub(super) fn are_outstanding(&self) -> bool {
        !self.told.is_empty()
    }
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init, reason = "one range is meant")]
mod tests {
    use super::*;

    fn client(name: &str) -> Client {
        Client::Named(name.into())
    }

    #[test]
    fn nack_of_an_older_notice_loses_no_ids() {
        let mut notices = Notices::default();
        notices.add(1..9);
        notices.take(&client("a"), 100);
        notices.take_back(1..5);
        assert_eq!(notices.take(&client("a"), 100), [1..9]);
    }

    #[test]
    fn what_one_client_was_told_is_told_to_another_only_when_the_first_is_late_or_gone() {
        let mut notices = Notices::default();
        notices.add(1..5);
        assert_eq!(notices.take(&client("a"), 100), [1..5]);
        assert_eq!(notices.take(&client("b"), 100), []);
        notices.add(7..9);
        assert_eq!((notices.first_after(1), notices.first_after(7)), (5, 9));
        assert_eq!(notices.take(&client("b"), 200), [7..9]);
        notices.expire(100);
        assert_eq!((notices.take(&client("b"), 300), notices.next_due()), (vec![1..5], Some(200)));
        notices.leave(&client("b"));
        assert_eq!(notices.take(&client("c"), 400), [1..5, 7..9]);
        notices.acknowledged(&(1..5));
        notices.expire(400);
        assert_eq!(notices.take(&client("d"), 500), [7..9]);
    }
}
