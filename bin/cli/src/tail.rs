//! `trunkline tail`: prints or searches a topic's messages without a subscription.

use std::ops::Range;

use trunkline_api::cause::Cause;
use trunkline_client::{Client, MessageFilter, Search, SearchOrder, SearchPage, Status, TopicSearch};
use trunkline_types::{Partition, PartitionCount};

use crate::args::{Connection, Position, StartAt, TimeArgs, named_partition, partition};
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
  trunkline tail orders --from 3:1000            # only partition 3

A search reads every message in its range, so limit it with --from if the topic is large.
The messages of each partition are printed in order, but there is no order between partitions.";

/// The arguments of `trunkline tail`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The start position: earliest, latest, a message ID, PARTITION:ID, a timestamp, or an age such as 2h [default: latest, or earliest with --last or --until]
    #[arg(long, value_name = "ID|TIME")]
    from: Option<Position>,
    /// Exit after this message ID, at this time, or at the end of the topic: latest
    #[arg(long, value_name = "ID|TIME")]
    until: Option<Position>,
    /// Read only this partition. A message ID needs it if the topic has several [default: all]
    #[arg(long, value_name = "N", value_parser = partition)]
    partition: Option<Partition>,
    /// Print only the last N matching messages of each partition, and exit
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
    time: TimeArgs,
    #[command(flatten)]
    connection: Connection,
}

/// A search in one partition, or in all.
enum Reader {
    One(Box<Search>),
    All(TopicSearch),
}

impl Reader {
    async fn next(&mut self, matches_max: u64) -> Result<Option<SearchPage>, Status> {
        match self {
            Self::One(search) => search.next(matches_max).await,
            Self::All(search) => search.next(matches_max).await,
        }
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let partition = named_partition(args.partition, &[args.from, args.until])?;
    let client = args.time.apply(context.client(&args.connection)?).in_partition(partition);
    // With an ID but no partition, the calls fail if the topic has several.
    let has_id =
        [args.from, args.until].iter().flatten().any(|position| matches!(position.at, StartAt::MessageId(_)));
    let is_single = partition.is_some() || has_id;
    let filter = MessageFilter {
        key: args.key.clone(),
        attributes: args.attributes.clone(),
        text: args.contains.clone().unwrap_or_default(),
    };
    let has_end = args.until.is_some() || (args.last.is_some() && !args.follow);
    let found = if has_end { Some(client.current_topic(&args.topic).await?) } else { None };
    let mut ids = ids(&client, &args, &filter, is_single, context.process.wall_clock_ms()).await?;
    // In a datacenter that is cut off, a range stops at the last message that has arrived there.
    let may_end_early = found.filter(|found| found.cut_off).is_some_and(|found| {
        ids.iter().zip(partition.map_or(0, Partition::index)..).any(|(range, index)| {
            let watermark = found.partitions.get(index).map_or(found.watermark, |info| info.watermark);
            range.end > watermark && args.until.map(|until| until.at) != Some(StartAt::MessageId(watermark))
        })
    });
    let mut search = if is_single {
        let mut search = client.search(&args.topic, filter, ids.remove(0), SearchOrder::OldestFirst);
        if args.from.is_some_and(|from| matches!(from.at, StartAt::MessageId(_))) {
            search.resume();
        }
        Reader::One(Box::new(search))
    } else {
        Reader::All(client.search_partitions(&args.topic, filter, ids, SearchOrder::OldestFirst))
    };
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

/// Returns the IDs to search, as [`Client::search_partitions`] takes them, or only those of the partition of `client`.
async fn ids(
    client: &Client,
    args: &Args,
    filter: &MessageFilter,
    is_single: bool,
    now_ms: u64,
) -> Result<Vec<Range<u64>>, Failure> {
    let (topic, [from, until]) = (&args.topic, [args.from, args.until].map(|position| Some(position?.at)));
    if args.last.is_none() && until.is_none() {
        let starts = match from.unwrap_or(StartAt::Latest) {
            StartAt::Earliest => vec![0],
            from if is_single => vec![client.message_id_at(topic, from.start(now_ms)).await?],
            from => {
                let all = client.message_ids_by_partition(topic, from, StartAt::Latest).await?;
                all.into_iter().map(|range| range.start).collect()
            }
        };
        return Ok(starts.into_iter().map(|start| start..u64::MAX).collect());
    }
    let (from, until) = (from.unwrap_or(StartAt::Earliest), until.unwrap_or(StartAt::Latest));
    let mut all = if is_single {
        vec![client.message_ids(topic, from, until).await?]
    } else {
        client.message_ids_by_partition(topic, from, until).await?
    };
    for (range, partition) in all.iter_mut().zip(PartitionCount::MAX.partitions()) {
        if let Some(last) = args.last {
            let client = if is_single { client.clone() } else { client.in_partition(partition) };
            // The messages must be counted, because redrives, aborts and compaction leave gaps in the IDs.
            range.start = start_of_last(&client, topic, filter, range.clone(), last).await?;
        }
        if args.follow {
            range.end = u64::MAX;
        }
    }
    Ok(all)
}

/// Returns the first ID of the last `count` matching messages among `ids`. It keeps no message, so that any number of them
/// can be printed in order.
async fn start_of_last(
    client: &Client,
    topic: &str,
    filter: &MessageFilter,
    ids: Range<u64>,
    count: u64,
) -> Result<u64, Status> {
    let (mut start, mut missing) = (ids.end, count);
    let mut search = client.search(topic, filter.clone(), ids, SearchOrder::NewestFirst);
    while missing > 0
        && let Some(page) = search.next(missing).await?
    {
        start = page.messages.last().map_or(start, |oldest| oldest.message_id);
        missing -= page.messages.len() as u64;
    }
    Ok(start)
}
