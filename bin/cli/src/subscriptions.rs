//! `trunkline subscriptions`: lists, describes, updates and deletes subscriptions.

mod detail;

use std::time::Duration;

use serde::Serialize;
use trunkline_client::Client;
use trunkline_client::api::{
    AckMode, DeadLetterPolicy, ListSubscriptionsRequest, RetryPolicy, Subscription, SubscriptionOptions,
    UpdateSubscriptionRequest,
};
use trunkline_types::limits::PROCESSING_TIME_DEFAULT;
use trunkline_wire::convert::duration::to_std;

use crate::args::{Connection, duration};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::probe_topics::ProbeTopics;
use crate::subscribe::{self, AckModeArg, api_duration, retry};
use crate::{losses, output};
pub(crate) use detail::Detail;

/// The subcommands of `trunkline subscriptions`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List subscriptions, sorted by topic and consumer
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
    /// Change a subscription's options. Options that are not given keep their values. Changing the ack mode
    /// redelivers all unacknowledged messages. After any other change, clients can still acknowledge the
    /// messages that they have received
    #[command(after_help = "Examples:\n  trunkline subscriptions update orders billing --ack-deadline 2m")]
    Update {
        /// The topic's name
        topic: String,
        /// The consumer's name
        consumer: String,
        #[command(flatten)]
        changes: Changes,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete a subscription and its position. A subscription created later with the same name is independent
    /// of the deleted one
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

/// The subscription options that `trunkline subscriptions update` changes. An option whose flag is omitted keeps
/// its value.
#[derive(Clone, Debug, clap::Args)]
pub struct Changes {
    /// Redeliver a message that is not acknowledged within this time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ack_deadline: Option<Duration>,
    /// How messages are acknowledged
    #[arg(long, value_enum, value_name = "MODE")]
    ack_mode: Option<AckModeArg>,
    /// Delay before redelivering a nacked or timed-out message; doubles from MIN to MAX
    #[arg(long, value_name = "MIN..MAX", value_parser = retry)]
    retry: Option<RetryPolicy>,
    /// Move messages that fail repeatedly to this topic
    #[arg(long, value_name = "TOPIC", requires = "attempts")]
    dead_letter: Option<String>,
    /// Number of delivery attempts before a message is dead-lettered
    #[arg(long, value_name = "N", requires = "dead_letter", value_parser = clap::value_parser!(u32).range(1..))]
    attempts: Option<u32>,
    /// Also dead-letter the messages whose TTL has passed. --dead-letter without this flag turns that off
    #[arg(long, requires = "dead_letter")]
    dead_letter_ttl_expired: bool,
    /// The longest time for which a client can keep a message by extending its ack deadline
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    processing_time_max: Option<prost_types::Duration>,
    /// Delete the subscription when no client has used it for this long
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    delete_after_idle: Option<prost_types::Duration>,
    /// Keep the subscription however long it is idle
    #[arg(long, conflicts_with = "delete_after_idle")]
    keep_when_idle: bool,
    /// Set a label, replacing all existing labels; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = crate::args::pair)]
    labels: Vec<(String, String)>,
}

impl Changes {
    /// Returns the names of the options to change, for the request's update mask.
    fn paths(&self) -> Vec<String> {
        let options = [
            ("ack_deadline", self.ack_deadline.is_some()),
            ("ack_mode", self.ack_mode.is_some()),
            ("retry", self.retry.is_some()),
            ("dead_letter", self.dead_letter.is_some()),
            ("processing_time_max", self.processing_time_max.is_some()),
            ("delete_after_idle", self.delete_after_idle.is_some() || self.keep_when_idle),
            ("labels", !self.labels.is_empty()),
        ];
        options.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned()).collect()
    }

    fn options(self) -> Result<SubscriptionOptions, Failure> {
        let ack_deadline = self.ack_deadline.map(prost_types::Duration::try_from).transpose();
        let ack_mode = self.ack_mode.map_or(AckMode::Unspecified, AckMode::from);
        Ok(SubscriptionOptions {
            ack_deadline: ack_deadline.map_err(|error| Failure::Usage(error.to_string()))?,
            ack_mode: ack_mode.into(),
            retry: self.retry,
            dead_letter: self.dead_letter.zip(self.attempts).map(|(topic, attempts)| DeadLetterPolicy {
                topic,
                attempts,
                ttl_expired: self.dead_letter_ttl_expired,
            }),
            processing_time_max: self.processing_time_max,
            delete_after_idle: self.delete_after_idle,
            labels: self.labels.into_iter().collect(),
            ..SubscriptionOptions::default()
        })
    }
}

