//! `trunkline nodes replace`: replaces a node whose disk was lost.

use trunkline_wire::internal::change_cluster_request::Operation;
use trunkline_wire::internal::{NodeReference, ReplaceNode};

use crate::context::Context;
use crate::failure::Failure;
use crate::losses;
use crate::resize::{self, ChangeArgs};

pub(crate) const REPLACE_EXAMPLES: &str = "Examples:
  # the new node runs where the old one did
  trunkline nodes replace nyc-store-1 nyc-store-1
  # it runs elsewhere
  trunkline nodes replace nyc-store-1 10.0.0.9:7106";

/// The subcommands of `trunkline nodes`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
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

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    let Command::Replace(ReplaceArgs { old, new, change }) = command;
    if change.asks() {
        let consequences = losses::of_node(context, change.connection(), &old).await?;
        context.note(&consequences);
    }
    let new = Some(NodeReference { address: new, ..NodeReference::default() });
    resize::change(Operation::ReplaceNode(ReplaceNode { old, new }), &change, context).await
}
