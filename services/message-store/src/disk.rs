//! The on-disk format and all access to it.
//!
//! - [`keys`] defines the format, and [`recover`] loads it at startup.
//! - [`journal`] lies between all other modules and the database, and stores the rows of the index in bulk.
//! - [`worker_rows`] lies below the journal, and separates the rows of several workers.
//! - [`write_batcher`] collects the worker's writes, and [`loader`] runs its reads in the background.
//! - [`rows`], [`tails`] and [`payloads`] read and edit rows for any task.
//! - [`chunks`] writes large payloads, and [`index_cursors`] finds how much of the index is on disk.
//! - [`recent`] caches the newest batches.
//! - [`selection`] finds a topic's messages in a batch.

pub(crate) mod chunks;
pub(crate) mod index_cursors;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod loader;
pub(crate) mod log_batch;
pub(crate) mod pairing;
pub(crate) mod payloads;
pub(crate) mod recent;
pub(crate) mod recover;
pub(crate) mod rows;
pub(crate) mod selection;
pub(crate) mod space;
pub(crate) mod tails;
pub(crate) mod timestamps;
pub(crate) mod worker_rows;
pub(crate) mod write_batcher;
