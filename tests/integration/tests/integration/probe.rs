//! Runs probes against a real cluster, both healthy and cut off.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use trunkline_integration::{DATACENTERS, TestCluster, eventually};

/// Sized for a machine with two busy cores.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The sum of a metric over all series with these labels.
fn sum(metrics: &str, name: &str, labels: &[String]) -> u64 {
    let series = metrics.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    let wanted = series.filter(|line| labels.iter().all(|label| line.contains(label)));
    wanted.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Returns the number of probe messages from `from` to `to` with this outcome, summed over all probes.
fn messages(dev: &TestCluster, from: &str, to: &str, outcome: &str) -> u64 {
    let labels = [("from", from), ("to", to), ("outcome", outcome)];
    let labels = labels.map(|(label, value)| format!("{label}=\"{value}\""));
    sum(&dev.page("/metrics"), "trunkline_probe_messages_total", &labels)
}

/// Waits until a check of the Kafka broker in `datacenter` has had this outcome.
async fn kafka_check(dev: &TestCluster, datacenter: &str, outcome: &str) {
    let labels = [format!("datacenter=\"{datacenter}\""), format!("outcome=\"{outcome}\"")];
    eventually(TIMEOUT, &format!("a Kafka check with {labels:?}"), async || {
        (sum(&dev.page("/metrics"), "trunkline_probe_kafka_checks_total", &labels) > 0).then_some(())
    })
    .await;
}

/// Returns the metric names that a file in deploy/ uses.
fn metrics_used_by(file: &str) -> BTreeSet<String> {
    let path = Path::new("../../deploy").join(file);
    let text = fs::read_to_string(path).expect(file);
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !matches!(letter, '_' | ':'));
    let metrics = words.filter(|word| word.starts_with("trunkline_") || word.starts_with("process_"));
    metrics.map(str::to_owned).collect()
}

#[tokio::test]
async fn probe_covers_all_pairs_and_cleans_up() {
    let mut dev = TestCluster::dev("real").await;
    let output = dev.run(&["probe", "--duration", "20s", "--large", "--json"]);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let report: Value = serde_json::from_str(&stdout).expect("one object");
    // Accept any verdict, because latency depends on the test machine.
    let code = ["met", "violated", "not_measured"].iter().position(|verdict| report["verdict"] == *verdict);
    assert_eq!(output.status.code(), code.and_then(|code| i32::try_from(code).ok()), "{stdout}");
    assert!(
        report["violations"].as_object().expect("by kind").values().all(|times| times == "0"),
        "{stdout}"
    );
    assert!(report["largeSucceeded"] == "1" && report["largeFailed"] == "0", "{stdout}");
    let seen_pairs = report["indicators"]
        .as_array()
        .expect("all")
        .iter()
        .filter(|indicator| indicator["indicator"] == "freshness");
    assert_eq!(seen_pairs.filter(|pair| pair["good"].as_str() > Some("0")).count(), 9, "{stdout}");
    for covered in report["covered"].as_array().expect("the admin listener tells the map") {
        assert_eq!(covered["covered"], covered["total"], "{covered}");
    }
    eventually(TIMEOUT, "its topics to be gone", async || {
        dev.at("nyc").list_topics().await.is_ok_and(|topics| topics.is_empty()).then_some(())
    })
    .await;
    let elsewhere = dev.run(&["probe", "--dc", "lax"]);
    assert_eq!(elsewhere.status.code(), Some(2));
    dev.stop().await;
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn cut_delays_only_affected_pairs() {
        let mut dev = TestCluster::dev_with("none", &["--probe"]).await;
        for (from, to) in DATACENTERS.iter().flat_map(|from| DATACENTERS.map(|to| (from, to))) {
            eventually(TIMEOUT, &format!("messages from {from} to {to}"), async || {
                (messages(&dev, from, to, "good") >= 5).then_some(())
            })
            .await;
        }
        kafka_check(&dev, "sea", "good").await;
        // The alerts use the lag of consumer groups, and the probe creates none.
        dev.cli(&["topics", "create", "orders"]);
        dev.cli(&["consumer-groups", "reset", "billing", "orders", "--offset", "0", "--yes"]);
        dev.cli(&["cut", "sea"]);
        for (from, to) in [("nyc", "sea"), ("sea", "mci")] {
            eventually(TIMEOUT, &format!("late messages from {from} to {to}"), async || {
                (messages(&dev, from, to, "late") >= 3).then_some(())
            })
            .await;
        }
        kafka_check(&dev, "sea", "redirected").await;
        let before = messages(&dev, "nyc", "mci", "good");
        eventually(TIMEOUT, "timely messages from nyc to mci", async || {
            (messages(&dev, "nyc", "mci", "good") >= before + 3).then_some(())
        })
        .await;
        let slos = || String::from_utf8_lossy(&dev.run(&["slo"]).stdout).into_owned();
        eventually(TIMEOUT, "`trunkline slo` to report it", async || {
            slos().contains("nyc-probe: violated").then_some(())
        })
        .await;
        for file in ["alerts/trunkline.yml", "dashboards/slo.json", "dashboards/system.json"] {
            // These exist only with TLS. `slow::dashboards` checks them against a secured cluster.
            let needs_tls =
                |name: &String| name.starts_with("trunkline_tls_") || name.starts_with("trunkline_auth_");
            for name in metrics_used_by(file).into_iter().filter(|name| !needs_tls(name)) {
                // Without a long transaction, its metrics are only declared.
                let prefix = if name.ends_with("_transaction_age_seconds") { "# TYPE " } else { "" };
                let start = format!("{prefix}{name}");
                // The series of subscriptions appear only after the first scan for lag.
                eventually(TIMEOUT, &format!("{name}, which {file} names"), async || {
                    dev.page("/metrics").lines().any(|line| line.starts_with(&start)).then_some(())
                })
                .await;
            }
        }
        dev.cli(&["heal", "sea"]);
        let before = messages(&dev, "sea", "nyc", "good");
        eventually(TIMEOUT, "messages from sea again", async || {
            (messages(&dev, "sea", "nyc", "good") > before + 5).then_some(())
        })
        .await;
        assert_eq!(sum(&dev.page("/metrics"), "trunkline_probe_violations_total", &[]), 0, "{}", slos());
        dev.stop().await;
    }
}
