//! `trunkline cluster recover`: continues a cluster in its surviving datacenters.

use std::time::Duration;

use trunkline_api::admin_v1::{LocationState, RecoverClusterRequest, RecoverClusterResponse, admin_service};
use trunkline_json::to_json;

use crate::admin::{ADMIN_SETTING, call_each};
use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::count;

pub(crate) const EXAMPLES: &str = "Examples:
  # mci and sea are destroyed
  trunkline cluster recover nyc --dry-run
  trunkline cluster recover nyc

Needs the admin permission, and the admin address of a surviving datacenter. If the command is interrupted, repeat it. See docs/operations/lost-datacenter.md.";

/// Timeout of the call to one admin address. A node can take half a minute to find a voter that has the new map.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `trunkline cluster recover`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The datacenters that have survived, such as nyc. All others are removed
    #[arg(required = true, value_name = "DATACENTER")]
    datacenter: Vec<String>,
    /// Check the recovery and show what may be lost, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    connection: AdminConnection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let network = context.network_for(&args.connection.credentials)?;
    let mut addresses = args.connection.addresses()?;
    let (method, failure) =
        (admin_service::RECOVER_CLUSTER, |error| Failure::from_status(&error, ADMIN_SETTING));
    let mut request = RecoverClusterRequest { datacenters: args.datacenter.clone(), dry_run: true };
    let (index, plan) =
        call_each(&network, &addresses, method, &request, CALL_TIMEOUT, |_| true).await.map_err(failure)?;
    let survivors = args.datacenter.join(", ");
    let consequences = consequences(&survivors, &plan);
    if args.dry_run {
        return Ok(context.out.print_line(to_json(&plan), &consequences)?);
    }
    if plan.resumed || !args.confirm.is_needed() {
        context.note(&consequences);
    } else {
        args.confirm.ask(context, &consequences)?;
    }
    addresses.rotate_left(index);
    request.dry_run = false;
    let (_, done) =
        call_each(&network, &addresses, method, &request, CALL_TIMEOUT, |_| true).await.map_err(failure)?;
    let text = format!(
        "the cluster continues in {survivors}; take a backup, and add datacenters with `trunkline cluster add`"
    );
    Ok(context.out.print_line(to_json(&done), &text)?)
}

fn consequences(survivors: &str, plan: &RecoverClusterResponse) -> String {
    let lost = plan.lost_datacenters.join(", ");
    if plan.resumed {
        return format!("An earlier recovery has removed {lost}. This completes it, if it was interrupted.");
    }
    let mut lines = vec![
        format!("This removes {lost} for good, and continues the cluster in {survivors}."),
        format!(
            "Make sure that no node of {lost} is running. If one is only cut off, it keeps serving its clients."
        ),
        format!("These are lost, unless they have reached {survivors}:"),
        "  messages that were acknowledged at a level below `everywhere`".to_owned(),
        "  the latest acknowledgements and offsets, so some messages are delivered again".to_owned(),
        "  the latest changes of topics, subscriptions, grants, quotas and revocations".to_owned(),
    ];
    if plan.messages_missing > 0 {
        let messages = count(plan.messages_missing, "message");
        lines.push(format!(
            "The surviving stores know the IDs of up to {messages} that they lack. Readers skip those."
        ));
    }
    lines.extend(archive_consequences(plan));
    lines.push(format!("Each partition skips {} IDs, so that no ID is used twice.", plan.skipped_ids));
    lines.push("Open transactions are aborted, and transactional producers must restart. The latest committed ones may be incomplete.".to_owned());
    lines.push("An unfinished upgrade is finalized.".to_owned());
    lines.join("\n")
}

fn archive_consequences(plan: &RecoverClusterResponse) -> Vec<String> {
    let mut lines = Vec::new();
    let used = || plan.archive_locations.iter().filter(|location| location.state() != LocationState::Unused);
    if let Some(complete) = used().find(|location| location.state() == LocationState::Complete) {
        lines.push(format!(
            "Archived messages are read from {}, which has received all of them.",
            complete.url
        ));
    } else {
        for location in used() {
            let source =
                if location.previous_url.is_empty() { "another location" } else { &location.previous_url };
            lines.push(format!(
                "{} may lack archived messages. They are lost, unless they can still be copied from {source}.",
                location.url
            ));
        }
    }
    for url in &plan.dropped_archive_urls {
        lines.push(format!("{url} is no longer used. If it still exists, delete its objects yourself."));
    }
    lines
}

#[cfg(test)]
mod tests {
    use trunkline_api::admin_v1::LocationSummary;

    use super::*;

    #[test]
    fn preview_promises_archived_messages_only_for_a_complete_location() {
        let preview = |state: LocationState| {
            let (url, previous_url) = ("s3://nyc".to_owned(), "s3://mci".to_owned());
            let location = LocationSummary { url, previous_url, state: state.into(), ..Default::default() };
            consequences(
                "nyc",
                &RecoverClusterResponse { archive_locations: vec![location], ..Default::default() },
            )
        };
        assert!(preview(LocationState::Complete).contains("from s3://nyc, which has received all of them"));
        assert!(
            preview(LocationState::Filling).contains("lost, unless they can still be copied from s3://mci")
        );
        assert!(!consequences("nyc", &RecoverClusterResponse::default()).contains("rchived"));
    }
}
