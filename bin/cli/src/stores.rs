//! `trunkline stores`: adds, drains and rebalances the stores of a running cluster.

use trunkline_wire::internal::change_cluster_request::Operation;
use trunkline_wire::internal::{AddStores, DrainStores, NodeReference, RebalanceStores};

use crate::context::Context;
use crate::failure::Failure;
use crate::resize::{self, ChangeArgs};

const ADD_EXAMPLES: &str = "Examples:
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
pub enum Command {
    /// Add stores that were started with empty data directories, and move their share of the buckets to them
    #[command(after_help = resize::help(ADD_EXAMPLES))]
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

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    let (operation, change) = match command {
        Command::Add { addresses, change } => {
            let stores =
                addresses.into_iter().map(|address| NodeReference { address, ..NodeReference::default() });
            (Operation::AddStores(AddStores { stores: stores.collect() }), change)
        }
        Command::Drain { stores, change } => (Operation::DrainStores(DrainStores { stores }), change),
        Command::Rebalance { datacenter, change } => (
            Operation::RebalanceStores(RebalanceStores { datacenter: datacenter.unwrap_or_default() }),
            change,
        ),
    };
    resize::change(operation, &change, context).await
}
