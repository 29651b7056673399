//! Defines the `trunkline` command line and dispatches its subcommands.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use tokio::time::Instant;
use trunkline_cli::{Context, Failure};
use trunkline_rpc::{Network, Process};
use trunkline_runtime::OsProcess;
use trunkline_tls::NodeRole;
use trunkline_transport::GrpcTransport;
use trunkline_wire::internal::DesiredCluster;

use crate::certs::Certs;
use crate::cluster_init::Bootstrapper;
use crate::dev::Dev;
use crate::health::Health;
use crate::help::group_commands;
use crate::manual::{Completions, ManPages};
use crate::map_file::MapFile;
use crate::node_credentials::NodeCredentials;
use crate::pipe::SynchronousPipe;
use crate::probe::{self, Probe};
use crate::serve::{Inspect, Serve};
use crate::signals::interrupted;
use crate::startup_error::{STARTUP_ERROR_EXIT_CODE, StartupError};
use crate::token::Token;

/// How long an idle thread of the blocking pool lives.
///
/// Tokio wakes idle threads in turn, so with its default of 10 s, a few reads per second keep alive all the
/// threads that a burst has started. Each holds megabytes of freed read buffers in its own mimalloc heap.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(50);

const COMMIT: &str = env!("TRUNKLINE_BUILT_COMMIT");
const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (",
    env!("TRUNKLINE_BUILT_COMMIT"),
    ")",
    env!("TRUNKLINE_BUILD_NOTE")
);

/// A geo-distributed PubSub service with one message order per topic across all datacenters.
#[derive(Debug, Parser)]
#[command(name = "trunkline", version = VERSION, propagate_version = true)]
pub struct Trunkline {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(Dev),
    Serve(Serve),
    Config(Inspect),
    Cluster(Cluster),
    Certs(Certs),
    Token(Token),
    Health(Health),
    /// Measure from a client's perspective whether the cluster meets its SLOs
    #[command(after_help = probe::EXAMPLES)]
    Probe(Probe),
    #[command(flatten)]
    Client(Box<trunkline_cli::Command>),
    Completions(Completions),
    ManPages(ManPages),
}

/// Initialize a cluster, change its datacenters, nodes and redundancy, or watch a change.
#[derive(Debug, Args)]
struct Cluster {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    Init(Init),
    #[command(flatten)]
    Resize(trunkline_cli::ClusterCommand),
}

/// Form a cluster from the nodes in a map file. Safe to repeat and to interrupt.
#[derive(Debug, Args)]
struct Init {
    /// The map file, which lists the initial nodes by address. See deploy/examples/map.toml.
    #[arg(long, value_name = "FILE")]
    map: PathBuf,
    /// Succeed without comparing if the cluster exists, even if it has been resized since the file was written.
    #[arg(long)]
    if_missing: bool,
    /// How long to wait for unreachable nodes.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    credentials: NodeCredentials,
}

