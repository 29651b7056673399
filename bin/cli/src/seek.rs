//! `trunkline seek`: moves a subscription's position.

use std::io::{self, Write};

use serde::Serialize;

use crate::args::{Connection, StartAt};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::{losses, output};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline seek orders billing --to 1000
  trunkline seek orders billing --to 2h          # replay the last two hours
  trunkline seek orders billing --to 2027-01-15T08:00:00Z
  trunkline seek orders billing --to latest      # skip the backlog

Messages that were popped before the seek can no longer be acknowledged. Other consumers are not affected.
A seek does not skip delayed messages that are still scheduled; see `trunkline delayed`.
The command shows how many messages it will skip or replay, and asks for confirmation.";

/// The arguments of `trunkline seek`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name
    consumer: String,
    /// The new position: earliest, latest, a message ID, a timestamp, or an age such as 2h
    #[arg(long, value_name = "ID|TIME")]
    to: StartAt,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    topic: &'a str,
    consumer: &'a str,
    position: u64,
    generation: u64,
    delayed_messages: u64,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let to = args.to.start(context.process.wall_clock_ms());
    let client = context.client(&args.connection)?;
    let (topic, consumer) = (args.topic.as_str(), args.consumer.as_str());
    if args.confirm.is_needed() {
        args.confirm.ask(context, &losses::of_seek(&client, topic, consumer, to).await?)?;
    }
    let (subscription, delayed_messages) = client.seek_and_count_delayed(topic, consumer, to).await?;
    let (position, generation) = (subscription.position, subscription.generation);
    let line = Line { topic, consumer, position, generation, delayed_messages };
    Ok(context.out.print(&line, write_text)?)
}

fn write_text(line: &Line<'_>, out: &mut dyn Write) -> io::Result<()> {
    let Line { topic, consumer, position, delayed_messages, .. } = *line;
    writeln!(out, "{consumer} continues in {topic} from message {}", position + 1)?;
    if delayed_messages > 0 {
        writeln!(
            out,
            "still scheduled: {}; `trunkline delayed cancel {topic} --all` cancels them for all subscriptions",
            output::count(delayed_messages, "delayed message")
        )?;
    }
    Ok(())
}
