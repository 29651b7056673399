//! Runs a real Prometheus (from the Debian package) that scrapes nodes every second.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use trunkline_launcher::{Ports, http_get};
use trunkline_testkit::eventually;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running Prometheus server, which is killed when dropped.
#[derive(Debug)]
pub struct Prometheus {
    process: Child,
    address: String,
    _directory: TempDir,
    _ports: Ports,
}

impl Prometheus {
    /// Starts Prometheus with the admin addresses `targets` and the alert `rules`. Returns `None` if it is
    /// not installed.
    ///
    /// # Panics
    /// Panics if Prometheus does not become ready.
    pub async fn start(targets: &[String], rules: &str) -> Option<Self> {
        Self::launch(targets, rules, "").await
    }

    /// Like [`Prometheus::start`], for `trunkline dev --secure` with the data directory `data`.
    ///
    /// # Panics
    /// Panics if Prometheus does not become ready.
    pub async fn start_secure(targets: &[String], rules: &str, data: &Path) -> Option<Self> {
        let data = data.display();
        let settings = format!(
            "scheme: https, tls_config: {{ ca_file: '{data}/ca.pem', server_name: node.dev.trunkline.internal }}, \
             authorization: {{ credentials_file: '{data}/admin.token' }}, "
        );
        Self::launch(targets, rules, &settings).await
    }

    /// `settings` are more keys of the scrape job, each followed by a comma.
    async fn launch(targets: &[String], rules: &str, settings: &str) -> Option<Self> {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let config = directory.path().join("prometheus.yml");
        let text = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [rules.yml]\n\
             scrape_configs: [{{ job_name: trunkline, {settings}static_configs: [{{ targets: {targets:?} }}] }}]\n"
        );
        fs::write(&config, text).expect("a configuration can be written");
        fs::write(directory.path().join("rules.yml"), rules).expect("rules can be written");
        let ports = Ports::reserve().expect("ports are free");
        let address = ports.address(1);
        let process = Command::new("prometheus")
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", directory.path().join("data").display()))
            .arg(format!("--web.listen-address={address}"))
            .arg("--log.level=error")
            .stdin(Stdio::null())
            .spawn();
        let mut prometheus = Self { process: process.ok()?, address, _directory: directory, _ports: ports };
        eventually(START_TIMEOUT, "Prometheus to be ready", async || {
            let ended = prometheus.process.try_wait().expect("it can be asked");
            assert_eq!(ended, None, "Prometheus has ended");
            http_get(&prometheus.address, "/-/ready").filter(|response| response.contains(" 200 "))
        })
        .await;
        Some(prometheus)
    }

    /// Runs an instant query and returns its values, except NaNs.
    ///
    /// # Panics
    /// Panics if Prometheus rejects the query.
    pub fn query(&self, expression: &str) -> Vec<f64> {
        let path = format!("/api/v1/query?query={}", percent_encode(expression));
        let response = http_get(&self.address, &path).expect("Prometheus answers");
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        let json: Value = serde_json::from_str(body).expect("it answers with JSON");
        assert_eq!(json["status"], "success", "{expression}: {body}");
        let series = json["data"]["result"].as_array().expect("an instant vector");
        let value = |sample: &Value| sample["value"][1].as_str()?.parse::<f64>().ok();
        series.iter().filter_map(value).filter(|value| !value.is_nan()).collect()
    }

    /// Returns whether `alert` is firing with these labels.
    pub fn fires(&self, alert: &str, labels: &[(&str, &str)]) -> bool {
        !self.query(&firing(alert, labels)).is_empty()
    }

    /// Returns whether `alert` has fired with these labels in the last hour.
    pub fn has_fired(&self, alert: &str, labels: &[(&str, &str)]) -> bool {
        !self.query(&format!("count_over_time({}[1h])", firing(alert, labels))).is_empty()
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn firing(alert: &str, labels: &[(&str, &str)]) -> String {
    let mut selector = format!("alertname=\"{alert}\",alertstate=\"firing\"");
    for (label, value) in labels {
        let _ = write!(selector, ",{label}=\"{value}\"");
    }
    format!("ALERTS{{{selector}}}")
}

/// Divides all durations in `rules` by 60, so that minutes become seconds.
pub fn speed_up_rules(rules: &str) -> String {
    let lines = rules.lines().map(|line| match line.split_once("for: ") {
        Some((before, time)) if before.trim().is_empty() => format!("{before}for: {}", divide_by_60(time)),
        _ => speed_up_ranges(line),
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Divides all range selectors in `line`, such as `[5m]`, by 60.
fn speed_up_ranges(line: &str) -> String {
    let mut parts = line.split('[');
    let mut all = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (time, rest) = part.split_once(']').expect("a window ends");
        let _ = write!(all, "[{}]{rest}", divide_by_60(time));
    }
    all
}

fn divide_by_60(time: &str) -> String {
    let (number, unit) = time.split_at(time.len() - 1);
    let number: u32 = number.parse().expect("a number and a unit");
    match unit {
        "m" => format!("{number}s"),
        "h" => format!("{number}m"),
        "d" => format!("{}m", number * 24),
        other => panic!("{other:?} is no unit of the rules"),
    }
}

/// Percent-encodes `text` for use in a query string.
fn percent_encode(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_up_changes_only_durations() {
        let rules = "expr: rate(a[5m]) / rate(b[3d]) > 0.1\n  for: 10m\n  summary: for 5 minutes";
        let expected = "expr: rate(a[5s]) / rate(b[72m]) > 0.1\n  for: 10s\n  summary: for 5 minutes";
        assert_eq!(speed_up_rules(rules), expected);
        assert_eq!(speed_up_ranges("x[1h]"), "x[1m]");
    }
}
