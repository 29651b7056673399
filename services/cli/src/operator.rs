//! `trunkline order-time` and `trunkline datacenters`: decisions that require an operator's judgment.

use trunkline_wire::internal::{AdminConfirmOrderTimeRequest, DeclareDatacenterRequest, admin_service};

use crate::admin::{DatacenterArgs, call};
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;

/// The subcommands of `trunkline order-time`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum OrderTime {
    /// Confirm that the clocks are correct after a jump, so that commit timestamps follow them again
    #[command(
        after_help = "Examples:\n  trunkline order-time confirm      # once `date` is right on every message-id machine"
    )]
    Confirm(ConfirmArgs),
}

#[derive(Clone, Debug, clap::Args)]
pub struct ConfirmArgs {
    #[command(flatten)]
    connection: AdminConnection,
}

/// The subcommands of `trunkline datacenters`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Datacenters {
    /// Declare that a datacenter's disks are destroyed or unavailable for a long time, so that retention
    /// stops waiting for it
    #[command(
        after_help = "Examples:\n  trunkline datacenters declare-lost sea\n  trunkline datacenters declare-found sea"
    )]
    DeclareLost(DatacenterArgs),
    /// Declare that a datacenter is back, so that messages are again kept until it has received them
    #[command(after_help = "Examples:\n  trunkline datacenters declare-found sea")]
    DeclareFound(DatacenterArgs),
}

pub(crate) async fn order_time(command: OrderTime, context: &mut Context) -> Result<(), Failure> {
    let OrderTime::Confirm(ConfirmArgs { connection }) = command;
    let request = AdminConfirmOrderTimeRequest {};
    let answer = call(context, &connection, admin_service::CONFIRM_ORDER_TIME, &request).await?;
    if connection.json {
        let line = serde_json::json!({ "groups": answer.groups, "silent": answer.silent });
        crate::output::json(context, &line)?;
    } else {
        writeln!(context.stdout, "accepted a clock jump in {} groups", answer.groups)?;
    }
    if answer.silent.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "no response from {}; the groups that they lead are not confirmed, so repeat the command",
        answer.silent.join(", ")
    )))
}

pub(crate) async fn datacenters(command: Datacenters, context: &mut Context) -> Result<(), Failure> {
    let (DatacenterArgs { datacenter, connection }, lost) = match command {
        Datacenters::DeclareLost(args) => (args, true),
        Datacenters::DeclareFound(args) => (args, false),
    };
    let request = DeclareDatacenterRequest { datacenter: datacenter.clone(), lost };
    call(context, &connection, admin_service::DECLARE_DATACENTER, &request).await?;
    if connection.json {
        crate::output::json(context, &serde_json::json!({ "datacenter": datacenter, "lost": lost }))?;
    } else if lost {
        writeln!(context.stdout, "{datacenter} is declared lost: retention no longer waits for it")?;
    } else {
        writeln!(context.stdout, "{datacenter} is back: messages are kept until it has received them")?;
    }
    Ok(())
}
