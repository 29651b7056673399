//! Derives Raft's timeouts from the longest round trip in the cluster map.
//!
//! openraft uses its heartbeat interval as the deadline of a heartbeat, and ignores a later response. A group whose
//! responses are all that late keeps no leader, so the interval must exceed the round trip by enough for a busy machine.
//! A longer election timeout extends the deadline too, although the node sends heartbeats as often as before.
//!
//! The leader lease equals the maximum election timeout. It must exceed two intervals: one until the next heartbeat is
//! sent, and one for its response. openraft 0.10.0-alpha.37 skips a heartbeat that is due while the lease has lapsed.

use std::time::Duration;

use crate::options::Options;
use crate::raft::{Config, SnapshotPolicy};

/// Minimum heartbeat interval. Heartbeats are much of an idle cluster's traffic.
const HEARTBEAT_MIN: Duration = Duration::from_millis(200);
/// Delay of a heartbeat's response, beyond the round trip, that a group tolerates. Batching never delays a heartbeat or
/// its response, so the batch interval does not matter here.
const RESPONSE_DELAY: Duration = Duration::from_millis(125);
/// The time by which the lease exceeds two heartbeat timeouts. It also keeps the minimum election timeout, which is half
/// of the lease, above the heartbeat timeout, as openraft requires.
const LEASE_MARGIN: Duration = Duration::from_millis(30);
const APPEND_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The heartbeat interval and the timeouts of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timing {
    pub(crate) heartbeat: Duration,
    /// Time after which the response to a heartbeat is ignored. At least `heartbeat`.
    heartbeat_timeout: Duration,
    pub(crate) election_min: Duration,
    /// The maximum election timeout, which is also the leader lease: a leader that no quorum has acknowledged
    /// for this long stops acting as leader.
    pub(crate) election_max: Duration,
    /// Time after which an append without a response is retried.
    pub(crate) append_timeout: Duration,
}

impl Timing {
    /// Computes the timing for `round_trip`, the longest round trip between any two voters.
    pub(crate) fn new(round_trip: Duration, options: &Options) -> Self {
        let heartbeat = HEARTBEAT_MIN.max(round_trip + RESPONSE_DELAY).max(heartbeat_needed(round_trip));
        let election_max = options.election_timeout.max(2 * heartbeat + LEASE_MARGIN);
        Self {
            heartbeat,
            heartbeat_timeout: election_max.saturating_sub(LEASE_MARGIN) / 2,
            election_min: election_max / 2,
            election_max,
            append_timeout: APPEND_TIMEOUT_MIN.max(4 * election_max),
        }
    }

    /// Returns whether the heartbeat interval is long enough for `round_trip`.
    pub(crate) fn supports(&self, round_trip: Duration) -> bool {
        self.heartbeat >= heartbeat_needed(round_trip)
    }

    /// Returns how long a follower's leader must be silent before the follower needs openraft's election timer.
    ///
    /// The silence is checked once per heartbeat interval, which is early enough, because an election starts only
    /// after the lease plus an election timeout.
    pub(crate) fn leader_overdue(&self) -> Duration {
        self.heartbeat * 5 / 4
    }

    /// Returns the openraft configuration for this timing and `options`.
    pub(crate) fn config(&self, options: &Options) -> Config {
        Config {
            cluster_name: "trunkline".to_owned(),
            heartbeat_interval: millis(self.heartbeat_timeout),
            election_timeout_min: millis(self.election_min),
            election_timeout_max: millis(self.election_max),
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            max_payload_entries: options.entries_per_append_max,
            replication_lag_threshold: 2 * options.snapshot_entries,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
            max_in_snapshot_log_to_keep: options.trailing_entries,
            purge_batch_size: 64,
            broadcast_submitted_on_append: Some(true),
            // A leader that has lost its quorum stops sending for this long before it probes again. It must
            // be at least twice the lease.
            quorum_loss_probe_interval: Some(2 * millis(self.election_max)),
            // The node sends the heartbeats of all its groups together. See `Member::tick`.
            enable_heartbeat: false,
            enable_pre_vote: Some(true),
            // The applied state is not on disk, so a restarted leader must be elected again.
            enable_leader_restore: Some(false),
            ..Config::default()
        }
    }
}

/// Returns the shortest heartbeat interval that works on machines that are not busy.
fn heartbeat_needed(round_trip: Duration) -> Duration {
    round_trip * 13 / 10
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_is_configurable() {
        let options = Options { election_timeout: Duration::from_secs(3), ..Options::default() };
        let timing = Timing::new(Duration::from_millis(72), &options);
        let config = timing.config(&options).validate().unwrap();
        assert_eq!((config.election_timeout_min, config.election_timeout_max), (1_500, 3_000));
        assert_eq!((millis(timing.heartbeat), config.heartbeat_interval), (200, 1_485));
    }

    #[test]
    fn election_timer_starts_before_it_can_expire() {
        for round_trip in (0..2_000).map(Duration::from_millis) {
            let timing = Timing::new(round_trip, &Options::default());
            let started_after = timing.leader_overdue() + timing.heartbeat;
            assert!(started_after + LEASE_MARGIN < timing.election_max + timing.election_min, "{timing:?}");
            assert!(2 * timing.heartbeat < timing.election_max, "{timing:?}");
            // A voter that has no leader waits only for the election timeout.
            assert!(timing.heartbeat < timing.election_min, "{timing:?}");
        }
    }

    #[test]
    fn distant_datacenter_needs_longer_heartbeat() {
        let timing = Timing::new(Duration::from_millis(72), &Options::default());
        assert!(timing.supports(Duration::from_millis(150)) && !timing.supports(Duration::from_millis(160)));
    }

    #[test]
    fn timing_scales_with_round_trip() {
        let table = [(0, 200, 215, 430), (72, 200, 215, 430), (150, 275, 290, 580), (500, 650, 665, 1_330)];
        for (round_trip, heartbeat, min, max) in table {
            let timing = Timing::new(Duration::from_millis(round_trip), &Options::default());
            let times = [timing.heartbeat, timing.election_min, timing.election_max].map(millis);
            assert_eq!(times, [heartbeat, min, max], "at {round_trip} ms");
            let config = timing.config(&Options::default()).validate().unwrap();
            assert_eq!(config.heartbeat_interval, heartbeat, "at {round_trip} ms");
        }
    }
}
