//! `trunkline subscriptions`: lists, describes, updates and deletes subscriptions.

use std::io::{self, Write};

use serde_json::{Value, json};
use trunkline_client::api::{
    ConnectedClient, MessageAttempts, Subscription, SubscriptionOptions, SubscriptionStatus,
    UpdateSubscriptionRequest,
};
use trunkline_json::to_json;

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::listing::{self, ProbeTopics};
use crate::losses;
use crate::output::{self, cell, lag_time, or_dash, time_span};
use crate::printer::Listing;
use crate::subscription_options::UpdateFlags;
use crate::transactions::note_oldest;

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
            let (subscriptions, is_cut_off) =
                listing::subscriptions_and_cut_off(&client, &topic, &consumer).await?;
            context.warn_if_cut_off(is_cut_off);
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
            note_oldest(context, &client, &topic).await;
            let detail = Detail { subscription: response.subscription.unwrap_or_default(), status };
            Ok(context.out.print_with(|| [detail.to_json()], |out| detail.write_text(out))?)
        }
        Command::Update { topic, consumer, changes, connection } => {
            update(topic, consumer, *changes, &connection, context).await
        }
        Command::Delete { topic, consumer, confirm, connection } => {
            let client = context.client(&connection)?;
            let subject = || losses::subscription_identity(&client, &topic, &consumer);
            confirm.ask_about(context, subject, losses::of_subscription(&client, &topic, &consumer)).await?;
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
        ..UpdateSubscriptionRequest::default()
    };
    let client = context.client(connection)?;
    let updated = client.update_subscription(&request).await?;
    let mut text = format!("{} of {}: {}", updated.consumer, updated.topic, summarize_options(&updated));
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
    parts.extend(dead_letter.map(|policy| match policy.discard {
        true => "dead letters discarded".to_owned(),
        false => format!("dead letters to {}", policy.topic),
    }));
    parts.extend(subscription.owners().iter().map(|(label, name)| format!("{label} {name}")));
    parts.join(", ")
}

/// A subscription with its progress.
#[derive(Debug)]
pub(crate) struct Detail {
    pub(crate) subscription: Subscription,
    pub(crate) status: SubscriptionStatus,
}

impl Detail {
    pub(crate) fn to_json(&self) -> Value {
        json!({"subscription": to_json(&self.subscription), "status": to_json(&self.status)})
    }

    /// Formats the lag in messages, such as `120` or `120 (growing)`.
    pub(crate) fn backlog(&self) -> String {
        format!("{}{}", self.status.lag_messages, if self.status.lag_growing { " (growing)" } else { "" })
    }

    /// Formats the position, or the number of partitions if each has its own.
    pub(crate) fn position(&self) -> String {
        match self.status.partition_count {
            0 | 1 => self.subscription.position.to_string(),
            count => format!("in {count} partitions"),
        }
    }

