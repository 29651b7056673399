//! `trunkline status`: shows problems, nodes, Raft groups and replication between datacenters.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;
use trunkline_client::api::{ListSubscriptionsRequest, ListSubscriptionsResponse};
use trunkline_client::{Client, Options};
use trunkline_health::{
    RankedProblem, Subject, disk_left, is_healthy, rank_problems, reaches_quorum, scrub_state, segment_space,
    used_percent,
};
use trunkline_types::{ByteSize, ClusterMap};
use trunkline_wire::internal::{NodeState, NodeStatus, ProblemSeverity, StatusResponse};

use crate::admin;
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::{Failure, describe};
use crate::output::{self, escape};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline status
  trunkline status --json | jq 'select(.kind == \"problem\")'
  trunkline status --json | jq 'select(.disk.days_left // 99 < 30) | .name'
  trunkline status --admin 10.0.0.7:7120

Problems are printed first, most severe first, each with the next step (docs/operations/troubleshooting.md). With --admin, those of subscriptions are included only if TRUNKLINE_ENDPOINTS is set too.

DISK LEFT estimates the time until a node has no space for pushes, at its current growth rate. \"steady\" means more than a year, and \"-\" means that the node has not run long enough for an estimate (docs/operations/disks.md).

STORED is the size of a store's segment files, and LIVE is the part that holds retained messages. TO RECLAIM falls to 0 while the store frees the space of deleted messages.

Exit codes: 0 if the cluster is healthy, 1 if it has a warning or a critical problem, is not initialized, or cannot be reached. Notices and the problems of subscriptions do not affect the exit code.";

/// The time for which the command waits for the subscriptions.
const SUBSCRIPTIONS_TIMEOUT: Duration = Duration::from_secs(4);

/// The arguments of `trunkline status`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    connection: AdminConnection,
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let response = admin::status(context, &args.connection).await?;
    let listing = list_subscriptions(context, &args.connection, &response).await.unwrap_or_else(|error| {
        context.note(&format!("warning: the subscriptions cannot be checked: {error}"));
        ListSubscriptionsResponse::default()
    });
    let problems = rank_problems(&response.problems, &listing);
    let print = if args.connection.json { print_json } else { print };
    let printed = print(context, &response, &problems);
    // The exit code must report an unhealthy cluster even if standard output is closed.
    if is_healthy(&response) { printed } else { Err(Failure::AlreadyReported) }
}

/// Returns the subscriptions with the most severe problems. Returns none if the client endpoints are unknown, or if the
/// cluster has no quorum, which stalls them all.
async fn list_subscriptions(
    context: &Context,
    connection: &AdminConnection,
    response: &StatusResponse,
) -> Result<ListSubscriptionsResponse, Failure> {
    let Some(endpoints) = connection.endpoints().filter(|_| reaches_quorum(response)) else {
        return Ok(ListSubscriptionsResponse::default());
    };
    let (network, options) = (
        context.network_for(&connection.credentials)?,
        Options { fail_without_server: true, ..Options::default() },
    );
    let client = Client::with_network(network, context.process.clone(), &endpoints, options);
    let request = ListSubscriptionsRequest { order_by_severity: true, ..ListSubscriptionsRequest::default() };
    match timeout(SUBSCRIPTIONS_TIMEOUT, client.list_subscriptions(&request)).await {
        Ok(listed) => listed.map_err(|error| Failure::Failed(describe(&error))),
        Err(_) => Err(Failure::Failed("no pop server has responded in time".to_owned())),
    }
}

fn print(
    context: &mut Context,
    response: &StatusResponse,
    problems: &[RankedProblem],
) -> Result<(), Failure> {
    let StatusResponse { cluster, map_version, datacenter, .. } = response;
    for RankedProblem { problem, .. } in problems {
        let severity = severity(problem.severity()).to_uppercase();
        writeln!(
            context.stdout,
            "{severity}: {}\n  {}\n",
            escape(&problem.summary),
            escape(&problem.next_step)
        )?;
    }
    if *map_version > 0 {
        let health = if is_healthy(response) { "healthy" } else { "not healthy" };
        writeln!(
            context.stdout,
            "cluster {cluster} is {health}, as seen from {datacenter} (map version {map_version})\n"
        )?;
    }
    let headings = ["node", "role", "datacenter", "address", "version", "disk used", "disk left", "state"];
    let mut nodes = output::table(&headings, &[5, 6]);
    for node in &response.nodes {
        let Some(status) = &node.status else { continue };
        let (used, left) =
            node.disk.map(|disk| (format!("{}%", used_percent(&disk)), disk_left(&disk))).unzip();
        let state = match node.state() {
            NodeState::Unreachable => format!("unreachable: {}", node.error),
            other => state(other).replace('_', " "),
        };
        let (used, left) = (used.unwrap_or_default(), left.unwrap_or_default());
        let row = [
            &node.name,
            &status.role,
            &status.datacenter,
            &node.address,
            &status.version,
            &used,
            &left,
            &state,
        ];
        nodes.add_row(row.map(|cell| escape(cell)));
    }
    output::print(context, &nodes)?;
    if *map_version > 0 {
        print_storage(context, response)?;
        print_groups(context, response)?;
        print_replication(context, response)?;
    }
    Ok(())
}

fn print_storage(context: &mut Context, response: &StatusResponse) -> Result<(), Failure> {
    let mut table = output::table(&["store", "stored", "live", "to reclaim", "scrubbing"], &[1, 2, 3]);
    for status in response.nodes.iter().filter_map(|node| node.status.as_ref()) {
        let Some(scrub) = &status.scrub else { continue };
        let [stored, live, reclaimable] = segment_space(status).map_or_else(Default::default, |space| {
            [space.stored, space.live, space.reclaimable].map(|bytes| ByteSize(bytes).to_string())
        });
        table.add_row([escape(&status.name).into_owned(), stored, live, reclaimable, scrub_state(scrub)]);
    }
    if table.is_empty() {
        return Ok(());
    }
    writeln!(context.stdout)?;
    Ok(output::print(context, &table)?)
}