impl Trunkline {
    /// Parses the arguments of the process. Exits the process if they are invalid or ask for help.
    pub fn from_args() -> Self {
        let matches = group_commands(Self::command()).get_matches();
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    /// Builds the Tokio runtime for the command, with one worker thread per core.
    ///
    /// A benchmark gets one thread per two cores, because it shares the machine with the cluster under test. More
    /// threads would be mostly idle, and would waste CPU time by waking each other.
    ///
    /// # Panics
    /// Panics if the operating system cannot create the threads.
    pub fn runtime(&self) -> tokio::runtime::Runtime {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        if matches!(&self.command, Command::Client(client) if matches!(**client, trunkline_cli::Command::Bench(_)))
        {
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            runtime.worker_threads(cores.div_ceil(2));
        }
        runtime
            .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
            .enable_all()
            .build()
            .expect("cannot create the Tokio runtime")
    }

    /// Runs the command and returns its exit code. A failure is printed to standard error as one line.
    pub async fn run(self) -> ExitCode {
        let outcome = match self.command {
            Command::Dev(dev) => dev.run().await,
            Command::Serve(serve) => serve.run().await,
            Command::Config(inspect) => inspect.run(),
            Command::Cluster(Cluster { command: ClusterCommand::Init(init) }) => init.run().await,
            Command::Cluster(Cluster { command: ClusterCommand::Resize(command) }) => {
                return trunkline_cli::run_cluster(command, read_map, context()).await.into();
            }
            Command::Certs(certs) => certs.run(),
            Command::Token(token) => token.run(),
            Command::Health(health) => health.check(&command_process()).await,
            Command::Probe(probe_args) => return probe_args.run(context()).await,
            Command::Client(command) => return run_client_command(*command).await,
            Command::Completions(completions) => completions.print(Self::command()),
            Command::ManPages(pages) => pages.write(Self::command()),
        };
        match outcome {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => report_failure(&error),
        }
    }
}

async fn run_client_command(command: trunkline_cli::Command) -> ExitCode {
    let mut context = context();
    if matches!(command, trunkline_cli::Command::Pop(_) | trunkline_cli::Command::Consume(_))
        && let Some(pipe) = SynchronousPipe::stdout()
    {
        context.stdout = Box::new(std::io::BufWriter::new(pipe));
    }
    trunkline_cli::run(command, context).await.into()
}

fn report_failure(error: &anyhow::Error) -> ExitCode {
    eprintln!("trunkline: {error:#}");
    if error.is::<StartupError>() { ExitCode::from(STARTUP_ERROR_EXIT_CODE) } else { ExitCode::FAILURE }
}

fn bootstrapper(timeout: Duration, credentials: &NodeCredentials) -> Result<Bootstrapper, StartupError> {
    let process = command_process();
    let network = credentials.network(&process, &[NodeRole::Operator])?;
    Ok(Bootstrapper { network, process, deadline: Instant::now() + timeout })
}

/// Creates the process handle for commands that run no node.
fn command_process() -> Process {
    OsProcess::new(|_| std::process::abort()).process()
}

/// Reads the map file of `cluster add` or `cluster apply`.
fn read_map(path: &Path) -> Result<DesiredCluster, Failure> {
    MapFile::read(path).map(DesiredCluster::from).map_err(|error| Failure::Usage(error.to_string()))
}

impl Init {
    async fn run(self) -> anyhow::Result<()> {
        let file = MapFile::read(&self.map)?;
        let bootstrapper = bootstrapper(self.timeout, &self.credentials)?;
        let map = match self.if_missing {
            true => bootstrapper.init_if_missing(&file).await?,
            false => bootstrapper.init(&file).await?,
        };
        eprintln!("cluster {} ({}) runs with map version {}", map.name, map.cluster, map.version);
        Ok(())
    }
}

/// Returns the context for client commands, connected to the real network and standard streams.
fn context() -> Context {
    let process = command_process();
    let network = Network::new(GrpcTransport::new(process.clone()));
    let signal_process = process.clone();
    Context {
        network,
        process,
        stdout: Box::new(std::io::BufWriter::new(std::io::stdout())),
        stderr: Box::new(std::io::stderr()),
        stdin: Some(Box::new(std::io::BufReader::new(std::io::stdin()))),
        stdin_is_terminal: std::io::stdin().is_terminal(),
        interactive: std::io::stderr().is_terminal(),
        commit: COMMIT.to_owned(),
        interrupted: Box::new(move || interrupted(&signal_process)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_command_in_exactly_one_group() {
        let root = Trunkline::command();
        let help = group_commands(root.clone()).render_help().to_string();
        // A wrapped description is indented further than a command.
        let rows = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let mut listed: Vec<_> = rows.filter(|name| name.starts_with(char::is_alphabetic)).collect();
        let mut defined: Vec<_> = root.get_subcommands().map(clap::Command::get_name).collect();
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined, "add the command to `GROUPS` in help.rs");
        assert!(help.contains("\n\nMessages:\n  push "), "{help}");
    }

    /// Clap wraps help at the width of the terminal, which would break a command or a comment in two.
    #[test]
    fn help_examples_fit_in_80_columns() {
        let mut pending = vec![Trunkline::command()];
        while let Some(command) = pending.pop() {
            let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for example in text.lines().filter(|line| line.starts_with("  ")) {
                assert!(example.chars().count() <= 80, "{example}");
            }
            pending.extend(command.get_subcommands().cloned());
        }
    }
}
