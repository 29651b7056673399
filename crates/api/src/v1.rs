//! The messages and methods of the public API, generated from `proto/trunkline/v1`.

#![allow(missing_docs, missing_debug_implementations, unused_qualifications, reason = "generated")]
#![allow(
    clippy::all,
    clippy::disallowed_types,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]

include!(concat!(env!("OUT_DIR"), "/trunkline.v1.rs"));
include!(concat!(env!("OUT_DIR"), "/trunkline.v1.methods.rs"));
