//! Generates the messages and method constants of the public API.

mod codegen;

use codegen::{PROTO_ROOT, PUBLIC, proto_files};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = protox::compile(proto_files(&[PUBLIC])?, [PROTO_ROOT])?;
    codegen::generate(tonic_prost_build::configure(), descriptors, PUBLIC)
}
