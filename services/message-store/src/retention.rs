//! Applies retention on this store. The ordering groups decide what expires, and commit it as trims.
//!
//! - [`sizes`] measures the topics, for statistics and so that their groups can trim them to a retention size.
//!   It also sums them for the storage quotas, and records the results in [`usage`].
//! - [`purge`] deletes trimmed and discarded records from disk, with their index rows.
//!   It then merges the rows of `orders` that describe those records.
//! - [`reclaim`] lets the storage keep more garbage in a cluster that archives.
//! - [`deleter`] deletes all rows of the buckets that the store has lost.

pub(crate) mod deleter;
pub(crate) mod purge;
pub(crate) mod reclaim;
pub(crate) mod sizes;
pub(crate) mod usage;
