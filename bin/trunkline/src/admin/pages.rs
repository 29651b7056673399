//! HTTP pages of the admin listener: `/metrics` for Prometheus, and `/health` for non-gRPC checks.

use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use trunkline_transport::{Page, Pages, Wan};

use super::state::AdminState;

const METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

pub(super) fn pages(state: &AdminState) -> Pages {
    let (metrics, wan, healthy) = (state.metrics.clone(), state.wan.clone(), state.healthy.clone());
    Pages::new(move |path| match path {
        "/metrics" => Some(page(200, METRICS, metrics.text(process_metrics(wan.as_deref())))),
        "/health" if healthy() => Some(page(200, TEXT, "serving\n")),
        "/health" => Some(page(503, TEXT, "not serving\n")),
        _ => None,
    })
}

fn page(status: u16, content_type: &'static str, body: impl Into<Bytes>) -> Page {
    Page { status, content_type, body: body.into() }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LinkLabels {
    from: String,
    to: String,
}

/// Returns the process-wide metrics: CPU time, memory, the version and simulated WAN traffic.
pub(super) fn process_metrics(wan: Option<&Wan>) -> Registry {
    let mut registry = Registry::default();
    let usage = usage().unwrap_or_default();
    let cpu = ConstCounter::new(usage.cpu_seconds);
    registry.register("process_cpu_seconds", "User and system CPU time of this process", cpu);
    let memory = ConstGauge::new(usage.resident_bytes);
    registry.register("process_resident_memory_bytes", "Resident memory of this process", memory);
    let build = Family::<_, Gauge>::default();
    build
        .get_or_create(&[("version", env!("CARGO_PKG_VERSION")), ("commit", env!("TRUNKLINE_BUILT_COMMIT"))])
        .set(1);
    registry.register(
        "trunkline_build_info",
        "Always 1. The labels identify the binary of this process",
        build,
    );
    if let Some(wan) = wan {
        let bytes: Family<LinkLabels, Counter<u64, AtomicU64>> = Family::default();
        for link in wan.bytes() {
            bytes.get_or_create(&LinkLabels { from: link.from.0, to: link.to.0 }).inc_by(link.bytes);
        }
        registry.register(
            "trunkline_wan_bytes",
            "Only in `trunkline dev`: bytes sent over a simulated WAN link",
            bytes,
        );
    }
    registry
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Usage {
    cpu_seconds: f64,
    resident_bytes: u64,
}

/// Reads the usage from /proc. Returns `None` if /proc is unavailable.
fn usage() -> Option<Usage> {
    parse(&std::fs::read_to_string("/proc/self/stat").ok()?)
}

/// Parses fields 14 and 15 (CPU time in 10 ms ticks) and 24 (resident 4 KiB pages) of the stat file in
/// proc(5). The process name in field 2 can contain any character, so fields are counted from its closing
/// parenthesis.
#[allow(clippy::cast_precision_loss, reason = "hundredths of seconds of a process fit a double")]
fn parse(stat: &str) -> Option<Usage> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    Some(Usage { cpu_seconds: (field(14)? + field(15)?) as f64 / 100.0, resident_bytes: field(24)? * 4_096 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_handles_parentheses_in_name() {
        let stat = "42 (a) b) S 1 42 42 0 -1 0 9 0 0 0 150 50 0 0 20 0 4 0 100 99999 25 0 0 0";
        assert_eq!(parse(stat), Some(Usage { cpu_seconds: 2.0, resident_bytes: 102_400 }));
        assert_eq!(parse("nonsense"), None);
        assert!(usage().is_some_and(|usage| usage.resident_bytes > 0));
    }
}
