//! The objects that hold archived messages (docs/internals/archive.md).
//!
//! | module | responsibility |
//! |---|---|
//! | [`cache`] | Loads and caches footers and blocks for reads. |
//! | [`encryption`] | Encrypts and authenticates the parts of an object. |
//! | [`format`] | Writes and decodes the blocks and the index. |
//! | [`key_records`] | Records in a location which keys are the cluster's. |
//! | [`location`] | Makes the requests to one location, and tracks its failures. |
//! | [`locations`] | Selects the locations of the cluster map, and reads from the first that has intact bytes. |
//! | [`marker`] | Checks that a location belongs to this cluster, and to this store's keys. |

pub(crate) mod cache;
pub(crate) mod encryption;
pub(crate) mod format;
mod key_records;
pub(crate) mod location;
pub(crate) mod locations;
pub(crate) mod marker;
