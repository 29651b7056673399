//! Decides when to use up the serial of an upload that was never committed, which makes its objects garbage.
//!
//! A slow upload looks like an abandoned one, and must start again if its serial is used up. The wait therefore doubles each time
//! that a partition has uncommitted objects again without having archived more.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_types::{MessageId, TopicId};

#[derive(Clone, Copy, Debug)]
struct Watched {
    serial: u64,
    archived_below: MessageId,
    wait: Duration,
    due_at: Instant,
    is_taken: bool,
}

/// The latest uncommitted upload of each partition.
#[derive(Debug)]
pub(super) struct AbandonedUploads {
    wait_first: Duration,
    wait_max: Duration,
    watched: BTreeMap<TopicId, Watched>,
}

impl AbandonedUploads {
    pub(super) fn new(wait_first: Duration, wait_max: Duration) -> Self {
        Self { wait_first: wait_first.min(wait_max), wait_max, watched: BTreeMap::new() }
    }

    /// Notes that a listing has found objects with the partition's next `serial`.
    pub(super) fn observe(&mut self, topic: TopicId, serial: u64, archived_below: MessageId, now: Instant) {
        let wait = match self.watched.get_mut(&topic) {
            // If it was taken, the proposal has failed.
            Some(known) if known.serial == serial => return known.is_taken = false,
            Some(known) if known.archived_below == archived_below => (known.wait * 2).min(self.wait_max),
            _ => self.wait_first,
        };
        self.watched
            .insert(topic, Watched { serial, archived_below, wait, due_at: now + wait, is_taken: false });
    }

    /// Returns when [`Self::take_due`] next has a result.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.watched.values().filter(|upload| !upload.is_taken).map(|upload| upload.due_at).min()
    }

    /// Returns the serials to use up now. Most are used up already, because their upload has been committed.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<(TopicId, u64)> {
        self.watched
            .retain(|_, upload| !upload.is_taken || now.duration_since(upload.due_at) < self.wait_max * 2);
        let mut due = Vec::new();
        for (&topic, upload) in &mut self.watched {
            if !upload.is_taken && upload.due_at <= now {
                upload.is_taken = true;
                due.push((topic, upload.serial));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId(1);
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn serial_is_due_once_after_the_wait_and_again_if_a_listing_still_finds_it() {
        let (mut uploads, start) = (AbandonedUploads::new(4 * SECOND, 60 * SECOND), Instant::now());
        uploads.observe(TOPIC, 3, MessageId(9), start);
        uploads.observe(TOPIC, 3, MessageId(9), start + 3 * SECOND);
        assert_eq!(uploads.take_due(start + 3 * SECOND), []);
        assert_eq!(uploads.take_due(start + 4 * SECOND), [(TOPIC, 3)]);
        assert_eq!((uploads.take_due(start + 5 * SECOND), uploads.next_due()), (vec![], None));
        uploads.observe(TOPIC, 3, MessageId(9), start + 6 * SECOND);
        assert_eq!(uploads.take_due(start + 6 * SECOND), [(TOPIC, 3)]);
    }

    #[test]
    fn wait_doubles_until_an_upload_is_committed() {
        let (mut uploads, mut now) = (AbandonedUploads::new(4 * SECOND, 20 * SECOND), Instant::now());
        for (serial, (archived_below, wait)) in (0..).zip([(9, 4), (9, 8), (9, 16), (9, 20), (15, 4)]) {
            uploads.observe(TOPIC, serial, MessageId(archived_below), now);
            now += wait * SECOND;
            assert_eq!(uploads.next_due(), Some(now));
            assert_eq!(uploads.take_due(now), [(TOPIC, serial)]);
        }
        uploads.take_due(now + 40 * SECOND);
        assert!(uploads.watched.is_empty());
    }
}
