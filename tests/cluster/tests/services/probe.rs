//! The probe, with a whole cluster that is either healthy or has one injected fault.

mod faults;

use std::time::Duration;

use indicatif::ProgressBar;
use prometheus_client::registry::Registry;
use tokio::time::sleep;
use trunkline_api::admin_v1::{SloReport, SloVerdict};
use trunkline_channel::GrpcTransport;
use trunkline_cluster::{Service, Shutdown};
use trunkline_probe::slo::schedule::OLD_MESSAGE_AGE;
use trunkline_probe::{Options, ProbeRun, Verdict};
use trunkline_testkit::{MapBuilder, SimulatedNode, fixture};
use trunkline_types::Role;
use trunkline_types::access::{AccessPolicy, PrefixQuota};

use self::faults::{Fault, Faults};
use crate::harness::Harness;

const ENDPOINTS: &str = "nyc=nyc-edge:7001,mci=mci-edge:7001,sea=sea-edge:7001";
/// The period that the probe's verdicts cover. It has measured everything after the first one.
const WINDOW: Duration = Duration::from_secs(300);

/// Each fault, its description in the documentation, and the seconds within which it must violate exactly these indicators.
const CASES: [(Fault, &str, u64, &[&str]); 9] = [
    (
        Fault::SlowLink,
        "messages reach readers in sea after 1.2 s",
        15,
        &["from nyc to sea", "from mci to sea"],
    ),
    (Fault::SlowPushes, "LOCAL pushes in nyc take 600 ms", 50, LOCAL_PUSHES),
    (Fault::RejectsPushes, "nyc rejects LOCAL pushes", 50, LOCAL_PUSHES),
    (Fault::LosesMessage, "one message is acknowledged and lost", 60, &["lost"]),
    (Fault::DuplicatesMessage, "one message gets two IDs", 30, &["duplicated"]),
    (Fault::SwapsMessages, "two messages are swapped in sea", 20, &["reordered"]),
    (Fault::CorruptsByte, "one byte is corrupted in sea", 5, &["corrupted"]),
    (Fault::ForgetsAck, "a committed acknowledgement is forgotten", 20, &["redelivered_after_ack"]),
    (Fault::StarvesProbe, "the probe gets only 20% of the CPU time", 40, &[]),
];
const LOCAL_PUSHES: &[&str] = &["push local at nyc", "push local at nyc or elsewhere"];

/// A cluster of three datacenters, and a node for the probe in nyc.
struct Fixture {
    harness: Harness,
    faults: Faults,
    node: SimulatedNode,
}

impl Fixture {
    async fn new() -> Self {
        let mut harness =
            Harness::new(Role::Probe, MapBuilder::three_datacenters().build(), Default::default()).await;
        harness
            .start_roles(&[
                Role::MessageId,
                Role::SubscriptionPosition,
                Role::MessageStore,
                Role::Push,
                Role::Pop,
            ])
            .await;
        let faults = Faults::default();
        for at in ["nyc", "mci", "sea"] {
            let [push, pop] = ["push", "pop"].map(|role| harness.nodes[&format!("{at}-{role}-1")].public());
            let edge = harness.network.process(&format!("{at}-edge"), &at.into());
            harness.network.listen(&edge, &format!("{at}-edge:7001"), faults.wrap(at, push.merge(pop)));
        }
        let node = fixture::node(Role::Probe, &"nyc".into(), 1);
        Self { node: SimulatedNode::start(&harness.network, &harness.map, &node, 1), harness, faults }
    }

    async fn start_service(&self) -> Service {
        let (ctx, options) =
            (self.node.ctx.clone(), Options { endpoints: ENDPOINTS.to_owned(), ..Options::default() });
        let transport = GrpcTransport::new(ctx.process.clone());
        trunkline_probe::start(ctx, transport, options, Shutdown::new(), &mut Registry::default())
            .await
            .unwrap()
    }

    /// Returns a run of 90 s.
    fn run(&self) -> ProbeRun {
        ProbeRun {
            network: self.node.ctx.network.clone(),
            process: self.node.ctx.process.clone(),
            endpoints: ENDPOINTS.parse().unwrap(),
            admin: Vec::new(),
            duration: Duration::from_secs(90),
            large: false,
            bar: ProgressBar::hidden(),
        }
    }

    fn has_topics(&self) -> bool {
        self.harness.groups.ids().any(|group| !self.harness.groups.state(group).topics().is_empty())
    }
}

