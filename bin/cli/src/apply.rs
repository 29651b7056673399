//! `trunkline apply` makes topics, subscriptions, grants and quotas match a file. `trunkline dump` writes that file.
//!
//! [`file`] parses the file, and [`state`] reads the cluster. [`plan`] is a pure function from both to a list of changes, which
//! [`execute`] makes. No module lists the options, because [`values`] finds them by reflection.

mod change;
mod dump;
mod execute;
mod file;
mod permissions;
mod plan;
mod secrets;
mod source;
mod state;
#[cfg(test)]
mod tests;
mod values;
mod view;

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use trunkline_client::{Client, Code, Endpoints, Status};
use trunkline_types::TopicName;

use self::change::{Action, Change, Stage};
use self::dump::{Coverage, Dump};
use self::file::{File, Scope};
use self::permissions::Permissions;
use self::plan::Plan;
use self::source::Mistake;
use self::state::State;
use self::view::{View, covers};
use crate::admin::ADMIN_SETTING;
use crate::admin_session::AdminSession;
use crate::args::{Admin, Connection};
use crate::confirm::{Confirm, unchanged};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{count, escape};
use crate::{losses, policy};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline dump --prefix shop. > shop.toml
  trunkline apply -f shop.toml --dry-run
  trunkline apply -f shop.toml --prune

Options and labels that an entry lacks are reset. If the file has a list of grants or quotas, the others in its prefix are removed.

Exit codes: 0 if the cluster matches the file, 1 if a call fails, 2 if the file has a mistake or the confirmation is missing, 5 if
--dry-run has found differences. After a failure, remove its cause and repeat the command to make the remaining changes.";

pub(crate) const DUMP_EXAMPLES: &str = "Examples:
  trunkline dump > resources.toml
  trunkline dump --prefix shop. --no-policy > shop.toml";

/// The maximum number of deletions whose messages are counted for a confirmation. All others are only named.
const DETAILED_DELETIONS_MAX: usize = 10;
/// The maximum number of failed calls that are printed.
const FAILURES_PRINTED_MAX: usize = 5;

/// The arguments of `trunkline apply`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The TOML file, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Only show the differences, and exit with code 5 if there are any
    #[arg(long)]
    dry_run: bool,
    /// Also delete the topics in the file's prefix that it lacks, and the subscriptions that it lacks of its topics
    #[arg(long)]
    prune: bool,
    /// The maximum number of topics or subscriptions that are changed at once
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    concurrency: u16,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    admin: Admin,
    #[command(flatten)]
    connection: Connection,
}

/// The arguments of `trunkline dump`.
#[derive(Clone, Debug, clap::Args)]
pub struct DumpArgs {
    /// Only the topics, grants and quotas whose names start with this text
    #[arg(long, value_parser = |text: &str| TopicName::new(text))]
    prefix: Option<TopicName>,
    /// Leave out grants and quotas. They are also left out without an admin address, or without the permission to read them
    #[arg(long)]
    no_policy: bool,
    /// Write the whole URLs and the audiences of webhooks, which can contain credentials
    #[arg(long)]
    show_secrets: bool,
    #[command(flatten)]
    admin: Admin,
    #[command(flatten)]
    connection: Connection,
}

/// The two kinds of listener of a cluster. Neither is contacted before its first call.
struct Cluster {
    client: Client,
    admin: AdminSession,
    /// False if only the admin addresses are given, so that `client` would call `trunkline dev`.
    has_endpoints: bool,
}

impl Cluster {
    fn new(context: &Context, connection: &Connection, admin: &Admin) -> Result<Self, Failure> {
        let network = context.network_for(&connection.credentials)?;
        let client = context.client_over(network.clone(), connection)?;
        Ok(Self {
            client: client.sticky().without_retry_budget().by_timestamps(),
            admin: AdminSession::new(network, admin.addresses_for(connection)),
            has_endpoints: connection.endpoints != Endpoints::dev() || admin.addresses(true).is_none(),
        })
    }

    /// Reads the parts of the cluster that `file` needs, and compares them with it. `name` is that of the file.
    async fn plan(&self, file: &File, name: &str, prune: bool) -> Result<Plan, Failure> {
        if file.has_policy() && !self.admin.has_addresses() {
            let problem =
                format!("{name} has grants or quotas, which need the admin addresses: use {ADMIN_SETTING}");
            return Err(Failure::Usage(problem));
        }
        let mut state = if file.has_topics() {
            State::read(&self.client).await?
        } else if self.has_endpoints && !file.granted_topics().is_empty() {
            State::try_read_topics(&self.client).await
        } else {
            State::default()
        };
        if file.has_policy() {
            state.read_policy(&self.admin).await.map_err(|error| {
                Failure::from_status(&error, ADMIN_SETTING).with_hint(&format!(
                    "Nothing was changed. To apply only topics and subscriptions, remove the lists grants and quotas from {name}."
                ))
            })?;
        }
        Plan::new(file, &state, prune).map_err(|mistake| rejected(name, &mistake))
    }

