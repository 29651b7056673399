//! Hides the topics of the SLO probes from listings, in which they would outnumber the user's own.

use trunkline_types::access::PROBE_TOPIC_PREFIX;

/// The `--all` flag of a listing.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ProbeTopics {
    /// Include the topics of the SLO probes, whose names start with "trunkline-probe."
    #[arg(long)]
    all: bool,
}

impl ProbeTopics {
    /// Returns whether a listing shows `topic`. `filter` is the name or prefix that the user gave, which can also ask
    /// for the topics of the probes.
    pub(crate) fn shows(self, topic: &str, filter: &str) -> bool {
        self.all
            || !topic.starts_with(PROBE_TOPIC_PREFIX)
            || filter.starts_with(PROBE_TOPIC_PREFIX.trim_end_matches('.'))
    }
}
