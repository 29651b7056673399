//! Tests of the probe against a fake cluster that is either healthy or has one injected fault.

mod cluster;
mod faults;

use std::sync::Arc;
use std::time::Duration;

use indicatif::ProgressBar;
use prometheus_client::registry::Registry;
use tokio::time::sleep;
use trunkline_client::{Endpoint, Endpoints};
use trunkline_slo::schedule::OLD_MESSAGE_AGE;
use trunkline_slo::{Indicator, Operation, Report, Verdict};
use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedProcess};

use crate::context::ProbeConfig;
use crate::metrics::Metrics;
use crate::probe::Probe;
use crate::report::{WINDOW, indicator_name};
use crate::run::ProbeRun;
use cluster::{DATACENTERS, FakeCluster, Fault};

/// The rules in deploy/alerts fire when 2% of the error budget is spent in an hour, 5% in 6 hours, or 10% in 3 days.
/// Each also has a window that is a twelfth as long, which shows that the problem is still going on.
#[test]
fn alert_rules_match_burn_rates() {
    let rules = include_str!("../../../deploy/alerts/trunkline.yml");
    for (budget, hours, windows) in
        [(0.02, 1.0, ["1h", "5m"]), (0.05, 6.0, ["6h", "30m"]), (0.10, 72.0, ["3d", "6h"])]
    {
        let burn = f64::floor(budget * 28.0 * 24.0 / hours * 1_000.0) / 1_000.0;
        for window in windows {
            let rule = format!("trunkline:operations_bad:ratio{window} > {burn} * 0.01");
            assert!(rules.contains(&rule), "{rule}");
        }
    }
}

struct Fixture {
    _network: SimulatedNetwork,
    process: SimulatedProcess,
    cluster: FakeCluster,
    target: ProbeConfig,
}

/// Returns a fixture with a probe target in nyc, configured like `trunkline probe`.
fn new_fixture(fault: Fault) -> Fixture {
    let map = MapBuilder::three_datacenters().build();
    let network = SimulatedNetwork::new(&Random::new(5));
    network.apply_map(&map);
    let cluster = FakeCluster::start(&network, fault);
    let endpoint = |name: &str| Endpoint { datacenter: name.to_owned(), address: FakeCluster::address(name) };
    let process = network.process("probe", &"nyc".into());
    let target = ProbeConfig {
        network: network.network(&process),
        process: process.process(),
        endpoints: Endpoints::new(DATACENTERS.map(endpoint).to_vec()).expect("three"),
        name: "nyc-probe".to_owned(),
        home: None,
        push_interval: Duration::from_millis(250),
        first_large_transfer_at: None,
        map: Some(Arc::new(map)),
    };
    Fixture { _network: network, process, cluster, target }
}

/// Returns `target` configured like the long-running service.
fn service(target: &ProbeConfig) -> ProbeConfig {
    ProbeConfig { home: Some("nyc".to_owned()), push_interval: Duration::from_secs(1), ..target.clone() }
}

async fn start_probe(target: &ProbeConfig) -> Probe {
    Probe::start(target, Metrics::new(&mut Registry::default())).await.expect("the cluster answers")
}

/// Returns the names of the violated SLOs and guarantees.
fn violated(probe: &Probe, report: &Report) -> Vec<String> {
    let clients = probe.ctx().recorder.datacenters();
    let lines = report.indicators.iter().filter(|line| line.verdict == Verdict::Violated);
    let violations = report.violations.iter().filter(|entry| entry.verdict == Verdict::Violated);
    lines
        .map(|line| indicator_name(line.indicator, clients))
        .chain(violations.map(|entry| entry.violation.to_string()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn stalled_probe_reports_not_measured() {
    let fixture = new_fixture(Fault::None);
    let probe = start_probe(&fixture.target).await;
    for _ in 0..40 {
        sleep(Duration::from_millis(700)).await;
        fixture.process.pause();
        sleep(Duration::from_millis(800)).await;
        fixture.process.resume();
    }
    let report = probe.ctx().recorder.report(WINDOW);
    let found = (violated(&probe, &report), report.verdict);
    assert_eq!(found, (vec![], Verdict::NotMeasured), "{:?}", report.incidents);
}

#[tokio::test(start_paused = true)]
async fn occasional_operations_are_measured() {
    let fixture = new_fixture(Fault::None);
    let probe = start_probe(&service(&fixture.target)).await;
    let measured = |operation| {
        let report = probe.ctx().recorder.report(WINDOW);
        let indicator = Indicator::Operation { datacenter: 0, operation };
        report.indicators.iter().find(|line| line.indicator == indicator).map(|line| line.verdict)
    };
    sleep(WINDOW).await;
    assert_eq!(measured(Operation::PopAfterMove), Some(Verdict::Met));
    assert_eq!(measured(Operation::ReadOld), None);
    sleep(OLD_MESSAGE_AGE + WINDOW).await;
    assert_eq!(measured(Operation::ReadOld), Some(Verdict::Met));
}

/// Returns a 90 s run.
fn run(target: &ProbeConfig) -> ProbeRun {
    ProbeRun {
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
async fn run_reports_and_deletes_topics() {
    let Fixture { target, cluster, .. } = &new_fixture(Fault::None);
    let summary = run(target).run_until(std::future::pending()).await.expect("the cluster answers");
    assert_eq!(summary.verdict(), Verdict::Met, "{summary}");
    let stored = summary.stored;
    assert!((360..=361).contains(&stored), "four a second: {stored}");
    assert!(cluster.topics().is_empty() && summary.cleanup_error.is_none());
    let interrupted = sleep(Duration::from_secs(5));
    let summary = run(target).run_until(interrupted).await.expect("the cluster answers");
    assert_eq!(summary.verdict(), Verdict::NotMeasured, "{summary}");
    assert!(cluster.topics().is_empty());
}

#[tokio::test(start_paused = true)]
async fn failed_start_deletes_topics() {
    let Fixture { target, cluster, .. } = &new_fixture(Fault::TopicLimit);
    let error = run(target).run_until(std::future::pending()).await.expect_err("not all topics are there");
    assert_eq!((error.message(), cluster.topics()), ("there are enough", vec![]));
}
