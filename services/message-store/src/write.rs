//! The path of a new record.
//!
//! 1. [`append`] appends records from push servers to origin logs, and acknowledges the pushes.
//! 2. [`replication`] sends records to followers, and accepts records from sources.
//! 3. [`sequencing`] reports durable records to a voter, and indexes the order events that assign their IDs.
//!
//! [`large`] transfers large payloads in chunks, before their records are written. [`withholding`] keeps the records of failed
//! pushes from following later writes.

pub(crate) mod append;
mod identity;
pub(crate) mod large;
pub(crate) mod log_ends;
pub(crate) mod replication;
pub(crate) mod sequencing;
pub(crate) mod withholding;
