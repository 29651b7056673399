//! The contents of the protocol's messages, independent of their encoding.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use trunkline_types::limits::BACKGROUND_LINGER;
use trunkline_types::{Bucket, LogId, NodeId, Sequence};

/// The time without any progress after which a peer counts as stuck, although its heartbeats arrive.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(5);

/// Returns whether a stream that last sent at `sent_at` has been idle for long enough to send the least urgent
/// traffic on its own: a sibling's copy of records from another datacenter, and acknowledgements of such records.
pub(crate) fn is_linger_over(now: Duration, sent_at: Duration) -> bool {
    now.saturating_sub(sent_at) >= BACKGROUND_LINGER
}

/// The status that a store sends to the peers from which it replicates. The peers use it to choose the *relay* in
/// that store's datacenter: the replica to which they send a bucket's records across the WAN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowerStatus {
    /// Whether the follower has caught up with its siblings since it started, and can act as relay.
    pub can_relay: bool,
    /// The stores that the follower cannot replicate from.
    pub unreachable: Vec<NodeId>,
    /// The buckets whose records the follower cannot accept now, for example because its disk is too full.
    pub paused: BTreeSet<Bucket>,
}

/// A store's request that a peer start or stop sending it the records of an origin log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRequest {
    /// The requested log.
    pub log: LogId,
    /// The first sequence that the follower lacks.
    pub from: Sequence,
    /// Whether this cancels an earlier request.
    pub stop: bool,
    /// The follower has dropped no record of the log, so those that are still in flight must not be sent again.
    pub keeps_in_flight: bool,
}

/// Something that a follower must send to its source, such as an acknowledgement or a request for an origin log. The
/// caller combines these into a replication message. `L` is the caller's key for a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowerOutput<L> {
    /// Send the follower's status.
    Status(FollowerStatus),
    /// Send the accepted end and the durable end of this log, so that the source knows where to start.
    Cursor(L),
    /// Send the notice that all cursors have been sent.
    CursorsDone,
    /// Send this request.
    Request(LogRequest),
    /// Acknowledge records that this store does not need, so that they leave the source's window. The acknowledgement
    /// does not count as a copy.
    AckClosed {
        /// A log that is closed and complete here, or whose bucket this store does not fetch.
        log: LogId,
        /// The end of the records that the source has sent.
        end: Sequence,
    },
    /// Acknowledge the durable end of this log.
    Ack(L),
}

/// An action that a [`Source`](crate::Source) asks its caller to perform: send records or an announcement to
/// a follower, or load records from disk so that they can be sent later.
///
/// `L` is the caller's key for a log, and `B` is its type for a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceOutput<L, B> {
    /// Send the durable end of this log.
    Announce(L),
    /// Send the notice that the initial announcements are complete.
    AnnouncementsDone,
    /// Send consecutive batches.
    Records {
        /// The log of the records.
        log: L,
        /// The sequences of the records. The follower may already have passed the start of the first batch.
        seqs: Range<Sequence>,
        /// The batches. Never empty.
        batches: Vec<B>,
        /// The approximate encoded size of the batches.
        bytes: usize,
    },
    /// Read batches from disk, and pass them to [`Source::on_loaded`](crate::Source::on_loaded).
    Load {
        /// The log to read.
        log: L,
        /// A record of the first batch to read.
        from: Sequence,
        /// The log's durable end, at which the read must stop.
        until: Sequence,
        /// The approximate maximum size of the result.
        bytes: usize,
    },
}
