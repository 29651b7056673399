//! Injects faults into the calls of a real probe, and checks that the matching alert fires in a real
//! Prometheus. `services/probe/src/tests/faults.rs` tests how soon the probe detects each fault, and that it
//! reports no others.

use std::fs;
use std::time::Duration;

use tokio::time::{Instant, interval};
use trunkline_integration::child::Child;
use trunkline_integration::prometheus::hastened;
use trunkline_integration::{Dev, Meddler, Prometheus, Trouble, eventually, ports, skip};

const RULES: &str = include_str!("../../../../../deploy/alerts/trunkline.yml");
/// Sized for a machine with two busy cores.
const PATIENCE: Duration = Duration::from_secs(180);

type Labels = &'static [(&'static str, &'static str)];

/// Faults that last until they are cleared, each with its alert and labels.
const LASTING: [(Trouble, &str, Labels); 3] = [
    (Trouble::SlowLink, "TrunklineMessagesLate", &[("from", "nyc"), ("to", "sea")]),
    (Trouble::SlowStore, "TrunklineOperationsFail", &[("at", "nyc"), ("operation", "push_local")]),
    (Trouble::Refuses, "TrunklineOperationsFail", &[("at", "nyc"), ("operation", "push_local")]),
];
/// Faults that affect one message, each with its `kind` label.
const ONCE: [(Trouble, &str); 5] = [
    (Trouble::Loses, "lost"),
    (Trouble::Doubles, "doubled"),
    (Trouble::Swaps, "reordered"),
    (Trouble::Flips, "altered"),
    (Trouble::GoesBack, "went_back"),
];

/// Starts a probe in its own process. Returns the process and its admin address.
fn probe(dev: &Dev, meddler: &Meddler) -> (Child, String) {
    let port = ports::free(2);
    let admin = format!("127.0.0.1:{}", port + 1);
    let config = dev.directory().join("probe.toml");
    let text = format!(
        "[cluster]\nname = \"dev\"\nseeds = {:?}\n\n[node]\ndatacenter = \"nyc\"\n\n\
         [listen]\nprobe = \"127.0.0.1:{port}\"\nadmin = {admin:?}\n\n\
         [probe]\nevery = \"100ms\"\nendpoints = {:?}\n",
        dev.seeds(),
        meddler.endpoints
    );
    fs::write(&config, text).expect("a configuration can be written");
    let args = ["serve", "probe", "--config", &config.display().to_string()].map(str::to_owned);
    (Child::start("probe", args, &dev.directory().join("probe.log")), admin)
}

async fn fires(prometheus: &Prometheus, alert: &str, labels: &[(&str, &str)]) {
    let begun = Instant::now();
    let what = format!("{alert} of {labels:?}");
    eventually(PATIENCE, &what, async || prometheus.fires(alert, labels).then_some(())).await;
    eprintln!("{what} fires after {} s", begun.elapsed().as_secs());
}

async fn is_over(prometheus: &Prometheus, alert: &str, labels: &[(&str, &str)]) {
    let what = format!("the end of {alert} of {labels:?}");
    eventually(PATIENCE, &what, async || (!prometheus.fires(alert, labels)).then_some(())).await;
}

/// Suspends the probe for 400 ms out of every 500 ms.
async fn starve(probe: &Child) {
    let mut ticks = interval(Duration::from_millis(100));
    loop {
        probe.pause();
        for _ in 0..4 {
            ticks.tick().await;
        }
        probe.go_on();
        ticks.tick().await;
    }
}

/// Uses the rules in deploy/alerts with all durations divided by 60.
#[tokio::test]
async fn each_fault_raises_its_own_alert() {
    let mut dev = Dev::start("none").await;
    let meddler = Meddler::start(dev.clients()).await;
    let (mut probe, admin) = probe(&dev, &meddler);
    let Some(prometheus) = Prometheus::start(&[admin], &hastened(RULES)).await else {
        skip("prometheus is not installed");
        dev.stop().await;
        return;
    };
    for (_, alert, labels) in LASTING {
        is_over(&prometheus, alert, labels).await;
    }
    let good = "sum(trunkline_probe_messages_total{outcome=\"good\"}) > 300";
    eventually(PATIENCE, "messages to come", async || prometheus.query(good).first().copied()).await;
    let broken = "TrunklinePromiseBroken";
    assert!(!prometheus.has_fired(broken, &[]));

    ONCE.iter().for_each(|(trouble, _)| meddler.begin(*trouble));
    for (_, kind) in ONCE {
        // These alerts fire together and resolve quickly, so check their history.
        let has_fired = async || prometheus.has_fired(broken, &[("kind", kind)]).then_some(());
        eventually(PATIENCE, &format!("{broken} of {kind}"), has_fired).await;
    }
    for (trouble, alert, labels) in LASTING {
        is_over(&prometheus, alert, labels).await;
        meddler.begin(trouble);
        fires(&prometheus, alert, labels).await;
        meddler.end(trouble);
    }
    is_over(&prometheus, "TrunklineNotMeasured", &[]).await;
    tokio::select! {
        () = starve(&probe) => {}
        () = fires(&prometheus, "TrunklineNotMeasured", &[("datacenter", "nyc")]) => {}
    }
    probe.go_on();
    probe.terminate().await;
    dev.stop().await;
}
