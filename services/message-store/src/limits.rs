//! The limits that several modules of this crate use. Those that crates share are in [`trunkline_types::limits`].

/// Maximum bytes of delayed messages that one store copies to their topics per second, without large payloads.
pub(crate) const RELEASE_BYTES_PER_SECOND_MAX: u64 = 32 << 20;
/// Maximum concurrent payload uploads to one store. Further uploads are rejected.
pub(crate) const UPLOADS_MAX: usize = 32;
