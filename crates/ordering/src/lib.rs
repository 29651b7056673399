//! The state machines that decide the order of messages. They are pure: they do no I/O and use no clock,
//! tasks or randomness.
//!
//! - [`group`]: the replicated state of an ordering group, and the leader's logic that turns reports into
//!   proposals. The message-id service drives it.
//! - [`store`]: a store's in-memory state: its logs, its index of the committed order, and its watermarks.
//!   The message-store service drives it.
//!
//! # Terms
//!
//! A message is stored first and ordered afterwards, so it has two positions.
//!
//! | term | meaning |
//! |---|---|
//! | bucket | A shard of the topics, and the unit of replication. A topic belongs to one bucket. |
//! | store | A node that stores messages. It is a *replica* of some buckets. |
//! | incarnation | One start of a store's process. |
//! | origin log | An append-only log of the messages that one incarnation accepted for one bucket. The bucket's other replicas copy it. |
//! | record | A message in an origin log. Its position there is its `Sequence`. |
//! | ordering group | A Raft group that gives each record of its buckets a position in its topic, the `MessageId`. |
//! | to sequence | To give a record its message ID, or to *discard* it because it is a duplicate or its topic is deleted. |
//! | run | Consecutive records that are described together, as in run-length encoding. |
//! | order event | An effect of a committed Raft entry, which the group streams to the stores. |
//! | event index | The Raft index up to which a store has the order events of a group. |
//! | ended log | An origin log to which its writer appends no more. |
//! | closed log | An ended log whose final length the group has committed. |
//! | watermark | The highest message ID up to which a store can serve all of a topic's messages. |
//! | to trim | To remove a topic's oldest messages by a committed entry. Stores then *purge* them from disk. |
//!
//! Sequences and message IDs start at 1. The *end* of a range is always exclusive, so an empty log has end 1.

mod closed_logs;
pub mod group;
pub mod store;

pub use closed_logs::ClosedLogs;
