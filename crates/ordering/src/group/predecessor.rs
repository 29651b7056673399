//! The link from an origin log to the log that its writer used before.

use serde::{Deserialize, Serialize};
use trunkline_types::Sequence;

/// The origin log that the same store process wrote, for the same bucket and lane, before it started this
/// one. The group orders the predecessor first, which keeps a producer's messages in order across the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    /// The predecessor's ordinal.
    pub ordinal: u32,
    /// The predecessor's exclusive end. Unless `overtaking` is set, no record of the new log gets an ID until
    /// the predecessor is ordered up to here.
    pub end: Sequence,
    /// Whether the new log may be ordered before the predecessor's backlog. This happens after an outage.
    pub overtaking: bool,
}
