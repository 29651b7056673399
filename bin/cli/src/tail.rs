//! `trunkline tail`: prints a topic's messages without a subscription.

use std::time::Duration;

use trunkline_api::cause::Cause;
use trunkline_types::limits::READ_MESSAGES_MAX;
use trunkline_wire::convert::timestamp;

use crate::args::{Connection, StartAt};
use crate::context::Context;
use crate::failure::Failure;
use crate::messages;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline tail orders                          # only new messages
  trunkline tail orders --from earliest --dc sea
  trunkline tail orders --from 1000 --max 10 --json
  trunkline tail orders --from 10m               # start ten minutes ago
  trunkline tail orders --from 2027-01-15T08:00:00Z";

/// How long each read waits for new messages.
const WAIT: Duration = Duration::from_secs(20);

/// The arguments of `trunkline tail`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The start position: earliest, latest, a message ID, a timestamp, or an age such as 2h
    #[arg(long, value_name = "ID|TIME", default_value = "latest")]
    from: StartAt,
    /// Exit after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let mut next = match args.from {
        StartAt::Earliest => 0,
        StartAt::MessageId(id) => id,
        StartAt::Latest => client.topic(&args.topic).await?.watermark + 1,
        StartAt::Time(_) | StartAt::Ago(_) => 0,
    };
    let mut from_time = args.from.at_ms(context.process.wall_clock_ms()).map(timestamp::from_ms);
    let mut remaining = args.max.unwrap_or(u64::MAX);
    let mut is_cut_off = false;
    while remaining > 0 {
        let batch_max = u32::try_from(remaining.min(READ_MESSAGES_MAX as u64)).unwrap_or(u32::MAX);
        let result = match from_time {
            Some(time) => client.read_from_time(&args.topic, time, batch_max, WAIT).await,
            None => client.read(&args.topic, next, batch_max, WAIT).await,
        };
        let page = match result {
            // The client has no other datacenter. The server delays this error, so the loop needs no pause.
            Err(error) if Cause::of(&error) == Cause::CutOff => {
                if !std::mem::replace(&mut is_cut_off, true) {
                    context.note(&format!("warning: {}", error.message()));
                }
                continue;
            }
            result => result?,
        };
        is_cut_off = false;
        from_time = None;
        for range in &page.expired {
            messages::print_expired(context, &args.topic, range)?;
        }
        for message in &page.messages {
            messages::print(context, &args.topic, message, None)?;
        }
        context.out.flush()?;
        remaining = remaining.saturating_sub(page.messages.len() as u64);
        next = page.next.max(next);
    }
    Ok(())
}
