//! The state machines that give messages their IDs. They are pure: they do no I/O and use no clock, tasks or
//! randomness.
//!
//! - [`group`] runs in the message-id nodes: the Raft state machine that assigns IDs, and the logic of its leader.
//! - [`store`] runs in the stores: which messages a store has, their IDs, and which of them it may serve or delete.
//!
//! A message is stored first and gets its ID afterward. The sections below follow it, and define this crate's terms.
//!
//! # Logs
//!
//! Topics are sharded into *buckets*. The stores that keep a bucket, normally two per datacenter, are its *replicas*. A
//! store that accepts a push appends the message to an *origin log*: an append-only log that only this store writes,
//! and that the bucket's other replicas copy. All topics of the bucket share the log. A message in an origin log is a
//! *record*, and its position there is its *sequence*. A *run* describes consecutive records of one topic as a unit, as
//! in run-length encoding. A *batch* is a group of consecutive records that were appended together. Stores write and
//! replicate only whole batches, and one Raft entry orders all records of a batch.
//!
//! A store starts new logs each time its process starts. One such start is an *incarnation*. Small and large payloads
//! go to separate logs, in two *lanes*. A log has *ended* when its writer stops appending, and is *closed* once its
//! final length is committed in Raft. Until then it is *open*.
//!
//! Sequences and message IDs start at 1. The *end* of a range is exclusive, so an empty log has end 1. *Durable* means
//! fsynced.
//!
//! # Ordering
//!
//! Each bucket belongs to one *ordering group*, a Raft group whose members are called *voters*. Stores *report* their
//! durable records to the group's leader. When two datacenters have a record, the leader commits an *assignment*, a
//! Raft entry that lists the record. Applying the entry gives the record the next message ID of its topic, or
//! *discards* it because it is a duplicate or its topic is deleted. In both cases, the record is then *ordered*, or
//! *sequenced*.
//!
//! # Events
//!
//! Voters stream the results of applied entries, such as new IDs and new topics, to the stores as *order events*. From
//! these events, each store builds its *index*, which maps message IDs to records. A store's *event index* is the Raft
//! index up to which it has a group's events on disk. A group keeps only recent events, so a store that has missed
//! older ones gets an *index copy* from another store. A topic's *watermark* in a store is the highest ID up to which
//! the store has both the index and the records, and can therefore serve reads.
//!
//! # Producers
//!
//! A push can carry a *deduplication key*: a producer ID and a producer sequence number, which is unrelated to the
//! record's sequence. Of a topic's records with the same key, only the first to be ordered gets an ID.
//!
//! # Deletion
//!
//! A *trim* is a Raft entry that expires all messages of a topic below an ID. Readers see it at once. Each store later
//! *purges* the trimmed records, which means that it deletes them from disk. Discarded records and deleted topics are
//! purged once every datacenter has the event that made them obsolete.
//!
//! # Time
//!
//! Raft entries carry two times. *Commit time* is the wall-clock time at which messages got their IDs. *Retention time*
//! counts elapsed time on the leaders' monotonic clocks, and decides when messages and producers expire.
//!
//! # Delays
//!
//! A delayed message waits in its topic's *delay log*, a hidden topic. When messages are due, one replica commits a
//! *round*, a Raft entry that *releases* them, and then appends copies of them to the topic. A released message is
//! *pending* until its copy has an ID. A *cancelled* message is released without becoming pending.
//!
//! # Resizing
//!
//! The versioned *cluster map* determines the replicas of each bucket. While a bucket moves, the stores that gain it
//! are *learners* until they become replicas, and those that have lost it are *leavers*. A *cutover* is a Raft entry
//! after which a group rejects the proposals that were made under an older map.

mod closed_logs;
pub mod group;
mod limits;
pub mod store;

pub use closed_logs::ClosedLogs;
