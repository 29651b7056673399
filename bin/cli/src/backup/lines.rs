//! `trunkline export` and `trunkline import`: copy a topic to and from JSON Lines.

use std::cell::Cell;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter};
use std::path::PathBuf;

use serde_json::json;
use trunkline_api::status::{reason, unavailable};
use trunkline_backup::{ExportReport, ImportReport};
use trunkline_json::{report_to_json, with_fields};
use trunkline_types::PartitionedId;

use super::cluster::RemoteCluster;
use super::{describe_ids, print_restored, progress, restore_failure, restore_progress};
use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::files::{Output, file_error};
use crate::output;
use crate::transactions::note_oldest;

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline export orders --to orders.jsonl
  trunkline import orders-copy --from orders.jsonl
  trunkline export orders | gzip >orders.jsonl.gz
  trunkline export orders | age --encrypt -i backup.key >orders.jsonl.age

The first line has the topic's options and ID ranges, and each further line has one message, partition by partition. Subscriptions are not included. An export needs the backup permission, and an import needs admin.";

/// The arguments of `trunkline export`.
#[derive(Clone, Debug, clap::Args)]
pub struct ExportArgs {
    /// The topic's name
    topic: String,
    /// The file to write [default: standard output]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// End a partition after this message, such as 17 or 3:17. Repeat it for other partitions [default: the last message when the export starts]
    #[arg(long, value_name = "ID")]
    last_id: Vec<PartitionedId>,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `trunkline import`.
#[derive(Clone, Debug, clap::Args)]
pub struct ImportArgs {
    /// The name of the new topic
    topic: String,
    /// The output of `trunkline export` [default: standard input]
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn export(args: ExportArgs, context: &mut Context) -> Result<(), Failure> {
    let mut cluster = RemoteCluster::new(context, &args.connection)?;
    let (topic, last_ids) = (args.topic.as_str(), &args.last_id[..]);
    // If the topic cannot be read, the export reports that.
    let found = cluster.client().current_topic(topic).await.unwrap_or_default();
    if found.cut_off {
        let Some(datacenter) = &args.connection.datacenter else {
            let error = unavailable(reason::CUT_OFF, "no reachable datacenter has a quorum");
            let hint = "See `trunkline status`. To export the messages that one datacenter has, select it with --dc.";
            return Err(Failure::from(error).with_hint(hint));
        };
        context.note(&format!(
            "warning: {datacenter} is cut off, so the export can lack the newest messages, and parts of transactions"
        ));
        cluster = cluster.without_quorum();
    }
    if found.stats.is_some_and(|stats| stats.delayed_messages > 0) {
        context.note("warning: an export does not include waiting delayed messages; a backup does");
    }
    note_oldest(context, cluster.client(), topic).await;
    let Some(path) = &args.to else {
        // A progress bar would mix with the lines on a terminal.
        let report = trunkline_backup::export(&cluster, topic, last_ids, context.out.raw(), &|_| {}).await?;
        return check_complete(report.expired);
    };
    let file = Output::create(path).map_err(|error| file_error(path, &error))?;
    let ExportReport { topic: saved, expired } =
        trunkline_backup::export(&cluster, topic, last_ids, BufWriter::new(file.file()), &progress(context))
            .await?;
    file.finish().map_err(|error| file_error(path, &error))?;
    let (ids, file) = (describe_ids(&saved.partitions), path.display().to_string());
    let line = with_fields(report_to_json(&saved), json!({"expired": expired.to_string(), "file": file}));
    let rest = if expired > 0 { ", except the expired ones," } else { "" };
    let printed = context.out.print_line(line, &format!("{ids}{rest} written to {file}"));
    check_complete(expired)?;
    Ok(printed?)
}

fn check_complete(expired: u64) -> Result<(), Failure> {
    if expired == 0 {
        return Ok(());
    }
    let messages = output::count(expired, "message");
    Err(Failure::Failed(format!(
        "the export is incomplete: it has only the IDs of {messages} that expired meanwhile"
    )))
}

pub(crate) async fn import(args: ImportArgs, context: &mut Context) -> Result<(), Failure> {
    let cluster = RemoteCluster::new(context, &args.connection)?;
    let input: Box<dyn BufRead + Send> = match &args.from {
        Some(path) => Box::new(BufReader::new(File::open(path).map_err(|error| file_error(path, &error))?)),
        None => context.stdin.take().filter(|_| !context.stdin_is_terminal).ok_or_else(|| {
            Failure::Usage("the input is missing; give it with --from, or on standard input".to_owned())
        })?,
    };
    let (input, has_begun) = (trunkline_text::decode(input)?, Cell::new(false));
    let report =
        trunkline_backup::import(&cluster, &args.topic, input, &restore_progress(context, &has_begun)).await;
    let ImportReport { topic, lost } =
        report.map_err(|error| restore_failure(error, has_begun.get(), false))?;
    if lost > 0 {
        let messages = output::count(lost, "message");
        context.note(&format!(
            "warning: the input has only the IDs of {messages}; readers receive an expired range"
        ));
    }
    Ok(print_restored(context, None, &topic)?)
}
