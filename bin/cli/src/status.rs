//! `trunkline status`: shows problems, nodes, Raft groups, replication between datacenters and the archive.

use std::io::{self, Write};
use std::time::Duration;

use comfy_table::Table;
use serde_json::{Value, json};
use tokio::time::timeout;
use trunkline_api::admin_v1::{NodeState, NodeStatus, StatusResponse};
use trunkline_client::api::{ListSubscriptionsRequest, ListSubscriptionsResponse};
use trunkline_client::{Client, Options};
use trunkline_health::{
    RankedProblem, Subject, disk_left, is_healthy, rank_problems, reaches_quorum, scrub_state, segment_space,
    used_percent,
};
use trunkline_json::{to_json, with_fields};
use trunkline_types::{ByteSize, ClusterMap, Role};

use crate::admin;
use crate::archive;
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline status
  trunkline status --json | jq 'select(.kind == \"problem\")'
  trunkline status --json | jq 'select(.disk.daysLeft // 99 < 30) | .name'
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
    let printed =
        context.out.print_with(|| lines(&response, &problems), |out| write_text(&response, &problems, out));
    // The exit code must report an unhealthy cluster even if standard output is closed.
    if is_healthy(&response) { Ok(printed?) } else { Err(Failure::AlreadyReported) }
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
    let client =
        connected_datacenters(response).iter().find_map(|name| client.only(name).ok()).unwrap_or(client);
    let request = ListSubscriptionsRequest { order_by_severity: true, ..ListSubscriptionsRequest::default() };
    match timeout(SUBSCRIPTIONS_TIMEOUT, client.list_subscriptions(&request)).await {
        Ok(listed) => Ok(listed?),
        Err(_) => Err(Failure::Failed("no pop server has responded in time".to_owned())),
    }
}

/// If the reporting node cannot reach some nodes, returns the datacenters whose pop servers it reaches, its own first. Any
/// other one may be cut off, and would report outdated subscriptions.
fn connected_datacenters(response: &StatusResponse) -> Vec<&str> {
    if response.nodes.iter().all(|node| node.state() != NodeState::Unreachable) {
        return Vec::new();
    }
    let up = response.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let pops = up.filter_map(|node| node.status.as_ref()).filter(|status| status.role == Role::Pop.as_str());
    let mut names = Vec::from_iter(pops.map(|status| status.datacenter.as_str()));
    names.sort_by_key(|name| *name != response.datacenter);
    names
}

/// Returns one line for the cluster, and one for each entry of its lists. The field `kind` distinguishes them.
fn lines(response: &StatusResponse, problems: &[RankedProblem]) -> Vec<Value> {
    let change = serde_json::from_slice::<ClusterMap>(&response.map).ok().and_then(|map| map.change);
    let cluster = json!({
        "cluster": response.cluster,
        "healthy": is_healthy(response),
        "datacenter": response.datacenter,
        "mapVersion": (response.map_version > 0).then(|| response.map_version.to_string()),
        "featureVersion": response.upgrade.as_ref().map(|upgrade| upgrade.active),
        "cutOff": response.cut_off,
        "change": change.map(|change| json!({"changeId": change.id.to_string(), "phase": change.phase.as_str()})),
    });
    let mut lines = vec![("cluster", cluster)];
    for RankedProblem { problem, subject } in problems {
        let (kind, names) = match subject {
            Subject::Cluster => ("problem", json!({})),
            Subject::Subscriptions => ("subscription_problem", json!({})),
            Subject::Subscription { topic, consumer } => {
                ("subscription_problem", json!({"topic": topic, "consumer": consumer}))
            }
        };
        lines.push((kind, with_fields(to_json(problem), names)));
    }
    lines.extend(response.nodes.iter().map(|node| ("node", to_json(node))));
    for node in &response.waiting_nodes {
        lines.push(("node", with_fields(to_json(node), json!({"state": "waiting"}))));
    }
    lines.extend(response.groups.iter().map(|group| ("group", to_json(group))));
    for pair in &response.replication {
        let connected = pair.streams > 0 && pair.streams_up == pair.streams;
        lines.push(("replication", with_fields(to_json(pair), json!({"connected": connected}))));
    }
    lines.extend(response.archive.iter().map(|archive| ("archive", to_json(archive))));
    lines.into_iter().map(|(kind, line)| with_fields(line, json!({"kind": kind}))).collect()
}

