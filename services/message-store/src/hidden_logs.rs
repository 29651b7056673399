//! The tasks that copy messages between a partition and its hidden logs, with the code in [`copies`].
//!
//! - [`delay`] copies delayed messages from their delay log to their topic when they are due.
//! - [`compaction`] indexes the keys of compacted partitions, and copies their newest messages to the compacted log.

pub(crate) mod compaction;
mod copies;
pub(crate) mod delay;
