//! Starts the groups and the background tasks of a message-id node.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::watch;
use trunkline_cluster::metadata::Feed;
use trunkline_placement::all_voters;
use trunkline_ports::services::{BrokerService, MapService, OrderService};
use trunkline_ports::{Consensus, Group, NodeContext, StateMachine};
use trunkline_rpc::Router;
use trunkline_runtime::{Service, Shutdown, replaced};
use trunkline_types::{ClusterMap, GroupId};

use crate::clocks::Clocks;
use crate::compaction::CompactionServer;
use crate::error::StartError;
use crate::forward::ForwardServer;
use crate::gateways::GatewayServer;
use crate::grpc::Server;
use crate::leader::LeaderDriver;
use crate::machine::OrderingMachine;
use crate::map::reconciler::{ChangeMetrics, Reconciler};
use crate::map::{MapGroup, MapMachine, Poller, upgrade};
use crate::member::{Member, Members};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::releases::ReleaseServer;
use crate::routing::ReportRouter;
use crate::session::SessionServer;
use crate::topics::Topics;
use crate::topology::layout;
use crate::{link, status};

/// A running message-id service: its RPC handlers, and a watch on the cluster map that it has committed.
#[derive(Debug)]
pub struct RunningService {
    /// The routers and lifecycle hooks that the node must serve.
    pub service: Service,
    /// The cluster map that group 0 has committed. It is `None` until there is one, and always `None` if this
    /// node is not a voter of group 0.
    pub map: watch::Receiver<Option<Arc<ClusterMap>>>,
}

/// Starts the message-id service: recovers each Raft group of which this node is a voter from disk, and spawns the
/// service's tasks. Returns without waiting for leader elections.
///
/// # Errors
/// - [`StartError::Options`] if `options` is invalid.
/// - [`StartError::Group`] if a Raft group cannot be started.
pub fn start(
    ctx: NodeContext,
    consensus: Arc<dyn Consensus>,
    options: Options,
    shutdown: Shutdown,
    registry: &mut Registry,
) -> BoxFuture<'_, Result<RunningService, StartError>> {
    Box::pin(async move {
        options.validate().map_err(StartError::Options)?;
        let metrics = Metrics::register(registry);
        let (map, feed) = (ctx.map(), Feed::default());
        let (map_machine, committed_map) = MapMachine::new(ctx.process.clone());
        let mut map_group = None;
        if is_voter(&ctx, &map, GroupId::MAP) {
            let raft = start_group(consensus.as_ref(), GroupId::MAP, Box::new(map_machine)).await?;
            map_group = Some(MapGroup::new(raft, committed_map.clone()));
        }
        let members = Arc::new(start_members(&ctx, &map, consensus.as_ref(), &metrics, &feed).await?);
        let clocks = Arc::new(Clocks::new(ctx.clone()));
        members.iter().for_each(|member| publish_commit_time(&feed, member, &clocks));

        ctx.process.spawn("replaced", replaced::stop_when_replaced(ctx.clone()));
        let offset = clocks.clone().report_offset(metrics.clock_offset_seconds.clone(), shutdown.clone());
        ctx.process.spawn("clock-offset", offset);
        let (router, compactions) =
            spawn_ordering_tasks(&ctx, &members, &clocks, &options, &metrics, &shutdown);
        let poller = Poller::new(ctx.clone(), members.clone());
        let change_metrics = ChangeMetrics::register(registry, &committed_map);
        if let Some(group) = &map_group {
            ctx.process.spawn("seed", group.clone().seed(ctx.clone(), shutdown.clone()));
            ctx.process
                .spawn("feature version", upgrade::stop_when_too_old(ctx.clone(), committed_map.clone()));
            let reconciler = Reconciler::new(group.clone(), poller.clone(), change_metrics);
            ctx.process.spawn("reconciler", reconciler.run(shutdown.clone()));
        }

        let server = Arc::new(Server {
            ctx: ctx.clone(),
            pauses: ctx.process.pauses(),
            sessions: SessionServer::new(ctx.clone(), members.clone(), router.clone(), shutdown.clone()),
            forwards: ForwardServer::new(
                ctx.clone(),
                members.clone(),
                router.clone(),
                clocks.clone(),
                shutdown.clone(),
            ),
            topics: Topics::new(ctx.clone(), members.clone(), clocks.clone(), options.topics_per_group_max),
            releases: ReleaseServer::new(ctx.clone(), members.clone(), clocks.clone()),
            compactions,
            members: members.clone(),
            map_group: map_group.clone(),
            poller,
            clocks: clocks.clone(),
            stalled_groups: metrics.commit_clock_stalled.clone(),
        });
        status::register_gauges(registry, &members, router);
        status::register_backup_gauges(registry, &members, clocks);
        let status_members = members.clone();
        let service = Service {
            internal: OrderService::into_router(server.clone())
                .merge(MapService::into_router(server))
                .merge(BrokerService::into_router(Arc::new(GatewayServer::new(ctx.clone()))))
                .merge(feed.router(&ctx)),
            public: Router::new(),
            status: Arc::new(move || status::status(&status_members, map_group.as_ref())),
            ready: Arc::new(move || status::is_ready(&ctx, &members, &shutdown)),
            drained: Box::pin(async move { consensus.transfer_all().await }),
        };
        Ok(RunningService { service, map: committed_map })
    })
}