/// Writes the problems, and then the tables.
fn write_text(response: &StatusResponse, problems: &[RankedProblem], out: &mut dyn Write) -> io::Result<()> {
    for RankedProblem { problem, .. } in problems {
        let severity = problem.severity().as_str_name().trim_start_matches("PROBLEM_SEVERITY_");
        writeln!(out, "{severity}: {}\n  {}\n", escape(&problem.summary), escape(&problem.next_step))?;
    }
    let headings = ["node", "role", "datacenter", "address", "version", "disk used", "disk left", "state"];
    let mut nodes = output::table(&headings, &[5, 6]);
    let mut stores = output::table(&["store", "stored", "live", "to reclaim", "scrubbing"], &[1, 2, 3]);
    for node in &response.nodes {
        let state = match node.state() {
            NodeState::Unreachable if !node.error.is_empty() => format!("unreachable: {}", node.error),
            state => output::words(state.as_str_name(), "NODE_STATE_"),
        };
        add_node(node, &state, &mut nodes, &mut stores);
    }
    for node in &response.waiting_nodes {
        add_node(node, "waiting", &mut nodes, &mut stores);
    }
    let StatusResponse { cluster, datacenter, map_version, .. } = response;
    // A cluster that is not initialized has only nodes.
    if *map_version == 0 {
        return output::write_table(out, &nodes);
    }
    let mut groups = output::table(&["group", "leader", "term", "applied", "voters reachable"], &[2, 3, 4]);
    for group in &response.groups {
        let leader = if group.leader.is_empty() { "none".to_owned() } else { group.leader.clone() };
        let voters = format!("{} of {}", group.voters_reachable, group.voters);
        groups.add_row([
            group.name.clone(),
            leader,
            group.term.to_string(),
            group.applied.to_string(),
            voters,
        ]);
    }
    let mut replication = output::table(&["from", "to", "connected", "records behind", "behind"], &[2, 3, 4]);
    for pair in &response.replication {
        let unknown = if pair.streams_up == 0 { "unknown, no contact" } else { "unknown" };
        replication.add_row([
            pair.from.clone(),
            pair.to.clone(),
            format!("{} of {}", pair.streams_up, pair.streams),
            pair.records_behind.map_or_else(|| unknown.to_owned(), |records| records.to_string()),
            pair.behind_ms.map_or_else(|| "unknown".to_owned(), |behind| format!("{behind} ms")),
        ]);
    }
    let health = if is_healthy(response) { "healthy" } else { "not healthy" };
    writeln!(out, "cluster {cluster} is {health}, as seen from {datacenter} (map version {map_version})")?;
    [nodes, stores, groups, replication].iter().try_for_each(|table| output::append_table(out, table))?;
    response.archive.iter().try_for_each(|summary| archive::write_summary(summary, out))
}

/// Adds a node to the table of nodes, and a store also to the table of stores.
fn add_node(node: &NodeStatus, state: &str, nodes: &mut Table, stores: &mut Table) {
    let Some(status) = &node.status else { return };
    let (used, left) =
        node.disk.map(|disk| (format!("{}%", used_percent(&disk)), disk_left(&disk))).unwrap_or_default();
    let row: [&str; 8] =
        [&node.name, &status.role, &status.datacenter, &node.address, &status.version, &used, &left, state];
    nodes.add_row(row.map(escape));
    let Some(scrub) = &status.scrub else { return };
    let [stored, live, reclaimable] = segment_space(status).map_or_else(Default::default, |space| {
        [space.stored, space.live, space.reclaimable].map(|bytes| ByteSize(bytes).to_string())
    });
    stores.add_row([escape(&node.name).into_owned(), stored, live, reclaimable, scrub_state(scrub)]);
}

#[cfg(test)]
mod tests {
    use trunkline_api::admin_v1::NodeReport;

    use super::*;

    #[test]
    fn subscriptions_are_not_listed_by_an_unreachable_datacenter() {
        let nodes = ["nyc", "mci", "sea"].map(|name| {
            let status =
                NodeReport { role: "pop".to_owned(), datacenter: name.to_owned(), ..Default::default() };
            NodeStatus { status: Some(status), state: NodeState::Up.into(), ..NodeStatus::default() }
        });
        let mut response =
            StatusResponse { datacenter: "sea".to_owned(), nodes: nodes.into(), ..Default::default() };
        assert!(connected_datacenters(&response).is_empty());
        response.nodes[0].set_state(NodeState::Unreachable);
        assert_eq!(connected_datacenters(&response), ["sea", "mci"]);
    }
}
