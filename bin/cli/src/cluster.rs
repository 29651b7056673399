//! The commands that change a running cluster, or control a running change: `trunkline cluster`, `stores` and `nodes`.

use std::path::{Path, PathBuf};

use trunkline_api::admin_v1::change_cluster_request::Operation;
use trunkline_api::admin_v1::{
    AddStores, CancelChangeRequest, DesiredCluster, DrainStores, GetChangeResponse, NodeReference,
    RebalanceStores, RemoveDatacenter, ReplaceNode, SetChangeRateRequest, admin_service,
};
use trunkline_json::{to_json, with_fields};
use trunkline_types::ByteSize;

use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::losses;
use crate::map_file::MapFile;
use crate::recover;
use crate::resize::report::{Outcome, Report, describe_progress};
use crate::resize::{self, ChangeArgs, ChangeClient, Goal, Timeout, rate, watch};

const ADD_EXAMPLES: &str = "Examples:
  trunkline cluster add --map map.toml --dry-run
  trunkline cluster add --map map.toml";

const APPLY_EXAMPLES: &str = "Examples:
  trunkline cluster apply --map map.toml --dry-run
  trunkline cluster apply --map map.toml";

const REMOVE_EXAMPLES: &str = "Examples:
  trunkline cluster remove sea
  # sea is destroyed
  trunkline datacenters declare-lost sea
  trunkline cluster remove sea --accept-data-loss";

const CHANGE_EXAMPLES: &str = "Examples:
  trunkline cluster change status --wait
  trunkline cluster change set-rate 200MB
  trunkline cluster change cancel";

/// The subcommands of `trunkline cluster` that call a running cluster.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ClusterCommand {
    /// Add the datacenters of a map file that the cluster does not have yet
    #[command(after_help = resize::help(ADD_EXAMPLES))]
    Add(MapArgs),
    /// Make the datacenters, the nodes, and the numbers of replicas and voters equal to those of a map file
    #[command(after_help = resize::help(APPLY_EXAMPLES))]
    Apply(MapArgs),
    /// Remove a datacenter and retire its nodes
    #[command(after_help = resize::help(REMOVE_EXAMPLES))]
    Remove {
        /// The datacenter's name, such as sea
        datacenter: String,
        /// Remove a datacenter that is declared lost. Messages that only this datacenter has are lost
        #[arg(long)]
        accept_data_loss: bool,
        /// The flags that all changes share
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Continue in the surviving datacenters, after the others are destroyed and the quorum is lost
    #[command(after_help = recover::EXAMPLES)]
    Recover(recover::Args),
    /// Show, cancel or throttle the running change
    #[command(subcommand, after_help = CHANGE_EXAMPLES)]
    Change(ChangeCommand),
}

/// The arguments of `trunkline cluster add` and `trunkline cluster apply`.
#[derive(Clone, Debug, clap::Args)]
pub struct MapArgs {
    /// The map file, which lists all datacenters and nodes, including the existing ones. See deploy/systemd/map.toml
    #[arg(long, value_name = "FILE")]
    map: PathBuf,
    #[command(flatten)]
    change: ChangeArgs,
}

