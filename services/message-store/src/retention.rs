//! Applies retention on this store. The ordering groups decide what expires, and commit it as trims.
//!
//! - [`sizes`] measures the topics, for statistics and so that their groups can trim them to a retention size.
//! - [`uncounted`] adds the records that have no ID yet, and [`measure`] sums both for the storage quotas.
//! - [`purge`] deletes trimmed and discarded records from disk, with their index rows.
//! - `merge` then merges the rows of `orders` that describe those records.
//! - [`deleter`] deletes all rows of the buckets that the store has lost.

pub(crate) mod deleter;
pub(crate) mod measure;
mod merge;
pub(crate) mod purge;
pub(crate) mod sizes;
pub(crate) mod uncounted;
