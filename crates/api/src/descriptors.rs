//! The protobuf descriptors of the public API.

/// The encoded `FileDescriptorSet` of the public API and its imports, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/trunkline.v1.bin"));
