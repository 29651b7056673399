//! `trunkline backup`: creates, lists, verifies, restores and prunes backups.

mod cluster;
mod create;
pub(crate) mod lines;

use std::cell::Cell;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde_json::json;
use trunkline_backup::{
    Error, Gap, IdRange, Location, PolicyPlan, Progress, PruneOptions, PruneReport, RestoreOptions,
    RestoreReport, RestoredTopic, Stage, VerifyReport,
};
use trunkline_json::{report_to_json, with_fields};
use trunkline_types::{ByteSize, MessageId, PartitionCount, PartitionedId};

use crate::args::{Admin, Connection, duration, size};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, count};
use crate::printer::Listing;
use cluster::RemoteCluster;

/// The subcommands of `trunkline backup`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Back up the running cluster. Copies only what the previous backup lacks. Safe to interrupt
    #[command(after_help = create::EXAMPLES)]
    Create(create::Args),
    /// List the backups in a location, or the topics of one backup
    #[command(after_help = "Examples:
  trunkline backup list --from s3://example-backups/trunkline
  trunkline backup list --from /mnt/backups --backup 7 --json")]
    List {
        /// List the topics of the backup with this number
        #[arg(long, value_name = "N")]
        backup: Option<u64>,
        #[command(flatten)]
        source: Source,
    },
    /// Read a whole backup, and fail if it is damaged or incomplete
    #[command(after_help = "Examples:
  trunkline backup verify --from s3://example-backups/trunkline
  trunkline backup verify --from /mnt/backups --all")]
    Verify {
        /// The backup's number [default: the newest]
        #[arg(long, value_name = "N")]
        backup: Option<u64>,
        /// Verify all retained backups
        #[arg(long, conflicts_with = "backup")]
        all: bool,
        #[command(flatten)]
        source: Source,
    },
    /// Verify a backup, and then restore all its topics or one of them. Repeat the command to resume it
    #[command(after_help = "Examples:
  # everything, into a new cluster
  trunkline backup restore --from s3://example-backups/trunkline
  # one topic, next to the existing one
  trunkline backup restore --from /mnt/backups --topic orders --as orders-old

Messages keep their IDs and timestamps, but each topic gets a new topic ID. If the backup is incomplete, the command restores what it has, and exits with 1.")]
    Restore(RestoreArgs),
    /// Delete old backups, and the data that only they need
    #[command(after_help = "Examples:
  trunkline backup prune --from /mnt/backups --keep 7
  trunkline backup prune --from /mnt/backups --keep 1 --keep-within 30d")]
    Prune(PruneArgs),
}

/// The flags that select a location to read.
#[derive(Clone, Debug, clap::Args)]
pub struct Source {
    /// The location: a directory, or a URL that starts with s3://, gs:// or az://
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    key: KeyFile,
}

impl Source {
    fn open(&self) -> Result<Location, Error> {
        self.key.open(&self.from, &[])
    }
}

/// The flag that turns encryption on.
#[derive(Clone, Debug, clap::Args)]
struct KeyFile {
    /// The secret key of an encrypted location, as written by `age-keygen`
    #[arg(long, env = "TRUNKLINE_BACKUP_KEY_FILE", value_name = "FILE", hide_env_values = true)]
    key_file: Option<PathBuf>,
}

impl KeyFile {
    fn open(&self, location: &str, further_recipients: &[String]) -> Result<Location, Error> {
        let keys = self
            .key_file
            .as_deref()
            .map(|file| trunkline_backup::read_keys(file, further_recipients))
            .transpose()?;
        Ok(Location::open(location)?.with_keys(keys))
    }
}

/// The arguments of `trunkline backup restore`.
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    source: Source,
    /// The backup's number [default: the newest; with --topic, the newest that has the topic, unless several topics had that name]
    #[arg(long, value_name = "N")]
    backup: Option<u64>,
    /// Restore only this topic with its subscriptions and offsets, and no grants or quotas
    #[arg(long)]
    topic: Option<String>,
    /// Restore the topic under this name
    #[arg(long = "as", value_name = "NAME", requires = "topic")]
    rename: Option<String>,
    /// Leave out the topics whose names are taken, instead of restoring nothing
    #[arg(long, conflicts_with = "topic")]
    skip_existing: bool,
    /// Restore no grants, quotas or revocations
    #[arg(long)]
    no_acls: bool,
    /// Restore the grants, quotas and revocations without a review, even those that have changed since the backup. Whoever
    /// can write to the location can forge them
    #[arg(long, conflicts_with_all = ["no_acls", "topic"])]
    force_acls: bool,
    /// Maximum bytes per second, such as 50MB [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<ByteSize>,
    /// Verify the backup, check that the topics' names are free, and list the grants, quotas and revocations. Change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    admin: Admin,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `trunkline backup prune`.
