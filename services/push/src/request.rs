//! Turns a client's request into batches.
//!
//! - [`validate`] checks it, and [`spans`] traces its messages.
//! - [`partitions`] splits it by partition, and [`batch`] encodes each part.
//! - [`tombstones`] copies a tombstone to the other partitions that have its key.
//! - [`sequences`] extends the sequence numbers of Kafka's producers.

pub(crate) mod batch;
pub(crate) mod partitions;
pub(crate) mod sequences;
pub(crate) mod spans;
pub(crate) mod tombstones;
pub(crate) mod validate;
