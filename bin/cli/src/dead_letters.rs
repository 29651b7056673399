//! `trunkline dead-letters`: lists the dead letters of a subscription, and returns them to it.

use serde_json::json;
use trunkline_client::Status;
use trunkline_client::api::{DeadLetter, ListDeadLettersRequest, RedriveDeadLettersRequest};
use trunkline_client::status::{reason, reason_of};
use trunkline_json::{to_json, with_fields};
use trunkline_types::limits::PAGE_SIZE_MAX;

use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::preview;
use crate::printer::Listing;
use crate::{messages, output};

const LIST_EXAMPLES: &str = "Examples:
  trunkline dead-letters list jobs workers
  trunkline dead-letters list jobs workers --hide-redriven --max 20
  trunkline dead-letters list jobs workers --json

The table shortens error texts, keys and payloads. The JSON output has them in full, and the attributes.";

const REDRIVE_EXAMPLES: &str = "Examples:
  trunkline dead-letters redrive jobs workers --all
  trunkline dead-letters redrive jobs workers 17 18

Only this subscription receives the messages again. Each dead letter is redriven once, so it is safe to repeat the command.
If a seek or a new subscription has skipped a redriven message, its dead letter can be redriven again.";

/// An error names at most this many IDs.
const NAMED_IDS_MAX: usize = 10;

/// The subcommands of `trunkline dead-letters`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List the dead letters of a subscription, oldest first
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Return dead letters to the subscription in which they failed
    #[command(after_help = REDRIVE_EXAMPLES)]
    Redrive(RedriveArgs),
}

/// The subscription whose dead letters a command acts on.
#[derive(Clone, Debug, clap::Args)]
struct Subscription {
    /// The name of the subscription's topic, not of its dead-letter topic
    topic: String,
    /// The consumer's name
    consumer: String,
    /// The topic that holds the dead letters, if the subscription no longer uses it as its dead-letter topic
    #[arg(long, value_name = "TOPIC", default_value = "", hide_default_value = true)]
    dead_letter_topic: String,
}

/// The arguments of `trunkline dead-letters list`.
#[derive(Clone, Debug, clap::Args)]
pub struct ListArgs {
    #[command(flatten)]
    subscription: Subscription,
    /// Leave out the dead letters that have been redriven
    #[arg(long)]
    hide_redriven: bool,
    /// Stop after this many dead letters, and print a token for the next page
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max: Option<u64>,
    /// Continue a listing that --max has stopped
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    page_token: String,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `trunkline dead-letters redrive`.
#[derive(Clone, Debug, clap::Args)]
pub struct RedriveArgs {
    #[command(flatten)]
    subscription: Subscription,
    /// The dead letters to redrive, by the ID in the first column of `trunkline dead-letters list`
    #[arg(value_name = "ID", required_unless_present = "all", conflicts_with = "all")]
    ids: Vec<u64>,
    /// Redrive all dead letters of the subscription
    #[arg(long)]
    all: bool,
    /// Also redrive unverified dead letters, such as those of an earlier subscription with the same name
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List(args) => list(args, context).await,
        Command::Redrive(args) => redrive(args, context).await,
    }
}