fn report(probe: &Service) -> SloReport {
    (probe.status)().slo.unwrap()
}

/// Returns the names of the violated SLOs and guarantees.
fn violated(report: &SloReport) -> Vec<&str> {
    let indicators = report.indicators.iter().map(|line| (line.verdict(), line.name.as_str()));
    let guarantees = report.guarantees.iter().map(|line| (line.verdict(), line.violation.as_str()));
    indicators.chain(guarantees).filter(|line| line.0 == SloVerdict::Violated).map(|line| line.1).collect()
}

/// Injects each fault into a cluster that has been healthy for `healthy`, and watches the probe for a minute.
async fn check_detections(healthy: Duration) {
    for (fault, description, seconds_max, expected) in CASES {
        let fixture = Fixture::new().await;
        let probe = fixture.start_service().await;
        // A probe that has just started reports "not measured" without any fault.
        if healthy < WINDOW && fault == Fault::StarvesProbe {
            continue;
        }
        sleep(healthy).await;
        let before = report(&probe);
        assert!(
            violated(&before).is_empty() && (healthy < WINDOW || before.verdict() == SloVerdict::Met),
            "{before:?}"
        );
        fixture.faults.inject(fault);
        for second in 1..=60 {
            if fault == Fault::StarvesProbe {
                fixture.node.process.pause();
            }
            sleep(Duration::from_millis(800)).await;
            fixture.node.process.resume();
            sleep(Duration::from_millis(200)).await;
            let report = report(&probe);
            let found = violated(&report);
            let is_detected = found.len() == expected.len() && report.verdict() != SloVerdict::Met;
            let is_precise = found.iter().all(|name| expected.contains(name));
            assert!(
                is_precise && (is_detected || second < seconds_max),
                "{description}: {found:?} after {second} s, {:?}",
                report.incidents
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_fault_is_detected_precisely() {
    check_detections(Duration::from_secs(20)).await;
}

#[test]
fn documentation_lists_the_detection_times() {
    for (_, description, seconds, violated) in CASES {
        let names =
            if violated.is_empty() { "none; the verdict is not measured" } else { &violated.join(", ") };
        let row = format!("| {description} | {names} | {seconds} s |");
        assert!(include_str!("../../../guarantees.md").contains(&row), "{row}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_reports_and_deletes_topics() {
    let fixture = Fixture::new().await;
    let summary = fixture.run().run_until(std::future::pending()).await.unwrap();
    assert_eq!(summary.verdict(), Verdict::Met, "{summary}");
    let json = serde_json::to_value(&summary).unwrap();
    assert!((360..=361).contains(&json["stored"].as_u64().unwrap()), "four a second: {summary}");
    assert!(!fixture.has_topics() && json["cleanup_error"].is_null());
    let summary = fixture.run().run_until(sleep(Duration::from_secs(5))).await.unwrap();
    assert_eq!((summary.verdict(), fixture.has_topics()), (Verdict::NotMeasured, false), "{summary}");
}

#[tokio::test(start_paused = true)]
async fn failed_start_deletes_topics() {
    let (fixture, quota) = (Fixture::new().await, PrefixQuota { topics: Some(3), ..PrefixQuota::default() });
    fixture.harness.set_policy(&AccessPolicy {
        prefix_quotas: [("trunkline-probe".parse().unwrap(), quota)].into(),
        ..AccessPolicy::default()
    });
    let error = fixture.run().run_until(std::future::pending()).await.unwrap_err();
    assert!(error.message().contains("quota of 3 topics") && !fixture.has_topics(), "{error}");
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn occasional_operations_are_measured() {
        let fixture = Fixture::new().await;
        let probe = fixture.start_service().await;
        let measured = |name: &str| {
            report(&probe).indicators.iter().find(|line| line.name == name).map(|line| line.verdict())
        };
        sleep(WINDOW).await;
        assert_eq!(
            (measured("pop after move at nyc"), measured("read old message at nyc")),
            (Some(SloVerdict::Met), None)
        );
        sleep(OLD_MESSAGE_AGE + WINDOW).await;
        assert_eq!(measured("read old message at nyc"), Some(SloVerdict::Met));
    }

    /// The further seconds vary the fault's place in the probe's schedule.
    #[tokio::test(start_paused = true)]
    async fn each_fault_is_detected_with_a_full_window() {
        for seconds in [0, 7, 17] {
            check_detections(WINDOW + Duration::from_secs(seconds)).await;
        }
    }
}
