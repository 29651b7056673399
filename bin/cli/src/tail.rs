//! `trunkline tail`: prints or searches a topic's messages without a subscription.

use std::ops::Range;

use trunkline_api::cause::Cause;
use trunkline_client::{Client, MessageFilter, SearchOrder};

use crate::args::{Connection, StartAt};
use crate::context::Context;
use crate::failure::Failure;
use crate::messages;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline tail orders                          # only new messages
  trunkline tail orders --last 10                # the last ten, and exit
  trunkline tail orders --until latest           # all messages, and exit
  trunkline tail orders --from 1000 --max 10 --json
  trunkline tail orders --from 10m --dc sea      # start ten minutes ago
  trunkline tail orders --key customer-7 --last 5 --follow
  trunkline tail orders --from 2h --until 1h --attribute region=eu
  trunkline tail orders --from 2027-01-15 --until latest --contains refund

A search reads every message in its range, so limit it with --from if the topic is large.";

/// The arguments of `trunkline tail`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The start position: earliest, latest, a message ID, a timestamp, or an age such as 2h [default: latest, or earliest with --last or --until]
    #[arg(long, value_name = "ID|TIME")]
    from: Option<StartAt>,
    /// Exit after this message ID, at this time, or at the end of the topic: latest
    #[arg(long, value_name = "ID|TIME")]
    until: Option<StartAt>,
    /// Print only the last N matching messages, and exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    last: Option<u64>,
    /// With --last, wait for new messages instead of exiting
    #[arg(long, short = 'f', conflicts_with = "until")]
    follow: bool,
    /// Print only messages with this key
    #[arg(long)]
    key: Option<String>,
    /// Print only messages that have this attribute. Can be repeated
    #[arg(long = "attribute", value_name = "NAME[=VALUE]")]
    attributes: Vec<String>,
    /// Print only messages whose payload contains this text
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    contains: Option<String>,
    /// Exit after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let filter = MessageFilter {
        key: args.key.clone(),
        attributes: args.attributes.clone(),
        text: args.contains.clone().unwrap_or_default(),
    };
    let has_end = args.until.is_some() || (args.last.is_some() && !args.follow);
    let found = if has_end { Some(client.current_topic(&args.topic).await?) } else { None };
    let ids = ids(&client, &args, &filter, context.process.wall_clock_ms()).await?;
    // In a datacenter that is cut off, the range stops at the last message that has arrived there.
    let may_end_early = found.is_some_and(|found| {
        found.cut_off && ids.end > found.watermark && args.until != Some(StartAt::MessageId(found.watermark))
    });
    let mut search = client.search(&args.topic, filter, ids, SearchOrder::OldestFirst);
    let mut remaining = args.max.unwrap_or(u64::MAX);
    let mut is_cut_off = false;
    while remaining > 0 {
        let result = match search.next(remaining).await {
            // The client has no other datacenter. The server delays this error, so the loop needs no pause.
            Err(error) if Cause::of(&error) == Cause::CutOff => {
                if !std::mem::replace(&mut is_cut_off, true) {
                    context.note(&format!("warning: {}", error.message()));
                }
                continue;
            }
            result => result?,
        };
        let Some(page) = result else { break };
        is_cut_off = false;
        for range in &page.expired {
            messages::print_expired(context, &args.topic, range)?;
        }
        for message in &page.messages {
            messages::print(context, &args.topic, message, None)?;
        }
        context.out.flush()?;
        remaining = remaining.saturating_sub(page.messages.len() as u64);
    }
    if may_end_early && (remaining > 0 || args.last.is_some()) { Err(Failure::cut_off()) } else { Ok(()) }
}

/// Returns the IDs to search, as [`Client::search`] takes them.
async fn ids(
    client: &Client,
    args: &Args,
    filter: &MessageFilter,
    now_ms: u64,
) -> Result<Range<u64>, Failure> {
    let topic = &args.topic;
    if args.last.is_none() && args.until.is_none() {
        return Ok(match args.from.unwrap_or(StartAt::Latest) {
            StartAt::Earliest => 0..u64::MAX,
            from => client.message_id_at(topic, from.start(now_ms)).await?..u64::MAX,
        });
    }
    let (from, until) = (args.from.unwrap_or(StartAt::Earliest), args.until.unwrap_or(StartAt::Latest));
    let Range { mut start, end } = client.message_ids(topic, from, until).await?;
    match args.last {
        None => {}
        Some(last) if filter.is_empty() => start = start.max(end.saturating_sub(last)),
        // This pass keeps only the first ID, so that any number of messages can be printed in order.
        Some(mut missing) => {
            let mut search = client.search(topic, filter.clone(), start..end, SearchOrder::NewestFirst);
            start = end;
            while missing > 0
                && let Some(page) = search.next(missing).await?
            {
                start = page.messages.last().map_or(start, |oldest| oldest.message_id);
                missing -= page.messages.len() as u64;
            }
        }
    }
    Ok(start..if args.follow { u64::MAX } else { end })
}
