//! The results file, which is the only source of the published figures.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::metric::Values;

const FILE: &str = "docs/benchmarks/results.toml";

/// The results, by the name of the case.
pub(crate) type Results = BTreeMap<String, CaseResult>;

/// The measurements of one case, and their conditions.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CaseResult {
    /// The commit of the measured binary.
    pub(crate) commit: String,
    /// The day of the measurement, such as 2026-12-22.
    pub(crate) date: String,
    /// The processor's model.
    pub(crate) machine: String,
    pub(crate) cores: usize,
    /// The duration of each load. Zero if the amount of data determines it.
    pub(crate) seconds: u64,
    pub(crate) columns: Vec<Column>,
}

/// The measurements of one system or variant within a case.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Column {
    /// `SYSTEM: VARIANT`. It is only the system if the variant has no name, and only the variant if there is one system.
    pub(crate) name: String,
    /// One value per run, by the name of the metric.
    pub(crate) values: BTreeMap<String, Vec<f64>>,
}

impl CaseResult {
    /// Adds one run to the column `name`, which is appended if it is new. Values are rounded to three decimals.
    pub(crate) fn record(&mut self, name: &str, values: Values) {
        let column = match self.columns.iter().position(|column| column.name == name) {
            Some(index) => &mut self.columns[index],
            None => self.columns.push_mut(Column { name: name.to_owned(), ..Column::default() }),
        };
        for (metric, value) in values {
            column.values.entry(metric).or_default().push((value * 1e3).round() / 1e3);
        }
    }

    /// Returns the median of `metric` in the first column.
    pub(crate) fn median(&self, metric: &str) -> Option<f64> {
        self.columns.first()?.median(metric)
    }

    /// Describes each of `limits` that a run in the first column exceeds, or that no run has measured.
    pub(crate) fn violations(&self, limits: &[(&str, f64)]) -> Vec<String> {
        let violation = |&(metric, limit): &(&str, f64)| match self
            .columns
            .first()
            .and_then(|first| first.summary(metric))
        {
            Some([.., max]) if max <= limit => None,
            Some([.., max]) => Some(format!("{metric}: {max} exceeds the limit of {limit}")),
            None => Some(format!("{metric}: not measured")),
        };
        limits.iter().filter_map(violation).collect()
    }

    /// Returns the first eight digits of the commit. A label such as `2597203d+pgo` is not shortened.
    pub(crate) fn short_commit(&self) -> &str {
        self.commit.get(..8).filter(|_| !self.commit.contains('+')).unwrap_or(&self.commit)
    }
}

impl Column {
    pub(crate) fn median(&self, metric: &str) -> Option<f64> {
        self.summary(metric).map(|[_, median, _]| median)
    }

    /// Returns the lowest, the median and the highest value of the runs.
    pub(crate) fn summary(&self, metric: &str) -> Option<[f64; 3]> {
        let mut runs = self.values.get(metric)?.clone();
        runs.sort_by(f64::total_cmp);
        let (min, max) = (*runs.first()?, *runs.last()?);
        Some([min, runs[(runs.len() - 1) / 2].midpoint(runs[runs.len() / 2]), max])
    }
}

/// Reads the results of the repository at `root`.
pub(crate) fn load(root: &Path) -> Result<Results> {
    let text = fs::read_to_string(root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?;
    toml::from_str(&text).with_context(|| format!("cannot parse {FILE}"))
}

pub(crate) fn save(results: &Results) -> Result<()> {
    let text = format!("# Written by `make bench`.\n\n{}", toml::to_string(results)?);
    fs::write(FILE, text).with_context(|| format!("cannot write {FILE}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric::values;

    #[test]
    fn limits_apply_to_every_run_of_the_measured_binary() {
        let mut result = CaseResult::default();
        for (column, polls) in [("ours", 1.0), ("baseline", 9.0), ("ours", 1.0), ("ours", 3.0)] {
            result.record(column, values([("polls", polls)]));
        }
        assert_eq!(
            result.violations(&[("polls", 3.0), ("polls", 2.0), ("rows", 1.0)]),
            ["polls: 3 exceeds the limit of 2", "rows: not measured"]
        );
    }
}