#[derive(Clone, Debug, clap::Args)]
pub struct PruneArgs {
    /// Retain this many of the newest backups, and at least as many complete ones
    #[arg(long, value_name = "N", value_parser = keep)]
    keep: usize,
    /// Also retain all backups that are younger than this, such as 30d
    #[arg(long, value_name = "TIME", value_parser = duration)]
    keep_within: Option<Duration>,
    /// Print what would be deleted, but change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    source: Source,
}

fn rate(text: &str) -> Result<ByteSize, String> {
    Some(size(text)?).filter(|&bytes| bytes > 0).map(ByteSize).ok_or_else(|| "must be above 0".to_owned())
}

fn keep(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|&count| count > 0).ok_or_else(|| "must be a number of at least 1".to_owned())
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Cluster(status) => status.into(),
            Error::Io(error) => error.into(),
            Error::InvalidLocation { .. } | Error::InvalidKey(_) => Self::Usage(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create::run(args, context).await,
        Command::List { backup: None, source } => list(&source, context).await,
        Command::List { backup: Some(backup), source } => list_topics(backup, &source, context).await,
        Command::Verify { backup, all, source } => verify(backup, all, &source, context).await,
        Command::Restore(args) => restore(args, context).await,
        Command::Prune(args) => prune(args, context).await,
    }
}

/// Returns a callback that draws a progress bar. The bar disappears when the callback is dropped.
fn progress(context: &Context) -> impl Fn(Progress) + use<> {
    let bar = context.progress_bar(Duration::ZERO);
    let (verb, total_bytes) = (Cell::new("copied"), Cell::new(0));
    move |event| match event {
        Progress::Stage { stage, messages } => {
            verb.set(match stage {
                Stage::Copy => "copied",
                Stage::Verify => "verified",
                Stage::Restore => "restored",
            });
            total_bytes.set(0);
            bar.set_position(0);
            bar.set_length(messages);
        }
        Progress::Found { messages } => bar.inc_length(messages),
        Progress::Done { messages, bytes } => {
            total_bytes.set(total_bytes.get() + bytes);
            bar.inc(messages);
            let (messages, size) = (count(bar.position(), "message"), ByteSize(total_bytes.get()));
            bar.set_message(format!("{} {messages}, {size}", verb.get()));
        }
    }
}

/// Like [`progress`], and sets `has_begun` when a restore or an import starts to change the cluster.
fn restore_progress<'a>(context: &Context, has_begun: &'a Cell<bool>) -> impl Fn(Progress) + use<'a> {
    let draw = progress(context);
    move |event| {
        has_begun.set(has_begun.get() || matches!(event, Progress::Stage { stage: Stage::Restore, .. }));
        draw(event);
    }
}

/// Converts the error of a restore or an import, and names what that may have left behind.
fn restore_failure(error: Error, has_begun: bool, has_policy: bool) -> Failure {
    if !has_begun || matches!(error, Error::TopicExists(_) | Error::TopicChanged(_)) {
        return error.into();
    }
    let policy = if has_policy { " The access policy may have been added." } else { "" };
    let hint = format!(
        "Any topic that this command has left incomplete is unavailable until you repeat it, or delete that topic.{policy}"
    );
    match Failure::from(error) {
        Failure::Failed(problem) => Failure::Failed(format!("{problem}\n{hint}")),
        failure => failure.with_hint(&hint),
    }
}

fn state(missing: &[Gap]) -> &'static str {
    if missing.is_empty() { "complete" } else { "incomplete" }
}

/// Prints what the backup `number` lacks to standard error.
fn note_gaps(context: &mut Context, number: u64, missing: &[Gap]) {
    for gap in missing {
        context.note(&format!("backup {number} is incomplete: {gap}"));
    }
}

