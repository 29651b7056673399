//! The messages and methods between nodes, generated from `proto/trunkline/internal/v1`. Their fields use the
//! well-known types of [`prost_types`] and [`tonic_types::Status`].

#![allow(missing_docs, missing_debug_implementations, unused_qualifications, reason = "generated")]
#![allow(
    clippy::all,
    clippy::disallowed_types,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]

include!(concat!(env!("OUT_DIR"), "/trunkline.internal.v1.rs"));
include!(concat!(env!("OUT_DIR"), "/trunkline.internal.v1.methods.rs"));
