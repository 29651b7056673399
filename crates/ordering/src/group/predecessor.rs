//! The link from an origin log to the log that its writer used before.

use serde::{Deserialize, Serialize};
use trunkline_types::Sequence;

/// A link from a store's log of accepted messages ([origin log](crate#logs)) to the log that the store wrote just
/// before. Both logs have the same bucket and the same *lane*: a store keeps separate logs, called lanes, for small and
/// for large payloads.
///
/// The messages of the earlier log normally get their IDs first. That keeps a producer's messages in order when the
/// store switches logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The earlier log's ordinal, which numbers the writer's logs for this bucket and lane, starting at 1.
    pub ordinal: u32,
    /// The position after the earlier log's last record. Unless `overtaking` is set, no record of the new log gets an
    /// ID until the earlier log is ordered up to here.
    pub end: Sequence,
    /// Whether the new log's records may get their IDs first. A store sets it after an outage, so that new messages do
    /// not wait until the earlier log has been replicated.
    pub overtaking: bool,
}
