//! Configuration of the consensus layer.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trunkline_types::ByteSize;

/// The default of [`Options::election_timeout`]. With the election and the stores' reports that follow, writes pause for
/// less than 3 s at a round trip of 150 ms.
const ELECTION_TIMEOUT_DEFAULT: Duration = Duration::from_millis(1_400);
const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(430);
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Node-local settings that apply to each of the node's Raft groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Options {
    /// Number of entries after which a snapshot is taken. Default: 100,000.
    pub snapshot_entries: u64,
    /// Bytes of applied entries after which a snapshot is taken. Default: 32 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub snapshot_bytes: ByteSize,
    /// Number of entries that stay in the log although a snapshot covers them, so that a slightly lagging
    /// voter needs no snapshot. Default: 5,000.
    pub trailing_entries: u64,
    /// Bytes of each group's newest entries that are cached in memory. Default: 4 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub log_cache_bytes: ByteSize,
    /// Maximum number of entries per append request. Default: 512.
    pub entries_per_append_max: u64,
    /// Maximum bytes of uncommitted proposals per group. Further proposals are rejected. At least 1 MiB.
    /// Default: 16 MiB.
    #[serde(serialize_with = "trunkline_types::serialize_size")]
    pub proposals_bytes_max: ByteSize,
    /// Interval at which each group's leadership is moved back to its preferred voter, the one that placement
    /// selects as the group's leader. Zero disables balancing. Default: 3 s.
    #[serde(with = "humantime_serde")]
    pub balance_interval: Duration,
    /// How long voters wait without a message from their leader before they elect another. They replace a leader
    /// whose connections have closed sooner. A longer timeout is used automatically if the round-trip times in the
    /// cluster map require it. From 430 ms to 10 s. Default: 1.4 s.
    #[serde(with = "humantime_serde")]
    pub election_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            // Snapshots are rare, because entries wait while the whole state is encoded (10 MB for tens of
            // thousands of subscriptions). In return, a restart may replay this many entries.
            snapshot_entries: 100_000,
            snapshot_bytes: ByteSize::mib(32),
            trailing_entries: 5_000,
            log_cache_bytes: ByteSize::mib(4),
            entries_per_append_max: 512,
            proposals_bytes_max: ByteSize::mib(16),
            balance_interval: Duration::from_secs(3),
            election_timeout: ELECTION_TIMEOUT_DEFAULT,
        }
    }
}

impl Options {
    /// Checks that all values are within their allowed ranges.
    ///
    /// # Errors
    /// Returns a message about the first invalid value, which names its key in the configuration file.
    pub fn validate(&self) -> Result<(), String> {
        let positive = [
            ("snapshot-entries", self.snapshot_entries),
            ("snapshot-bytes", self.snapshot_bytes.as_u64()),
            ("entries-per-append-max", self.entries_per_append_max),
        ];
        for (name, value) in positive {
            if value == 0 {
                return Err(format!("{name}: must be at least 1"));
            }
        }
        if self.proposals_bytes_max < ByteSize::mib(1) {
            return Err(format!("proposals-bytes-max: {} is below 1 MiB", self.proposals_bytes_max));
        }
        if !(ELECTION_TIMEOUT_MIN..=ELECTION_TIMEOUT_MAX).contains(&self.election_timeout) {
            return Err(format!(
                "election-timeout: must be from {ELECTION_TIMEOUT_MIN:?} to {ELECTION_TIMEOUT_MAX:?}"
            ));
        }
        Ok(())
    }
}
