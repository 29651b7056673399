//! `trunkline transactions`: lists, describes and aborts Kafka's transactions.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;
use trunkline_api::Code;
use trunkline_api::convert::timestamp;
use trunkline_client::Client;
use trunkline_client::api::TransactionSummary;
use trunkline_health::ABORT_WARNING;
use trunkline_json::to_json;

use crate::args::Connection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, cell};
use crate::printer::Listing;

/// The subcommands of `trunkline transactions`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List the open transactions that delay readers, by partition, oldest first, and then those without messages
    #[command(
        after_help = "Examples:\n  trunkline transactions list\n  trunkline transactions list --topic orders --json"
    )]
    List {
        /// Show only the partitions of this topic
        #[arg(long, default_value = "", hide_default_value = true)]
        topic: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the principal, the timeout and the latest transaction of a transactional ID
    #[command(after_help = "Examples:\n  trunkline transactions describe billing-1")]
    Describe {
        /// The producer's transactional.id
        transactional_id: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Abort an open transaction, as its timeout would
    #[command(after_help = "Examples:\n  trunkline transactions abort billing-1")]
    Abort {
        /// The producer's transactional.id
        transactional_id: String,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The longest time by which [`note_oldest`] delays a command, for example without a quorum.
const NOTE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::List { topic, connection } => list(&topic, &connection, context).await,
        Command::Describe { transactional_id, connection } => {
            let client = context.client(&connection)?;
            let found = client.transaction(&transactional_id).await?;
            Ok(context.out.print_line(to_json(&found), &describe(&found))?)
        }
        Command::Abort { transactional_id, confirm, connection } => {
            let client = context.client(&connection)?;
            let found = client.transaction(&transactional_id).await?;
            confirm.ask(context, &format!("{}\n{ABORT_WARNING}", describe(&found)))?;
            client.abort_transaction(&found).await?;
            let text = format!("aborted the transaction of {}", cell(&transactional_id));
            Ok(context
                .out
                .print_line(json!({"transactionalId": transactional_id, "aborted": true}), &text)?)
        }
    }
}

async fn list(topic: &str, connection: &Connection, context: &mut Context) -> Result<(), Failure> {
    let (client, mut listed) = (context.client(connection)?, BTreeSet::new());
    let mut table =
        Listing::new(&["transactional ID", "topic", "partition", "first ID", "open for"], &[2, 3, 4]);
    for held in client.held_partitions(topic).await? {
        let cells = vec![
            cell(&held.transactional_id),
            held.topic.clone(),
            held.partition.to_string(),
            held.first_id.to_string(),
            output::lag_time(held.age),
        ];
        context.out.add_row(&mut table, || to_json(&held), cells)?;
        listed.insert(held.transactional_id);
    }
    // A transaction that has only offsets delays the members of their consumer group.
    let open = if topic.is_empty() { client.open_transactions().await } else { Ok(Vec::new()) };
    let open = match open {
        Err(error) if error.code() == Code::PermissionDenied => {
            context.note("transactions without messages are omitted, because listing them needs the transaction or the monitor permission");
            Vec::new()
        }
        other => other?,
    };
    if listed.is_empty() && open.is_empty() {
        return Ok(context.out.summarize("no transaction delays readers")?);
    }
    for one in open.iter().filter(|one| !listed.contains(&one.transactional_id)) {
        let (now_ms, start_ms) =
            (context.process.wall_clock_ms(), one.start_time.as_ref().and_then(timestamp::to_ms));
        let age = start_ms.and_then(|ms| Duration::from_millis(now_ms.saturating_sub(ms)).try_into().ok());
        let cells = vec![cell(&one.transactional_id), cell(""), cell(""), cell(""), output::lag_time(age)];
        context.out.add_row(&mut table, || to_json(one), cells)?;
    }
    Ok(context.out.print_listing(&table)?)
}

/// Names the oldest transaction that delays the readers of `topic`, or of any topic if it is empty, once it is a second old.
pub(crate) async fn note_oldest(context: &mut Context, client: &Client, topic: &str) {
    let client = client.without_retries();
    let Ok(Ok(held)) = timeout(NOTE_TIMEOUT, client.held_partitions(topic)).await else { return };
    if let Some(oldest) = held.first().filter(|oldest| oldest.age.is_some_and(|age| age.seconds > 0)) {
        context.note(&format!(
            "readers of {} wait for the transaction of {}, which has been open for {}; see `trunkline transactions list`",
            oldest.topic,
            cell(&oldest.transactional_id),
            output::lag_time(oldest.age)
        ));
    }
}

fn describe(found: &TransactionSummary) -> String {
    let topics = Vec::from_iter(found.topics.iter().map(|one| one.topic.as_str()));
    let facts = [
        ("transactional ID", found.transactional_id.clone()),
        ("principal", found.principal.clone()),
        (
            "timeout",
            humantime::format_duration(Duration::from_millis(found.timeout_ms.unsigned_abs().into()))
                .to_string(),
        ),
        ("state", found.state().as_str_name().trim_start_matches("TRANSACTION_STATE_").to_lowercase()),
        ("open since", found.start_time.map(|time| time.to_string()).unwrap_or_default()),
        ("topics", topics.join(" ")),
    ];
    facts.map(|(name, value)| format!("{name:<18}{}", cell(&value))).join("\n")
}
