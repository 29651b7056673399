//! The messages and methods of the Google Cloud Pub/Sub API, generated from `proto/google/pubsub/v1`.

#![allow(missing_docs, missing_debug_implementations, unused_qualifications, reason = "generated")]
#![allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated")]

include!(concat!(env!("OUT_DIR"), "/google.pubsub.v1.rs"));
include!(concat!(env!("OUT_DIR"), "/google.pubsub.v1.methods.rs"));

/// The part of this API that is in the package `google.iam.v1`.
pub mod iam {
    include!(concat!(env!("OUT_DIR"), "/google.iam.v1.rs"));
    include!(concat!(env!("OUT_DIR"), "/google.iam.v1.methods.rs"));
}

/// The encoded `FileDescriptorSet` of this API and its imports.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/google.pubsub.v1.bin"));
