//! Starts the groups and the background tasks of a message-id node, and reports its status.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, watch};
use trunkline_api::admin_v1::NodeReport;
use trunkline_cluster::groups::{group_status, is_voter};
use trunkline_cluster::metadata::Feed;
use trunkline_cluster::metrics::{collector, computed_gauge};
use trunkline_cluster::{Service, Shutdown, replaced};
use trunkline_ordering::group::GroupState;
use trunkline_ports::services::{BrokerService, MapService, OrderService};
use trunkline_ports::{Consensus, NodeContext};
use trunkline_rpc::Router;
use trunkline_types::{BACKUP_STATUS_TOPIC, ClusterMap, GroupId};

use crate::convert;
use crate::error::StartError;
use crate::gateways::GatewayServer;
use crate::groups::clocks::Clocks;
use crate::groups::machine::{MachineView, OrderingMachine};
use crate::groups::member::{Member, Members};
use crate::groups::topology::layout;
use crate::grpc::Server;
use crate::leader::LeaderDriver;
use crate::leader::queries::LeaderQueries;
use crate::map::locations::LocationReconciler;
use crate::map::reconciler::{ChangeMetrics, Reconciler};
use crate::map::{MapGroup, MapMachine, Poller, upgrade};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::reports::link;
use crate::routing::{ReportRouter, RoutedReport};
use crate::topics::compaction::CompactionServer;
use crate::topics::{Topics, restore, transactions};
use crate::voter::Voter;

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
            let started = consensus.start(GroupId::MAP, Box::new(map_machine)).await;
            let raft = started.map_err(|error| StartError::Group(GroupId::MAP, error))?;
            map_group = Some(MapGroup::new(raft, committed_map.clone()));
        }
        let members = Arc::new(start_members(&ctx, &map, consensus.as_ref(), &metrics, &feed).await?);
        let clocks = Arc::new(Clocks::new(ctx.clone()));
        members.iter().for_each(|member| publish_commit_time(&feed, member, &clocks));

        ctx.process.spawn("replaced", replaced::stop_when_replaced(ctx.clone()));
        let offset = clocks.clone().report_offset(metrics.clock_offset_seconds.clone(), shutdown.clone());
        ctx.process.spawn("clock-offset", offset);
        let mut router = ReportRouter::new(metrics.reports_dropped.clone());
        let queues = members.iter().map(|member| router.add_group(member.number())).collect();
        let voter = Voter { ctx, members, clocks, router: Arc::new(router), shutdown };
        let leaders = spawn_ordering_tasks(&voter, queues, &options, &metrics);
        let Voter { ctx, members, clocks, router, shutdown } = voter.clone();
        let poller = Poller::new(ctx.clone(), members.clone());
        let change_metrics = ChangeMetrics::register(registry, &committed_map);
        if let Some(group) = &map_group {
            ctx.process.spawn("seed", group.clone().seed(ctx.clone(), shutdown.clone()));
            ctx.process
                .spawn("feature version", upgrade::stop_when_too_old(ctx.clone(), committed_map.clone()));
            let reconciler = Reconciler::new(group.clone(), poller.clone(), change_metrics);
            ctx.process.spawn("reconciler", reconciler.run(shutdown.clone()));
            let locations = LocationReconciler::new(group.clone(), poller.clone());
            ctx.process.spawn("locations", locations.run(ctx.process.clone(), shutdown.clone()));
        }

        let server = Arc::new(Server {
            pauses: ctx.process.pauses(),
            topics: Topics::new(voter.clone(), options.topics_per_group_max),
            compactions: CompactionServer::new(voter.clone(), leaders.clone()),
            voter,
            leaders,
            map_group: map_group.clone(),
            poller,
            stalled_groups: metrics.commit_clock_stalled.clone(),
        });
        register_gauges(registry, &members, router);
        register_backup_gauges(registry, &members, clocks);
        let status_members = members.clone();
        let service = Service {
            internal: OrderService::into_router(server.clone())
                .merge(MapService::into_router(server))
                .merge(BrokerService::into_router(Arc::new(GatewayServer::new(ctx.clone()))))
                .merge(feed.router(&ctx)),
            public: Router::new(),
            topic_names: None,
            status: Arc::new(move || status(&status_members, map_group.as_ref())),
            ready: Arc::new(move || !shutdown.is_draining() && members.are_ready(Member::keeps_up)),
            drained: Box::pin(async move { consensus.transfer_all().await }),
        };
        Ok(RunningService { service, map: committed_map })
    })
}

/// Starts the ordering groups of which this node is a voter.
async fn start_members(
    ctx: &NodeContext,
    map: &ClusterMap,
    consensus: &dyn Consensus,
    metrics: &Metrics,
    feed: &Feed,
) -> Result<Members, StartError> {
    let groups = (0..map.ordering_groups).map(GroupId::ordering).collect();
    let new_machine = |group: GroupId| {
        OrderingMachine::new(layout(map, group.number), ctx.clone(), metrics.clone(), feed.clone())
    };
    let started = Members::start(ctx, consensus, feed, groups, new_machine).await;
    started.map_err(|(group, error)| StartError::Group(group, error))
}

