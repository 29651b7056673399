//! Tests the contract of `trunkline_ports::Storage` against RocksDB and the in-memory implementation.

#![allow(clippy::disallowed_methods, reason = "tests may use the runtime that they made")]

#[cfg(test)]
mod contract;
#[cfg(test)]
mod integrity;
mod memory;
#[cfg(test)]
mod reads;
mod reclaim;
#[cfg(test)]
mod rocks;
