//! Mechanisms that nodes share to work with each other. They use only the ports, so the simulator runs them unchanged.
//!
//! - [`stream`]: long-lived streams between two nodes, with heartbeats and reconnection.
//! - [`peers`]: ranks stores and voters by distance, and fails over between them.
//! - [`append`]: the client side of the stores' append protocol.
//! - [`metadata`]: the change feed that keeps cached topics and subscriptions up to date.
//! - [`topics`]: topic lookups and the topic cache.
//! - [`keys`]: finds the partitions of a compacted topic in which keys have values.
//! - [`pattern`]: the regular expressions with which clients select names.
//! - [`access`]: permissions and quotas of clients.
//! - [`storage_quotas`]: the limits on the bytes that the topics of a prefix store.
//! - [`datacenter`]: whether a datacenter is part of the cluster.
//! - [`formats`]: runs a Raft group in the format of the cluster's feature version.
//! - [`guard`]: the checks that precede every call of a client.

pub mod access;
pub mod append;
pub mod datacenter;
pub mod formats;
pub mod guard;
pub mod keys;
pub mod metadata;
pub mod pattern;
pub mod peers;
pub mod storage_quotas;
pub mod stream;
pub mod topics;
