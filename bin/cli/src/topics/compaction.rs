//! The flags and the output for the compaction of a topic.

use std::time::Duration;

use serde::Serialize;
use trunkline_client::api::{CleanupPolicy, TopicOptions};
use trunkline_wire::convert::duration::to_std;

use crate::args::api_duration;
use crate::output;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PolicyArg {
    /// The oldest messages expire
    Delete,
    /// Keep the newest message of each key forever
    Compact,
    /// Keep the newest message of each key until it expires
    #[value(name = "compact,delete", aliases = ["delete,compact", "compact-and-delete"])]
    CompactAndDelete,
}

/// The flags of `trunkline topics create` and `update` that control compaction.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CompactionArgs {
    /// The reasons for which messages are removed. A topic that is created without this option has the policy delete
    #[arg(long, value_enum, value_name = "POLICY")]
    cleanup_policy: Option<PolicyArg>,
    /// How long a compacted topic keeps a tombstone for readers that are behind; 1 day unless it is set
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    tombstone_retention: Option<prost_types::Duration>,
    /// Do not compact messages below this age
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    compaction_lag_min: Option<prost_types::Duration>,
    /// Compact when a message of this age replaces another, however little that frees. 0 selects the default, which is
    /// 7 days more than the minimum lag
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    compaction_lag_max: Option<prost_types::Duration>,
}

impl CompactionArgs {
    /// Copies the given flags into `options`, and appends their field names to the update mask `paths`.
    pub(super) fn apply(&self, options: &mut TopicOptions, paths: &mut Vec<&str>) {
        if let Some(policy) = self.cleanup_policy {
            options.set_cleanup_policy(match policy {
                PolicyArg::Delete => CleanupPolicy::Delete,
                PolicyArg::Compact => CleanupPolicy::Compact,
                PolicyArg::CompactAndDelete => CleanupPolicy::CompactAndDelete,
            });
            paths.push("cleanup_policy");
        }
        let is_positive = |time: &prost_types::Duration| to_std(*time) != Some(Duration::ZERO);
        options.tombstone_retention = self.tombstone_retention;
        options.compaction_lag_min = self.compaction_lag_min.filter(is_positive);
        options.compaction_lag_max = self.compaction_lag_max.filter(is_positive);
        paths.extend(self.tombstone_retention.map(|_| "tombstone_retention"));
        paths.extend(self.compaction_lag_min.map(|_| "compaction_lag_min"));
        paths.extend(self.compaction_lag_max.map(|_| "compaction_lag_max"));
    }
}

/// The options of a compacted topic.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Compaction {
    cleanup_policy: &'static str,
    tombstone_retention_seconds: u64,
    compaction_lag_min_seconds: Option<u64>,
    compaction_lag_max_seconds: u64,
}

impl Compaction {
    /// Returns `None` if the topic is not compacted.
    pub(super) fn of(options: &TopicOptions) -> Option<Self> {
        let expires = options.cleanup_policy() == CleanupPolicy::CompactAndDelete;
        options.is_compacted().then(|| Self {
            cleanup_policy: if expires { "compact,delete" } else { "compact" },
            tombstone_retention_seconds: options.tombstone_age().as_secs(),
            compaction_lag_min_seconds: options.compaction_lag_min.and_then(to_std).map(|lag| lag.as_secs()),
            compaction_lag_max_seconds: options.lag_max().as_secs(),
        })
    }

    /// Returns the name and the text of each option that applies.
    pub(super) fn rows(self) -> Vec<(&'static str, String)> {
        let tombstones = output::age(self.tombstone_retention_seconds);
        let mut rows =
            vec![("cleanup policy", self.cleanup_policy.to_owned()), ("tombstone retention", tombstones)];
        rows.extend(self.compaction_lag_min_seconds.map(|lag| ("minimum compaction lag", output::age(lag))));
        rows.push(("maximum compaction lag", output::age(self.compaction_lag_max_seconds)));
        rows
    }
}
