//! The link from an origin log to the log that its writer used before.

use serde::{Deserialize, Serialize};
use trunkline_types::Sequence;

/// A link from an origin log to the log that its writer used just before. Both logs have the same bucket and the same
/// *lane*: a writer keeps separate logs, called lanes, for small and for large payloads.
///
/// The ordering group normally orders the earlier log first. That keeps a producer's messages in order when the
/// writer switches logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The earlier log's ordinal, which numbers the writer's logs for this bucket and lane, starting at 1.
    pub ordinal: u32,
    /// The predecessor's exclusive end. Unless `overtaking` is set, no record of the new log gets an ID until
    /// the predecessor is ordered up to here.
    pub end: Sequence,
    /// Whether the new log may be ordered before the predecessor's backlog. This happens after an outage.
    pub overtaking: bool,
}
