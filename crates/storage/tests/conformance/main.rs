//! Tests the contract of `trunkline_ports::Storage` against RocksDB and the in-memory implementation, and tests how the
//! files of a real database withstand crashes and damage.

#![cfg(test)]
#![allow(clippy::disallowed_methods, reason = "tests may use the runtime that they made")]

mod cleaner;
mod contract;
mod erasure;
mod files;
mod integrity;
mod memory;
mod model;
mod preallocation;
mod reads;
mod rocks;
mod segments;
mod verify;
mod wal;
