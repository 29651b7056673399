//! Decides when a primary starts an overtaking origin log for a bucket, so that new records do not queue
//! behind the backlog of an outage. Only the records of partitions without a backlog go there
//! (see [`dependencies`](super::dependencies)).
//!
//! An outage is a period longer than `OVERTAKE_AFTER` in which the primary's records make no progress
//! toward any other datacenter. It ends when another datacenter reconnects. Records that are already
//! replicated and only wait for a Raft quorum do not count, so their order is preserved.

use std::time::Duration;

/// If replication to other datacenters makes no progress for this long, a primary treats that as an outage.
/// When the outage ends, it lets new records get their IDs before the backlog of older records, so that new
/// messages are not delayed.
const OVERTAKE_AFTER: Duration = Duration::from_secs(5);
/// Minimum time before a primary starts another *overtaking log* for the same bucket.
///
/// An overtaking log is a new origin log that the primary starts when a replica reconnects after an outage. New
/// records go into it, so they can get IDs without waiting until the old log's backlog is replicated. Several
/// replicas reconnect after one outage, and this interval keeps each of them from causing a new log.
const OVERTAKE_INTERVAL: Duration = Duration::from_secs(30);

/// Decides when a store starts a new log for the messages that it accepts (an [origin log](crate#logs)) after a network
/// outage.
///
/// While the store is cut off from the other datacenters, its log builds up a backlog of unreplicated messages. A log
/// gets IDs from front to back, so new pushes to that log would have to wait for the whole backlog. In a new log, they
/// get their IDs without that wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogRollover {
    /// The time since which unreplicated records have made no progress toward another datacenter.
    stuck_since: Option<Duration>,
    due: bool,
    rolled_over_at: Option<Duration>,
}

impl LogRollover {
    /// Notes that the store has appended a pushed message to its current log. If all earlier messages had reached
    /// another datacenter, starts the timer that detects an outage.
    pub fn appended(&mut self, now: Duration) {
        self.stuck_since.get_or_insert(now);
    }

    /// Notes that another datacenter has acknowledged more of the store's current log, which restarts the timer that
    /// detects an outage. `all` is `true` if it now has the whole log.
    pub fn progressed(&mut self, now: Duration, all: bool) {
        self.stuck_since = if all { None } else { Some(now) };
    }

    /// Notes that a store in another datacenter has connected to replicate from this one, which may be the end of an
    /// outage.
    ///
    /// It counts as an outage if the current origin log has had unreplicated records for longer than
    /// `OVERTAKE_AFTER`, with no acknowledgement from another datacenter. The next call of [`Self::take_due`] then
    /// requests a new origin log, unless it has already requested one within the last `OVERTAKE_INTERVAL`.
    /// Returns whether it will.
    pub fn follower_connected(&mut self, now: Duration) -> bool {
        let stuck = self.stuck_since.is_some_and(|since| now.saturating_sub(since) > OVERTAKE_AFTER);
        let recent = self.rolled_over_at.is_some_and(|at| now.saturating_sub(at) < OVERTAKE_INTERVAL);
        self.due |= stuck && !recent;
        self.due
    }

    /// Returns `true` if the store must start a new log (an [origin log](crate#logs)) for the next pushed message. Call
    /// it before each append.
    ///
    /// This happens at most once after each network outage. In the old log, the message would get its ID only after all
    /// the messages that piled up during the outage had been replicated.
    pub fn take_due(&mut self, now: Duration) -> bool {
        if !std::mem::take(&mut self.due) {
            return false;
        }
        self.rolled_over_at = Some(now);
        self.stuck_since = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn rolls_over_once_after_outage() {
        let mut bucket = LogRollover::default();
        bucket.appended(at(10));
        assert!(!bucket.take_due(at(16)), "not during the outage");
        assert!(bucket.follower_connected(at(17)));
        bucket.follower_connected(at(17));
        assert!(bucket.take_due(at(17)));
        bucket.appended(at(17));
        assert!(!bucket.follower_connected(at(23)));
        assert!(!bucket.take_due(at(23)), "the same outage");
    }

    #[test]
    fn ignores_short_or_progressing_backlog() {
        let mut bucket = LogRollover::default();
        bucket.appended(at(10));
        bucket.follower_connected(at(15));
        assert!(!bucket.take_due(at(15)));
        bucket.progressed(at(15), false);
        bucket.follower_connected(at(19));
        assert!(!bucket.take_due(at(19)));
        bucket.progressed(at(19), true);
        bucket.follower_connected(at(99));
        assert!(!bucket.take_due(at(99)), "there is no backlog");
    }
}