async fn list(args: ListArgs, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let Subscription { topic, consumer, dead_letter_topic } = args.subscription;
    let mut request = ListDeadLettersRequest {
        topic,
        consumer,
        dead_letter_topic,
        page_size: 0,
        page_token: args.page_token,
    };
    let headings = ["id", "original id", "attempts", "reason", "time", "state", "key", "payload"];
    let mut table = Listing::new(&headings, &[0, 1, 2]);
    let max = args.max.unwrap_or(u64::MAX);
    let (mut remaining, mut is_cut_off) = (max, false);
    while remaining > 0 {
        request.page_size = u32::try_from(remaining.min(PAGE_SIZE_MAX as u64)).unwrap_or(u32::MAX);
        let page = client.list_dead_letters(&request).await.map_err(failure)?;
        is_cut_off |= page.cut_off;
        for dead_letter in page.dead_letters.iter().filter(|one| !(args.hide_redriven && one.redriven)) {
            let Some(received) = &dead_letter.message else { continue };
            remaining -= 1;
            let cells = vec![
                received.partitioned_id().to_string(),
                output::message_id(dead_letter.original_partition, dead_letter.original_id),
                dead_letter.attempts.to_string(),
                cause(dead_letter),
                messages::time(received.push_time),
                state(dead_letter).to_owned(),
                preview(&messages::key(received)),
                preview(&messages::payload(received)),
            ];
            // The last line that `--max` allows has the value for `--page-token`.
            let token = Some(&page.next_page_token).filter(|token| remaining == 0 && !token.is_empty());
            let fields = json!({"deadLetterTopic": page.dead_letter_topic, "nextPageToken": token});
            context.out.add_row(&mut table, || with_fields(to_json(dead_letter), fields), cells)?;
        }
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    context.warn_if_cut_off(is_cut_off);
    if remaining < max {
        context.out.print_listing(&table)?;
    } else {
        context.out.summarize("no dead letters")?;
    }
    if !request.page_token.is_empty() {
        context.out.flush()?;
        context.note(&format!("there may be more; continue with --page-token {}", request.page_token));
    }
    Ok(())
}

async fn redrive(args: RedriveArgs, context: &mut Context) -> Result<(), Failure> {
    let client = context.client(&args.connection)?;
    let Subscription { topic, consumer, dead_letter_topic } = args.subscription;
    let request =
        RedriveDeadLettersRequest { topic, consumer, dead_letter_topic, ids: args.ids, force: args.force };
    let result = if args.all {
        client.redrive_all_dead_letters(&request).await
    } else {
        client.redrive_dead_letters(&request).await
    };
    let response = result.map_err(failure)?;
    let (topic, consumer) = (request.topic.as_str(), request.consumer.as_str());
    let returned = output::count(response.redriven.len() as u64, "dead letter");
    let mut text = format!("returned {returned} to {consumer}");
    if !response.already_redriven.is_empty() {
        text += &format!("; {} had already been redriven", response.already_redriven.len());
    }
    if !response.unverified.is_empty() {
        text += &format!("; {} unverified and not returned", response.unverified.len());
    }
    let line = with_fields(to_json(&response), json!({"topic": topic, "consumer": consumer}));
    context.out.print_line(line, &text)?;
    context.out.flush()?;
    if !response.unverified.is_empty() {
        context.note(&format!(
            "not redriven, because unverified: {}. These dead letters belong to an earlier topic or subscription with \
             the same name, date from before a restore, were pushed by a client, are too old to rule out an earlier \
             redrive, or have a copy that may not have been processed. Add --force to redrive them",
            name_ids(&response.unverified)
        ));
    }
    if !response.not_found.is_empty() {
        let ids = name_ids(&response.not_found);
        context.note(&format!(
            "not found: {ids}. See the first column of `trunkline dead-letters list {topic} {consumer}`"
        ));
    }
    let is_complete = args.all || (response.unverified.is_empty() && response.not_found.is_empty());
    if is_complete { Ok(()) } else { Err(Failure::AlreadyReported) }
}

/// Converts the error of a call. If it is about the field `dead_letter_topic`, it names the flag instead.
fn failure(status: Status) -> Failure {
    if reason_of(&status).as_deref() == Some(reason::INVALID) {
        return Failure::Usage(status.message().replacen("dead_letter_topic", "--dead-letter-topic", 1));
    }
    status.into()
}

/// Returns the table cell for a reason and an error text.
fn cause(dead_letter: &DeadLetter) -> String {
    let [reason, error] =
        [&dead_letter.reason, &dead_letter.error].map(|text| preview(&output::escape(text)));
    if error.is_empty() { reason } else { format!("{reason}: {error}") }
}

fn state(dead_letter: &DeadLetter) -> &'static str {
    if dead_letter.redriven {
        "redriven"
    } else if dead_letter.unverified {
        "unverified"
    } else {
        "waiting"
    }
}

fn name_ids(ids: &[u64]) -> String {
    let named = ids.iter().take(NAMED_IDS_MAX).map(u64::to_string).collect::<Vec<_>>().join(", ");
    match ids.len().saturating_sub(NAMED_IDS_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
