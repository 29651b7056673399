//! Starts the groups and the background tasks of a message-id node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};
use trunkline_ports::{Consensus, Group, NodeContext, Router};
use trunkline_runtime::metadata::Feed;
use trunkline_runtime::{Service, Shutdown, Ticks, replaced};
use trunkline_types::limits::FORWARD_QUEUE_MAX;
use trunkline_types::{ClusterMap, GroupId, NodeId};

use crate::clocks::VoterClocks;
use crate::error::StartError;
use crate::forward::RoutedReport;
use crate::machine::OrderingMachine;
use crate::map_group::{MapGroup, MapMachine};
use crate::member::Member;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::voter::{Voter, layout};
use crate::{clocks, grpc, leader, link, map_group, replacement, route, status};

/// A running message-id service.
#[derive(Debug)]
pub struct RunningService {
    /// The routers and lifecycle hooks that the node must serve.
    pub service: Service,
    /// The cluster map that group 0 has committed. It is `None` until there is one, and always `None` if this
    /// node is not a voter of group 0.
    pub map: watch::Receiver<Option<Arc<ClusterMap>>>,
}

/// Starts this node's members of group 0 and of the ordering groups from their state on disk, and spawns
/// their tasks. Returns without waiting for leader elections.
///
/// # Errors
/// - [`StartError::Options`] if `options` is invalid.
/// - [`StartError::Group`] if a Raft group cannot be started.
pub async fn start(
    ctx: NodeContext,
    consensus: Arc<dyn Consensus>,
    options: Options,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> Result<RunningService, StartError> {
    options.validate().map_err(StartError::Options)?;
    let metrics = Metrics::register(registry);
    let map = ctx.map();
    let (machine, committed_map) = MapMachine::new(ctx.process.clone());
    let mut map_group = None;
    if is_voter(&map, GroupId::MAP, ctx.identity.node) {
        let group = start_group(consensus.as_ref(), GroupId::MAP, Box::new(machine)).await?;
        map_group = Some(MapGroup { group, committed_map: committed_map.clone() });
    }
    let mut members = BTreeMap::new();
    let mut reports = Vec::new();
    let feed = Feed::default();
    for number in
        (0..map.ordering_groups).filter(|n| is_voter(&map, GroupId::ordering(*n), ctx.identity.node))
    {
        let (member, queue) = start_member(&ctx, consensus.as_ref(), &map, number, &metrics, &feed).await?;
        members.insert(number, member.clone());
        reports.push((member, queue));
    }
    let ticks = Ticks::every(options.assignment_interval);
    let voter = Arc::new(Voter {
        ctx,
        options,
        shutdown,
        metrics,
        clocks: VoterClocks::new(),
        members,
        routes: watch::Sender::default(),
        links: watch::Sender::default(),
        outgoing: watch::Sender::default(),
        last_path_id: AtomicU64::new(0),
        confirmations: watch::Sender::default(),
        ticks,
    });
    spawn_tasks(&voter, reports);
    if let Some(group) = &map_group {
        spawn_map_tasks(&voter, group);
    }
    Ok(RunningService { service: service(voter, map_group, consensus, &feed), map: committed_map })
}

/// Returns whether `node` is a voter of `group` now, or will be once the pending map change completes.
fn is_voter(map: &ClusterMap, group: GroupId, node: NodeId) -> bool {
    [map, &map.target()]
        .into_iter()
        .any(|map| trunkline_placement::voters(map, group).iter().any(|voter| voter.id == node))
}

async fn start_group(
    consensus: &dyn Consensus,
    group: GroupId,
    machine: Box<dyn trunkline_ports::StateMachine>,
) -> Result<Arc<dyn Group>, StartError> {
    consensus.start(group, machine).await.map_err(|error| StartError::Group(group, error))
}

async fn start_member(
    ctx: &NodeContext,
    consensus: &dyn Consensus,
    map: &ClusterMap,
    number: u16,
    metrics: &Metrics,
    feed: &Feed,
) -> Result<(Arc<Member>, mpsc::Receiver<RoutedReport>), StartError> {
    let (machine, view) =
        OrderingMachine::new(layout(map, number), ctx.process.clone(), metrics.clone(), feed.clone());
    let group = start_group(consensus, GroupId::ordering(number), Box::new(machine)).await?;
    feed.attach(&group);
    let (reports, queue) = mpsc::channel(FORWARD_QUEUE_MAX);
    Ok((Arc::new(Member { number, group, view, reports }), queue))
}

/// Spawns the background tasks of a voter and its ordering groups.
fn spawn_tasks(voter: &Arc<Voter>, reports: Vec<(Arc<Member>, mpsc::Receiver<RoutedReport>)>) {
    let process = voter.ctx.process.clone();
    process.spawn("replaced", replaced::stop_when_replaced(voter.ctx.clone()));
    process.spawn("clock-offset", clocks::report_offset(voter.clone()));
    process.spawn("relays", link::maintain_all(voter.clone()));
    for (member, queue) in reports {
        process.spawn("route", route::maintain(voter.clone(), member.clone()));
        process.spawn("leader", leader::run(voter.clone(), member, queue));
    }
}

fn spawn_map_tasks(voter: &Arc<Voter>, group: &MapGroup) {
    let (ctx, shutdown) = (voter.ctx.clone(), voter.shutdown.clone());
    let process = voter.ctx.process.clone();
    process.spawn("seed", map_group::seed(ctx, group.group.clone(), group.committed_map.clone(), shutdown));
    process.spawn("replacement", replacement::drive(voter.clone(), group.clone()));
}

fn service(
    voter: Arc<Voter>,
    map_group: Option<MapGroup>,
    consensus: Arc<dyn Consensus>,
    feed: &Feed,
) -> Service {
    let internal = grpc::router(&voter, map_group.as_ref()).merge(feed.router(&voter.ctx));
    let map_group = map_group.map(|map_group| map_group.group);
    let (status_voter, ready_voter) = (voter.clone(), voter);
    Service {
        internal,
        public: Router::new(),
        status: Arc::new(move || status::status(&status_voter, map_group.as_ref())),
        ready: Arc::new(move || status::is_ready(&ready_voter)),
        drained: Box::pin(async move { consensus.transfer_all().await }),
    }
}
