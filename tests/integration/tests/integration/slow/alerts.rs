//! Injects faults into the calls of a real probe, and checks that the matching alert fires in a real
//! Prometheus. `tests/cluster/tests/services/probe.rs` tests how soon the probe detects each fault, and that it
//! reports no others.

use std::fs;
use std::time::Duration;

use tokio::time::{Instant, interval};
use trunkline_integration::binary::command;
use trunkline_integration::prometheus::speed_up_rules;
use trunkline_integration::{Fault, FaultProxy, Prometheus, TestCluster, eventually, skip};
use trunkline_launcher::Child;

const RULES: &str = include_str!("../../../../../deploy/alerts/trunkline.yml");
/// Sized for a machine with two busy cores.
const TIMEOUT: Duration = Duration::from_secs(180);

type Labels = &'static [(&'static str, &'static str)];

/// Faults that last until they are cleared, each with its alert and labels.
const PERSISTENT_FAULTS: [(Fault, &str, Labels); 3] = [
    (Fault::SlowLink, "TrunklineMessagesLate", &[("from", "nyc"), ("to", "sea")]),
    (Fault::SlowStore, "TrunklineOperationsFail", &[("at", "nyc"), ("operation", "push_local")]),
    (Fault::Reject, "TrunklineOperationsFail", &[("at", "nyc"), ("operation", "push_local")]),
];
/// Faults that affect one message, each with its `kind` label.
const ONE_SHOT_FAULTS: [(Fault, &str); 5] = [
    (Fault::Lose, "lost"),
    (Fault::Duplicate, "duplicated"),
    (Fault::Reorder, "reordered"),
    (Fault::Corrupt, "corrupted"),
    (Fault::Redeliver, "redelivered_after_ack"),
];

/// Starts a probe in its own process. Returns the process and its admin address.
fn probe(dev: &TestCluster, proxy: &FaultProxy) -> (Child, String) {
    // `trunkline dev` does not use these ports of its block.
    let [internal, admin] = [50, 51].map(|offset| dev.ports().address(offset));
    let config = dev.directory().join("probe.toml");
    let text = format!(
        "[cluster]\nname = \"dev\"\nseeds = {:?}\n\n[node]\ndatacenter = \"nyc\"\n\n\
         [listen]\nprobe = {internal:?}\nadmin = {admin:?}\n\n\
         [probe]\ninterval = \"100ms\"\nendpoints = {:?}\n",
        dev.addresses("message-id", "message-id"),
        proxy.endpoints
    );
    fs::write(&config, text).expect("a configuration can be written");
    let child = Child::start(command().args(["serve", "probe", "--config"]).arg(config), &dev.log("probe"));
    (child.expect("trunkline can be run"), admin)
}

async fn wait_until_firing(prometheus: &Prometheus, alert: &str, labels: &[(&str, &str)]) {
    let begun = Instant::now();
    let description = format!("{alert} of {labels:?}");
    eventually(TIMEOUT, &description, async || prometheus.fires(alert, labels).then_some(())).await;
    eprintln!("{description} fires after {} s", begun.elapsed().as_secs());
}

async fn wait_until_resolved(prometheus: &Prometheus, alert: &str, labels: &[(&str, &str)]) {
    let description = format!("the end of {alert} of {labels:?}");
    eventually(TIMEOUT, &description, async || (!prometheus.fires(alert, labels)).then_some(())).await;
}

/// Suspends the probe for 400 ms out of every 500 ms.
async fn starve(probe: &Child) {
    let mut ticks = interval(Duration::from_millis(100));
    loop {
        probe.signal("STOP").expect("the probe is running");
        for _ in 0..4 {
            ticks.tick().await;
        }
        probe.signal("CONT").expect("the probe is running");
        ticks.tick().await;
    }
}

/// Uses the rules in deploy/alerts with all durations divided by 60.
#[tokio::test]
async fn each_fault_raises_its_own_alert() {
    let mut dev = TestCluster::dev("none").await;
    let proxy = FaultProxy::start(dev.clients()).await;
    let (probe, admin) = probe(&dev, &proxy);
    let Some(prometheus) = Prometheus::start(&[admin], &speed_up_rules(RULES)).await else {
        skip("prometheus is not installed");
        dev.stop().await;
        return;
    };
    for (_, alert, labels) in PERSISTENT_FAULTS {
        wait_until_resolved(&prometheus, alert, labels).await;
    }
    let good = "sum(trunkline_probe_messages_total{outcome=\"good\"}) > 300";
    eventually(TIMEOUT, "messages to come", async || prometheus.query(good).first().copied()).await;
    let broken = "TrunklineGuaranteeViolated";
    assert!(!prometheus.has_fired(broken, &[]));

    ONE_SHOT_FAULTS.iter().for_each(|(fault, _)| proxy.inject(*fault));
    for (_, kind) in ONE_SHOT_FAULTS {
        // These alerts fire together and resolve quickly, so check their history.
        let has_fired = async || prometheus.has_fired(broken, &[("kind", kind)]).then_some(());
        eventually(TIMEOUT, &format!("{broken} of {kind}"), has_fired).await;
    }
    for (fault, alert, labels) in PERSISTENT_FAULTS {
        wait_until_resolved(&prometheus, alert, labels).await;
        proxy.inject(fault);
        wait_until_firing(&prometheus, alert, labels).await;
        proxy.clear(fault);
    }
    wait_until_resolved(&prometheus, "TrunklineNotMeasured", &[]).await;
    tokio::select! {
        () = starve(&probe) => {}
        () = wait_until_firing(&prometheus, "TrunklineNotMeasured", &[("datacenter", "nyc")]) => {}
    }
    probe.signal("CONT").expect("the probe is running");
    probe.stop("TERM").await.unwrap();
    dev.stop().await;
}
