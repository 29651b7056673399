//! `trunkline backup create`: takes a backup once or on a schedule, and records it in the cluster.

use std::io::{self, Write};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use trunkline_backup::{Backup, CreateOptions, Location, PruneOptions};
use trunkline_client::api::TopicOptions;
use trunkline_client::{Client, Code, Status};
use trunkline_types::{BACKUP_STATUS_TOPIC, ByteSize};

use super::cluster::RemoteCluster;
use super::{KeyFile, contents, describe_prune, keep, note_gaps, progress, rate, state};
use crate::args::{Admin, Connection, duration};
use crate::context::Context;
use crate::failure::{Exit, Failure, describe};
use crate::output;
use crate::transactions::note_oldest;

pub(super) const EXAMPLES: &str = "Examples:
  # encrypted, with a key from `age-keygen -o backup.key`
  trunkline backup create --to s3://example-backups/prod --key-file backup.key
  # now and then daily, retaining a week of backups
  trunkline backup create --to /mnt/backups --every 24h --keep 7

The credentials of the object store come from the environment, for example AWS_ACCESS_KEY_ID (docs/operations/backup.md).

Exit codes: 0 if the backup is complete, 1 if it has failed or lacks anything, for example because it could not keep up with retention.";

/// The label of the status topic that turns the alert on.
const AGE_MAX_LABEL: &str = "age-max-ms";
/// How long a schedule waits after a failed run, unless its interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(5 * 60);

/// The arguments of `trunkline backup create`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The location: a directory, or a URL that starts with s3://, gs:// or az://
    #[arg(long, value_name = "URL")]
    to: String,
    #[command(flatten)]
    key: KeyFile,
    /// Also encrypt to this public key (age1…). Repeat it for others. All backups in a location need the same ones
    #[arg(long, value_name = "KEY", requires = "key_file")]
    recipient: Vec<String>,
    /// Store the backup unencrypted. An object store needs either this or --key-file
    #[arg(long, conflicts_with = "key_file")]
    no_encryption: bool,
    /// Copy all messages again, for example because the previous backup is damaged
    #[arg(long)]
    full: bool,
    /// Maximum bytes per second, such as 50MB [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<ByteSize>,
    /// Keep running, and start a backup at this interval, such as 24h. A failed run is retried within 5 minutes
    #[arg(long, value_name = "TIME", value_parser = interval)]
    every: Option<Duration>,
    /// After each backup, run `backup prune --keep N`, without asking
    #[arg(long, value_name = "N", value_parser = keep)]
    keep: Option<usize>,
    /// Raise an alert when the last backup is older than this [default: twice --every; otherwise the alert stays as it is]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    alert_after: Option<Duration>,
    #[command(flatten)]
    admin: Admin,
    #[command(flatten)]
    connection: Connection,
}

fn interval(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|time| time.as_secs() > 0).ok_or_else(|| "must be at least 1s".to_owned())
}

pub(super) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    if args.key.key_file.is_none() && !args.no_encryption && !Location::open(&args.to)?.is_directory() {
        let problem = "a backup in an object store needs a key; create one with `age-keygen -o backup.key` and pass \
                       --key-file, or pass --no-encryption to store all messages unencrypted";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let cluster = RemoteCluster::with_admin(context, &args.connection, &args.admin)?;
    // As the first process of a container, the command would ignore SIGTERM without a handler.
    let interrupted = (context.interrupted)();
    tokio::select! {
        biased;
        () = interrupted => Err(Failure::Interrupted),
        result = run_schedule(&args, &cluster, context) => result,
    }
}

async fn run_schedule(args: &Args, cluster: &RemoteCluster, context: &mut Context) -> Result<(), Failure> {
    let Some(every) = args.every else { return run_once(args, cluster, context).await };
    loop {
        let started = Instant::now();
        let next = match run_once(args, cluster, context).await {
            Ok(()) => started + every,
            Err(failure) if failure.exit() == Exit::Failed => {
                let delay = every.min(RETRY_DELAY);
                context.out.report(&failure);
                context.note(&format!("retrying in {}", output::age(delay.as_secs())));
                // The next successful run reports a closed output.
                let _ = context.out.flush();
                Instant::now() + delay
            }
            Err(failure) => return Err(failure),
        };
        sleep_until(next).await;
    }
}

