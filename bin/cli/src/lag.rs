//! `trunkline lag`: shows how far each subscription is behind.

use trunkline_client::Client;
use trunkline_client::api::{ListSubscriptionsRequest, Subscription};
use trunkline_wire::status::from_message;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::{Failure, describe};
use crate::output;
use crate::subscriptions::Detail;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline lag
  trunkline lag orders
  trunkline lag orders billing --dc sea --json";

/// The arguments of `trunkline lag`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Show only this topic
    #[arg(default_value = "", hide_default_value = true)]
    topic: String,
    /// Show only this consumer
    #[arg(default_value = "", hide_default_value = true)]
    consumer: String,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let headings = ["topic", "consumer", "position", "outstanding", "lag", "lag time", "dispatched in"];
    let mut table = output::table(&headings, &[2, 3, 4, 5]);
    let mut request = ListSubscriptionsRequest {
        topic: args.topic.clone(),
        consumer: args.consumer.clone(),
        with_status: true,
        ..ListSubscriptionsRequest::default()
    };
    let (mut found, mut failed) = (false, false);
    loop {
        let page = client.list_subscriptions(&request).await?;
        for (subscription, status) in page.subscriptions.into_iter().zip(page.statuses) {
            found = true;
            if let Some(error) = &status.error {
                failed = true;
                let why = describe(&from_message(error));
                let Subscription { topic, consumer, .. } = subscription;
                context.note(&format!("trunkline: {consumer} of {topic}: {why}"));
                continue;
            }
            let detail = Detail::new(subscription, status);
            if args.connection.json {
                output::json(context, &detail)?;
                continue;
            }
            let (lag, dispatcher_datacenter) =
                (detail.lag(), detail.dispatching_datacenter.unwrap_or_else(|| "-".to_owned()));
            let numbers = [detail.position, detail.outstanding, detail.lag_messages].map(|n| n.to_string());
            let [position, outstanding, messages] = numbers;
            table.add_row([
                detail.topic,
                detail.consumer,
                position,
                outstanding,
                messages,
                lag,
                dispatcher_datacenter,
            ]);
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    if !found {
        ensure_exists(&client, &args).await?;
    }
    if !args.connection.json {
        output::print(context, &table)?;
    }
    if failed { Err(Failure::AlreadyReported) } else { Ok(()) }
}

/// Fails if the given topic or consumer does not exist, so that a typo does not look like an empty table.
async fn ensure_exists(client: &Client, args: &Args) -> Result<(), Failure> {
    match (args.topic.as_str(), args.consumer.as_str()) {
        ("", "") => {}
        ("", consumer) => {
            return Err(Failure::Failed(format!("consumer {consumer} has no subscription (NOT_FOUND)")));
        }
        (topic, "") => drop(client.topic(topic).await?),
        (topic, consumer) => drop(client.subscription(topic, consumer).await?),
    }
    Ok(())
}
