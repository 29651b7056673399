//! The measured values, and the file in which they are saved.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::cases::Subject;

pub const FILE: &str = "comparison.json";

/// A measured quantity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    #[serde(rename = "ack_p50_ms")]
    AckP50,
    #[serde(rename = "ack_p99_ms")]
    AckP99,
    #[serde(rename = "receive_p50_ms")]
    ReceiveP50,
    #[serde(rename = "receive_p99_ms")]
    ReceiveP99,
    #[serde(rename = "acked_per_second")]
    AckRate,
    /// Counted until every subscriber has the messages.
    #[serde(rename = "received_per_second")]
    ReceiveRate,
    #[serde(rename = "server_cpu_us_per_message")]
    CpuPerMessage,
    #[serde(rename = "server_cores")]
    Cores,
    ClientCores,
    /// CPU use of the rest of the machine, including the kernel's own threads.
    OtherCores,
    DiskFlushesPerMessage,
    /// Bytes that one store's process writes per payload byte, including the background work after the load.
    WrittenPerByte,
    /// The same, counted only until the last ack.
    WrittenPerByteUnderLoad,
    Messages,
    PublishErrors,
    Duplicates,
    Resubscriptions,
}

/// The values of one measurement.
pub type Measurement = BTreeMap<Metric, f64>;

/// The results, by the name of the case.
pub type Results = BTreeMap<String, CaseResult>;

/// The measurements of one case. They all come from the same interleaved runs.
#[derive(Clone, Serialize, Deserialize)]
pub struct CaseResult {
    pub conditions: Conditions,
    /// One measurement per run, by subject.
    pub measurements: BTreeMap<String, Vec<Measurement>>,
}

/// The binaries, the machine and the schedule of a measurement.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// The `--version` output of each binary. Trunkline's includes the commit.
    pub versions: Vec<String>,
    pub date: String,
    pub cpu_model: String,
    pub cores: usize,
    pub runs: u32,
    pub seconds: f64,
}

/// The lowest, the median and the highest value of the runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    pub min: f64,
    pub median: f64,
    pub max: f64,
}

impl Metric {
    pub fn title(self) -> &'static str {
        match self {
            Self::AckP50 => "ack p50, ms",
            Self::AckP99 => "ack p99, ms",
            Self::ReceiveP50 => "receive p50, ms",
            Self::ReceiveP99 => "receive p99, ms",
            Self::AckRate => "acknowledged per second",
            Self::ReceiveRate => "received per second",
            Self::CpuPerMessage => "CPU per message, µs",
            Self::Cores => "server cores",
            Self::ClientCores => "client cores",
            Self::OtherCores => "other cores",
            Self::DiskFlushesPerMessage => "disk flushes per message",
            Self::WrittenPerByte => "bytes written per payload byte",
            Self::WrittenPerByteUnderLoad => "the same until the last ack",
            Self::Messages => "messages",
            Self::PublishErrors => "publish errors",
            Self::Duplicates => "duplicates",
            Self::Resubscriptions => "resubscriptions",
        }
    }
}

impl CaseResult {
    /// Summarizes the runs of `subject`. Returns `None` if none of them has `metric`.
    pub fn summary(&self, subject: Subject, metric: Metric) -> Option<Summary> {
        let runs = self.measurements.get(&subject.to_string())?;
        Summary::of(runs.iter().filter_map(|run| run.get(&metric).copied()).collect())
    }

    /// Returns the sum of `metric` over all subjects and runs.
    pub fn total(&self, metric: Metric) -> f64 {
        self.measurements.values().flatten().filter_map(|run| run.get(&metric)).sum()
    }
}

impl Summary {
    fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let median = values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]);
        Some(Self { min, median, max })
    }
}

/// Reads the results that are saved in `directory`. A missing file counts as empty.
pub fn load(directory: &Path) -> Result<Results> {
    let path = directory.join(FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Results::new()),
        text => serde_json::from_str(&text?).with_context(|| format!("cannot parse {}", path.display())),
    }
}

/// Replaces the results that are saved in `directory`.
pub fn save(directory: &Path, results: &Results) -> Result<()> {
    Ok(fs::write(directory.join(FILE), serde_json::to_string_pretty(results)? + "\n")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_and_even_runs() {
        assert_eq!(Summary::of(vec![9.0, 1.0, 2.0]), Some(Summary { min: 1.0, median: 2.0, max: 9.0 }));
        assert_eq!(Summary::of(vec![4.0, 2.0]).unwrap().median, 3.0);
        assert_eq!(Summary::of(Vec::new()), None);
    }
}
