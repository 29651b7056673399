//! `trunkline subscribe`: creates a subscription.

use std::time::Duration;

use serde::Serialize;
use trunkline_client::api::{
    AckMode, DeadLetterPolicy, KeyDelivery, RetryPolicy, Subscription, SubscriptionOptions,
};
use trunkline_delivery::filter::{Filter, FilterError};

use crate::args::{Connection, StartAt, duration, pair};
use crate::context::Context;
use crate::failure::Failure;
use crate::output;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline subscribe orders billing                   # only new messages
  trunkline subscribe orders audit --from earliest
  trunkline subscribe orders replay --from 1000
  trunkline subscribe orders today --from 2027-01-15
  trunkline subscribe orders recent --from 6h          # from six hours ago
  trunkline subscribe orders preview --delete-after-idle 1d
  trunkline subscribe orders billing --ack-mode explicit --retry 1s..5m
  trunkline subscribe orders billing --dead-letter orders-dead --attempts 10
  trunkline subscribe orders europe --filter 'attributes.region = \"eu\"'";

/// The arguments of `trunkline subscribe`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name. One that starts with @ is global, and also names a Google Cloud Pub/Sub subscription
    consumer: String,
    /// The start position: earliest, latest, a message ID, a timestamp, or an age such as 2h
    #[arg(long, value_name = "ID|TIME", default_value = "latest")]
    from: StartAt,
    /// Redeliver a message that is not acknowledged within this time [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    ack_deadline: Option<Duration>,
    /// How messages are acknowledged
    #[arg(long, value_enum, value_name = "MODE", default_value = "on-next-pop")]
    ack_mode: AckModeArg,
    /// Delay before redelivering a nacked or timed-out message; doubles from MIN to MAX [default: no delay]
    #[arg(long, value_name = "MIN..MAX", value_parser = retry)]
    retry: Option<RetryPolicy>,
    /// Move messages that fail repeatedly to this topic
    #[arg(long, value_name = "TOPIC")]
    dead_letter: Option<String>,
    /// Number of delivery attempts before a message is dead-lettered
    #[arg(long, value_name = "N", requires = "dead_letter", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    attempts: u32,
    /// The longest time for which a client can keep a message by extending its ack deadline [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    processing_time_max: Option<prost_types::Duration>,
    /// Delete the subscription when no client has used it for this long [default: never]
    #[arg(long, value_name = "TIME", value_parser = api_duration)]
    delete_after_idle: Option<prost_types::Duration>,
    /// Also dead-letter the messages whose TTL has passed, instead of skipping them
    #[arg(long, requires = "dead_letter")]
    dead_letter_ttl_expired: bool,
    /// Deliver only the messages whose attributes match this filter, and skip the others. It cannot be changed later
    #[arg(long, value_name = "FILTER", value_parser = filter, allow_hyphen_values = true)]
    filter: Option<String>,
    /// How messages with the same key are delivered. It cannot be changed later
    #[arg(long, value_enum, value_name = "MODE", default_value = "in-order")]
    key_delivery: KeyDeliveryArg,
    /// Add a label; can be repeated
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AckModeArg {
    /// A client acknowledges one pop's messages with its next pop, which redelivers any that it leaves out
    OnNextPop,
    /// A client acknowledges each message by its token, and can pop more messages in the meantime
    Explicit,
    /// Messages are acknowledged before delivery (at most once)
    Immediate,
}

impl From<AckModeArg> for AckMode {
    fn from(mode: AckModeArg) -> Self {
        match mode {
            AckModeArg::OnNextPop => Self::OnNextPop,
            AckModeArg::Explicit => Self::Explicit,
            AckModeArg::Immediate => Self::Immediate,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum KeyDeliveryArg {
    /// In order, to one client at a time
    InOrder,
    /// In order, and each only after the previous one is acknowledged
    OneAtATime,
    /// Like messages without a key
    Unordered,
}

impl From<KeyDeliveryArg> for KeyDelivery {
    fn from(mode: KeyDeliveryArg) -> Self {
        match mode {
            KeyDeliveryArg::InOrder => Self::InOrder,
            KeyDeliveryArg::OneAtATime => Self::OneAtATime,
            KeyDeliveryArg::Unordered => Self::Unordered,
        }
    }
}

/// Parses a retry policy such as `1s..5m`. A single duration is both the minimum and the maximum.
pub(crate) fn retry(text: &str) -> Result<RetryPolicy, String> {
    let (min, max) = text.split_once("..").unwrap_or((text, text));
    Ok(RetryPolicy { min: Some(api_duration(min)?), max: Some(api_duration(max)?) })
}

/// Parses a duration for a field of a request.
pub(crate) fn api_duration(text: &str) -> Result<prost_types::Duration, String> {
    prost_types::Duration::try_from(duration(text)?).map_err(|error| error.to_string())
}

/// Checks the syntax of a filter. The error points to the column.
fn filter(text: &str) -> Result<String, String> {
    match text.parse::<Filter>() {
        Ok(_) => Ok(text.to_owned()),
        Err(error @ FilterError::Syntax { column, .. }) => {
            let line = text.replace(char::is_control, " ");
            Err(format!("the filter {error}\n\n  {line}\n  {:>column$}", "^"))
        }
        Err(error) => Err(format!("the filter {error}")),
    }
}

/// The JSON form of a subscription.
#[derive(Debug, Serialize)]
pub(crate) struct Line<'a> {
    pub(crate) topic: &'a str,
    pub(crate) consumer: &'a str,
    pub(crate) position: u64,
}

impl<'a> Line<'a> {
    pub(crate) fn new(subscription: &'a Subscription) -> Self {
        Self { topic: &subscription.topic, consumer: &subscription.consumer, position: subscription.position }
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let ack_deadline = args.ack_deadline.map(prost_types::Duration::try_from).transpose();
    let ack_deadline = ack_deadline.map_err(|error| Failure::Usage(error.to_string()))?;
    let dead_letter = args.dead_letter.map(|topic| DeadLetterPolicy {
        topic,
        attempts: args.attempts,
        ttl_expired: args.dead_letter_ttl_expired,
    });
    let now_ms = context.process.wall_clock_ms();
    let options = SubscriptionOptions {
        start: Some(args.from.start(now_ms)),
        ack_deadline,
        ack_mode: AckMode::from(args.ack_mode).into(),
        retry: args.retry,
        dead_letter,
        processing_time_max: args.processing_time_max,
        delete_after_idle: args.delete_after_idle,
        filter: args.filter.unwrap_or_default(),
        key_delivery: KeyDelivery::from(args.key_delivery).into(),
        labels: args.labels.into_iter().collect(),
    };
    let subscription = client.subscribe(&args.topic, &args.consumer, options).await?;
    if args.connection.json {
        output::json(context, &Line::new(&subscription))?;
    } else {
        let next = subscription.position + 1;
        writeln!(context.stdout, "{} is subscribed to {} from message {next}", args.consumer, args.topic)?;
        writeln!(context.stdout, "next: trunkline pop {} {}", args.topic, args.consumer)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_error_points_to_its_column() {
        let expected = "the filter has a syntax error at column 16: expected a string in double quotes\n\n  \
                        attributes.a = eu\n                 ^";
        assert_eq!(filter("attributes.a =\teu"), Err(expected.to_owned()));
    }
}
