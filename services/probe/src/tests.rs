//! Tests of the probe against a fake cluster that is either healthy or has one injected fault.

mod cluster;
mod faults;

use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use prometheus_client::registry::Registry;
use tokio::time::sleep;
use trunkline_client::{Endpoint, Endpoints};
use trunkline_slo::schedule::OLD;
use trunkline_slo::{Indicator, Operation, Report, Verdict};
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedProcess};

use crate::metrics::Metrics;
use crate::page::{WINDOW, name};
use crate::probe::Probe;
use crate::run::Run;
use crate::world::Target;
use cluster::{Cluster, DATACENTERS, Fault};

/// The Prometheus rules in deploy/alerts must use the same burn rates as `trunkline_slo`.
#[test]
fn alerts_burn_alike_everywhere() {
    let rules = include_str!("../../../deploy/alerts/trunkline.yml");
    for alert in trunkline_slo::Alert::ALL {
        let window = |time: Duration| match time.as_secs() / 60 {
            minutes @ ..60 => format!("{minutes}m"),
            minutes @ 60..1_440 => format!("{}h", minutes / 60),
            minutes => format!("{}d", minutes / 1_440),
        };
        let burn = (alert.burn * 1_000.0).floor() / 1_000.0;
        for time in [alert.long, alert.short] {
            let rule = format!("trunkline:operations_bad:ratio{} > {burn} * 0.01", window(time));
            assert!(rules.contains(&rule), "{rule}");
        }
    }
}

struct World {
    _network: SimulatedNetwork,
    process: SimulatedProcess,
    cluster: Cluster,
    target: Target,
}

/// Returns a fixture with a probe target in nyc, configured like `trunkline probe`.
fn world(fault: Fault) -> World {
    let map = MapBuilder::three_datacenters().build();
    let network = SimulatedNetwork::new(&Random::new(5));
    network.follow(&map);
    let cluster = Cluster::start(&network, fault);
    let endpoint = |name: &str| Endpoint { datacenter: name.to_owned(), address: Cluster::address(name) };
    let process = network.process("probe", &"nyc".into());
    let target = Target {
        network: network.network(&process),
        process: process.process(),
        endpoints: Endpoints::new(DATACENTERS.map(endpoint).to_vec()).expect("three"),
        name: "nyc-probe".to_owned(),
        home: None,
        every: Duration::from_millis(250),
        large: None,
        map: Some(Arc::new(map)),
    };
    World { _network: network, process, cluster, target }
}

/// Returns `target` configured like the long-running service.
fn service(target: &Target) -> Target {
    Target { home: Some("nyc".to_owned()), every: Duration::from_secs(1), ..target.clone() }
}

async fn begin(target: &Target) -> Probe {
    Probe::begin(target, Metrics::new(&mut Registry::default())).await.expect("the cluster answers")
}

/// Returns the names of the violated SLOs and guarantees.
fn broken(probe: &Probe, report: &Report) -> Vec<String> {
    let places = probe.world().board.datacenters();
    let lines = report.lines.iter().filter(|line| line.verdict == Verdict::Broken);
    let wrongs = report.wrongs.iter().filter(|wrong| wrong.verdict == Verdict::Broken);
    lines
        .map(|line| name(line.indicator, places))
        .chain(wrongs.map(|wrong| wrong.violation.to_string()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_stands_still_accuses_nobody_and_does_not_say_that_all_is_well() {
    let world = world(Fault::None);
    let probe = begin(&world.target).await;
    for _ in 0..40 {
        sleep(Duration::from_millis(700)).await;
        world.process.pause();
        sleep(Duration::from_millis(800)).await;
        world.process.resume();
    }
    let report = probe.world().board.report(WINDOW);
    let found = (broken(&probe, &report), report.verdict);
    assert_eq!(found, (vec![], Verdict::NotMeasured), "{:?}", report.incidents);
}

#[tokio::test(start_paused = true)]
async fn consumers_that_move_and_messages_that_become_old_are_measured_once_there_are_any() {
    let world = world(Fault::None);
    let probe = begin(&service(&world.target)).await;
    let measured = |operation| {
        let report = probe.world().board.report(WINDOW);
        let indicator = Indicator::Operation { datacenter: 0, operation };
        report.lines.iter().find(|line| line.indicator == indicator).map(|line| line.verdict)
    };
    sleep(WINDOW).await;
    assert_eq!(measured(Operation::FirstPop), Some(Verdict::Kept));
    assert_eq!(measured(Operation::ReadOld), None);
    sleep(OLD + WINDOW).await;
    assert_eq!(measured(Operation::ReadOld), Some(Verdict::Kept));
}

/// Returns a 90 s run.
fn run(target: &Target) -> Run {
    Run {
        network: target.network.clone(),
        process: target.process.clone(),
        endpoints: target.endpoints.clone(),
        admin: Vec::new(),
        duration: Duration::from_secs(90),
        large: false,
        bar: ProgressBar::hidden(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_says_what_it_saw_and_leaves_no_topic() {
    let World { target, cluster, .. } = &world(Fault::None);
    let summary = run(target).until(std::future::pending()).await.expect("the cluster answers");
    assert_eq!(summary.verdict(), Verdict::Kept, "{summary}");
    let stored = summary.report.messages.stored;
    assert!((360..=361).contains(&stored), "four a second: {stored}");
    assert!(cluster.topics().is_empty() && summary.left.is_none());
    let interrupted = sleep(Duration::from_secs(5));
    let summary = run(target).until(interrupted).await.expect("the cluster answers");
    assert_eq!(summary.verdict(), Verdict::NotMeasured, "{summary}");
    assert!(cluster.topics().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_run_that_cannot_begin_leaves_no_topic_either() {
    let World { target, cluster, .. } = &world(Fault::FewTopics);
    let refused = run(target).until(std::future::pending()).await.expect_err("not all topics are there");
    assert_eq!((refused.message(), cluster.topics()), ("there are enough", vec![]));
}
