//! `trunkline status`: shows problems, nodes, Raft groups and replication between datacenters.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use comfy_table::Table;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use trunkline_client::api::{ListSubscriptionsRequest, ListSubscriptionsResponse};
use trunkline_client::{Client, Options};
use trunkline_health::{
    RankedProblem, Subject, disk_left, is_healthy, rank_problems, reaches_quorum, segment_space, used_percent,
};
use trunkline_types::{ByteSize, ClusterMap};
use trunkline_wire::internal::{NodeState, NodeStatus, ProblemSeverity, StatusResponse};

use crate::admin;
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape};
use crate::scrub::Scrub;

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

/// One line of the JSON output.
#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Line<'a> {
    Cluster {
        cluster: &'a str,
        healthy: bool,
        datacenter: &'a str,
        map_version: u64,
        feature_version: Option<u32>,
        cut_off: &'a [String],
        change: Option<Value>,
    },
    Problem(Problem<'a>),
    SubscriptionProblem(Problem<'a>),
    Node(Box<Node<'a>>),
    Group {
        group: &'a str,
        leader: Option<&'a str>,
        term: u64,
        applied: u64,
        voters: u32,
        voters_reachable: u32,
    },
    Replication {
        from: &'a str,
        to: &'a str,
        connected: bool,
        streams_up: u32,
        streams: u32,
        records_behind: Option<u64>,
        behind_ms: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Problem<'a> {
    severity: &'static str,
    reason: &'a str,
    summary: &'a str,
    next_step: &'a str,
    datacenter: Option<&'a str>,
    /// Set, like `consumer`, if the problem is about a single subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<&'a str>,
}

#[derive(Debug, Serialize)]
struct Node<'a> {
    name: &'a str,
    role: &'a str,
    datacenter: &'a str,
    address: &'a str,
    state: &'static str,
    error: Option<&'a str>,
    version: Option<&'a str>,
    incarnation: u32,
    map_version: u64,
    stats: &'a BTreeMap<String, f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<Disk>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segments: Option<Segments>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scrub: Option<Scrub>,
}

#[derive(Debug, Serialize)]
struct Disk {
    used_bytes: u64,
    free_bytes: u64,
    used_percent: u64,
    full: bool,
    days_left: Option<f64>,
    steady: bool,
    /// A summary of the three fields above, such as "34 days".
    left: String,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Segments {
    stored_bytes: u64,
    live_bytes: u64,
    reclaimable_bytes: u64,
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeStatus, state: &'static str) -> Option<Self> {
        let status = node.status.as_ref()?;
        Some(Self {
            name: &node.name,
            role: &status.role,
            datacenter: &status.datacenter,
            address: &node.address,
            state,
            error: non_empty(&node.error),
            version: non_empty(&status.version),
            incarnation: status.incarnation_counter,
            map_version: status.map_version,
            stats: &status.stats,
            disk: node.disk.map(|disk| Disk {
                used_bytes: disk.used_bytes,
                free_bytes: disk.free_bytes,
                used_percent: used_percent(&disk),
                full: disk.full,
                days_left: disk.days_left.map(output::round),
                steady: disk.steady,
                left: disk_left(&disk),
            }),
            store: status.store.map(|store| {
                json!({
                    "topics": store.topics, "indexes_copying": store.indexes_copying, "indexes_missing": store.indexes_missing,
                    "logs_incomplete": store.logs_incomplete, "records_missing": store.records_missing,
                    "catching_up": store.catching_up, "records_copied": store.records_copied,
                    "index_entries_copied": store.index_entries_copied, "index_entries_missing": store.index_entries_missing,
                })
            }),
            segments: segment_space(status).map(|space| Segments {
                stored_bytes: space.stored,
                live_bytes: space.live,
                reclaimable_bytes: space.reclaimable,
            }),
            scrub: status.scrub.as_ref().map(Scrub::new),
        })
    }

    /// Adds the node to the table of nodes, and a store also to the table of stores.
    fn add_rows(&self, nodes: &mut Table, stores: &mut Table) {
        let (used, left) = match &self.disk {
            Some(disk) => (format!("{}%", disk.used_percent), disk.left.as_str()),
            None => (String::new(), ""),
        };
        let state = match self.error {
            Some(error) if self.state == state(NodeState::Unreachable) => format!("unreachable: {error}"),
            _ => self.state.replace('_', " "),
        };
        let version = self.version.unwrap_or_default();
        let row = [
            self.name,
            self.role,
            self.datacenter,
            self.address,
            version,
            used.as_str(),
            left,
            state.as_str(),
        ];
        nodes.add_row(row.map(escape));
        let Some(scrub) = &self.scrub else { return };
        let [stored, live, reclaimable] = self.segments.map_or_else(Default::default, |space| {
            [space.stored_bytes, space.live_bytes, space.reclaimable_bytes]
                .map(|bytes| ByteSize(bytes).to_string())
        });
        stores.add_row([escape(self.name).into_owned(), stored, live, reclaimable, scrub.state.clone()]);
    }
}

pub(crate) async fn run(args: Args, context: &mut Context) -> Result<(), Failure> {
    let response = admin::status(context, &args.connection).await?;
    let listing = list_subscriptions(context, &args.connection, &response).await.unwrap_or_else(|error| {
        context.note(&format!("warning: the subscriptions cannot be checked: {error}"));
        ListSubscriptionsResponse::default()
    });
    let problems = rank_problems(&response.problems, &listing);
    let printed = context.out.print_all(&lines(&response, &problems), write_text);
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
    let request = ListSubscriptionsRequest { order_by_severity: true, ..ListSubscriptionsRequest::default() };
    match timeout(SUBSCRIPTIONS_TIMEOUT, client.list_subscriptions(&request)).await {
        Ok(listed) => Ok(listed?),
        Err(_) => Err(Failure::Failed("no pop server has responded in time".to_owned())),
    }
}

fn lines<'a>(response: &'a StatusResponse, problems: &'a [RankedProblem]) -> Vec<Line<'a>> {
    let change = serde_json::from_slice::<ClusterMap>(&response.map).ok().and_then(|map| map.change);
    let cluster = Line::Cluster {
        cluster: &response.cluster,
        healthy: is_healthy(response),
        datacenter: &response.datacenter,
        map_version: response.map_version,
        feature_version: response.upgrade.as_ref().map(|upgrade| upgrade.active),
        cut_off: &response.cut_off,
        change: change.map(|change| json!({ "id": change.id, "phase": change.phase.as_str() })),
    };
    let problems = problems.iter().map(problem_line);
    let members = response.nodes.iter().filter_map(|node| Node::new(node, state(node.state())));
    let waiting = response.waiting_nodes.iter().filter_map(|node| Node::new(node, "waiting"));
    let nodes = members.chain(waiting).map(|node| Line::Node(Box::new(node)));
    let groups = response.groups.iter().map(|group| Line::Group {
        group: &group.name,
        leader: non_empty(&group.leader),
        term: group.term,
        applied: group.applied,
        voters: group.voters,
        voters_reachable: group.voters_reachable,
    });
    let replication = response.replication.iter().map(|pair| Line::Replication {
        from: &pair.from,
        to: &pair.to,
        connected: pair.streams > 0 && pair.streams_up == pair.streams,
        streams_up: pair.streams_up,
        streams: pair.streams,
        records_behind: pair.records_behind,
        behind_ms: pair.behind_ms,
    });
    [cluster].into_iter().chain(problems).chain(nodes).chain(groups).chain(replication).collect()
}

fn problem_line(ranked: &RankedProblem) -> Line<'_> {
    let problem = Problem {
        severity: severity(ranked.problem.severity()),
        reason: &ranked.problem.reason,
        summary: &ranked.problem.summary,
        next_step: &ranked.problem.next_step,
        datacenter: non_empty(&ranked.problem.datacenter),
        topic: None,
        consumer: None,
    };
    match &ranked.subject {
        Subject::Cluster => Line::Problem(problem),
        Subject::Subscription { topic, consumer } => Line::SubscriptionProblem(Problem {
            topic: Some(topic.as_str()),
            consumer: Some(consumer.as_str()),
            ..problem
        }),
        Subject::Subscriptions => Line::SubscriptionProblem(problem),
    }
}

/// Writes the problems, and then a table for each other kind of line.
fn write_text(lines: &[Line<'_>], out: &mut dyn Write) -> io::Result<()> {
    let headings = ["node", "role", "datacenter", "address", "version", "disk used", "disk left", "state"];
    let mut nodes = output::table(&headings, &[5, 6]);
    let mut stores = output::table(&["store", "stored", "live", "to reclaim", "scrubbing"], &[1, 2, 3]);
    let mut groups = output::table(&["group", "leader", "term", "applied", "voters reachable"], &[2, 3, 4]);
    let mut replication = output::table(&["from", "to", "connected", "records behind", "behind"], &[2, 3, 4]);
    let mut verdict = None;
    for line in lines {
        match *line {
            Line::Cluster { map_version: 0, .. } => {}
            Line::Cluster { cluster, healthy, datacenter, map_version, .. } => {
                let health = if healthy { "healthy" } else { "not healthy" };
                verdict = Some(format!(
                    "cluster {cluster} is {health}, as seen from {datacenter} (map version {map_version})"
                ));
            }
            Line::Problem(problem) | Line::SubscriptionProblem(problem) => {
                let Problem { severity, summary, next_step, .. } = problem;
                writeln!(out, "{}: {}\n  {}\n", severity.to_uppercase(), escape(summary), escape(next_step))?;
            }
            Line::Node(ref node) => node.add_rows(&mut nodes, &mut stores),
            Line::Group { group, leader, term, applied, voters, voters_reachable } => {
                let (leader, voters) = (leader.unwrap_or("none"), format!("{voters_reachable} of {voters}"));
                groups.add_row([
                    group.to_owned(),
                    leader.to_owned(),
                    term.to_string(),
                    applied.to_string(),
                    voters,
                ]);
            }
            Line::Replication { from, to, streams_up, streams, records_behind, behind_ms, .. } => {
                let unknown = if streams_up == 0 { "unknown, no contact" } else { "unknown" };
                replication.add_row([
                    from.to_owned(),
                    to.to_owned(),
                    format!("{streams_up} of {streams}"),
                    records_behind.map_or_else(|| unknown.to_owned(), |records| records.to_string()),
                    behind_ms.map_or_else(|| "unknown".to_owned(), |behind| format!("{behind} ms")),
                ]);
            }
        }
    }
    // A cluster that is not initialized has only nodes.
    let Some(verdict) = verdict else { return output::write_table(out, &nodes) };
    writeln!(out, "{verdict}\n")?;
    output::write_table(out, &nodes)?;
    for table in [stores, groups, replication].iter().filter(|table| !table.is_empty()) {
        writeln!(out)?;
        output::write_table(out, table)?;
    }
    Ok(())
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