/// Makes `feed` report the commit time of `member`'s group. As on the leader, it follows the voters' clocks, unless
/// they have jumped backward.
fn publish_commit_time(feed: &Feed, member: &Member, clocks: &Arc<Clocks>) {
    let (group, view, clocks) = (member.id(), MachineView::clone(member), clocks.clone());
    feed.attach_commit_time(group, move || Some(clocks.range(group)?.at_least(view.commit_ms_min())));
}

/// Spawns the tasks that carry reports to the groups' leaders and turn them into proposals. `queues` has the
/// reports of each group. Returns the queues for queries to the leaders.
fn spawn_ordering_tasks(
    voter: &Voter,
    queues: Vec<mpsc::Receiver<RoutedReport>>,
    options: &Options,
    metrics: &Metrics,
) -> LeaderQueries {
    let Voter { ctx, members, clocks, router, shutdown } = voter;
    ctx.process.spawn("links", link::maintain_all(voter.clone()));
    let mut leaders = LeaderQueries::default();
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
        leaders.add(member, driver.query_queue());
        ctx.process.spawn("leader", driver.run(reports));
    }
    leaders
}

/// Adds the gauges that are computed whenever `registry` is read.
fn register_gauges(registry: &mut Registry, members: &Arc<Members>, router: Arc<ReportRouter>) {
    let registry = registry.sub_registry_with_prefix("message_id");
    let links_up = computed_gauge(move || router.links_up() as u64);
    registry.register(
        "voter_links_up",
        "Connected streams on which this voter forwards stores' reports to other voters",
        links_up,
    );
    let mut register = |name: &str, help: &str, read: fn(&Members) -> u64| {
        let members = members.clone();
        registry.register(name, help, computed_gauge(move || read(&members)));
    };
    register("groups_led", "Ordering groups that this node leads", |members| {
        members.iter().filter(|member| member.leadership().is_leader).count() as u64
    });
    register("topics", "Topics in this node's groups, counting each partition", |members| {
        sum(members, |state| state.topics().len())
    });
    register("logs_open", "Origin logs whose end is not final yet, in this node's groups", |members| {
        sum(members, |state| state.logs().open_count())
    });
    register(
        "event_history_runs",
        "Size of the order event history from which disconnected stores catch up, in runs of consecutive \
         records",
        |members| sum(members, |state| state.history().size_in_runs()),
    );
    let members = members.clone();
    registry.register_collector(collector(move |writer| {
        let long = if writer.wants_labeled() { transactions::long(&members) } else { Vec::new() };
        let series = long.into_iter().map(|one| {
            ([("topic", one.topic), ("transactional_id", one.transactional_id)], one.age_ms / 1_000)
        });
        let help = "Time for which an open transaction has delayed the readers of a topic, from 5 s on. The leader of an \
                    ordering group reports its 20 oldest";
        writer.gauges("transaction_age_seconds", help, series)?;
        let times = members.iter().map(|member| member.read(GroupState::time).commit_ms);
        writer.gauge(
            "commit_timestamp_seconds",
            "The latest commit time (the timestamp given to messages with their IDs) of this node's groups, as Unix time.",
            Duration::from_millis(times.max().unwrap_or(0)).as_secs_f64(),
        )
    }));
}

/// Adds the gauges that describe the last backup. They are 0 unless a group of this voter has the status topic.
fn register_backup_gauges(registry: &mut Registry, members: &Arc<Members>, clocks: Arc<Clocks>) {
    let registry = registry.sub_registry_with_prefix("message_id");
    for (name, help, label, divisor) in [
        ("backup_number", "The number of the last backup, or 0 if none is recorded", "number", 1),
        ("backup_bytes", "The size of the last backup", "bytes", 1),
        (
            "backup_age_max_seconds",
            "The age at which the last backup counts as overdue, or 0 if backups are not monitored",
            "age-max-ms",
            1_000,
        ),
    ] {
        let members = members.clone();
        registry.register(
            name,
            help,
            computed_gauge(move || backup_label(&members, label).unwrap_or(0) / divisor),
        );
    }
    let members = members.clone();
    let age_ms = move || Some(clocks.cluster_ms().saturating_sub(backup_label(&members, "started-ms")?));
    let help = "Time since the last successful backup started or, if there is none, since the first attempt";
    registry.register("backup_age_seconds", help, computed_gauge(move || age_ms().unwrap_or(0) / 1_000));
}

/// Returns a numeric label of [`BACKUP_STATUS_TOPIC`], limited to the range of a gauge.
fn backup_label(members: &Members, label: &str) -> Option<u64> {
    let find = |state: &GroupState| state.topics().find(BACKUP_STATUS_TOPIC).map(convert::topic);
    let topic = members.iter().find_map(|member| member.read(find))?;
    topic.options?.labels.get(label)?.parse::<i64>().ok()?.try_into().ok()
}

fn sum(members: &Members, count: fn(&GroupState) -> usize) -> u64 {
    members.iter().map(|member| member.read(count) as u64).sum()
}

/// Returns the status of this voter's groups. The caller fills in the node's identity and the map version.
fn status(members: &Members, map_group: Option<&MapGroup>) -> NodeReport {
    let groups = map_group.map(MapGroup::raft).into_iter().chain(members.iter().map(|member| member.raft()));
    NodeReport {
        groups: groups.map(group_status).collect(),
        long_transactions: transactions::long(members),
        restoring_topics: restore::unfinished(members),
        ..NodeReport::default()
    }
}