#[derive(Debug, Serialize)]
struct Deleted<'a> {
    topic: &'a str,
    consumer: &'a str,
    deleted: bool,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, consumer, probes, connection } => {
            let client = context.client(&connection)?;
            let subscriptions = list_all(&client, &topic, &consumer).await?;
            let mut table = output::table(&["topic", "consumer", "position"], &[2]);
            for subscription in subscriptions.iter().filter(|listed| probes.shows(&listed.topic, &topic)) {
                if connection.json {
                    output::json(context, &subscribe::Line::new(subscription))?;
                } else {
                    let Subscription { topic, consumer, position, .. } = subscription;
                    table.add_row([topic.clone(), consumer.clone(), position.to_string()]);
                }
            }
            if !connection.json {
                output::print(context, &table)?;
            }
            Ok(())
        }
        Command::Describe { topic, consumer, connection } => {
            let client = context.client(&connection)?;
            let response = client.subscription(&topic, &consumer).await?;
            let (subscription, status) = (response.subscription.unwrap_or_default(), response.status);
            let options = subscription.options.clone().unwrap_or_default();
            let detail = Detail::with_clients(subscription, status.unwrap_or_default());
            if connection.json {
                output::json(context, &detail)?;
            } else {
                detail.print(context, format_options(&options))?;
            }
            Ok(())
        }
        Command::Update { topic, consumer, changes, connection } => {
            update(topic, consumer, changes, &connection, context).await
        }
        Command::Delete { topic, consumer, confirm, connection } => {
            let client = context.client(&connection)?;
            if confirm.is_needed() {
                confirm.ask(context, &losses::of_subscription(&client, &topic, &consumer).await?)?;
            }
            if !client.delete_subscription(&topic, &consumer).await? {
                return Err(losses::no_such_subscription(&topic, &consumer));
            }
            if connection.json {
                output::json(context, &Deleted { topic: &topic, consumer: &consumer, deleted: true })?;
            } else {
                writeln!(context.stdout, "{consumer} is no longer subscribed to {topic}")?;
            }
            Ok(())
        }
    }
}

async fn update(
    topic: String,
    consumer: String,
    changes: Changes,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let (paths, options) = (changes.paths(), changes.options()?);
    if paths.is_empty() {
        let problem = "give at least one option to change: --ack-deadline, --ack-mode, --retry, --dead-letter, \
                       --processing-time-max, --delete-after-idle or --keep-when-idle";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let update_mask = Some(prost_types::FieldMask { paths });
    let request = UpdateSubscriptionRequest { topic, consumer, options: Some(options), update_mask };
    let updated = context.client(connection)?.update_subscription(&request).await?;
    if connection.json {
        output::json(context, &subscribe::Line::new(&updated))?;
    } else {
        let options = updated.options.unwrap_or_default();
        writeln!(context.stdout, "{} of {}: {}", updated.consumer, updated.topic, format_options(&options))?;
    }
    Ok(())
}

fn format_options(options: &SubscriptionOptions) -> String {
    let time = |value: Option<prost_types::Duration>| {
        let value = value.and_then(to_std);
        humantime::format_duration(value.unwrap_or_default()).to_string()
    };
    let mode = match options.ack_mode() {
        AckMode::Unspecified | AckMode::OnNextPop => "on next pop",
        AckMode::Explicit => "explicit",
        AckMode::Immediate => "immediate",
    };
    let mut text = format!("ack deadline {}, ack mode {mode}", time(options.ack_deadline));
    if let Some(retry) = options.retry {
        text += &format!(", retry {}..{}", time(retry.min), time(retry.max));
    }
    if let Some(DeadLetterPolicy { topic, attempts, ttl_expired }) = &options.dead_letter {
        text += &format!(", dead letters to {topic} after {attempts} attempts");
        text += if *ttl_expired { " or the TTL" } else { "" };
    }
    if options.processing_time_max.and_then(to_std).is_some_and(|max| max != PROCESSING_TIME_DEFAULT) {
        text += &format!(", processing time at most {}", time(options.processing_time_max));
    }
    if options.delete_after_idle.is_some() {
        text += &format!(", deleted after {} without use", time(options.delete_after_idle));
    }
    if let Some(label) = options.key_delivery().label() {
        text += &format!(", keys {label}");
    }
    for (name, value) in &options.labels {
        text += &format!(", label {name}={value}");
    }
    text
}

/// Returns the matching subscriptions from all pages.
pub(crate) async fn list_all(
    client: &Client,
    topic: &str,
    consumer: &str,
) -> Result<Vec<Subscription>, Failure> {
    let (topic, consumer) = (topic.to_owned(), consumer.to_owned());
    let mut request = ListSubscriptionsRequest { topic, consumer, ..ListSubscriptionsRequest::default() };
    let mut subscriptions = Vec::new();
    loop {
        let page = client.list_subscriptions(&request).await?;
        subscriptions.extend(page.subscriptions);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(subscriptions);
        }
    }
}
