//! Derives Raft's timeouts from the longest round trip in the cluster map.
//!
//! openraft ties its timeouts together: the response to a heartbeat or a vote is ignored after less than the minimum
//! election timeout, and the maximum one is the leader lease. All of them are long here, so that a busy group still works.
//! They do not delay a failover, because [`crate::member`] has its own election timer.

use std::time::Duration;

use crate::options::Options;
use crate::raft::{Config, SnapshotPolicy};

/// Minimum heartbeat interval. Heartbeats are much of an idle cluster's traffic.
const HEARTBEAT_MIN: Duration = Duration::from_millis(200);
/// The time by which the heartbeat interval exceeds the round trip, so that a response normally precedes the next
/// heartbeat. Batching never delays a heartbeat or its response, so the batch interval does not matter here.
const RESPONSE_DELAY: Duration = Duration::from_millis(125);
/// The time by which the short timeout exceeds two heartbeat intervals.
const SHORT_TIMEOUT_MARGIN: Duration = Duration::from_millis(30);
/// The time by which the lease exceeds the election timeout. By default, a heartbeat thus outlasts a silent link, and no
/// further one reaches a follower whose responses are lost.
const LEASE_MARGIN: Duration = Duration::from_millis(800);
/// The difference between those timeouts of openraft that must not be equal.
const TIMEOUT_STEP: Duration = Duration::from_millis(50);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The heartbeat interval and the timeouts of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timing {
    pub(crate) heartbeat: Duration,
    /// The silence that is unusual for a healthy peer. It replaces the election timeout if there is other evidence
    /// that the group has no leader.
    pub(crate) short_timeout: Duration,
    /// The silence after which a leader is replaced although its connections are open.
    pub(crate) election_timeout: Duration,
    /// openraft's leader lease. A leader accepts no proposals unless a quorum has acknowledged a request that is younger.
    pub(crate) lease: Duration,
    /// Time after which an append without a response is retried.
    pub(crate) append_timeout: Duration,
}

impl Timing {
    /// Computes the timing for `round_trip`, the longest round trip between any two voters.
    pub(crate) fn new(round_trip: Duration, options: &Options) -> Self {
        let heartbeat = HEARTBEAT_MIN.max(round_trip + RESPONSE_DELAY).max(heartbeat_needed(round_trip));
        let short_timeout = 2 * heartbeat + SHORT_TIMEOUT_MARGIN;
        let election_timeout = options.election_timeout.max(short_timeout);
        let lease = election_timeout + LEASE_MARGIN;
        Self { heartbeat, short_timeout, election_timeout, lease, append_timeout: 2 * lease }
    }

    /// Returns whether the heartbeat interval is long enough for `round_trip`.
    pub(crate) fn supports(&self, round_trip: Duration) -> bool {
        self.heartbeat >= heartbeat_needed(round_trip)
    }

    /// Returns the openraft configuration for this timing and `options`.
    pub(crate) fn config(&self, options: &Options) -> Config {
        Config {
            cluster_name: "trunkline".to_owned(),
            heartbeat_interval: millis(self.lease - 2 * TIMEOUT_STEP),
            election_timeout_min: millis(self.lease - TIMEOUT_STEP),
            election_timeout_max: millis(self.lease),
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            max_payload_entries: options.entries_per_append_max,
            replication_lag_threshold: 2 * options.snapshot_entries,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_entries),
            max_in_snapshot_log_to_keep: options.trailing_entries,
            purge_batch_size: 64,
            broadcast_submitted_on_append: Some(true),
            // The node sends the heartbeats of all its groups together, and only while it reaches a quorum. See
            // `Member::tick`.
            enable_heartbeat: false,
            enable_tick: false,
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
        assert_eq!([timing.heartbeat, timing.election_timeout].map(millis), [200, 3_000]);
        assert_eq!((config.heartbeat_interval, config.election_timeout_max), (3_700, 3_800));
    }

    #[test]
    fn distant_datacenter_needs_longer_heartbeat() {
        let timing = Timing::new(Duration::from_millis(72), &Options::default());
        assert!(timing.supports(Duration::from_millis(150)) && !timing.supports(Duration::from_millis(160)));
    }

    #[test]
    fn timing_scales_with_round_trip() {
        let table =
            [(0, 200, 430, 1_400), (72, 200, 430, 1_400), (150, 275, 580, 1_400), (600, 780, 1_590, 1_590)];
        for (round_trip, heartbeat, short, election) in table {
            let timing = Timing::new(Duration::from_millis(round_trip), &Options::default());
            let times = [timing.heartbeat, timing.short_timeout, timing.election_timeout].map(millis);
            assert_eq!(times, [heartbeat, short, election], "at {round_trip} ms");
            timing.config(&Options::default()).validate().unwrap();
        }
    }
}
