//! `trunkline delayed`: lists and cancels the delayed messages of a topic.

use std::fmt;

use serde::{Serialize, Serializer};
use trunkline_client::api::ListDelayedMessagesRequest;
use trunkline_types::{Partition, PartitionedId};

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{count, preview};
use crate::printer::Listing;
use crate::{losses, messages};

const LIST_EXAMPLES: &str = "Examples:
  trunkline delayed list reminders
  trunkline delayed list reminders --max 20 --json

The command needs the manage permission. It shows keys and payloads only with the consume permission too.";

const CANCEL_EXAMPLES: &str = "Examples:
  trunkline delayed cancel reminders 17 18
  trunkline delayed cancel reminders --all

A cancelled message never gets an ID, so no subscription receives it. It is safe to repeat the command.";

/// The subcommands of `trunkline delayed`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List the delayed messages that are waiting, by partition and then in the order of their arrival
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Cancel delayed messages that are waiting
    #[command(after_help = CANCEL_EXAMPLES)]
    Cancel(CancelArgs),
}

/// The arguments of `trunkline delayed list`.
#[derive(Clone, Debug, clap::Args)]
pub struct ListArgs {
    /// The topic's name
    topic: String,
    /// Stop after this many messages
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `trunkline delayed cancel`.
#[derive(Clone, Debug, clap::Args)]
pub struct CancelArgs {
    /// The topic's name
    topic: String,
    /// The messages to cancel, by the ID in the first column of `trunkline delayed list`
    #[arg(value_name = "DELAY_ID", required_unless_present = "all", conflicts_with = "all", value_parser = delay_id)]
    delay_ids: Vec<u64>,
    /// Cancel all waiting messages of the topic, after a confirmation
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: Connection,
}

/// Parses `PARTITION:ID`, or the number of the API.
fn delay_id(text: &str) -> Result<u64, &'static str> {
    let parsed = text.parse::<u64>().or_else(|_| text.parse::<PartitionedId>().map(PartitionedId::pack));
    parsed.map_err(|_| "must be a delay ID, such as 17 or 3:17")
}

/// A delay ID of the API. Outside partition 0, it is shown as `PARTITION:ID`, also in JSON, whose parsers may round a number
/// of that size.
#[derive(Clone, Copy, Debug)]
struct DelayId(u64);

impl DelayId {
    fn in_further_partition(self) -> Option<PartitionedId> {
        PartitionedId::unpack(self.0).filter(|id| id.partition != Partition::FIRST)
    }
}

impl fmt::Display for DelayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.in_further_partition() {
            Some(id) => write!(f, "{id}"),
            None => write!(f, "{}", self.0),
        }
    }
}

impl Serialize for DelayId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.in_further_partition() {
            Some(id) => serializer.collect_str(&id),
            None => serializer.serialize_u64(self.0),
        }
    }
}

#[derive(Debug, Serialize)]
struct ListLine<'a> {
    delay_id: DelayId,
    #[serde(flatten)]
    message: messages::Line<'a>,
}

impl ListLine<'_> {
    fn cells(&self) -> Vec<String> {
        let Self { delay_id, message } = self;
        // `trunkline fetch` cannot download the payload yet.
        let payload = message.large.as_ref().map(|large| format!("<{} bytes>", large.bytes));
        vec![
            delay_id.to_string(),
            message.due_time.clone().unwrap_or_default(),
            message.push_time.clone(),
            preview(&message.key()),
            payload.unwrap_or_else(|| preview(&message.payload())),
        ]
    }
}

#[derive(Debug, Serialize)]
struct CancelLine<'a> {
    topic: &'a str,
    cancelled: u64,
    not_waiting: &'a [DelayId],
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List(args) => list(args, context).await,
        Command::Cancel(args) => cancel(args, context).await,
    }
}

async fn list(args: ListArgs, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let mut request = ListDelayedMessagesRequest { topic: args.topic, ..Default::default() };
    let mut table = Listing::new(&["delay id", "due", "pushed", "key", "payload"], &[0]);
    let (max, mut listed) = (args.max.unwrap_or(u64::MAX), 0);
    let last_page = loop {
        let page = client.list_delayed_messages(&request).await?;
        for delayed in page.messages.iter().take(usize::try_from(max - listed).unwrap_or(usize::MAX)) {
            let Some(received) = &delayed.message else { continue };
            let line = ListLine {
                delay_id: DelayId(delayed.delay_id),
                message: messages::Line::new(&request.topic, received),
            };
            context.out.add_row(&mut table, &line, ListLine::cells)?;
            listed += 1;
        }
        if listed == max || page.next_page_token.is_empty() {
            break page;
        }
        request.page_token = page.next_page_token;
    };
    if listed > 0 {
        context.out.print_listing(&table)?;
    } else {
        context.out.summarize("no delayed messages")?;
    }
    context.out.flush()?;
    if listed == max && last_page.total_size > listed {
        context.note(&format!("these are the first {listed} of {}", last_page.total_size));
    }
    if listed > 0 && last_page.content_hidden {
        context.note("keys, attributes and payloads are left out, because they need the consume permission");
    }
    Ok(())
}

async fn cancel(args: CancelArgs, context: &mut Context) -> Result<(), Failure> {
    let (client, topic) = (context.client(&args.connection)?, args.topic.as_str());
    let (cancelled, not_waiting) = if args.all {
        if args.confirm.is_needed() {
            args.confirm.ask(context, &losses::of_delayed(&client, topic).await?)?;
        }
        (client.cancel_all_delayed_messages(topic).await?, Vec::new())
    } else {
        let response = client.cancel_delayed_messages(topic, &args.delay_ids).await?;
        (response.cancelled, Vec::from_iter(response.not_waiting.into_iter().map(DelayId)))
    };
    context.out.print(&CancelLine { topic, cancelled, not_waiting: &not_waiting }, |line, out| {
        writeln!(out, "cancelled {} of {}", count(line.cancelled, "delayed message"), line.topic)
    })?;
    if not_waiting.is_empty() {
        return Ok(());
    }
    context.out.flush()?;
    let ids: Vec<String> = not_waiting.iter().map(DelayId::to_string).collect();
    context.note(&format!(
        "not waiting: {}. These messages are already due, were cancelled earlier, or do not exist",
        ids.join(", ")
    ));
    Err(Failure::AlreadyReported)
}