async fn list(source: &Source, context: &mut Context) -> Result<(), Failure> {
    let backups = trunkline_backup::list(&source.open()?).await?;
    // An object store has no directories, so a mistyped URL looks like an empty location.
    if backups.is_empty() {
        return Err(Error::NoBackup.into());
    }
    let mut table =
        Listing::new(&["backup", "started", "topics", "messages", "size", "new", "state"], &[0, 2, 3, 4, 5]);
    for backup in &backups {
        let cells = vec![
            backup.number.to_string(),
            humantime::format_rfc3339_seconds(backup.started).to_string(),
            backup.topics.to_string(),
            backup.messages.to_string(),
            ByteSize(backup.bytes).to_string(),
            ByteSize(backup.new_bytes).to_string(),
            state(&backup.missing).to_owned(),
        ];
        context.out.add_row(&mut table, || report_to_json(backup), cells)?;
    }
    Ok(context.out.print_listing(&table)?)
}

async fn list_topics(backup: u64, source: &Source, context: &mut Context) -> Result<(), Failure> {
    let mut table = Listing::new(&["topic", "id", "first message", "last message"], &[1, 2, 3]);
    let (summary, topics) = trunkline_backup::list_topics(&source.open()?, Some(backup)).await?;
    note_gaps(context, backup, &summary.missing);
    for topic in &topics {
        for (partition, &ids) in PartitionCount::MAX.partitions().zip(&topic.partitions) {
            let id = |id: u64| {
                output::or_dash((ids.count() > 0).then_some(PartitionedId { partition, id: MessageId(id) }))
            };
            let (name, topic_id) = (output::escape(&topic.name).into_owned(), topic.topic_id.to_string());
            let place = json!({"topic": topic.name, "topicId": topic_id, "partition": partition.get()});
            let cells = vec![name, topic_id, id(ids.first_id), id(ids.last_id)];
            context.out.add_row(&mut table, || with_fields(report_to_json(&ids), place), cells)?;
        }
    }
    Ok(context.out.print_listing(&table)?)
}

async fn verify(
    backup: Option<u64>,
    all: bool,
    source: &Source,
    context: &mut Context,
) -> Result<(), Failure> {
    let location = source.open()?;
    let selected = match all {
        true => trunkline_backup::list(&location).await?.iter().map(|backup| Some(backup.number)).collect(),
        false => vec![backup],
    };
    if selected.is_empty() {
        return Err(Error::NoBackup.into());
    }
    let (mut is_damaged, mut is_incomplete, mut printed) = (false, false, Ok(()));
    for backup in selected {
        let report = trunkline_backup::verify(&location, backup, &progress(context)).await?;
        is_damaged |= !report.damaged.is_empty();
        is_incomplete |= !report.missing.is_empty();
        printed = printed.and(context.out.print(&report, write_verified));
    }
    // The exit code must report damage even if standard output is closed.
    if is_damaged {
        let next_step = "take a new one with `trunkline backup create --full`";
        return Err(Failure::Failed(format!("a backup is damaged; {next_step}")));
    }
    if is_incomplete {
        let problem = "a backup is incomplete; take a new one with `trunkline backup create`";
        return Err(Failure::Failed(problem.to_owned()));
    }
    Ok(printed?)
}

fn write_verified(report: &VerifyReport, out: &mut dyn Write) -> io::Result<()> {
    let VerifyReport { backup, topics, messages, bytes, damaged, missing } = report;
    if damaged.is_empty() && missing.is_empty() {
        return writeln!(out, "backup {backup} is intact: {}", contents(*topics, *messages, *bytes));
    }
    damaged.iter().try_for_each(|damage| writeln!(out, "backup {backup}: {damage}"))?;
    missing.iter().try_for_each(|gap| writeln!(out, "backup {backup} is incomplete: {gap}"))
}

/// Returns a phrase such as `3 topics, 900 messages, 4.5 MiB`.
fn contents(topics: u64, messages: u64, bytes: u64) -> String {
    format!("{}, {}, {}", count(topics, "topic"), count(messages, "message"), ByteSize(bytes))
}

