//! The RocksDB implementation of the storage port, and the node's data directory.
//!
//! This is the only crate that depends on `rocksdb`. Of the deployed crates, only the node binary links it.
//!
//! - [`directory`] manages a node's identity, incarnation, lock and small documents.
//! - [`options`] holds the operator's settings.
//! - [`memory`] holds the block cache and write buffers that all databases of a process share.
//! - `forecast` predicts when a disk will be full.
//! - `preallocation` makes the fsyncs of small commits cheaper.
//! - `segment` defines the files that hold payloads.
//! - [`rocks`] implements [`trunkline_ports::Storage`].
//!
//! `RocksStorage::write` queues each batch in call order. A single writer thread takes all queued batches,
//! appends them to the write-ahead log, fsyncs once and completes them all. A database with payloads uses its
//! segment files as that log, so that each payload is written once. Other databases use RocksDB's own log. A read
//! is tried inline from memory, and then from disk on a bounded pool of blocking threads.

mod ballast;
pub mod directory;
pub mod error;
mod forecast;
pub mod memory;
pub mod options;
mod page_cache;
mod preallocation;
pub mod rocks;
mod segment;

pub use directory::{CachedDocument, Directory, DirectoryError};
pub use error::OpenError;
pub use memory::SharedMemory;
pub use options::{Compression, Options};
pub use rocks::{DiskStatus, ReadStats, RocksStorage, SegmentUsage};