fn is_voter(ctx: &NodeContext, map: &ClusterMap, group: GroupId) -> bool {
    all_voters(map, group).iter().any(|voter| voter.id == ctx.identity.node)
}

async fn start_group(
    consensus: &dyn Consensus,
    group: GroupId,
    machine: Box<dyn StateMachine>,
) -> Result<Arc<dyn Group>, StartError> {
    consensus.start(group, machine).await.map_err(|error| StartError::Group(group, error))
}

/// Starts the ordering groups of which this node is a voter.
async fn start_members(
    ctx: &NodeContext,
    map: &ClusterMap,
    consensus: &dyn Consensus,
    metrics: &Metrics,
    feed: &Feed,
) -> Result<Members, StartError> {
    let mut members = Vec::new();
    for number in (0..map.ordering_groups).filter(|&number| is_voter(ctx, map, GroupId::ordering(number))) {
        let (machine, view) =
            OrderingMachine::new(layout(map, number), ctx.clone(), metrics.clone(), feed.clone());
        #[cfg(feature = "trial-format")]
        let machine = crate::trial_format::Machine::new(machine, ctx.process.clone(), metrics.trial.clone());
        let raft = start_group(consensus, GroupId::ordering(number), Box::new(machine)).await?;
        feed.attach(&raft);
        members.push(Arc::new(Member::new(number, raft, view)));
    }
    Ok(Members::new(ctx.identity.name.clone(), members))
}

/// Makes `feed` report the commit time of `member`'s group. As on the leader, it follows the voters' clocks, unless
/// they have jumped backward.
fn publish_commit_time(feed: &Feed, member: &Member, clocks: &Arc<Clocks>) {
    let (group, view, clocks) = (member.id(), member.view().clone(), clocks.clone());
    feed.attach_commit_time(group, move || Some(clocks.range(group)?.at_least(view.commit_ms_min())));
}

/// Spawns the tasks that carry reports to the groups' leaders and turn them into proposals. Returns the router
/// through which reports enter, and the server for compaction steps.
fn spawn_ordering_tasks(
    ctx: &NodeContext,
    members: &Arc<Members>,
    clocks: &Arc<Clocks>,
    options: &Options,
    metrics: &Metrics,
    shutdown: &Shutdown,
) -> (Arc<ReportRouter>, CompactionServer) {
    let mut router = ReportRouter::new(metrics.reports_dropped.clone());
    let queues: Vec<_> = members.iter().map(|member| router.add_group(member.number())).collect();
    let router = Arc::new(router);
    let groups = members.iter().map(|member| member.id()).collect();
    let links = link::maintain_all(ctx.clone(), router.clone(), clocks.clone(), groups, shutdown.clone());
    ctx.process.spawn("links", links);
    let mut drivers = BTreeMap::new();
    for (member, reports) in members.iter().zip(queues) {
        let leadership = member.raft().leadership();
        ctx.process.spawn(
            "route",
            router.clone().maintain_route(ctx.clone(), member.id(), leadership, shutdown.clone()),
        );
        let driver = LeaderDriver::new(
            ctx.clone(),
            member.clone(),
            clocks.clone(),
            options,
            metrics.clone(),
            shutdown.clone(),
        );
        drivers.insert(member.number(), driver.compaction_queue());
        ctx.process.spawn("leader", driver.run(reports));
    }
    (router, CompactionServer::new(ctx.clone(), members.clone(), clocks.clone(), drivers))
}