async fn restore(args: RestoreArgs, context: &mut Context) -> Result<(), Failure> {
    let cluster = RemoteCluster::with_admin(context, &args.connection, &args.admin)?;
    let location = args.source.open()?;
    let mut plan = PolicyPlan::default();
    if args.topic.is_none() && !args.no_acls {
        plan = trunkline_backup::plan_policy(&cluster, &location, args.backup, args.force_acls).await?;
        review(&plan, &args, context)?;
    }
    let has_policy = !plan.added.is_empty();
    let options = RestoreOptions {
        backup: args.backup,
        topic: args.topic,
        rename: args.rename,
        skip_existing: args.skip_existing,
        policy: has_policy.then_some(plan.add),
        rate: args.rate,
        dry_run: args.dry_run,
    };
    let has_begun = Cell::new(false);
    let report =
        trunkline_backup::restore(&cluster, &location, &options, &restore_progress(context, &has_begun))
            .await;
    let report = report.map_err(|error| restore_failure(error, has_begun.get(), has_policy))?;
    let printed = print_restore(context, args.dry_run, has_policy, &report);
    note_omissions(context, &report);
    // Next to the original topic, its global names are expected to be taken.
    let is_skipping =
        options.rename.is_none() && report.topics.iter().any(|topic| !topic.skipped_consumers.is_empty());
    if is_skipping || !report.missing.is_empty() {
        return Err(Failure::Failed(
            "the restore is incomplete; the lines above name what is missing".to_owned(),
        ));
    }
    Ok(printed?)
}

/// Prints the changes of the access policy, and asks for confirmation of a whole restore.
fn review(plan: &PolicyPlan, args: &RestoreArgs, context: &mut Context) -> Result<(), Failure> {
    for entry in &plan.withheld {
        context.note(&format!(
            "warning: leaves out {entry}, which has changed since the backup or gives control of the cluster"
        ));
    }
    for entry in &plan.added {
        context.note(&format!("adds {entry}"));
    }
    if args.dry_run {
        return Ok(());
    }
    if plan.added.is_empty() || args.force_acls {
        return args.confirm.ask(context, "This restores all topics of the backup.");
    }
    let risk = "could have forged the grants, quotas and revocations above";
    if !args.confirm.is_needed() {
        return Err(Failure::Usage(format!(
            "nothing was changed, because the backup job {risk}; confirm them in a terminal without --yes, or add \
             --no-acls or --force-acls"
        )));
    }
    args.confirm.ask(
        context,
        &format!("This restores all topics of the backup. The backup job {risk}, so check them."),
    )
}

fn print_restore(
    context: &mut Context,
    dry_run: bool,
    has_policy: bool,
    report: &RestoreReport,
) -> io::Result<()> {
    for topic in &report.topics {
        print_restored(context, Some(report.backup), topic)?;
    }
    let changed: Vec<_> = report.topics.iter().filter(|topic| !topic.already_restored).collect();
    let verb = if dry_run { "would restore" } else { "restored" };
    let policy = if has_policy { " and the access policy" } else { "" };
    let topics = count(changed.len() as u64, "topic");
    context.out.summarize(&format!("{verb} {topics}{policy} from backup {}", report.backup))?;
    let started = humantime::format_rfc3339_seconds(report.started);
    if changed.iter().any(|topic| topic.subscriptions + topic.consumer_groups > 0) {
        context
            .out
            .summarize(&format!("messages that were acknowledged after {started} may be delivered again"))?;
    }
    if has_policy {
        context.out.summarize(&format!("repeat the revocations that were made after {started}"))?;
    }
    context.out.flush()
}

/// Prints everything that a restore has left out to standard error.
fn note_omissions(context: &mut Context, report: &RestoreReport) {
    let number = report.backup;
    for RestoredTopic { name, skipped_consumers, skipped_consumer_groups, skipped_share_groups, .. } in
        &report.topics
    {
        for consumer_group in skipped_consumer_groups {
            context.note(&format!(
                "warning: {name}: skipped the offsets of consumer group {consumer_group:?}, because they would exceed a size limit"
            ));
        }
        for consumer in skipped_share_groups {
            context.note(&format!(
                "warning: {name}: skipped the share group of the subscription {consumer}, because another type of group has its name or it would exceed a size limit"
            ));
        }
        for consumer in skipped_consumers {
            context.note(&format!(
                "{name}: skipped the subscription {consumer}, because another topic has that global name"
            ));
        }
    }
    for topic in &report.skipped_topics {
        context.note(&format!(
            "warning: skipped topic {topic}, because that name is taken; restore it with --backup {number} --topic \
             {topic} --as NAME"
        ));
    }
    for topic in &report.absent_dead_letter_topics {
        context.note(&format!(
            "warning: messages that had failed are not delivered again, and the cluster lacks their dead letters; \
             restore those with --backup {number} --topic {topic}"
        ));
    }
    note_gaps(context, number, &report.missing);
}

