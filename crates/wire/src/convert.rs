//! Conversions between protobuf messages and the types of `trunkline_types`.
//!
//! A field that is missing or out of range yields [`Malformed`]. Because the message comes from a peer, that
//! error ends the call or stream, and never the process.

mod archive;
mod archive_errors;
pub mod chunked_payload;
mod compaction;
mod envelope;
mod log_id;
mod malformed;
mod metadata_change;
mod producer_seq;
mod relative_times;
mod releases;
mod stored_batch;
mod transactions;

pub use archive_errors::{archive_loading, archive_unreadable, is_archive_loading, is_archive_unreadable};
pub use compaction::{KeptId, KeptIds, is_recipient, recipient_bits};
pub use malformed::{Malformed, number};
pub use producer_seq::{
    dead_letter_keys, from_dead_letter_keys, from_producer_seq, producer, producer_seq, producer_seq_run,
};
pub use stored_batch::{OpenedBatch, StoredMessage};
pub use trunkline_api::convert::{duration, timestamp};
