//! Checks that every panel in deploy/dashboards has data, and that the probe's page renders.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use serde_json::Value;
use trunkline_integration::{Dev, Prometheus, eventually, skip};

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
    let mut dev = Dev::start_with("none", &["--probe", "--secure"]).await;
    if let Some(prometheus) = Prometheus::start_secure(&[dev.admin(0)], RULES, &dev.data()).await {
        for (title, expression) in ["slo.json", "system.json", "topics.json"].into_iter().flat_map(queries) {
            if title == EXPECTED_EMPTY {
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

/// The variable in which `make picture` passes the path of the screenshot.
const PICTURE: &str = "TRUNKLINE_PICTURE";
/// Minimum size of the screenshot. A blank page is a tenth of this.
const BYTES_MIN: u64 = 30_000;

#[tokio::test]
async fn browser_renders_probe_page() {
    let is_installed = Command::new("chromium").arg("--version").output().is_ok();
    if !is_installed {
        skip("chromium is not installed");
        return;
    }
    let mut dev = Dev::start_with("real", &["--probe"]).await;
    let wanted = env::var_os(PICTURE).map(PathBuf::from);
    let shows = if wanted.is_some() { "all SLOs are met" } else { "The probe has run for" };
    eventually(TIMEOUT * 5, shows, async || dev.page("/").contains(shows).then_some(())).await;
    let picture =
        wanted.map_or_else(|| dev.directory().join("page.png"), |wanted| Path::new(ROOT).join(wanted));
    let output = Command::new("chromium")
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--window-size=800,1230"])
        .arg(format!("--user-data-dir={}", dev.directory().join("browser").display()))
        .arg(format!("--screenshot={}", picture.display()))
        .arg(format!("http://{}/", dev.admin(0)))
        .output()
        .expect("chromium can be run");
    let bytes = fs::metadata(&picture).map_or(0, |file| file.len());
    assert!(bytes > BYTES_MIN, "{bytes} bytes: {}", String::from_utf8_lossy(&output.stderr));
    dev.stop().await;
}
