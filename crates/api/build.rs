//! Generates the messages and method constants of the public API and of the Google Cloud Pub/Sub API.

mod codegen;

use codegen::{PROTO_ROOT, PUBLIC, proto_files};

const PUBSUB: &str = "google.pubsub.v1";
const IAM: &str = "google.iam.v1";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let descriptors = protox::compile(proto_files(&[PUBLIC])?, [PROTO_ROOT])?;
    // Few messages have a provenance, so it should not make all of them larger in memory.
    let builder = tonic_prost_build::configure().boxed(".trunkline.v1.ReceivedMessage.provenance");
    codegen::generate(builder, descriptors, PUBLIC)?;
    let descriptors = protox::compile(proto_files(&[PUBSUB, IAM])?, [PROTO_ROOT])?;
    codegen::generate(tonic_prost_build::configure(), descriptors.clone(), IAM)?;
    codegen::generate(tonic_prost_build::configure(), descriptors, PUBSUB)
}
