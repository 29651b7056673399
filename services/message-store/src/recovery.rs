//! Gets the data that this store lacks from other stores.
//!
//! - [`catchup`] copies the index and closed logs, for a new bucket or after a long absence.
//! - [`change`] reports to the reconciler whether the store is complete, and how much it has copied. [`copy_limit`] limits
//!   what the store sends to the learners of a bucket.
//! - [`scrub`] verifies all stored data in the background, and [`repair`] replaces a corrupt record or chunk.

pub(crate) mod catchup;
pub(crate) mod change;
pub(crate) mod copy_limit;
pub(crate) mod repair;
pub(crate) mod scrub;
