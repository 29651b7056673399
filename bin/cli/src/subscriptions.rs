//! `trunkline subscriptions`: lists, describes, updates and deletes subscriptions.

mod detail;

use serde_json::json;
use trunkline_client::api::{Subscription, SubscriptionOptions, UpdateSubscriptionRequest};
use trunkline_json::to_json;

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::listing::{self, ProbeTopics};
use crate::losses;
use crate::printer::Listing;
use crate::subscription_options::UpdateFlags;
pub(crate) use detail::Detail;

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

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, consumer, owners, probes, connection } => {
            let client = context.client(&connection)?;
            let subscriptions = listing::all_subscriptions(&client, &topic, &consumer).await?;
            let mut table = match owners {
                true => Listing::new(&["topic", "consumer", "destinations and owners"], &[]),
                false => Listing::new(&["topic", "consumer", "position"], &[2]),
            };
            for one in subscriptions.iter().filter(|one| probes.shows(&one.topic, &topic)) {
                let last = if owners { destinations_and_owners(one) } else { one.position.to_string() };
                if !last.is_empty() {
                    let cells = vec![one.topic.clone(), one.consumer.clone(), last];
                    context.out.add_row(&mut table, || json!({"subscription": to_json(one)}), cells)?;
                }
            }
            Ok(context.out.print_listing(&table)?)
        }
        Command::Describe { topic, consumer, connection } => {
            let client = context.client(&connection)?;
            let response = client.subscription(&topic, &consumer).await?;
            let status = response.status.unwrap_or_default();
            context.warn_if_cut_off(status.cut_off);
            let detail = Detail { subscription: response.subscription.unwrap_or_default(), status };
            Ok(context.out.print_with(|| [detail.to_json()], |out| detail.write_text(out))?)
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
            let line = json!({"topic": topic, "consumer": consumer, "deleted": true});
            Ok(context.out.print_line(line, &format!("{consumer} is no longer subscribed to {topic}"))?)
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
    let mut text =
        format!("{} of {}: {}", updated.consumer, updated.topic, detail::summarize_options(&updated));
    if paths.iter().any(|path| path == "filter") {
        // A failed lookup must not fail a change that has succeeded.
        let count = client.partition_count(&updated.topic).await.unwrap_or_default();
        let place = if count.get() > 1 { " of partition 0" } else { "" };
        text += &format!("\nthe filter applies from message {}{place}", updated.filter_from.max(1));
    }
    Ok(context.out.print_line(json!({"subscription": to_json(&updated)}), &text)?)
}

/// Returns an empty text if the subscription has neither a webhook nor a dead-letter policy.
fn destinations_and_owners(subscription: &Subscription) -> String {
    let SubscriptionOptions { webhook, dead_letter, .. } = subscription.options.clone().unwrap_or_default();
    let mut parts = Vec::from_iter(webhook.map(|webhook| format!("webhook {}", webhook.url)));
    parts.extend(dead_letter.map(|policy| format!("dead letters to {}", policy.topic)));
    parts.extend(subscription.owners().iter().map(|(label, name)| format!("{label} {name}")));
    parts.join(", ")
}
