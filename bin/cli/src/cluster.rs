//! The subcommands of `trunkline cluster` that change a running cluster, or control a running change.

use std::path::{Path, PathBuf};

use trunkline_json::{to_json, with_fields};
use trunkline_types::ByteSize;
use trunkline_wire::internal::change_cluster_request::Operation;
use trunkline_wire::internal::{
    CancelChangeRequest, DesiredCluster, GetChangeResponse, RemoveDatacenter, SetChangeRateRequest,
    admin_service,
};

use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::resize::report::{Outcome, Report, describe_progress};
use crate::resize::watch::{Goal, Timeout, watch};
use crate::resize::{self, ChangeArgs, ChangeClient, rate};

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

/// Runs `command` and returns its exit code. `read_map` parses the file that `--map` names.
pub async fn run_cluster(
    command: ClusterCommand,
    read_map: fn(&Path) -> Result<DesiredCluster, Failure>,
    mut context: Context,
) -> Exit {
    let result = run(command, read_map, &mut context).await;
    context.out.finish(result)
}

async fn run(
    command: ClusterCommand,
    read_map: fn(&Path) -> Result<DesiredCluster, Failure>,
    context: &mut Context,
) -> Result<(), Failure> {
    let (operation, change) = match command {
        ClusterCommand::Add(MapArgs { map, change }) => (Operation::AddDatacenters(read_map(&map)?), change),
        ClusterCommand::Apply(MapArgs { map, change }) => (Operation::Apply(read_map(&map)?), change),
        ClusterCommand::Remove { datacenter, accept_data_loss, change } => {
            (Operation::RemoveDatacenter(RemoveDatacenter { datacenter, accept_data_loss }), change)
        }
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
