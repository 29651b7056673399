//! `trunkline delayed`: lists and cancels the delayed messages of a topic.

use serde_json::json;
use trunkline_client::api::{CancelDelayedMessagesResponse, ListDelayedMessagesRequest};
use trunkline_json::{to_json, with_fields};
use trunkline_types::PartitionedId;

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

/// Formats a delay ID of the API. Outside partition 0, it is shown as `PARTITION:ID`.
fn format_id(delay_id: u64) -> String {
    PartitionedId::unpack(delay_id).map_or_else(|| delay_id.to_string(), |id| id.to_string())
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
            // `trunkline fetch` cannot download the payload yet.
            let size = received.large.map(|large| format!("<{} bytes>", large.bytes));
            let cells = vec![
                format_id(delayed.delay_id),
                messages::time(received.due_time),
                messages::time(received.push_time),
                preview(&messages::key(received)),
                size.unwrap_or_else(|| preview(&messages::payload(received))),
            ];
            context.out.add_row(&mut table, || to_json(delayed), cells)?;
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
    let response = if args.all {
        let subject = || losses::topic_identity(&client, topic);
        args.confirm.ask_about(context, subject, losses::of_delayed(&client, topic)).await?;
        let cancelled = client.cancel_all_delayed_messages(topic).await?;
        CancelDelayedMessagesResponse { cancelled, not_waiting: Vec::new() }
    } else {
        client.cancel_delayed_messages(topic, &args.delay_ids).await?
    };
    let text = format!("cancelled {} of {topic}", count(response.cancelled, "delayed message"));
    context.out.print_line(with_fields(to_json(&response), json!({"topic": topic})), &text)?;
    if response.not_waiting.is_empty() {
        return Ok(());
    }
    context.out.flush()?;
    let ids: Vec<String> = response.not_waiting.into_iter().map(format_id).collect();
    context.note(&format!(
        "not waiting: {}. These messages are already due, were cancelled earlier, or do not exist",
        ids.join(", ")
    ));
    Err(Failure::AlreadyReported)
}
