//! The `[telemetry]` section of the configuration file.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::EnvFilter;

/// A log filter that shows only warnings and errors.
///
/// It also hides openraft's messages about conditions that are normal for Trunkline:
///
/// - a peer that does not respond;
/// - messages that arrive after a clean stop (`raft_inner`, `heartbeat`);
/// - a membership change that a new leader has superseded (`raft::api`).
///
/// The openraft errors that remain are storage or internal failures that stop a Raft group.
pub const WARNINGS_FILTER: &str = "warn,openraft=error,openraft::raft::raft_inner=off,openraft::raft::api=off,\
                            openraft::core::heartbeat=off";

/// The default log filter. It hides the `info` messages of dependencies, which are not useful to operators.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::raft::raft_inner=off,openraft::raft::api=off,\
                      openraft::core::heartbeat=off,h2=warn,hyper=warn,tower=warn,tonic=warn,opentelemetry=warn";

/// The highest limit on the spans of one principal. The queue of the exporter grows with that limit.
const SPANS_PER_SECOND_MAX: u64 = 20_000;

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable lines, colored if standard error is a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Logging and tracing options.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// The format of log lines. Default: `text`.
    pub log_format: LogFormat,
    /// Filter directives in the syntax of `tracing_subscriber::EnvFilter`, such as
    /// `info,trunkline_push=debug`. The environment variable `RUST_LOG` overrides this option.
    pub log_filter: String,
    /// The file to which audit records are appended, as one JSON object per line. It is created again after log
    /// rotation has renamed it. If this is not set, audit records go to the log, regardless of the log filter.
    pub audit_file: Option<PathBuf>,
    /// Whether the audit log records the first use of each token, ticket and client certificate from each address, and
    /// repeats that record every hour. Default: false.
    pub audit_sign_ins: bool,
    /// Whether the audit log counts the messages and bytes that each principal pushes to and reads from each topic. The
    /// reads of administrators are always recorded. Default: false.
    pub audit_data_access: bool,
    /// How often the counts of pushes and reads are written to the audit log. From 1 s to 1 h. Default: 1 min.
    #[serde(with = "humantime_serde")]
    pub audit_interval: Duration,
    /// The OTLP/gRPC collector that receives traces, as `http://HOST:4317`. The default is the variable
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Tracing is off without either.
    pub otlp_endpoint: Option<String>,
    /// The fraction of traces started on this node that are sampled, from 0 to 1. Traces started elsewhere
    /// keep their sampling decision. Default: 1.
    pub trace_sample_ratio: f64,
    /// The number of spans per second that a process records for the calls and messages of one principal, in bursts of
    /// up to five seconds. All clients without a principal share one limit. Further work is not traced. Default: 1000.
    pub trace_spans_per_second: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            log_format: LogFormat::default(),
            log_filter: DEFAULT_FILTER.into(),
            audit_file: None,
            audit_sign_ins: false,
            audit_data_access: false,
            audit_interval: Duration::from_secs(60),
            otlp_endpoint: None,
            trace_sample_ratio: 1.0,
            trace_spans_per_second: 1_000,
        }
    }
}

impl Options {
    /// Checks the options.
    ///
    /// # Errors
    /// Returns a message that names the invalid configuration key.
    pub fn validate(&self) -> Result<(), String> {
        filter(&self.log_filter)?;
        if !(Duration::from_secs(1)..=Duration::from_secs(3_600)).contains(&self.audit_interval) {
            return Err("telemetry.audit-interval must be between 1s and 1h".into());
        }
        if !(0.0..=1.0).contains(&self.trace_sample_ratio) {
            return Err("telemetry.trace-sample-ratio must be between 0 and 1".into());
        }
        if !(1..=SPANS_PER_SECOND_MAX).contains(&self.trace_spans_per_second) {
            return Err(format!(
                "telemetry.trace-spans-per-second must be between 1 and {SPANS_PER_SECOND_MAX}"
            ));
        }
        match &self.otlp_endpoint {
            Some(endpoint) if !endpoint.starts_with("http://") => {
                Err(format!("telemetry.otlp-endpoint must begin with http://, and is {endpoint:?}"))
            }
            _ => Ok(()),
        }
    }
}

/// Parses `tracing` filter directives. The error names the configuration key.
pub(crate) fn filter(directives: &str) -> Result<EnvFilter, String> {
    EnvFilter::try_new(directives)
        .map_err(|error| format!("telemetry.log-filter {directives:?} is invalid: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid() {
        assert_eq!(Options::default().validate(), Ok(()));
    }

    #[test]
    fn errors_name_the_config_key() {
        let cases = [
            (Options { log_filter: "info,=".into(), ..Options::default() }, "telemetry.log-filter"),
            (Options { audit_interval: Duration::ZERO, ..Options::default() }, "telemetry.audit-interval"),
            (Options { trace_sample_ratio: 1.5, ..Options::default() }, "telemetry.trace-sample-ratio"),
            (Options { trace_sample_ratio: f64::NAN, ..Options::default() }, "telemetry.trace-sample-ratio"),
            (Options { trace_spans_per_second: 0, ..Options::default() }, "telemetry.trace-spans-per-second"),
            (
                Options { otlp_endpoint: Some("host:4317".into()), ..Options::default() },
                "telemetry.otlp-endpoint",
            ),
        ];
        for (options, key) in cases {
            assert!(options.validate().unwrap_err().starts_with(key), "{key}");
        }
    }
}
