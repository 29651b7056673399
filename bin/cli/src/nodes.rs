//! `trunkline nodes replace`: replaces a node whose disk was lost.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_types::NodeId;
use trunkline_wire::internal::{ReplaceRequest, ReplaceResponse, admin_service};

use crate::args::{AdminConnection, duration};
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::{admin, losses};

pub(crate) const REPLACE_EXAMPLES: &str = "Examples:
  # the new node runs where the old one did
  trunkline nodes replace nyc-store-1 nyc-store-1
  # it runs elsewhere
  trunkline nodes replace nyc-store-1 10.0.0.9:7106";

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The subcommands of `trunkline nodes`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Replace a node with a new one that was started with an empty data directory. Safe to repeat and to
    /// interrupt
    #[command(after_help = REPLACE_EXAMPLES)]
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
    /// How long to wait for completion. The replacement continues after a timeout
    #[arg(long, default_value = "120s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: AdminConnection,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    let Command::Replace(args) = command;
    if args.confirm.is_needed() {
        let consequences = losses::of_node(context, &args.connection, &args.old).await?;
        args.confirm.ask(context, &consequences)?;
    }
    let until = Instant::now() + args.timeout;
    let request = ReplaceRequest { old: args.old.clone(), new: args.new.clone() };
    loop {
        let response: ReplaceResponse =
            admin::call(context, &args.connection, admin_service::REPLACE, &request).await?;
        if response.done {
            return print_result(context, &args, &response);
        }
        if Instant::now() >= until {
            let hint = "the replacement continues in the background; repeat the command to wait for it";
            return Err(Failure::Failed(format!("{} has not joined yet: {hint}", NodeId(response.new))));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn print_result(
    context: &mut Context,
    args: &ReplaceArgs,
    response: &ReplaceResponse,
) -> Result<(), Failure> {
    let (new, version) = (NodeId(response.new), response.map_version);
    if args.connection.json {
        let line = serde_json::json!({ "replaced": args.old, "by": new.to_string(), "map_version": version });
        return Ok(crate::output::json(context, &line)?);
    }
    writeln!(
        context.stdout,
        "{} is replaced by node {new} since map version {version}; `trunkline status` shows its replication lag",
        args.old
    )?;
    Ok(())
}
