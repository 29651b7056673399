//! `trunkline consumer-groups`: lists, describes, resets and deletes Kafka's consumer groups.
//!
//! Clients choose the names of consumer groups and members freely, so all text output escapes them.

mod detail;
mod reset;

use serde::Serialize;
use trunkline_api::status::not_found;
use trunkline_client::api::{ConsumerGroupSummary, ListConsumerGroupsRequest, OffsetLag};
use trunkline_client::{Client, Status};

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, count, escape};
use crate::printer::Listing;
use crate::probe_topics::ProbeTopics;

/// The subcommands of `trunkline consumer-groups`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List consumer groups with their total lag, sorted by name
    #[command(
        after_help = "Examples:\n  trunkline consumer-groups list\n  trunkline consumer-groups list --topic orders --json"
    )]
    List {
        /// Show only the consumer groups that have an offset in this topic, and only their lag in it
        #[arg(long, default_value = "", hide_default_value = true)]
        topic: String,
        #[command(flatten)]
        probes: ProbeTopics,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a consumer group's members with their partitions, and its offsets with their lag
    #[command(after_help = "Examples:\n  trunkline consumer-groups describe billing")]
    Describe {
        /// The consumer group's name
        consumer_group: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Move a consumer group's offsets in one topic. It must have no members, and is created if necessary
    #[command(after_help = reset::EXAMPLES)]
    Reset(reset::Args),
    /// Delete a consumer group's offsets in a topic to which none of its members subscribes
    #[command(after_help = "Examples:\n  trunkline consumer-groups delete-offsets billing orders")]
    DeleteOffsets {
        /// The consumer group's name
        consumer_group: String,
        /// The topic's name
        topic: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a consumer group that has no members, with all its offsets
    #[command(after_help = "Examples:\n  trunkline consumer-groups delete billing")]
    Delete {
        /// The consumer group's name
        consumer_group: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The consequence of deleting offsets.
const RESTART: &str = "Its next members start where their setting auto.offset.reset says.";

/// A consumer group in a listing.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    consumer_group: String,
    state: &'static str,
    member_count: u32,
    #[serde(flatten)]
    pub(crate) lag: Lag,
}

/// The messages after one or several offsets. `None` means that a value could not be measured.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Lag {
    pub(crate) lag_messages: Option<u64>,
    pub(crate) lag_seconds: Option<f64>,
}

impl Lag {
    fn new(lag: &OffsetLag) -> Self {
        let lag_seconds = if lag.messages == Some(0) { Some(0.0) } else { output::seconds(lag.time) };
        Self { lag_messages: lag.messages, lag_seconds }
    }

    fn cells(self) -> [String; 2] {
        let messages = self.lag_messages.map_or_else(|| "?".to_owned(), |messages| messages.to_string());
        [messages, output::lag_time(self.lag_seconds)]
    }
}

#[derive(Debug, Serialize)]
struct DeletedOffsets<'a> {
    consumer_group: &'a str,
    topic: &'a str,
    deleted_offsets: u64,
}

#[derive(Debug, Serialize)]
struct Deleted<'a> {
    consumer_group: &'a str,
    deleted: bool,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, probes, connection } => {
            let client = context.client(&connection)?;
            let lines = list(&client, &topic, probes).await?;
            if lines.is_empty() && !topic.is_empty() {
                // A typo must not look like an empty table.
                client.topic(&topic).await?;
            }
            print(context, &lines)
        }
        Command::Describe { consumer_group, connection } => {
            detail::describe(consumer_group, &connection, context).await
        }
        Command::Reset(args) => reset::run(args, context).await,
        Command::DeleteOffsets { consumer_group, topic, confirm, connection } => {
            delete_offsets(&consumer_group, &topic, confirm, &connection, context).await
        }
        Command::Delete { consumer_group, confirm, connection } => {
            delete(&consumer_group, confirm, &connection, context).await
        }
    }
}

/// Returns the consumer groups that have an offset in `topic`, or all if it is empty.
pub(crate) async fn list(client: &Client, topic: &str, probes: ProbeTopics) -> Result<Vec<Line>, Status> {
    let mut request =
        ListConsumerGroupsRequest { topic: topic.to_owned(), with_lag: true, ..Default::default() };
    let line = |summary: ConsumerGroupSummary| Line {
        state: summary.state().label(),
        member_count: summary.members,
        lag: Lag::new(&summary.lag.unwrap_or_default()),
        consumer_group: summary.name,
    };
    let mut lines = Vec::new();
    loop {
        let page = client.list_consumer_groups(&request).await?;
        lines.extend(page.consumer_groups.into_iter().filter(|one| probes.shows(&one.name, topic)).map(line));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(lines);
        }
    }
}

/// Prints a listing.
pub(crate) fn print(context: &mut Context, lines: &[Line]) -> Result<(), Failure> {
    let mut table = Listing::new(&["consumer group", "state", "members", "lag", "lag time"], &[2, 3, 4]);
    for line in lines {
        context.out.add_row(&mut table, line, |line| {
            let name = escape(&line.consumer_group).into_owned();
            let [messages, time] = line.lag.cells();
            vec![name, line.state.to_owned(), line.member_count.to_string(), messages, time]
        })?;
    }
    Ok(context.out.print_listing(&table)?)
}

async fn delete_offsets(
    consumer_group: &str,
    topic: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (client, name) = (context.client(connection)?, escape(consumer_group));
    let partitions =
        Vec::from_iter(client.offsets(consumer_group, topic).await?.iter().map(|one| one.partition));
    if partitions.is_empty() {
        return Err(not_found(format!("consumer group {name} has no offsets in topic {topic}")).into());
    }
    let line = DeletedOffsets { consumer_group, topic, deleted_offsets: partitions.len() as u64 };
    let offsets = count(line.deleted_offsets, "offset");
    let consequences =
        format!("This permanently deletes {offsets} of consumer group {name} in {topic}.\n{RESTART}");
    confirm.ask(context, &consequences)?;
    client.delete_offsets(consumer_group, topic, &partitions).await?;
    Ok(context.out.print(&line, |line, out| {
        let (offsets, name) = (count(line.deleted_offsets, "offset"), escape(line.consumer_group));
        writeln!(out, "deleted {offsets} of consumer group {name} in {}", line.topic)
    })?)
}

async fn delete(
    consumer_group: &str,
    confirm: Confirm,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (client, name) = (context.client(connection)?, escape(consumer_group));
    if confirm.is_needed() {
        client.consumer_group(consumer_group).await?;
        let loss = format!("This permanently deletes consumer group {name} and its offsets in all topics.");
        confirm.ask(context, &format!("{loss}\n{RESTART}"))?;
    }
    client.delete_consumer_group(consumer_group).await?;
    Ok(context.out.print(&Deleted { consumer_group, deleted: true }, |line, out| {
        writeln!(out, "consumer group {} is deleted", escape(line.consumer_group))
    })?)
}
