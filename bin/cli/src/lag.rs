//! `trunkline lag`: shows how far each subscription is behind, and why it is stalled. Consumer groups follow.

use std::cmp::Reverse;

use trunkline_api::status::{from_message, not_found};
use trunkline_client::api::{ListSubscriptionsRequest, StallReason, Subscription};
use trunkline_client::{Client, Code};

use crate::args::Connection;
use crate::consumer_groups;
use crate::context::Context;
use crate::failure::{ErrorLine, Failure};
use crate::listing::ProbeTopics;
use crate::output::{cell, lag_time, time_span};
use crate::printer::Listing;
use crate::subscriptions::Detail;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline lag
  trunkline lag --top 20
  trunkline lag orders
  trunkline lag orders billing --dc sea --json";

/// The arguments of `trunkline lag`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Show only this topic
    #[arg(default_value = "", hide_default_value = true)]
    topic: String,
    /// Show only this consumer, and no consumer groups
    #[arg(default_value = "", hide_default_value = true)]
    consumer: String,
    /// Show only the N subscriptions and the N consumer groups with the greatest lag, at most 100. This is much faster in a large cluster
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    top: Option<u8>,
    #[command(flatten)]
    probes: ProbeTopics,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let mut request = ListSubscriptionsRequest {
        topic: args.topic.clone(),
        consumer: args.consumer.clone(),
        with_status: true,
        // The full page leaves room for the rows of the probes.
        order_by_lag: args.top.is_some(),
        ..ListSubscriptionsRequest::default()
    };
    let (mut details, mut found, mut failed, mut is_cut_off) = (Vec::new(), false, false, false);
    loop {
        let page = client.list_subscriptions(&request).await?;
        is_cut_off |= page.cut_off;
        for (subscription, status) in page.subscriptions.into_iter().zip(page.statuses) {
            found = true;
            is_cut_off |= status.cut_off;
            if !args.probes.shows(&subscription.topic, &args.topic) {
                continue;
            }
            if let Some(error) = &status.error {
                failed = true;
                let Subscription { topic, consumer, .. } = subscription;
                context.out.report(&ErrorLine::of_subscription(&from_message(error), topic, consumer).into());
            } else {
                details.push(Detail { subscription, status });
            }
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    if !found {
        ensure_exists(&client, &args).await?;
    }
    details.sort_by_key(|Detail { status, .. }| Reverse((time_span(status.lag_time), status.lag_messages)));
    details.truncate(args.top.map_or(usize::MAX, usize::from));
    context.warn_if_cut_off(is_cut_off);
    print(context, &details)?;
    if args.consumer.is_empty() && is_cut_off {
        context.note("consumer groups are left out, because they cannot be listed there");
    } else if args.consumer.is_empty() {
        print_consumer_groups(&client, &args, context).await?;
    }
    if failed { Err(Failure::AlreadyReported) } else { Ok(()) }
}

/// Prints a second table, if there are consumer groups that the caller may list.
async fn print_consumer_groups(client: &Client, args: &Args, context: &mut Context) -> Result<(), Failure> {
    context.out.flush()?;
    let mut lines = match consumer_groups::list(client, &args.topic, args.probes).await {
        Ok(lines) => lines,
        // A deployment without Kafka's clients need not grant or route these calls.
        Err(error) if matches!(error.code(), Code::PermissionDenied | Code::Unimplemented) => Vec::new(),
        Err(error) => return Err(Failure::from(error).with_hint("The consumer groups could not be listed.")),
    };
    if lines.is_empty() {
        return Ok(());
    }
    lines.sort_by_key(|line| Reverse(line.lag.map(|lag| (time_span(lag.time), lag.messages))));
    lines.truncate(args.top.map_or(usize::MAX, usize::from));
    if !context.out.is_json() {
        context.out.summarize("")?;
    }
    consumer_groups::print(context, &lines)
}

fn print(context: &mut Context, details: &[Detail]) -> Result<(), Failure> {
    let headings = [
        "topic",
        "consumer",
        "position",
        "outstanding",
        "lag",
        "lag time",
        "clients",
        "dispatched in",
        "stall",
    ];
    let mut table = Listing::new(&headings, &[2, 3, 4, 5, 6]);
    for detail in details {
        context.out.add_row(&mut table, || detail.to_json(), cells(detail))?;
    }
    context.out.print_listing(&table)?;
    // "No consumer" needs no explanation.
    let needs_help = |detail: &&Detail| {
        !detail.status.dead_letters_blocked.is_empty()
            || detail.status.stall.as_ref().is_some_and(|stall| stall.reason() != StallReason::NoConsumer)
    };
    if let Some(Detail { subscription: Subscription { topic, consumer, .. }, .. }) =
        details.iter().find(needs_help)
    {
        context.out.flush()?;
        context.note(&format!(
            "\nFor the cause of a stall: trunkline subscriptions describe {topic} {consumer}"
        ));
    }
    Ok(())
}

fn cells(detail: &Detail) -> Vec<String> {
    let blocked = if detail.status.dead_letters_blocked.is_empty() { "-" } else { "dead letters blocked" };
    vec![
        detail.subscription.topic.clone(),
        detail.subscription.consumer.clone(),
        detail.position(),
        detail.status.outstanding.to_string(),
        detail.backlog(),
        lag_time(detail.status.lag_time),
        detail.status.client_count.to_string(),
        cell(&detail.status.dispatching_datacenter),
        detail.status.stall.as_ref().map_or(blocked, |stall| stall.reason().label()).to_owned(),
    ]
}

/// Fails if the given topic or consumer does not exist, so that a typo does not look like an empty table.
async fn ensure_exists(client: &Client, args: &Args) -> Result<(), Failure> {
    match (args.topic.as_str(), args.consumer.as_str()) {
        ("", "") => {}
        ("", consumer) => return Err(not_found(format!("consumer {consumer} has no subscription")).into()),
        (topic, "") => drop(client.topic(topic).await?),
        (topic, consumer) => drop(client.subscription(topic, consumer).await?),
    }
    Ok(())
}
