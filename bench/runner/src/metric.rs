//! The names of measured values that several modules use. A name includes the unit. It is both the key in the results
//! file and the title of a table row.

use std::collections::BTreeMap;
use std::time::Duration;

/// The values of one measurement, by name.
pub(crate) type Values = BTreeMap<String, f64>;

pub(crate) const PUSH_P50: &str = "push p50, ms";
pub(crate) const PUSH_P99: &str = "push p99, ms";
pub(crate) const PUSH_MEAN_P50: &str = "push p50, ms: mean of the datacenters";
pub(crate) const PUSH_MIDDLE_P50: &str = "push p50, ms: second slowest datacenter";
pub(crate) const VISIBLE_REMOTE_P50: &str = "visible p50, ms: slowest pair of different datacenters";
pub(crate) const CONSUMER_ACK_P50: &str = "consumer's ack p50, ms";
pub(crate) const POP_P99: &str = "pop p99, ms";
pub(crate) const VISIBLE_P99: &str = "visible p99, ms";
pub(crate) const VISIBLE_REMAINING_P99: &str = "visible p99 in the remaining datacenters, ms";
pub(crate) const STORED_RATE: &str = "messages stored on all six replicas per second";
pub(crate) const POPPED_RATE: &str = "messages popped per second";
pub(crate) const OFFERED_RATE: &str = "pushes offered per second";
pub(crate) const DELIVERED_RATE: &str = "messages delivered per second";
pub(crate) const POPS_PER_PUSH: &str = "pops per push";
pub(crate) const FAILED: &str = "failed calls, %";
pub(crate) const REDELIVERED: &str = "redeliveries";
pub(crate) const CPU_PER_MESSAGE: &str = "CPU per message, µs";
pub(crate) const PEAK_MEMORY: &str = "peak memory, MB";
pub(crate) const FINAL_MEMORY: &str = "final memory, MB";
pub(crate) const MACHINE_BUSY: &str = "machine CPU in use, %";
pub(crate) const MACHINE_STEAL: &str = "machine CPU steal time, %";
pub(crate) const FSYNC: &str = "append and fsync on the raw disk, p50, ms";
pub(crate) const WAN_PER_PAYLOAD: &str = "WAN bytes per payload byte";
pub(crate) const RAFT_PER_MESSAGE: &str = "Raft bytes per message";
pub(crate) const POSITIONS_PER_POP: &str = "Raft bytes for positions per pop";
pub(crate) const DISK_PER_PAYLOAD: &str = "disk bytes per payload byte";
pub(crate) const WRITTEN_PER_PAYLOAD: &str = "bytes written per payload byte";
pub(crate) const INDEX_PER_MESSAGE: &str = "index bytes per message";
pub(crate) const FILTERS_PER_MESSAGE: &str = "Bloom filter bytes per message";
pub(crate) const IDLE_CORES: &str = "idle: server cores";
pub(crate) const COPIES: &str = "copies of the payload";
pub(crate) const COPIED: &str = "kB copied per message";
pub(crate) const ROWS: &str = "RocksDB rows per message";
pub(crate) const POLLS: &str = "task polls per message";
pub(crate) const FSYNCS: &str = "fsyncs per message";
pub(crate) const ALLOCATIONS: &str = "allocations per message";
// The load generator in bench/compare prints these names.
pub(crate) const ACK_P50: &str = "ack p50, ms";
pub(crate) const ACK_P99: &str = "ack p99, ms";
pub(crate) const RECEIVE_P50: &str = "receive p50, ms";
pub(crate) const RECEIVE_P99: &str = "receive p99, ms";
pub(crate) const RECEIVED_RATE: &str = "received per second";
pub(crate) const SERVER_CORES: &str = "server cores";
pub(crate) const SERVER_MEMORY: &str = "server memory, MB";

/// Returns the name of `metric` for the clients of one datacenter.
pub(crate) fn in_datacenter(metric: &str, datacenter: &str) -> String {
    format!("{metric}: {datacenter}")
}

/// Collects `pairs`, without the values that are missing or not finite.
pub(crate) fn values<'a, V: Into<Option<f64>>>(pairs: impl IntoIterator<Item = (&'a str, V)>) -> Values {
    let present = pairs.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.into()?)));
    present.filter(|(_, value)| value.is_finite()).collect()
}

/// Returns the median of `times`, which must not be empty, in milliseconds.
pub(crate) fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1e3
}
