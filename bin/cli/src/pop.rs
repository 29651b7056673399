//! `trunkline pop`: pops, prints and acknowledges a subscription's messages.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_client::api::PopResponse;
use trunkline_client::{Client, Subscriber};
use trunkline_types::limits::POP_MESSAGES_MAX;

use crate::args::{Connection, duration};
use crate::context::Context;
use crate::failure::{Failure, describe};
use crate::{files, messages};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline subscribe orders billing
  trunkline pop orders billing
  trunkline pop orders billing --max 100 --wait 5s --json
  trunkline pop logs archive --max 1000 --raw > copy.log
  # works for any payload size
  trunkline pop films archive --output film.mkv
  # the message is redelivered after the ack deadline
  trunkline pop orders billing --no-ack
  # the attempt fails, and a dead letter shows the text
  trunkline pop orders billing --nack --error 'unknown customer'

After Ctrl-C or SIGTERM, it acknowledges the printed messages and releases the others. Without --json or --raw,
a binary payload is printed in Base64.

If the output is a pipe, a message is acknowledged only after the next program has read it. A program that reads ahead,
such as the grep in `| grep x | head`, can still discard messages. Use --max to receive an exact number.";

/// The arguments of `trunkline pop`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name
    consumer: String,
    /// Maximum number of messages
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    max: u64,
    /// How long to wait for the first message
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    wait: Duration,
    /// Do not acknowledge. The messages are redelivered after the ack deadline; until then, pops return other
    /// messages
    #[arg(long)]
    no_ack: bool,
    /// Nack the messages instead of acknowledging them. Each uses up an attempt. Pops only once
    #[arg(long, conflicts_with = "no_ack")]
    nack: bool,
    /// Why the messages have failed. Truncated to 1,024 bytes
    #[arg(long, value_name = "TEXT", requires = "nack")]
    error: Option<String>,
    /// Write the payload of a single message to this file
    #[arg(long, value_name = "FILE", conflicts_with = "max")]
    output: Option<PathBuf>,
    /// Print only the payloads, unchanged, each followed by a newline
    #[arg(long, conflicts_with_all = ["json", "output"])]
    raw: bool,
    #[command(flatten)]
    connection: Connection,
}

/// The progress of the command, which survives an interruption.
#[derive(Debug, Default)]
struct Progress {
    popped: u64,
    /// How many messages of the last response were printed. Exactly these are acknowledged at the end,
    /// however the command ends.
    printed: usize,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    if args.no_ack && args.max > POP_MESSAGES_MAX as u64 {
        return Err(Failure::Usage(format!("--max is at most {POP_MESSAGES_MAX} with --no-ack")));
    }
    let client = context.client(&args.connection)?;
    let mut subscriber = client.subscriber(&args.topic, &args.consumer);
    let mut interrupted = (context.interrupted)();
    let mut progress = Progress::default();
    let mut result = tokio::select! {
        biased;
        result = pop(&args, &client, context, &mut subscriber, &mut progress) => result,
        () = &mut interrupted => Err(Failure::Interrupted),
    };
    if !args.no_ack {
        // If this fails, the messages that were not printed are redelivered at their ack deadline.
        let _ = subscriber.release_after(progress.printed).await;
    }
    if !args.no_ack && progress.printed > 0 {
        let mut acking = std::pin::pin!(async {
            if args.nack {
                subscriber.nack_first(progress.printed, args.error.as_deref().unwrap_or_default()).await
            } else {
                subscriber.ack_first(progress.printed).await
            }
        });
        let acked = tokio::select! {
            biased;
            acked = &mut acking => acked,
            () = &mut interrupted, if !matches!(result, Err(Failure::Interrupted)) => {
                result = result.and(Err(Failure::Interrupted));
                acking.await
            }
        };
        result = match (result, acked) {
            (Ok(()) | Err(Failure::OutputClosed), Err(error)) => Err(error.into()),
            (Err(failure), Err(error)) => {
                // Return the first failure, and print this one as a note.
                context
                    .note(&format!("trunkline: printed messages may be redelivered: {}", describe(&error)));
                Err(failure)
            }
            (result, Ok(())) => result,
        };
    }
    result?;
    if progress.popped == 0 && !args.connection.json {
        context.note("nothing to deliver");
    }
    Ok(())
}

/// Pops and prints messages. Safe to cancel, because `progress` records what
/// was printed.
async fn pop(
    args: &Args,
    client: &Client,
    context: &mut Context,
    subscriber: &mut Subscriber,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let until = Instant::now() + args.wait;
    while progress.popped < args.max {
        let batch_max = (args.max - progress.popped).min(POP_MESSAGES_MAX as u64);
        // Wait only for the first message. A wait that exceeds the limit of one call takes several calls.
        let is_first = progress.popped == 0;
        let wait = if is_first { until.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
        let response = subscriber.pop(u32::try_from(batch_max).unwrap_or(u32::MAX), wait).await?;
        let is_empty = response.deliveries.is_empty();
        progress.popped += response.deliveries.len() as u64;
        progress.printed = 0;
        print(args, client, context, &response, &mut progress.printed).await?;
        let is_last =
            if is_empty { progress.popped > 0 || Instant::now() >= until } else { args.no_ack || args.nack };
        if is_last {
            break;
        }
    }
    Ok(())
}

/// Prints a response, and counts each delivery in `printed` once it has been flushed.
async fn print(
    args: &Args,
    client: &Client,
    context: &mut Context,
    response: &PopResponse,
    printed: &mut usize,
) -> Result<(), Failure> {
    let (topic, json) = (args.topic.as_str(), args.connection.json);
    for range in &response.expired {
        if args.raw {
            context.note(&messages::describe_expired(range));
        } else {
            messages::print_expired(context, json, topic, range)?;
        }
    }
    for delivery in &response.deliveries {
        let (message, attempt) = (delivery.message.clone().unwrap_or_default(), Some(delivery.attempt));
        let fetch =
            client.fetch(topic, message.message_id).for_delivery(&args.consumer, delivery.token.clone());
        if let Some(path) = &args.output {
            files::save(fetch, &message, path).await?;
            messages::print(context, json, topic, &message, attempt)?;
        } else if args.raw {
            let whole = messages::with_whole_payload(fetch, &message, false).await?;
            messages::print_raw(context, &whole)?;
        } else {
            let whole = messages::with_whole_payload(fetch, &message, !json).await?;
            messages::print(context, json, topic, &whole, attempt)?;
        }
        context.stdout.flush()?;
        *printed += 1;
    }
    Ok(())
}
