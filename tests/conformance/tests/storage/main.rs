//! Tests the contract of `trunkline_ports::Storage` against RocksDB and the in-memory implementation, and tests how the
//! files of a real database withstand crashes and damage.

#![allow(clippy::disallowed_methods, reason = "tests may use the runtime that they made")]

#[cfg(test)]
mod cleaner;
#[cfg(test)]
mod contract;
#[cfg(test)]
mod erasure;
#[cfg(test)]
mod files;
#[cfg(test)]
mod integrity;
mod memory;
#[cfg(test)]
mod model;
#[cfg(test)]
mod reads;
#[cfg(test)]
mod rocks;
#[cfg(test)]
mod segments;
#[cfg(test)]
mod verify;
#[cfg(test)]
mod wal;