/// The subcommands of `trunkline cluster change`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ChangeCommand {
    /// Show the phase and progress of the running change, and the nodes that it waits for
    #[command(after_help = CHANGE_EXAMPLES)]
    Status {
        /// First wait until the change has ended or, if there is none, until all stores have caught up. Exits with 3
        /// after a timeout, and with 4 if the change was cancelled
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        timeout: Timeout,
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// Cancel the running change. This is possible in the phases copy and vote
    #[command(after_help = CHANGE_EXAMPLES)]
    Cancel {
        /// Return once the cancellation has started
        #[arg(long, conflicts_with = "timeout")]
        no_wait: bool,
        #[command(flatten)]
        timeout: Timeout,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// Set the rate limit of the running change
    #[command(after_help = CHANGE_EXAMPLES)]
    SetRate {
        /// The bytes per second that each store sends, such as 200MB
        #[arg(value_parser = rate, value_name = "SIZE")]
        rate_limit: u64,
        #[command(flatten)]
        connection: AdminConnection,
    },
}

/// Runs `command` and returns its exit code.
pub async fn run_cluster(command: ClusterCommand, mut context: Context) -> Exit {
    let result = run(command, &mut context).await;
    context.out.finish(result)
}

fn read_map(path: &Path) -> Result<DesiredCluster, Failure> {
    MapFile::read(path).map(DesiredCluster::from)
}

async fn run(command: ClusterCommand, context: &mut Context) -> Result<(), Failure> {
    let (operation, change) = match command {
        ClusterCommand::Add(MapArgs { map, change }) => (Operation::AddDatacenters(read_map(&map)?), change),
        ClusterCommand::Apply(MapArgs { map, change }) => (Operation::Apply(read_map(&map)?), change),
        ClusterCommand::Remove { datacenter, accept_data_loss, change } => {
            (Operation::RemoveDatacenter(RemoveDatacenter { datacenter, accept_data_loss }), change)
        }
        ClusterCommand::Recover(args) => return recover::run(args, context).await,
        ClusterCommand::Change(ChangeCommand::Status { wait, timeout, connection }) => {
            return status(wait.then_some(timeout), &connection, context).await;
        }
        ClusterCommand::Change(ChangeCommand::Cancel { no_wait, timeout, confirm, connection }) => {
            return cancel((!no_wait).then_some(timeout), confirm, &connection, context).await;
        }
        ClusterCommand::Change(ChangeCommand::SetRate { rate_limit, connection }) => {
            return set_rate(rate_limit, &connection, context).await;
        }
    };
    resize::change(operation, &change, context).await
}

/// Prints the state of the running change. With `wait`, first waits until the change has ended.
async fn status(
    wait: Option<Timeout>,
    connection: &AdminConnection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = ChangeClient::new(context, connection)?;
    let mut status = client.status().await?;
    let mut result = Ok(());
    if let Some(timeout) = wait {
        let goal = if status.change_id == 0 { Goal::AllComplete } else { Goal::Change(status.change_id) };
        let watched = watch(&client, &goal, status.map_version, timeout, context).await?;
        result = watched.outcome.to_result(status.change_id);
        status = watched.last.unwrap_or(status);
    }
    context.out.print_line(to_json(&status), &describe_progress(&status))?;
    result
}

/// Cancels the running change. With `wait`, waits until it has ended.
async fn cancel(
    wait: Option<Timeout>,
    confirm: Confirm,
    connection: &AdminConnection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = ChangeClient::new(context, connection)?;
    let GetChangeResponse { change_id, copied_bytes, .. } = running_change(&client).await?;
    let consequences = format!(
        "This cancels change {change_id}, and discards the {} that it has copied.\n\
         The nodes that it was adding are retired, and need empty data directories to be added again.",
        ByteSize(copied_bytes)
    );
    confirm.ask(context, &consequences)?;
    let map_version =
        client.call(admin_service::CANCEL_CHANGE, &CancelChangeRequest { change_id }).await?.map_version;
    let mut report = Report { outcome: Outcome::Started, change_id, map_version, copied_bytes, plan: None };
    if let Some(timeout) = wait {
        report.update(&watch(&client, &Goal::Change(change_id), map_version, timeout, context).await?);
    }
    let state = if report.outcome == Outcome::Cancelled { "cancelled" } else { "being cancelled" };
    report.print(context, &format!("change {change_id} is {state}"))?;
    if report.outcome == Outcome::Cancelled { Ok(()) } else { report.outcome.to_result(change_id) }
}

async fn set_rate(
    rate_limit: u64,
    connection: &AdminConnection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = ChangeClient::new(context, connection)?;
    let change_id = running_change(&client).await?.change_id;
    let request = SetChangeRateRequest { change_id, rate_limit };
    let response = client.call(admin_service::SET_CHANGE_RATE, &request).await?;
    let text = format!("change {change_id} now copies at most {}/s from each store", ByteSize(rate_limit));
    Ok(context.out.print_line(with_fields(to_json(&request), to_json(&response)), &text)?)
}

async fn running_change(client: &ChangeClient) -> Result<GetChangeResponse, Failure> {
    let status = client.status().await?;
    if status.change_id == 0 {
        return Err(Failure::Failed("no change is running".to_owned()));
    }
    Ok(status)
}

pub(crate) const REPLACE_EXAMPLES: &str = "Examples:
  # the new node runs where the old one did
  trunkline nodes replace nyc-store-1 nyc-store-1
  # it runs elsewhere
  trunkline nodes replace nyc-store-1 10.0.0.9:7106";

/// The subcommands of `trunkline nodes`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum NodesCommand {
    /// Replace a node with a new one that was started with an empty data directory, and wait until it has caught up.
    /// Safe to repeat and to interrupt
    #[command(after_help = resize::help(REPLACE_EXAMPLES))]
    Replace(ReplaceArgs),
}

