//! `trunkline upgrade`: shows the cluster's feature version, and raises it.

use std::io::{self, Write};

use serde::Serialize;
use trunkline_wire::internal::{FinalizeUpgradeRequest, NodeStatus, UpgradeStatus, admin_service};

use crate::admin;
use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline upgrade status
  # when every node runs the new release, and you will not roll back
  trunkline upgrade finalize

docs/operations/upgrade.md describes the whole procedure.";

/// The subcommands of `trunkline upgrade`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Show the feature versions of the cluster and of each node, and whether an upgrade can be finalized
    #[command(after_help = EXAMPLES)]
    Status {
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// Start using the formats of the release that the nodes run. The cluster then cannot be rolled back. Every node
    /// must respond. Safe to repeat and to interrupt
    #[command(after_help = EXAMPLES)]
    Finalize {
        #[command(flatten)]
        connection: AdminConnection,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Serialize)]
struct Report<'a> {
    feature_version: u32,
    required_version: u32,
    target_version: u32,
    obstacles: &'a [String],
    nodes: Vec<Node<'a>>,
}

#[derive(Debug, Serialize)]
struct Node<'a> {
    name: &'a str,
    /// `None`, like the other fields, if the node does not respond.
    version: Option<&'a str>,
    supported_min: Option<u32>,
    supported_max: Option<u32>,
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeStatus) -> Self {
        let status = node.status.as_ref().filter(|_| node.error.is_empty());
        let supported = status.map(|status| status.feature_versions.unwrap_or_default().supported());
        Self {
            name: &node.name,
            version: status.map(|status| status.version.as_str()),
            supported_min: supported.map(|supported| supported.min.0),
            supported_max: supported.map(|supported| supported.max.0),
        }
    }
}

#[derive(Debug, Serialize)]
struct Finalized {
    feature_version: u32,
    changed: bool,
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    let (Command::Status { connection } | Command::Finalize { connection, .. }) = &command;
    let status = admin::status(context, connection).await?;
    let not_initialized =
        || Failure::Failed("the cluster is not initialized; see `trunkline status`".to_owned());
    let upgrade = status.upgrade.as_ref().ok_or_else(not_initialized)?;
    if let Command::Finalize { confirm, .. } = &command {
        return finalize(context, connection, *confirm, upgrade).await;
    }
    let report = Report {
        feature_version: upgrade.active,
        required_version: upgrade.required,
        target_version: upgrade.target,
        obstacles: &upgrade.obstacles,
        nodes: status.nodes.iter().map(Node::new).collect(),
    };
    Ok(context.out.print(&report, write_report)?)
}

async fn finalize(
    context: &mut Context,
    connection: &AdminConnection,
    confirm: Confirm,
    upgrade: &UpgradeStatus,
) -> Result<(), Failure> {
    let (target, changed) = (upgrade.target, upgrade.target > upgrade.active);
    if changed {
        let consequences = format!(
            "This raises the feature version from {} to {target}. Afterward, you cannot roll back to a release without \
             version {target}.",
            upgrade.active
        );
        confirm.ask(context, &consequences)?;
    }
    let request = FinalizeUpgradeRequest { feature_version: target };
    let response = admin::broadcast(context, connection, admin_service::FINALIZE_UPGRADE, &request).await?;
    let line = Finalized { feature_version: response.feature_version, changed };
    Ok(context.out.print(&line, |line, out| {
        let when = if line.changed { "now" } else { "already" };
        writeln!(out, "the cluster {when} uses feature version {}", line.feature_version)
    })?)
}

fn write_report(report: &Report<'_>, out: &mut dyn Write) -> io::Result<()> {
    let (active, target) = (report.feature_version, report.target_version);
    writeln!(out, "the cluster uses feature version {active}")?;
    if report.required_version > active {
        writeln!(
            out,
            "finalizing version {} has begun, so a rollback is no longer possible",
            report.required_version
        )?;
    }
    if target == active {
        writeln!(out, "there is nothing to finalize")?;
    } else if report.obstacles.is_empty() {
        writeln!(out, "all nodes support version {target}; run `trunkline upgrade finalize` to use it")?;
    } else {
        writeln!(out, "version {target} cannot be finalized yet:")?;
        report.obstacles.iter().try_for_each(|obstacle| writeln!(out, "  {}", escape(obstacle)))?;
    }
    let mut table = output::table(&["node", "version", "feature versions"], &[]);
    for node in &report.nodes {
        let supported = match node.supported_min.zip(node.supported_max) {
            Some((min, max)) if min < max => format!("{min} to {max}"),
            Some((_, max)) => max.to_string(),
            None => "unknown".to_owned(),
        };
        table.add_row([node.name, node.version.unwrap_or("unknown"), supported.as_str()].map(escape));
    }
    writeln!(out)?;
    output::write_table(out, &table)
}
