//! Sends batches to the stores, and collects their results.
//!
//! - [`primary`] selects the store that takes a bucket's records. [`writers`] replaces that choice for a compacted partition
//!   to which another store is writing.
//! - [`link`] maintains the stream to a store. It sends each [`append`], and merges small pushes into shared batches.
//! - [`upload`] sends a large payload in chunks before its record, and [`lanes`] keeps large and small messages in order.
//! - [`results`] receives the outcomes, and [`progress`] decides when messages have reached their ack level, without I/O.
//! - [`replicas`] looks up a record's status by its receipt.

pub(crate) mod append;
pub(crate) mod lanes;
mod link;
pub(crate) mod primary;
pub(crate) mod progress;
pub(crate) mod replicas;
pub(crate) mod results;
pub(crate) mod upload;
pub(crate) mod writers;