/// Prints a topic that was restored from `backup`, or imported.
fn print_restored(context: &mut Context, backup: Option<u64>, topic: &RestoredTopic) -> io::Result<()> {
    // A dry run creates no topic.
    let topic_id = (topic.topic_id > 0).then(|| topic.topic_id.to_string());
    let mut text = match (topic.has_delayed, topic.partitions.iter().all(|range| range.count() == 0)) {
        (true, true) => "only delayed messages".to_owned(),
        (true, false) => describe_ids(&topic.partitions) + " and delayed messages",
        (false, _) => describe_ids(&topic.partitions),
    };
    text += &format!(", {}", count(topic.subscriptions, "subscription"));
    if topic.consumer_groups > 0 {
        text += &format!(", offsets of {}", count(topic.consumer_groups, "consumer group"));
    }
    text.extend(topic_id.iter().map(|id| format!(", new topic ID {id}")));
    let text =
        if topic.already_restored { "already restored, so nothing was changed" } else { text.as_str() };
    let fields = json!({"backup": report_to_json(&backup), "topicId": topic_id});
    let line = with_fields(report_to_json(topic), fields);
    context.out.print_line(line, &format!("{}: {text}", output::escape(&topic.name)))
}

/// Returns a phrase such as `messages 1 to 900` or `900 messages in 3 partitions`.
fn describe_ids(partitions: &[IdRange]) -> String {
    match (partitions, partitions.iter().map(|range| range.count()).sum::<u64>()) {
        ([_], 0) => "no messages".to_owned(),
        ([only], _) => format!("messages {} to {}", only.first_id, only.last_id),
        (_, messages) => format!("{} in {} partitions", count(messages, "message"), partitions.len()),
    }
}

async fn prune(args: PruneArgs, context: &mut Context) -> Result<(), Failure> {
    let location = args.source.open()?;
    let now = Duration::from_millis(context.process.wall_clock_ms());
    let keep_since = args.keep_within.map(|age| SystemTime::UNIX_EPOCH + now.saturating_sub(age));
    let options = |dry_run| PruneOptions { keep: args.keep, keep_since, dry_run };
    if args.confirm.is_needed() && !args.dry_run {
        let planned = trunkline_backup::prune(&location, &options(true)).await?;
        if !planned.removed.is_empty() {
            args.confirm.ask(context, &format!("This deletes {} for good.", describe_prune(&planned)))?;
            // A backup that has finished meanwhile would displace another one.
            let current = trunkline_backup::prune(&location, &options(true)).await?;
            crate::confirm::unchanged(&planned.removed, &current.removed)?;
        }
    }
    let report =
        trunkline_backup::prune(&location, &options(args.dry_run)).await.map_err(|error| match error {
            Error::Store(_) if !args.dry_run => Failure::Failed(format!(
                "{error}; backups may have been removed, so repeat the command to delete their data"
            )),
            error => error.into(),
        })?;
    let verb = if args.dry_run { "would delete" } else { "deleted" };
    let retained = count(report.retained.len() as u64, "backup");
    let line = with_fields(report_to_json(&report), json!({"dryRun": args.dry_run}));
    Ok(context.out.print_line(line, &format!("{verb} {}; {retained} retained", describe_prune(&report)))?)
}

/// Returns a phrase such as `2 backups (4, 5) and 1.5 GiB of data`.
fn describe_prune(report: &PruneReport) -> String {
    let numbers: Vec<String> = report.removed.iter().map(u64::to_string).collect();
    let list = if numbers.is_empty() { String::new() } else { format!(" ({})", numbers.join(", ")) };
    format!("{}{list} and {} of data", count(numbers.len() as u64, "backup"), ByteSize(report.bytes))
}
