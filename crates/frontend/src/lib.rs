//! Shared parts of the servers that face clients: push servers, pop servers and their gateways. They use only the
//! ports, so the simulator runs them unchanged.
//!
//! - [`guard`]: the checks that precede every call of a client.
//! - [`access`]: permissions and quotas of clients.
//! - [`storage_quotas`]: the limits on the bytes that the topics of a prefix store.
//! - [`datacenter`]: whether a datacenter is part of the cluster.
//! - [`topics`]: topic lookups and the topic cache.
//! - [`pattern`]: the regular expressions with which clients select names.
//! - [`rounds`]: lets equal requests share an expensive result.
//! - [`append`]: the client side of the stores' append protocol.

pub mod access;
pub mod append;
pub mod datacenter;
pub mod guard;
pub mod pattern;
pub mod rounds;
pub mod storage_quotas;
pub mod topics;
