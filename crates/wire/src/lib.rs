//! The wire protocol: generated protobuf messages, typed method names and gRPC errors.
//!
//! - [`v1`]: the public API, generated from `proto/trunkline/v1`.
//! - [`internal`]: the protocol between nodes, generated from `proto/trunkline/internal/v1`.
//! - [`method`]: the type of method constants such as `v1::push_service::PUSH`.
//! - [`check`]: validation of pushed messages and topic options.
//! - [`entries`]: the limit on list and map entries that applies before a request is decoded.
//! - [`status`]: gRPC errors with `google.rpc` details.
//! - [`convert`]: conversions between messages and the types of `trunkline_types`.
//! - [`alias`]: short aliases for the log IDs that a stream repeats.

pub mod alias;
pub mod check;
pub mod convert;
pub mod entries;
pub mod method;
pub mod status;

pub use prost::Message;
pub use tonic::{Code, Status};

/// The generated code. Its modules mirror the protobuf packages, because it refers to other packages through
/// `super`.
#[allow(
    missing_docs,
    missing_debug_implementations,
    unused_qualifications,
    unreachable_pub,
    reason = "generated"
)]
#[allow(clippy::all, clippy::disallowed_types, clippy::allow_attributes_without_reason, reason = "generated")]
mod trunkline {
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/trunkline.v1.rs"));
        include!(concat!(env!("OUT_DIR"), "/v1_methods.rs"));
    }

    pub mod internal {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/trunkline.internal.v1.rs"));
            include!(concat!(env!("OUT_DIR"), "/internal_methods.rs"));
        }
    }
}

/// The protocol between nodes.
pub use trunkline::internal::v1 as internal;
/// The public API.
pub use trunkline::v1;

/// The descriptors of the public API, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
/// The descriptors of every file in proto/, for the compatibility test and the fuzzer.
pub const ALL_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/all.bin"));
