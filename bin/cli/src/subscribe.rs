//! `trunkline subscribe`: creates a subscription.

use serde::Serialize;
use trunkline_client::api::Subscription;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output;
use crate::subscription_options::CreateFlags;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline subscribe orders billing                   # only new messages
  trunkline subscribe orders audit --from earliest
  trunkline subscribe orders replay --from 1000
  trunkline subscribe orders today --from 2027-01-15
  trunkline subscribe orders recent --from 6h          # from six hours ago
  trunkline subscribe orders preview --delete-after-idle 1d
  trunkline subscribe orders billing --ack-mode explicit --retry 1s..5m
  trunkline subscribe orders billing --dead-letter orders-dead --attempts 10
  trunkline subscribe orders mail --webhook https://example.com/orders
  trunkline subscribe orders europe --filter 'attributes.region = \"eu\"'";

/// The arguments of `trunkline subscribe`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The topic's name
    topic: String,
    /// The consumer's name. One that starts with @ is global, and also names a Google Cloud Pub/Sub subscription
    consumer: String,
    #[command(flatten)]
    options: Box<CreateFlags>,
    #[command(flatten)]
    connection: Connection,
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
    let options = args.options.into_options(context.process.wall_clock_ms());
    let subscription = client.subscribe(&args.topic, &args.consumer, options).await?;
    if args.connection.json {
        output::json(context, &Line::new(&subscription))?;
    } else {
        let next = subscription.position + 1;
        writeln!(context.stdout, "{} is subscribed to {} from message {next}", args.consumer, args.topic)?;
        let has_webhook = subscription.options.is_some_and(|options| options.webhook.is_some());
        let command = if has_webhook { "subscriptions describe" } else { "pop" };
        writeln!(context.stdout, "next: trunkline {command} {} {}", args.topic, args.consumer)?;
    }
    Ok(())
}