    /// Writes one line for each field, and then tables of the partitions and the clients.
    fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { subscription, status } = self;
        let (options, stall) = (subscription.options.clone().unwrap_or_default(), status.stall.as_ref());
        let recent = |count: u64| {
            or_dash(whole(status.dispatcher_age).map(|age| format!("{count} in the last {age}")))
        };
        let mut rows = vec![
            ("topic", subscription.topic.clone()),
            ("consumer", subscription.consumer.clone()),
            ("stall", stall.map_or("none", |stall| stall.reason().label()).to_owned()),
            ("cause", stall.map(|stall| stall.cause.clone()).unwrap_or_default()),
            ("next step", stall.map(|stall| stall.advice.clone()).unwrap_or_default()),
            ("dead letters blocked", status.dead_letters_blocked.clone()),
            ("last error", status.oldest_attempts.clone().unwrap_or_default().error),
            ("position", self.position()),
            ("outstanding", status.outstanding.to_string()),
            ("lag in messages", self.backlog()),
            ("lag in time", lag_time(status.lag_time)),
            ("oldest unacknowledged", or_dash((status.oldest_unacknowledged > 0).then(|| oldest(status)))),
            ("redeliveries", recent(status.redeliveries)),
            ("dead letters", recent(status.dead_letters)),
            ("clients", status.client_count.to_string()),
            ("dispatched in", cell(&status.dispatching_datacenter)),
            ("seeks", subscription.generation.to_string()),
            ("options", summarize_options(subscription)),
        ];
        rows.extend(subscription.owners());
        if !options.filter.is_empty() {
            rows.extend([("filter", options.filter), ("skipped by the filter", recent(status.filtered))]);
        }
        if subscription.filter_from > 0 {
            let place = if status.partition_count > 1 { " of partition 0" } else { "" };
            rows.push(("filter changed", format!("from message {}{place}", subscription.filter_from)));
        }
        if status.ttl_expired > 0 {
            rows.push(("past their TTL", recent(status.ttl_expired)));
        }
        for (name, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
            writeln!(out, "{name:<24}{}", output::escape(value))?;
        }
        if status.partition_count > 1 {
            let mut table = output::table(&["partition", "position", "lag", "lag time"], &[0, 1, 2, 3]);
            for (number, one) in status.partitions.iter().enumerate() {
                let (position, lag) = (one.position.to_string(), one.lag_messages.to_string());
                table.add_row([number.to_string(), position, lag, lag_time(one.lag_time)]);
            }
            output::append_table(out, &table)?;
        }
        write_clients(out, &status.clients)
    }
}

/// Formats the options as one line. It omits the filter, which `describe` prints on its own line.
fn summarize_options(subscription: &Subscription) -> String {
    let options =
        SubscriptionOptions { filter: String::new(), ..subscription.options.clone().unwrap_or_default() };
    let mut text = options.summary(|time| humantime::format_duration(time).to_string());
    text.extend(options.webhook.iter().map(|webhook| format!(", webhook URL {}", webhook.url)));
    text.extend(options.labels.iter().map(|(name, value)| format!(", label {name}={value}")));
    output::escape(&text).into_owned()
}

fn oldest(status: &SubscriptionStatus) -> String {
    let id = output::message_id(status.oldest_partition, status.oldest_unacknowledged);
    let Some(MessageAttempts { attempts, nacks, client_id, held, .. }) = &status.oldest_attempts else {
        return id;
    };
    let client = match (client_id.as_str(), held) {
        ("", true) => ", held by a client without an ID".to_owned(),
        ("", false) => String::new(),
        (client_id, true) => format!(", held by {client_id}"),
        (client_id, false) => format!(", last delivered to {client_id}"),
    };
    let (attempts, nacks) =
        (output::count((*attempts).into(), "attempt"), output::count((*nacks).into(), "nack"));
    format!("{id} ({attempts}, {nacks}{client})")
}

fn write_clients(out: &mut dyn Write, clients: &[ConnectedClient]) -> io::Result<()> {
    let headings = [
        "client",
        "kind",
        "from",
        "dc",
        "shard",
        "state",
        "outstanding",
        "credit (messages/bytes)",
        "last activity",
        "last ack",
    ];
    let mut table = output::table(&headings, &[6, 7, 8, 9]);
    let ago = |time| or_dash(whole(time).map(|age| format!("{age} ago")));
    for client in clients {
        table.add_row([
            cell(&client.client_id),
            if client.credit.is_some() { "stream" } else { "polling" }.to_owned(),
            cell(format!("{} {}", client.principal, client.address).trim()),
            cell(&client.datacenter),
            or_dash(client.key_shard.map(|shard| format!("{}/{}", shard.index, shard.count))),
            client.state().label().to_owned(),
            client.outstanding.to_string(),
            or_dash(client.credit.map(|credit| format!("{}/{}", credit.messages, credit.bytes))),
            ago(client.since_last_activity),
            ago(client.since_last_ack),
        ]);
    }
    output::append_table(out, &table)
}

/// Formats a time without its fraction of a second.
fn whole(time: Option<prost_types::Duration>) -> Option<String> {
    time.map(|_| output::age(time_span(time).as_secs()))
}