    /// Adds the warnings that depend on the messages in the cluster, and on the caller's permissions.
    async fn add_losses(
        &self,
        changes: &mut [Change],
        permissions: Option<&Permissions>,
        concurrency: usize,
    ) -> Result<(), Failure> {
        let (client, mut deletions) = (&self.client, 0);
        let has_blind_spot = permissions.is_none_or(|known| !covers(&known.view().subscriptions, ""));
        let lookups = changes.iter_mut().map(|change| {
            deletions += usize::from(matches!(change.stage, Stage::FreeNames | Stage::Deletions));
            let is_detailed = deletions <= DETAILED_DELETIONS_MAX;
            Box::pin(async move {
                let details = match &change.action {
                    Action::UpdateTopic(topic, update) => {
                        change
                            .warnings
                            .extend(losses::of_change(client, topic, &update.old, &update.new).await?);
                        None
                    }
                    Action::DeleteTopic(topic, _) if is_detailed => {
                        losses::of_topic(client, topic).await.ok()
                    }
                    Action::DeleteSubscription((topic, consumer)) if is_detailed => {
                        losses::of_subscription(client, topic, consumer).await.ok()
                    }
                    _ => None,
                };
                if let Some(details) = details {
                    change.warnings = vec![details];
                }
                if has_blind_spot && matches!(change.action, Action::DeleteTopic(..)) {
                    change.warnings.push(losses::UNSEEN_SUBSCRIPTIONS.to_owned());
                }
                Ok::<_, Failure>(())
            })
        });
        stream::iter(lookups).buffer_unordered(concurrency).try_collect().await
    }
}

fn rejected(name: &str, Mistake { line, problem }: &Mistake) -> Failure {
    Failure::Usage(format!("{name}, line {line}: {}", escape(problem)))
}

