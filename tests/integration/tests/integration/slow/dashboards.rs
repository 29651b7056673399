//! Checks that every panel in deploy/dashboards has data.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use trunkline_integration::{Prometheus, TestCluster, eventually, skip};
use trunkline_launcher::DEV;

const ROOT: &str = "../..";
const RULES: &str = include_str!("../../../../../deploy/alerts/trunkline.yml");
/// Sized for a machine with two busy cores.
const TIMEOUT: Duration = Duration::from_secs(120);
/// This panel shows failures, so it is empty in a healthy cluster.
const EXPECTED_EMPTY: &str = "Failures by reason, per second";

/// Returns the title and the expression of every panel query.
fn queries(dashboard: &str) -> Vec<(String, String)> {
    let path = Path::new(ROOT).join("deploy/dashboards").join(dashboard);
    let text = fs::read_to_string(path).expect(dashboard);
    let dashboard: Value = serde_json::from_str(&text).expect("it is JSON");
    let panels = dashboard["panels"].as_array().expect("it has panels");
    let targets = |panel: &Value| {
        let title = panel["title"].as_str().unwrap_or_default().to_owned();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.into_iter().map(move |target| (title.clone(), target["expr"].as_str().map(str::to_owned)))
    };
    let all = panels.iter().flat_map(targets);
    all.map(|(title, expression)| {
        (title, expression.expect("a target has an expression").replace("$topic", ".*"))
    })
    .collect()
}

#[tokio::test]
async fn no_panel_is_empty() {
    let mut dev = TestCluster::dev_with("none", &["--probe", "--secure"]).await;
    if let Some(prometheus) =
        Prometheus::start_secure(&[dev.address("nyc", "admin")], RULES, &dev.data(DEV)).await
    {
        for (title, expression) in ["slo.json", "system.json", "topics.json"].into_iter().flat_map(queries) {
            // The probe creates no consumer group.
            if title == EXPECTED_EMPTY || expression.contains("trunkline_consumer_group_lag_") {
                // The query must still be valid.
                prometheus.query(&expression);
                continue;
            }
            eventually(TIMEOUT, &format!("{title}: {expression}"), async || {
                prometheus.query(&expression).first().copied()
            })
            .await;
        }
    } else {
        skip("prometheus is not installed");
    }
    dev.stop().await;
}
