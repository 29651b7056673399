//! The inputs of the purger.

/// A message from a background task of the purger.
#[derive(Debug)]
pub(crate) enum RetentionInput {
    /// A background task finished reclaiming disk space.
    Reclaimed { bytes: u64 },
}