/// The arguments of `trunkline nodes replace`.
#[derive(Clone, Debug, clap::Args)]
pub struct ReplaceArgs {
    /// The node to replace: its name, as shown by `trunkline status`, or its ID
    old: String,
    /// The new node's internal address, as HOST:PORT. If the new node reuses the address of a node in the
    /// cluster map, you can give that node's name instead
    new: String,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) async fn run_nodes(command: NodesCommand, context: &mut Context) -> Result<(), Failure> {
    let NodesCommand::Replace(ReplaceArgs { old, new, change }) = command;
    if change.asks() {
        let consequences = losses::of_node(context, change.connection(), &old).await?;
        context.note(&consequences);
    }
    let new = Some(NodeReference { address: new, ..NodeReference::default() });
    resize::change(Operation::ReplaceNode(ReplaceNode { old, new }), &change, context).await
}

const ADD_STORES_EXAMPLES: &str = "Examples:
  trunkline stores add 10.0.0.8:7106 10.0.0.9:7106 --dry-run
  trunkline stores add 10.0.0.8:7106 10.0.0.9:7106 --rate-limit 200MB";

const DRAIN_EXAMPLES: &str = "Examples:
  trunkline stores drain nyc-store-3 --dry-run
  trunkline stores drain nyc-store-3 nyc-store-4";

const REBALANCE_EXAMPLES: &str = "Examples:
  trunkline stores rebalance --dry-run
  trunkline stores rebalance --dc nyc";

/// The subcommands of `trunkline stores`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum StoresCommand {
    /// Add stores that were started with empty data directories, and move their share of the buckets to them
    #[command(after_help = resize::help(ADD_STORES_EXAMPLES))]
    Add {
        /// The internal address of each new store
        #[arg(required = true, value_name = "HOST:PORT")]
        addresses: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move all buckets of stores to the other stores of their datacenters, and then retire them
    #[command(after_help = resize::help(DRAIN_EXAMPLES))]
    Drain {
        /// The name of each store, as shown by `trunkline status`, or its ID
        #[arg(required = true, value_name = "STORE")]
        stores: Vec<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Move buckets so that the disks of each datacenter are equally full
    #[command(after_help = resize::help(REBALANCE_EXAMPLES))]
    Rebalance {
        /// Rebalance only this datacenter
        #[arg(long = "dc", value_name = "DATACENTER")]
        datacenter: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub(crate) async fn run_stores(command: StoresCommand, context: &mut Context) -> Result<(), Failure> {
    let (operation, change) = match command {
        StoresCommand::Add { addresses, change } => {
            let stores =
                addresses.into_iter().map(|address| NodeReference { address, ..NodeReference::default() });
            (Operation::AddStores(AddStores { stores: stores.collect() }), change)
        }
        StoresCommand::Drain { stores, change } => (Operation::DrainStores(DrainStores { stores }), change),
        StoresCommand::Rebalance { datacenter, change } => (
            Operation::RebalanceStores(RebalanceStores { datacenter: datacenter.unwrap_or_default() }),
            change,
        ),
    };
    resize::change(operation, &change, context).await
}
