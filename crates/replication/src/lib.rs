//! The replication protocol between message stores, as pure state machines.
//!
//! Every store opens one stream to each store that shares a bucket with it. On that stream, the store that
//! opened it is the *follower*, and the other is the *source*:
//!
//! ```text
//! follower                                    source
//!    | -- status, one cursor per open log ------> |
//!    | <----- announcements (ends of logs) ------ |
//!    | <----- records, skips -------------------- |
//!    | -- acknowledgements, requests -----------> |
//! ```
//!
//! Records travel in whole batches. A follower's position is inside a batch only after it has skipped trimmed records.
//!
//! A record crosses the WAN once per datacenter. Its origin sends it to the bucket's *relay* in each other
//! datacenter, and every store sends all logs to its siblings. If that path fails, sources *announce* the ends
//! of their logs, and a follower that is behind requests the log from one of them.
//!
//! While a bucket moves between stores, it also has *learners* and *leavers*. Neither is a relay. A learner is sent
//! only the logs that it requests, each from one source, and its old records are rate-limited. A leaver is sent
//! nothing, and sends its records to the replicas. Each side of a stream applies the roles of its own cluster map.
//!
//! - [`Source`] decides which records to send to each follower, and when.
//! - [`Follower`] decides when to acknowledge, and which logs to request from which source.
//! - [`IncarnationTracker`] detects peers whose data directory was copied or rolled back.
//! - [`Topology`] and [`StoreView`] describe the cluster and the local logs to the state machines.
//!
//! The message-store service is the *driver*. It does all I/O, encodes the messages, and passes times as
//! durations since its start. The type parameter `L` is the driver's key for a log. All ends are exclusive.

mod announcements;
mod follower;
mod incarnations;
mod message;
mod queue_delay;
mod selector;
mod source;
mod topology;
mod window;

pub use follower::{Follower, LogOwner, PeerLag, SkipClaim, SourceChange};
pub use incarnations::IncarnationTracker;
pub use message::{FollowerOutput, FollowerStatus, LogRequest, SourceOutput};
pub use source::{Rollback, Source};
pub use topology::{BatchCache, Holder, LogInfo, PeerStore, StoreView, Topology};
