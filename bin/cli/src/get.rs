//! `trunkline get`: prints the current value of a key in a compacted topic.

use bytes::Bytes;
use trunkline_api::status::not_found;
use trunkline_types::Partition;

use crate::args::{Connection, partition};
use crate::context::Context;
use crate::failure::Failure;
use crate::messages;
use crate::push::base64_bytes;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline get prices lamp
  trunkline get prices lamp --consistent --json
  trunkline get prices --key-base64 AAE=

The exit code is 1 if the key has no value.";

/// The arguments of `trunkline get`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The key, as text
    #[arg(required_unless_present = "key_base64")]
    key: Option<String>,
    /// The key as any bytes, in base64
    #[arg(long, value_name = "BASE64", conflicts_with = "key", value_parser = base64_bytes)]
    key_base64: Option<Bytes>,
    /// Search only this partition [default: all]
    #[arg(long, value_name = "N", value_parser = partition)]
    partition: Option<Partition>,
    /// Reflect every push that was acknowledged before, in any datacenter. This needs a quorum
    #[arg(long)]
    consistent: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let (client, topic) = (context.client(&args.connection)?.in_partition(args.partition), &args.topic);
    let key = args.key_base64.or(args.key.map(Bytes::from)).unwrap_or_default();
    let found = if args.consistent {
        client.get_key_consistent(topic, key).await?
    } else {
        client.get_key(topic, key).await?
    };
    let received = found.ok_or_else(|| not_found(format!("the key has no value in topic {topic}")))?;
    Ok(messages::print(context, topic, &received, None)?)
}
