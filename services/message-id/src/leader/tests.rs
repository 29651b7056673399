use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use trunkline_ports::Consensus as _;
use trunkline_runtime::{Shutdown, Ticks};
use trunkline_testkit::fixture::{SimulatedNode, node};
use trunkline_testkit::{MapBuilder, MemoryCluster, Random, SimulatedNetwork};
use trunkline_types::limits::FORWARD_QUEUE_MAX;
use trunkline_types::{GroupId, Role};
use trunkline_wire::internal::ForwardedReport;

use super::*;
use crate::clocks::VoterClocks;
use crate::forward::ReturnPath;
use crate::machine::OrderingMachine;
use crate::metrics::Metrics;
use crate::options::Options;

/// Returns the driver of a single-voter group whose report queue is full.
async fn saturated_driver() -> (LeaderDriver, mpsc::Sender<RoutedReport>, mpsc::Receiver<RoutedReport>) {
    let map = MapBuilder::with_datacenters(&["nyc"]).groups(1, 1).build();
    let network = SimulatedNetwork::new(&Random::new(7));
    let own = node(Role::MessageId, &"nyc".into(), 1);
    let ctx = SimulatedNode::start(&network, &map, &own, 1).ctx;
    let metrics = Metrics::default();
    let (machine, view) = OrderingMachine::new(
        crate::voter::layout(&map, 0),
        ctx.process.clone(),
        metrics.clone(),
        Default::default(),
    );
    let consensus = MemoryCluster::new(&map).consensus(own.id);
    let group = consensus.start(GroupId::ordering(0), Box::new(machine)).await.unwrap();
    let (reports, queue) = mpsc::channel(FORWARD_QUEUE_MAX);
    let member = Arc::new(Member { number: 0, group, view, reports: reports.clone() });
    let voter = Voter {
        ctx,
        options: Options::default(),
        shutdown: Shutdown::new(),
        metrics,
        clocks: VoterClocks::new(),
        members: BTreeMap::new(),
        routes: watch::Sender::default(),
        links: watch::Sender::default(),
        outgoing: watch::Sender::default(),
        last_path_id: AtomicU64::new(0),
        confirmations: watch::Sender::default(),
        ticks: Ticks::every(Options::default().assignment_interval),
    };
    let frame = ForwardedReport::default();
    while reports.try_send(RoutedReport { path: ReturnPath::new(1).0, frame: frame.clone() }).is_ok() {}
    (LeaderDriver::new(Arc::new(voter), member), reports, queue)
}

#[tokio::test(start_paused = true)]
async fn reports_do_not_starve_periodic_tasks() {
    let (mut driver, _reports, mut queue) = saturated_driver().await;
    driver.leadership_changed();
    assert!(matches!(driver.next_event(&mut queue).await, Some(Event::Report(_))), "nothing else is due");
    tokio::time::advance(PROGRESS_INTERVAL).await;
    assert!(matches!(driver.next_event(&mut queue).await, Some(Event::PeriodicTasksDue)));
    driver.run_periodic_tasks();
    assert!(
        matches!(driver.next_event(&mut queue).await, Some(Event::Report(_))),
        "periodic tasks run only once per interval"
    );
}
