//! metrics.md, from the `/metrics` page of a running `trunkline dev`.
//!
//! A registry omits a metric with labels until it has a series. Services therefore create their series at
//! startup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trunkline_integration::{Dev, eventually};

use crate::markdown::{Markdown, code};
use crate::page::{self, description};

/// The title of each section and the name prefix of its metrics. The first match counts.
const SECTIONS: [(&str, &str); 9] = [
    ("Client listener", "trunkline_client_"),
    ("Push", "trunkline_push_"),
    ("Pop", "trunkline_pop_"),
    ("Message store", "trunkline_message_store_"),
    ("Message ID", "trunkline_message_id_"),
    ("Subscription position", "trunkline_position_"),
    ("Storage", "trunkline_storage_"),
    ("Probe", "trunkline_probe_"),
    ("Raft and process", ""),
];
/// The labels that identify the node, and the histogram bound.
const IMPLICIT_LABELS: [&str; 4] = ["node", "role", "datacenter", "le"];
/// The labels whose values depend on the cluster or on its history.
const OPEN_LABELS: [&str; 4] = ["at", "from", "to", "reason"];

#[derive(Default)]
struct Metric<'a> {
    kind: &'a str,
    help: &'a str,
    /// The values of each label.
    labels: BTreeMap<&'a str, BTreeSet<&'a str>>,
}

impl Metric<'_> {
    fn row(&self, name: &str) -> [String; 4] {
        let mut text = description(name, self.help.trim_end_matches('.'));
        for (label, values) in self.labels.iter().filter(|(label, _)| !OPEN_LABELS.contains(label)) {
            text += &format!("<br>`{label}` is one of {}.", list(values.iter().copied()));
        }
        let suffix = if self.kind == "counter" { "_total" } else { "" };
        [code(&format!("{name}{suffix}")), self.kind.to_owned(), list(self.labels.keys().copied()), text]
    }
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(code).collect::<Vec<_>>().join(", ")
}

/// Parses OpenMetrics text, in which the samples of a metric follow its `HELP` and `TYPE` lines.
fn parse(text: &str) -> BTreeMap<&str, Metric<'_>> {
    let mut metrics = BTreeMap::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) =
            lines.next().and_then(|line| line.split_once(' ')).expect("a name and a help text");
        let mut metric = Metric { help, ..Metric::default() };
        for line in lines {
            if line.starts_with("# TYPE ") {
                metric.kind = line.rsplit(' ').next().unwrap_or_default();
            }
            let labels = line.split(['{', '}']).nth(1).unwrap_or_default().split(',');
            for (label, value) in labels.filter_map(|pair| pair.split_once('=')) {
                if !IMPLICIT_LABELS.contains(&label) {
                    metric.labels.entry(label).or_default().insert(value.trim_matches('"'));
                }
            }
        }
        metrics.insert(name, metric);
    }
    metrics
}

#[tokio::test]
async fn page_is_current() {
    let dev = Dev::start_with("none", &["--probe"]).await;
    // These series are the last to appear, because their labels come from the cluster map.
    let last = ["trunkline_probe_operations_total{", "trunkline_message_store_replication_lag_seconds{"];
    let text = eventually(Duration::from_secs(60), "all nodes to export their metrics", async || {
        Some(dev.page("/metrics")).filter(|text| last.iter().all(|series| text.contains(series)))
    })
    .await;

    let mut metrics = parse(&text);
    let mut page = Markdown::default();
    for (title, prefix) in SECTIONS {
        let rows: Vec<_> = metrics.extract_if(.., |name, _| name.starts_with(prefix)).collect();
        assert!(!rows.is_empty(), "no metric starts with {prefix}");
        page.heading(2, title);
        page.table(
            ["Metric", "Type", "Labels", "Description"],
            rows.iter().map(|(name, metric)| metric.row(name)),
        );
    }
    page::check("metrics.md", "the help texts in the registries", page.as_str());
}
