//! The protocol between nodes. The public API is in [`trunkline_api`].
//!
//! - [`internal`]: the messages and methods, generated from `proto/trunkline/internal/v1`.
//! - [`convert`]: conversions between messages and the types of `trunkline_types`.
//! - [`alias`]: short aliases for the log IDs that a stream repeats.
//! - [`reflection`]: the descriptors of all messages.
//! - [`update_mask`]: the rules by which an update changes options.

pub mod alias;
pub mod convert;
pub mod internal;
pub mod reflection;
pub mod update_mask;

// The generated method constants refer to `crate::method`.
use trunkline_api::method;

pub use reflection::ALL_DESCRIPTORS;

include!(concat!(env!("OUT_DIR"), "/service_traits.rs"));
