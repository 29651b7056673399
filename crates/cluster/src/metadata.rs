//! Keeps the metadata caches of push and pop servers consistent with the Raft groups.
//!
//! Each voter keeps a [`Feed`] of recent changes. Each server runs a [`Watcher`], which long-polls the nearest voter of
//! every group and holds a lease from it. The protocol has three rules:
//!
//! 1. A server that commits a change calls [`Watcher::await_visible`] before it responds. That call returns when every
//!    server in the datacenter has acknowledged the change or lost its lease.
//! 2. A server calls [`Watcher::fresh`] before it uses a cache entry. That call is free while the lease is valid.
//! 3. While the nearest voter is down or behind its leader, a watcher also polls the next voter. If no voter responds, the
//!    server continues with its last known metadata (I7).
//!
//! The feed also serves a server that has an older cluster map, because that server still uses its caches.
//!
//! The feed of an ordering group also carries the group's commit time, so that servers need not trust their own wall clocks.
//!
//! The polls also show whether a server's datacenter is cut off from the others. See [`Watcher::is_cut_off`].
//!
//! Leases use the monotonic clock and affect only freshness. No invariant depends on them.

mod feed;
mod lease;
mod log;
mod watcher;

pub use feed::Feed;
pub use log::ChangeLog;
pub use watcher::{Invalidated, Watcher};
