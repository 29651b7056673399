//! `trunkline subscriptions`: lists, describes, updates and deletes subscriptions.

mod detail;
mod line;

use serde::Serialize;
use trunkline_client::api::UpdateSubscriptionRequest;

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::printer::Listing;
use crate::probe_topics::ProbeTopics;
use crate::subscription_options::UpdateFlags;
use crate::{listing, losses};
pub(crate) use detail::Detail;
pub(crate) use line::Line;

const UPDATE_EXAMPLES: &str = "Examples:
  trunkline subscriptions update orders billing --ack-deadline 2m
  trunkline subscriptions update orders billing --filter-from 1042 \\
    --filter 'attributes:region'";

/// The subcommands of `trunkline subscriptions`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List subscriptions, sorted by topic and consumer, with their positions in partition 0
    #[command(
        after_help = "Examples:\n  trunkline subscriptions list\n  trunkline subscriptions list --topic orders --json"
    )]
    List {
        /// Show only this topic
        #[arg(long, default_value = "", hide_default_value = true)]
        topic: String,
        /// Show only this consumer
        #[arg(long, default_value = "", hide_default_value = true)]
        consumer: String,
        /// Show only the subscriptions with a webhook or a dead-letter policy, with their destinations and owners
        #[arg(long)]
        owners: bool,
        #[command(flatten)]
        probes: ProbeTopics,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show a subscription's lag, clients and options, and the cause if it is stalled
    #[command(after_help = "Examples:\n  trunkline subscriptions describe orders billing")]
    Describe {
        /// The topic's name
        topic: String,
        /// The consumer's name
        consumer: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change a subscription's options. Options that are not given keep their values. Changing the ack mode or the
    /// filter redelivers the unacknowledged messages. After any other change, clients keep the messages that they
    /// have received
    #[command(after_help = UPDATE_EXAMPLES)]
    Update {
        /// The topic's name
        topic: String,
        /// The consumer's name
        consumer: String,
        #[command(flatten)]
        changes: Box<UpdateFlags>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a subscription and its position. A subscription created later with the same name has its own
    /// position and options
    #[command(after_help = "Examples:\n  trunkline subscriptions delete orders billing")]
    Delete {
        /// The topic's name
        topic: String,
        /// The consumer's name
        consumer: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Debug, Serialize)]
struct Updated {
    #[serde(flatten)]
    subscription: Line,
    /// The names of the options that the command has set.
    updated: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Deleted<'a> {
    topic: &'a str,
    consumer: &'a str,
    deleted: bool,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, consumer, owners, probes, connection } => {
            let client = context.client(&connection)?;
            let subscriptions = listing::all_subscriptions(&client, &topic, &consumer).await?;
            let mut table = match owners {
                true => Listing::new(&["topic", "consumer", "destinations and owners"], &[]),
                false => Listing::new(&["topic", "consumer", "position"], &[2]),
            };
            for line in
                subscriptions.into_iter().map(Line::new).filter(|line| probes.shows(&line.topic, &topic))
            {
                if !owners {
                    context.out.add_row(&mut table, &line, |line| {
                        vec![line.topic.clone(), line.consumer.clone(), line.position.to_string()]
                    })?;
                } else if !line.destinations_and_owners().is_empty() {
                    context.out.add_row(&mut table, &line, |line| {
                        vec![line.topic.clone(), line.consumer.clone(), line.destinations_and_owners()]
                    })?;
                }
            }
            Ok(context.out.print_listing(&table)?)
        }
        Command::Describe { topic, consumer, connection } => {
            let client = context.client(&connection)?;
            let response = client.subscription(&topic, &consumer).await?;
            let status = response.status.unwrap_or_default();
            context.warn_if_cut_off(status.cut_off);
            let detail = Detail::with_clients(response.subscription.unwrap_or_default(), status);
            Ok(context.out.print(&detail, Detail::write_text)?)
        }
        Command::Update { topic, consumer, changes, connection } => {
            update(topic, consumer, *changes, &connection, context).await
        }
        Command::Delete { topic, consumer, confirm, connection } => {
            let client = context.client(&connection)?;
            if confirm.is_needed() {
                confirm.ask(context, &losses::of_subscription(&client, &topic, &consumer).await?)?;
            }
            if !client.delete_subscription(&topic, &consumer).await? {
                return Err(losses::no_such_subscription(&topic, &consumer));
            }
            let line = Deleted { topic: &topic, consumer: &consumer, deleted: true };
            context.out.print(&line, |line, out| {
                writeln!(out, "{} is no longer subscribed to {}", line.consumer, line.topic)
            })?;
            Ok(())
        }
    }
}

async fn update(
    topic: String,
    consumer: String,
    changes: UpdateFlags,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let filter_from = changes.filter_from(context.process.wall_clock_ms());
    let take_ownership = changes.take_ownership;
    let (options, paths) = changes.into_update();
    if paths.is_empty() && !take_ownership {
        let problem =
            "give at least one option to change; `trunkline subscriptions update --help` lists them";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let update_mask = Some(prost_types::FieldMask { paths: paths.clone() });
    let request = UpdateSubscriptionRequest {
        topic,
        consumer,
        options: Some(options),
        update_mask,
        filter_from,
        take_ownership,
    };
    let client = context.client(connection)?;
    let updated = client.update_subscription(&request).await?;
    let line = Updated { subscription: Line::with_partitions(&client, updated).await, updated: paths };
    context.out.print(&line, |Updated { subscription, updated }, out| {
        writeln!(out, "{} of {}: {}", subscription.consumer, subscription.topic, subscription.options)?;
        if updated.iter().any(|path| path == "filter") {
            let place = if subscription.partition_count.is_some() { " of partition 0" } else { "" };
            writeln!(
                out,
                "the filter applies from message {}{place}",
                subscription.filter_from.unwrap_or(1)
            )?;
        }
        Ok(())
    })?;
    Ok(())
}
