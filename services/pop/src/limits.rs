//! The limits that several modules of this crate use. Those that crates share are in [`trunkline_types::limits`].

use trunkline_types::limits::{FRAME_BYTES_MAX, PAYLOAD_INLINE_BYTES_MAX};

/// Maximum number of bytes that one Pop may request.
pub(crate) const POP_BYTES_MAX: usize = 4 << 20;
/// Number of chunks of a large payload that a pop server prefetches while a client downloads the payload.
pub(crate) const FETCH_CHUNKS_AHEAD: u32 = 4;
const _: () = assert!(POP_BYTES_MAX + PAYLOAD_INLINE_BYTES_MAX < FRAME_BYTES_MAX);
