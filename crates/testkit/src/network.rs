//! A deterministic simulated transport. Messages have latency and stay in order per direction, and links can
//! be cut.
//!
//! A single task that belongs to no process delivers all messages (`fabric`). Sending and handling run in
//! tasks of the process concerned (`outgoing`, `incoming`), so they stop when it crashes or pauses.
//!
//! Failures resemble TCP. A cut stalls a link, and nothing is lost if it heals before the timeout. After the
//! timeout, the link's calls and streams are reset on both sides. A dead process refuses connections, and its
//! streams are reset.

mod cuts;
mod degradation;
mod exchange;
mod fabric;
mod incoming;
mod outgoing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trunkline_rpc::{Authentication, Network, Router};
use trunkline_types::{ClusterMap, DatacenterName};

pub use cuts::Side;

use crate::process::SimulatedProcess;
use crate::random::Random;
use fabric::Fabric;
use outgoing::Outgoing;

/// Maximum number of frames in flight in one direction of a stream before the sender blocks.
const STREAM_FRAMES_MAX: usize = 1_024;
/// Calls and streams on a cut link are reset after this time, as keepalive does in production.
const RESET_AFTER: Duration = Duration::from_secs(2);
/// The same, for the classes of traffic whose connections have only rare pings.
const RESET_WITHOUT_PINGS_AFTER: Duration = Duration::from_millis(11_450);

/// The simulated network within and between all datacenters. Cheap to clone.
#[derive(Clone)]
pub struct SimulatedNetwork {
    fabric: Arc<Fabric>,
}

impl fmt::Debug for SimulatedNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimulatedNetwork")
    }
}

impl SimulatedNetwork {
    /// Creates a network with zero latency. Must be called on the simulation's runtime.
    pub fn new(random: &Random) -> Self {
        Self { fabric: Fabric::start(random.fork("network"), incoming::arrive) }
    }

    /// Takes node addresses and latencies from `map`. The latency of each direction is half the round-trip
    /// time.
    pub fn apply_map(&self, map: &ClusterMap) {
        for a in &map.datacenters {
            for b in &map.datacenters {
                self.set_latency(&a.name, &b.name, map.round_trip(&a.name, &b.name) / 2);
            }
        }
        for node in &map.nodes {
            self.fabric.declare(&node.address, &node.name, &node.datacenter);
        }
    }

    /// Sets the one-way latency from `from` to `to`, which may be the same datacenter.
    pub fn set_latency(&self, from: &DatacenterName, to: &DatacenterName, latency: Duration) {
        self.fabric.with(|state| state.set_latency(from, to, latency));
    }

    /// Adds a random delay of up to `jitter` to each message. Messages stay in order per direction.
    pub fn set_jitter(&self, jitter: Duration) {
        self.fabric.with(|state| state.jitter = jitter);
    }

    /// Limits the bandwidth that the streams from each datacenter to each other one share. It is unlimited by default.
    /// Call this before the first stream opens.
    pub fn limit_wan(&self, bytes_per_second: u64) {
        self.fabric.with(|state| state.wan_bytes_per_second = Some(bytes_per_second));
    }

    /// Returns the number of bytes that have been sent between datacenters so far.
    pub fn wan_bytes(&self) -> u64 {
        self.fabric.with(|state| state.wan_bytes)
    }

    /// Creates the process for one incarnation of a node. `name` is the node's name in the cluster map and is
    /// the same for all incarnations. The network resets the process's connections when it stops.
    pub fn process(&self, name: &str, datacenter: &DatacenterName) -> SimulatedProcess {
        let (number, random) = self.fabric.add_process(name, datacenter);
        let process = SimulatedProcess::new(name, random, self.fabric.origin());
        self.fabric.with(|state| state.processes.insert(number, process.clone()));
        let fabric = Arc::downgrade(&self.fabric);
        process.on_end(move || {
            if let Some(fabric) = fabric.upgrade() {
                fabric.remove_process(number);
            }
        });
        process
    }

    /// Returns the transport that `process` uses for outgoing calls.
    pub fn network(&self, process: &SimulatedProcess) -> Network {
        self.network_as(process, Authentication::Disabled)
    }

    /// Like [`Self::network`], but callees see `caller` as the result of authentication.
    pub fn network_as(&self, process: &SimulatedProcess, caller: Authentication) -> Network {
        Network::new(Outgoing::new(self.fabric.clone(), process.clone(), caller))
    }

    /// Serves `router` at `address` until `process` stops.
    pub fn listen(&self, process: &SimulatedProcess, address: &str, router: Router) {
        self.fabric.listen(process, address, router, false);
    }

    /// Like [`Self::listen`], for a node whose service has not started. As in production, calls to other methods fail
    /// with `UNAVAILABLE` instead of `UNIMPLEMENTED`.
    pub fn listen_while_starting(&self, process: &SimulatedProcess, address: &str, router: Router) {
        self.fabric.listen(process, address, router, true);
    }

    /// Blocks traffic from `from` to `to`. Messages in flight wait, and their calls and streams are reset if
    /// the cut lasts 2 s.
    pub fn cut_one_way(&self, from: &Side, to: &Side) {
        self.fabric.cut(from, to);
    }

    /// Blocks traffic between `a` and `b` in both directions.
    pub fn cut(&self, a: &Side, b: &Side) {
        self.fabric.cut(a, b);
        self.fabric.cut(b, a);
    }

    /// Adds `extra` latency to messages from `from` to `to`.
    pub fn slow_one_way(&self, from: &Side, to: &Side, extra: Duration) {
        self.fabric.with(|state| state.degradation.slow(from, to, extra));
    }

    /// Drops each message from `from` to `to` with probability 1/`one_in`. The message's call or stream is
    /// reset on both sides, because TCP loses data only together with the connection.
    pub fn lose_one_way(&self, from: &Side, to: &Side, one_in: u64) {
        self.fabric.with(|state| state.degradation.lose(from, to, one_in));
    }

    /// Removes the cuts, delays and losses that were set between exactly `a` and `b`, in both directions.
    pub fn heal(&self, a: &Side, b: &Side) {
        self.fabric.heal(|from, to| (from == a && to == b) || (from == b && to == a));
    }

    /// Removes all cuts, delays and losses.
    pub fn heal_all(&self) {
        self.fabric.heal(|_, _| true);
    }

    /// Ends the simulation by crashing all processes. This drops their handlers, which would otherwise keep
    /// the network alive through a reference cycle.
    pub fn end(&self) {
        let processes: Vec<_> = self.fabric.with(|state| state.processes.values().cloned().collect());
        processes.iter().for_each(SimulatedProcess::crash);
    }

    /// Returns the time since the simulation started.
    pub fn elapsed(&self) -> Duration {
        Instant::now().saturating_duration_since(self.fabric.origin())
    }

    /// Returns a hash over the time, endpoints and content of every message delivered so far. Runs with equal
    /// fingerprints had the same history.
    pub fn fingerprint(&self) -> u64 {
        self.fabric.with(|state| state.fingerprint)
    }

    /// Returns the number of messages delivered so far.
    pub fn deliveries(&self) -> u64 {
        self.fabric.with(|state| state.delivery_counts.values().sum())
    }

    /// Returns the number of delivered messages by method path and direction (`true` means to the callee).
    pub fn delivery_counts(&self) -> BTreeMap<(&'static str, bool), u64> {
        self.fabric.with(|state| state.delivery_counts.clone())
    }
}