async fn run_once(args: &Args, cluster: &RemoteCluster, context: &mut Context) -> Result<(), Failure> {
    cluster.check_quorum().await?;
    let age_max = args.alert_after.or(args.every.map(|every| every * 2));
    let age_max = age_max.map(|age| (AGE_MAX_LABEL.to_owned(), age.as_millis().to_string()));
    let started_ms = context.process.wall_clock_ms();
    let status = |number: u64, topics: u64, bytes: u64| TopicOptions {
        labels: [
            ("number".to_owned(), number.to_string()),
            ("started-ms".to_owned(), started_ms.to_string()),
            ("topics".to_owned(), topics.to_string()),
            ("bytes".to_owned(), bytes.to_string()),
        ]
        .into_iter()
        .chain(age_max.clone())
        .collect(),
        ..TopicOptions::default()
    };
    // This starts the age, so that a schedule that never succeeds raises the alert too. An error must not prevent
    // the backup, and `record` reports it if it persists.
    let _ = create_status_topic(cluster.client(), status(0, 0, 0)).await;

    let location = args.key.open(&args.to, &args.recipient)?;
    let options = CreateOptions { full: args.full, rate: args.rate, ..CreateOptions::default() };
    note_oldest(context, cluster.client(), "").await;
    let backup = trunkline_backup::create(cluster, &location, &options, &progress(context)).await?;
    let (number, state) = (backup.number, state(&backup.missing));
    // An incomplete backup is not recorded, so that the alert fires unless a complete one follows.
    let recorded = match backup.missing.is_empty() {
        true => record(cluster.client(), status(number, backup.topics, backup.bytes)).await,
        false => Ok(()),
    };
    // A closed standard output must neither prevent the prune nor hide an error.
    let printed = context.out.print(&backup, write_text).and_then(|()| context.out.flush());
    if number == 1 && args.key.key_file.is_none() && !args.no_encryption {
        context.note("this location is not encrypted; to encrypt backups, use --key-file and a new location");
    }
    for topic in &backup.skipped_topics {
        context.note(&format!("skipped topic {topic}, which has been deleted or is being restored"));
    }
    for gap in &backup.expired {
        context.note(&format!("{gap}, so it has saved the state after that"));
    }
    note_gaps(context, number, &backup.missing);

    let failed = |problem| Failure::Failed(format!("backup {number} is {state}, but {problem}"));
    if let Some(keep) = args.keep {
        let options = PruneOptions { keep, keep_since: None, dry_run: false };
        let pruned = trunkline_backup::prune(&location, &options).await;
        let pruned = pruned.map_err(|error| failed(format!("the prune failed: {error}")))?;
        if pruned.objects > 0 || !pruned.removed.is_empty() {
            context.note(&format!("deleted {}", describe_prune(&pruned)));
        }
    }
    recorded.map_err(|error| {
        failed(format!("it cannot be recorded in the topic {BACKUP_STATUS_TOPIC}: {}", describe(&error)))
    })?;
    if !backup.missing.is_empty() {
        let next_step = "run the command again, which reuses the saved messages";
        return Err(Failure::Failed(format!("backup {number} is incomplete; {next_step}")));
    }
    Ok(printed?)
}

fn write_text(backup: &Backup, out: &mut dyn Write) -> io::Result<()> {
    let (all, new) = (contents(backup.topics, backup.messages, backup.bytes), ByteSize(backup.new_bytes));
    writeln!(out, "backup {} is {}: {all}, of which {new} are new", backup.number, state(&backup.missing))
}

/// Creates the topic whose labels describe the last backup, unless it exists.
async fn create_status_topic(client: &Client, options: TopicOptions) -> Result<(), Status> {
    match client.create_topic(BACKUP_STATUS_TOPIC, options).await {
        Err(error) if error.code() != Code::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Replaces the labels from which the message-id nodes derive the age of the last backup. Keeps the alert's limit
/// unless `options` has one, so that a manual backup does not turn off the alert of a schedule.
async fn record(client: &Client, mut options: TopicOptions) -> Result<(), Status> {
    create_status_topic(client, options.clone()).await?;
    if !options.labels.contains_key(AGE_MAX_LABEL) {
        let current = client.topic(BACKUP_STATUS_TOPIC).await?.topic.and_then(|topic| topic.options);
        options.labels.extend(current.and_then(|mut current| current.labels.remove_entry(AGE_MAX_LABEL)));
    }
    client.update_topic(BACKUP_STATUS_TOPIC, options, &["labels"]).await.map(drop)
}
