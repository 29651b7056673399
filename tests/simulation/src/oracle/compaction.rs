//! The observations of the clients of a compacted topic with one partition.

use std::time::Duration;

/// One message that a writer has sent, in one call or in several. Times are measured from the start of the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyWrite {
    /// The number of its key.
    pub key: usize,
    /// Whether it deletes its key.
    pub is_tombstone: bool,
    /// When its first call began.
    pub sent: Duration,
    /// When its writer gave up, if a store had it by then, and it stayed in that datacenter until no server could resend it.
    pub stranded_at: Option<Duration>,
    /// The first ID under which a client has seen it. A compaction can remove a message that no client has seen.
    pub id: Option<u64>,
    /// When a read first omitted that ID.
    pub removed_at: Option<Duration>,
}
