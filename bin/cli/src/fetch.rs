//! `trunkline fetch`: downloads a message's payload to a file.

use std::path::PathBuf;

use serde_json::json;
use trunkline_types::PartitionedId;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::files;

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

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let (topic, partition, message_id) =
        (args.topic.as_str(), args.message_id.partition, args.message_id.id.0);
    let client = context.client(&args.connection)?.in_partition(partition);
    let bytes = files::fetch(&client, topic, message_id, &args.output).await?;
    let file = args.output.display().to_string();
    let line = json!({"bytes": bytes.to_string(), "file": file});
    Ok(context.out.print_line(line, &format!("{bytes} bytes written to {file}"))?)
}
