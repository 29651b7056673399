//! `trunkline fetch`: downloads a message's payload to a file.

use std::path::PathBuf;

use serde::Serialize;
use trunkline_types::PartitionedId;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::{files, output};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline push films --file film.mkv
  trunkline tail films --from earliest --max 1     # shows the message ID
  trunkline fetch films 1 --output film.mkv --dc sea";

/// The arguments of `trunkline fetch`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The message ID, as printed by pop and tail: PARTITION:ID, or the ID alone in partition 0
    message_id: PartitionedId,
    /// The file to write the payload to
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    topic: &'a str,
    #[serde(skip_serializing_if = "output::is_first")]
    partition: u32,
    message_id: u64,
    bytes: u64,
    file: String,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let (topic, partition, message_id) =
        (args.topic.as_str(), args.message_id.partition, args.message_id.id.0);
    let client = context.client(&args.connection)?.in_partition(partition);
    let bytes = files::fetch(&client, topic, message_id, &args.output).await?;
    let line = Line {
        topic,
        partition: partition.get(),
        message_id,
        bytes,
        file: args.output.display().to_string(),
    };
    Ok(context
        .out
        .print(&line, |line, out| writeln!(out, "{} bytes written to {}", line.bytes, line.file))?)
}