fn print_groups(context: &mut Context, response: &StatusResponse) -> Result<(), Failure> {
    let mut table = output::table(&["group", "leader", "term", "applied", "voters reachable"], &[2, 3, 4]);
    for group in &response.groups {
        let leader = if group.leader.is_empty() { "none" } else { group.leader.as_str() };
        let voters = format!("{} of {}", group.voters_reachable, group.voters);
        table.add_row([
            group.name.clone(),
            leader.to_owned(),
            group.term.to_string(),
            group.applied.to_string(),
            voters,
        ]);
    }
    writeln!(context.stdout)?;
    Ok(output::print(context, &table)?)
}

fn print_replication(context: &mut Context, response: &StatusResponse) -> Result<(), Failure> {
    let mut table = output::table(&["from", "to", "connected", "records behind", "behind"], &[2, 3, 4]);
    for pair in &response.replication {
        let connected = format!("{} of {}", pair.streams_up, pair.streams);
        let unknown = if pair.streams_up == 0 { "unknown, no contact" } else { "unknown" };
        let records = pair.records_behind.map_or_else(|| unknown.to_owned(), |records| records.to_string());
        let behind = pair.behind_ms.map_or_else(|| "unknown".to_owned(), |behind| format!("{behind} ms"));
        table.add_row([&pair.from, &pair.to, &connected, &records, &behind]);
    }
    writeln!(context.stdout)?;
    Ok(output::print(context, &table)?)
}

fn print_json(
    context: &mut Context,
    response: &StatusResponse,
    problems: &[RankedProblem],
) -> Result<(), Failure> {
    let change = serde_json::from_slice::<ClusterMap>(&response.map).ok().and_then(|map| map.change);
    let cluster = json!({
        "kind": "cluster", "cluster": response.cluster, "healthy": is_healthy(response),
        "datacenter": response.datacenter, "map_version": response.map_version, "cut_off": response.cut_off,
        "change": change.map(|change| json!({ "id": change.id, "phase": change.phase.as_str() })),
    });
    let problems = problems.iter().map(problem_json);
    let groups = response.groups.iter().map(|group| {
        json!({
            "kind": "group", "group": group.name, "leader": non_empty(&group.leader), "term": group.term,
            "applied": group.applied, "voters": group.voters, "voters_reachable": group.voters_reachable,
        })
    });
    let replication = response.replication.iter().map(|pair| {
        json!({
            "kind": "replication", "from": pair.from, "to": pair.to,
            "connected": pair.streams > 0 && pair.streams_up == pair.streams,
            "streams_up": pair.streams_up, "streams": pair.streams,
            "records_behind": pair.records_behind, "behind_ms": pair.behind_ms,
        })
    });
    let nodes = response.nodes.iter().filter_map(node_json);
    for line in [cluster].into_iter().chain(problems).chain(nodes).chain(groups).chain(replication) {
        output::json(context, &line)?;
    }
    Ok(())
}

fn problem_json(RankedProblem { problem, subject }: &RankedProblem) -> Value {
    let kind = if *subject == Subject::Cluster { "problem" } else { "subscription_problem" };
    let mut line = json!({
        "kind": kind, "severity": severity(problem.severity()), "reason": problem.reason,
        "summary": problem.summary, "next_step": problem.next_step, "datacenter": non_empty(&problem.datacenter),
    });
    if let Subject::Subscription { topic, consumer } = subject {
        line["topic"] = json!(topic);
        line["consumer"] = json!(consumer);
    }
    line
}

fn node_json(node: &NodeStatus) -> Option<Value> {
    let status = node.status.as_ref()?;
    let mut line = json!({
        "kind": "node", "name": node.name, "role": status.role, "datacenter": status.datacenter,
        "address": node.address, "state": state(node.state()), "error": non_empty(&node.error),
        "version": non_empty(&status.version), "incarnation": status.incarnation_counter,
        "map_version": status.map_version, "stats": status.stats,
    });
    if let Some(disk) = node.disk {
        line["disk"] = json!({
            "used_bytes": disk.used_bytes, "free_bytes": disk.free_bytes, "full": disk.full,
            "days_left": disk.days_left.map(output::round), "steady": disk.steady,
        });
    }
    if let Some(store) = status.store {
        line["store"] = json!({
            "topics": store.topics, "indexes_copying": store.indexes_copying, "indexes_missing": store.indexes_missing,
            "logs_incomplete": store.logs_incomplete, "records_missing": store.records_missing,
            "catching_up": store.catching_up, "records_copied": store.records_copied,
            "index_entries_copied": store.index_entries_copied, "index_entries_missing": store.index_entries_missing,
        });
    }
    if let Some(space) = segment_space(status) {
        line["segments"] = json!({ "stored_bytes": space.stored, "live_bytes": space.live, "reclaimable_bytes": space.reclaimable });
    }
    if let Some(scrub) = &status.scrub {
        line["scrub"] = crate::scrub::to_json(scrub);
    }
    Some(line)
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn severity(severity: ProblemSeverity) -> &'static str {
    match severity {
        ProblemSeverity::Notice => "notice",
        ProblemSeverity::Warning | ProblemSeverity::Unspecified => "warning",
        ProblemSeverity::Critical => "critical",
    }
}

fn state(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::NotReady => "not_ready",
        NodeState::Unreachable => "unreachable",
        NodeState::NeedsReplacement => "needs_replacement",
        NodeState::Unspecified => "unknown",
    }
}
