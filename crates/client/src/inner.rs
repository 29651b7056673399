//! The state that all clones of a client share: the endpoints, their ranking, the retry budget and the topics' numbers
//! of partitions.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_rpc::{Backoff, Network, Peer, Process, TrafficClass};
use trunkline_types::MutexExt as _;

use crate::endpoints::{Endpoint, Endpoints};
use crate::options::Options;
use crate::producer::PartitionCounts;
use crate::ranking::EndpointRanking;
use crate::retry::RetryBudget;

/// The first step of the exponential retry backoff. The delay is jittered between half of the step and the
/// full step.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The shared state of a client. An endpoint is identified by its index in configuration order.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) network: Network,
    pub(crate) process: Process,
    pub(crate) options: Options,
    endpoints: Vec<Endpoint>,
    state: Mutex<State>,
    /// The datacenter that was last found to be cut off.
    pub(crate) cut_off: watch::Sender<String>,
    pub(crate) partition_counts: PartitionCounts,
}

#[derive(Debug)]
struct State {
    ranking: EndpointRanking,
    budget: RetryBudget,
    /// The endpoint that served the last call that could have gone to any of them.
    serving: Option<usize>,
    failovers: u64,
    /// For each endpoint, whether a ping or a call has ever succeeded there.
    has_responded: Vec<bool>,
    /// For each endpoint, whether its last failed ping was refused; see [`Inner::record_failed_ping`].
    refuses: Vec<bool>,
}

impl Inner {
    pub(crate) fn new(network: Network, process: Process, endpoints: &Endpoints, options: Options) -> Self {
        let endpoints: Vec<Endpoint> = endpoints.iter().cloned().collect();
        let state = State {
            ranking: EndpointRanking::new(endpoints.len()),
            budget: RetryBudget::new(Instant::now()),
            serving: None,
            failovers: 0,
            has_responded: vec![false; endpoints.len()],
            refuses: vec![false; endpoints.len()],
        };
        Self {
            network,
            process,
            options,
            endpoints,
            state: Mutex::new(state),
            cut_off: watch::Sender::default(),
            partition_counts: PartitionCounts::default(),
        }
    }

    pub(crate) fn peer(&self, endpoint: usize, class: TrafficClass) -> Peer {
        Peer::new(self.endpoints[endpoint].address.as_str(), class)
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn datacenter(&self, endpoint: usize) -> &str {
        &self.endpoints[endpoint].datacenter
    }

    /// Records the round-trip time of a successful ping.
    pub(crate) fn record_ping(&self, endpoint: usize, round_trip: Duration) {
        let round_trip = if self.options.prefer_configured_order { Duration::ZERO } else { round_trip };
        let mut state = self.state.locked();
        state.ranking.record_ping(endpoint, round_trip);
        state.has_responded[endpoint] = true;
    }

    /// Records a failed ping. `is_refused` is true if no socket could be opened, or if the endpoint's datacenter is
    /// not part of the cluster.
    pub(crate) fn record_failed_ping(&self, endpoint: usize, is_refused: bool) {
        self.record_failure(endpoint);
        self.state.locked().refuses[endpoint] = is_refused;
    }

    /// Returns whether retries should stop because of [`Options::fail_without_server`].
    pub(crate) fn has_no_server(&self) -> bool {
        let state = self.state.locked();
        self.options.fail_without_server
            && !state.refuses.contains(&false)
            && !state.has_responded.contains(&true)
    }

    pub(crate) fn has_responded(&self, endpoint: usize) -> bool {
        self.state.locked().has_responded[endpoint]
    }

    /// Records a failure, which moves the endpoint to the end of the ranking for a while.
    pub(crate) fn record_failure(&self, endpoint: usize) {
        self.state.locked().ranking.record_failure(endpoint, Instant::now());
    }

    /// Records that the datacenter of `endpoint` is cut off, so that calls prefer the other endpoints for a while.
    pub(crate) fn record_cut_off(&self, endpoint: usize) {
        let is_new = self.state.locked().ranking.record_cut_off(endpoint, Instant::now());
        if is_new {
            let datacenter = self.datacenter(endpoint);
            tracing::warn!(
                datacenter,
                "a datacenter is cut off from the others, and receives no new messages"
            );
            self.cut_off.send_replace(datacenter.to_owned());
        }
    }

    /// Records a successful call. A call that `could_fail_over` counts as a failover if the previous such call was
    /// served by another endpoint.
    pub(crate) fn record_success(&self, endpoint: usize, could_fail_over: bool) {
        let mut state = self.state.locked();
        state.ranking.record_success(endpoint);
        state.has_responded[endpoint] = true;
        if could_fail_over && state.serving.replace(endpoint).is_some_and(|last| last != endpoint) {
            state.failovers += 1;
        }
    }

    /// Returns the endpoint that served the last call that could have gone to any of them.
    pub(crate) fn serving(&self) -> Option<usize> {
        self.state.locked().serving
    }

    pub(crate) fn failovers(&self) -> u64 {
        self.state.locked().failovers
    }

    /// Returns the endpoints, best first.
    pub(crate) fn ranked_endpoints(&self) -> Vec<usize> {
        self.state.locked().ranking.order(Instant::now())
    }

    /// Takes one retry from the retry budget. Returns false if the budget is used up.
    pub(crate) fn withdraw(&self) -> bool {
        self.state.locked().budget.withdraw(Instant::now())
    }

    /// Credits the retry budget for a new call.
    pub(crate) fn deposit(&self) {
        self.state.locked().budget.deposit();
    }

    /// Returns the jittered backoff after `failures` failed attempts, or zero if there were none.
    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        failures.checked_sub(1).map_or(Duration::ZERO, |earlier| BACKOFF.delay(earlier, &self.process))
    }
}
