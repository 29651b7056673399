//! `trunkline subscribe`: creates a subscription.

use serde_json::json;
use trunkline_api::cause::Cause;
use trunkline_client::api::{Subscription, SubscriptionOptions};
use trunkline_json::to_json;

use crate::args::{Connection, TimeArgs};
use crate::context::Context;
use crate::failure::Failure;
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
  trunkline subscribe orders europe --filter 'attributes.region = \"eu\"'

The command never changes an existing subscription. It fails only if a flag that you give has another value there, so a
script can repeat it after `trunkline subscriptions update` has changed other options. An age in --from is not compared.";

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
    time: TimeArgs,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = args.time.apply(context.client(&args.connection)?);
    let starts_at_age = args.options.starts_at_age();
    let options = args.options.into_options(context.process.wall_clock_ms());
    let subscription = match client.subscribe(&args.topic, &args.consumer, options.clone()).await {
        Err(error) if starts_at_age && Cause::of(&error) == Cause::OptionsDiffer => {
            client
                .subscribe(&args.topic, &args.consumer, SubscriptionOptions { start: None, ..options })
                .await?
        }
        result => result?,
    };
    let Subscription { topic, consumer, position, options, .. } = &subscription;
    // A failed lookup must not fail a change that has succeeded.
    let place = match client.partition_count(topic).await.unwrap_or_default().get() {
        1 => format!("{topic} from message {}", position + 1),
        count => format!("all {count} partitions of {topic}"),
    };
    let has_webhook = options.as_ref().is_some_and(|options| options.webhook.is_some());
    let command = if has_webhook { "subscriptions describe" } else { "pop" };
    let text = format!("{consumer} is subscribed to {place}\nnext: trunkline {command} {topic} {consumer}");
    Ok(context.out.print_line(json!({"subscription": to_json(&subscription)}), &text)?)
}
