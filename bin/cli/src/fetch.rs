//! `trunkline fetch`: downloads a message's payload to a file.

use std::path::PathBuf;

use serde::Serialize;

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
    /// The message ID, as printed by pop and tail
    message_id: u64,
    /// The file to write the payload to
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    topic: &'a str,
    message_id: u64,
    bytes: u64,
    file: String,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let (topic, message_id) = (args.topic.as_str(), args.message_id);
    let bytes = files::fetch(&client, topic, message_id, &args.output).await?;
    let line = Line { topic, message_id, bytes, file: args.output.display().to_string() };
    Ok(context
        .out
        .print(&line, |line, out| writeln!(out, "{} bytes written to {}", line.bytes, line.file))?)
}