/// Returns the name of the file for messages, and its text.
fn read(path: &Path, context: &mut Context) -> Result<(String, String), Failure> {
    let (name, bytes) = if path == Path::new("-") {
        let mut bytes = Vec::new();
        let read = context.stdin.take().map_or(Ok(0), |mut input| input.read_to_end(&mut bytes));
        ("standard input".to_owned(), read.map(|_| bytes))
    } else {
        (path.display().to_string(), std::fs::read(path))
    };
    match bytes.and_then(|bytes| trunkline_text::to_string(&bytes)) {
        Ok(text) => Ok((name, text)),
        Err(error) => Err(Failure::Usage(format!("cannot read {name}: {error}"))),
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let (name, text) = read(&args.file, context)?;
    let file = File::parse(&text).map_err(|mistake| rejected(&name, &mistake))?;
    let (cluster, concurrency) =
        (Cluster::new(context, &args.connection, &args.admin)?, args.concurrency.into());
    let plan = cluster.plan(&file, &name, args.prune).await?;
    plan.notes.iter().for_each(|note| context.note(note));
    if plan.changes.is_empty() {
        return Ok(context.out.summarize(&format!("no changes: the cluster matches {name}"))?);
    }
    let permissions = Permissions::read(&cluster.admin).await;
    if let Some(denial) = permissions.as_ref().and_then(|known| known.first_denial(&plan.changes, &name)) {
        if !args.dry_run {
            return Err(Failure::Usage(format!("{denial}; nothing was changed")));
        }
        // A check in CI usually has only the permission to read.
        context.note(&format!("warning: {denial}"));
    }
    let total = count(plan.shown().count() as u64, "change");
    if args.dry_run || args.confirm.is_needed() {
        let mut shown = Vec::from_iter(plan.shown().cloned());
        cluster.add_losses(&mut shown, permissions.as_ref(), concurrency).await?;
        if args.dry_run {
            let printed = shown.iter().try_for_each(|change| print(context, change, false));
            let printed = printed.and_then(|()| context.out.summarize(&format!("dry run: {total} to make")));
            return check_output(printed.and_then(|()| context.out.flush())).and(Err(Failure::Differences));
        }
        shown.retain(|change| !change.warnings.is_empty());
        if !shown.is_empty() {
            let texts = Vec::from_iter(shown.iter().map(|change| change.to_text(false))).join("\n");
            let consequences = format!("{texts}\nA confirmation is needed for {} of {total}.", shown.len());
            args.confirm.ask(context, &consequences).map_err(|failure| {
                if args.file != Path::new("-") || !context.interactive {
                    return failure;
                }
                let problem = "nothing was changed, because standard input has the file, and cannot also give the answer; \
                               add --yes to confirm, or pass the name of a file";
                Failure::Usage(problem.to_owned())
            })?;
            let current = cluster.plan(&file, &name, args.prune).await?;
            unchanged(&plan.changes, &current.changes)?;
            return make(&current, &cluster, concurrency, &name, context).await;
        }
    }
    make(&plan, &cluster, concurrency, &name, context).await
}

/// Makes the changes of `plan`, and prints each when it is done. `name` is that of the file.
async fn make(
    plan: &Plan,
    cluster: &Cluster,
    concurrency: usize,
    name: &str,
    context: &mut Context,
) -> Result<(), Failure> {
    let mut printed = Ok(());
    let on_done = |change: &Change| {
        if printed.is_ok() {
            printed = print(context, change, true).and_then(|()| context.out.flush());
        }
    };
    let outcome = execute::execute(plan, &cluster.client, &cluster.admin, concurrency, on_done).await;
    for change in &outcome.incomplete {
        context.note(&format!("note: only a part of this change was made: {}", change.to_text(true)));
    }
    policy::note_unconfirmed(context, &outcome.unconfirmed_datacenters);
    for (change, error) in outcome.failures.iter().take(FAILURES_PRINTED_MAX) {
        let place = change.line.map(|line| format!("{name}, line {line}: ")).unwrap_or_default();
        let message = format!("{place}cannot {}: {}", change.title(), error.message());
        let error = Status::with_details(error.code(), message, error.details().to_vec().into());
        context.out.report(&match change.stage {
            Stage::Access | Stage::Quotas => Failure::from_status(&error, ADMIN_SETTING),
            _ => error.into(),
        });
    }
    let total = count(plan.shown().count() as u64, "change");
    if !outcome.failures.is_empty() {
        let (done, failed) = (outcome.done, outcome.failures.len());
        let next_step = match outcome.failures.iter().all(|(_, error)| execute::can_pass(error)) {
            true => "repeat the command to make the rest",
            false => "the same command would fail again, so correct the cause first",
        };
        return Err(Failure::Failed(format!("made {done} of {total}, and {failed} failed; {next_step}")));
    }
    check_output(printed.and_then(|()| context.out.summarize(&format!("made {total}"))))
}

fn print(context: &mut Context, change: &Change, is_done: bool) -> io::Result<()> {
    context.out.print_with(|| [change.to_json(is_done)], |out| writeln!(out, "{}", change.to_text(is_done)))
}

/// Ignores a reader that has exited early, because the exit code must still show the state of the cluster.
fn check_output(printed: io::Result<()>) -> Result<(), Failure> {
    match printed.map_err(Failure::from) {
        Err(Failure::OutputClosed) => Ok(()),
        other => other,
    }
}

pub(crate) async fn dump(args: DumpArgs, context: &mut Context) -> Result<(), Failure> {
    let cluster = Cluster::new(context, &args.connection, &args.admin)?;
    let mut state = State::read(&cluster.client).await?;
    let without_policy = if args.no_policy {
        Some("--no-policy was given".to_owned())
    } else if !cluster.admin.has_addresses() {
        Some(format!("{ADMIN_SETTING} was not set"))
    } else {
        match state.read_policy(&cluster.admin).await {
            Ok(()) => None,
            Err(error) if error.code() == Code::PermissionDenied => {
                Some("they need the permission backup or admin".to_owned())
            }
            Err(error) => {
                let hint = "To leave out grants and quotas, add --no-policy.";
                return Err(Failure::from_status(&error, ADMIN_SETTING).with_hint(hint));
            }
        }
    };
    // The permissions that show the policy also show all topics and subscriptions.
    let view = if without_policy.is_none() {
        Some(View::everything())
    } else {
        Permissions::read(&cluster.admin).await.as_ref().map(Permissions::view)
    };
    let dump = Dump::new(
        &state,
        &Coverage { scope: Scope::new(args.prefix), view, without_policy },
        args.show_secrets,
    );
    dump.notes().iter().for_each(|note| context.note(note));
    Ok(context.out.print_with(|| dump.to_json(), |out| out.write_all(dump.to_toml().as_bytes()))?)
}
