//! The command line.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use tokio::time::Instant;
use trunkline_cli::Context;
use trunkline_ports::{Network, Process};
use trunkline_runtime::OsProcess;
use trunkline_transport::GrpcTransport;
use trunkline_types::DatacenterName;

use crate::cluster_init::Founder;
use crate::dev::Dev;
use crate::health::Health;
use crate::manual::{Completions, ManPages};
use crate::map_file::MapFile;
use crate::probe::{self, Probe};
use crate::refusal::{REFUSED, Refusal};
use crate::serve::Serve;
use crate::signals::interrupted;

const COMMIT: &str = env!("TRUNKLINE_BUILT_COMMIT");
const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (",
    env!("TRUNKLINE_BUILT_COMMIT"),
    ")",
    env!("TRUNKLINE_BUILD_NOTE")
);

/// PubSub over three datacenters: push, subscribe, pop, in one order everywhere.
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
    Cluster(Cluster),
    Health(Health),
    /// Say whether every promise is kept now, as seen from outside
    #[command(after_help = probe::EXAMPLES)]
    Probe(Probe),
    #[command(flatten)]
    Client(trunkline_cli::Command),
    Completions(Completions),
    ManPages(ManPages),
}

/// Makes processes a cluster.
#[derive(Debug, Args)]
struct Cluster {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    Init(Init),
    Add(Add),
}

/// Makes the nodes of a map a cluster. Safe to repeat and to interrupt.
#[derive(Debug, Args)]
struct Init {
    /// Names the first nodes by address: see deploy/examples/map.toml.
    #[arg(long, value_name = "FILE")]
    map: PathBuf,
    /// How long to wait for nodes that do not answer yet.
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Adds the datacenters of a map that a cluster lacks, and waits until they have what the others have. Safe to repeat and to
/// interrupt.
#[derive(Debug, Args)]
struct Add {
    /// Names all datacenters and their nodes, those that are there already too: see deploy/systemd/map.toml.
    #[arg(long, value_name = "FILE")]
    map: PathBuf,
    /// How long to wait until it is done; what was begun goes on even so.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

impl Trunkline {
    /// What the command is to run on: a thread for each core. A bench has half as many, for it shares its machine with the
    /// cluster that it measures, and threads that have little to do wake each other for nothing.
    ///
    /// # Panics
    /// Where the system gives it no threads.
    pub fn runtime(&self) -> tokio::runtime::Runtime {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        if matches!(self.command, Command::Client(trunkline_cli::Command::Bench(_))) {
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            runtime.worker_threads(cores.div_ceil(2));
        }
        runtime.enable_all().build().expect("a process that has just begun gets threads")
    }

    /// Runs the command; says on standard error, in one line, what went wrong.
    pub async fn run(self) -> ExitCode {
        let outcome = match self.command {
            Command::Dev(dev) => dev.run().await,
            Command::Serve(serve) => serve.run().await,
            Command::Cluster(Cluster { command: ClusterCommand::Init(init) }) => init.run().await,
            Command::Cluster(Cluster { command: ClusterCommand::Add(add) }) => add.run().await,
            Command::Health(health) => health.check(&network().0).await,
            Command::Probe(asked) => return asked.run(context()).await,
            Command::Client(command) => return trunkline_cli::run(command, context()).await.into(),
            Command::Completions(completions) => completions.print(Self::command()),
            Command::ManPages(pages) => pages.write(Self::command()),
        };
        match outcome {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => failed(&error),
        }
    }
}

fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("trunkline: {error:#}");
    if error.is::<Refusal>() { ExitCode::from(REFUSED) } else { ExitCode::FAILURE }
}

fn founder(timeout: Duration) -> Founder {
    let (network, process) = network();
    Founder { network, process, deadline: Instant::now() + timeout }
}

impl Add {
    async fn run(self) -> anyhow::Result<()> {
        let file = MapFile::read(&self.map)?;
        let version = founder(self.timeout).add(&file).await?;
        let names: Vec<&str> = file.datacenters.iter().map(|datacenter| datacenter.name.0.as_str()).collect();
        eprintln!("{} count and have everything since map version {version}", names.join(", "));
        Ok(())
    }
}

impl Init {
    async fn run(self) -> anyhow::Result<()> {
        let file = MapFile::read(&self.map)?;
        let map = founder(self.timeout).init(&file).await?;
        eprintln!("cluster {} ({}) runs with map version {}", map.name, map.cluster, map.version);
        Ok(())
    }
}

/// What client commands work with.
fn context() -> Context {
    let (network, process) = network();
    let listening = process.clone();
    Context {
        network,
        process,
        stdout: Box::new(std::io::BufWriter::new(std::io::stdout())),
        stderr: Box::new(std::io::stderr()),
        stdin: Some(Box::new(std::io::BufReader::new(std::io::stdin()))),
        interactive: std::io::stderr().is_terminal(),
        commit: COMMIT,
        interrupted: Box::new(move || interrupted(&listening)),
    }
}

/// A client's way to nodes.
fn network() -> (Network, Process) {
    let process = OsProcess::new(|_| std::process::abort()).process();
    let transport = GrpcTransport::new(process.clone(), DatacenterName::default(), None);
    (Network::new(transport), process)
}
