//! The Prometheus metrics of the pop service.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use trunkline_delivery::dispatcher::SkipCounts;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Outcome {
    pub(crate) outcome: &'static str,
}

/// Returns a counter with a series for each of `outcomes`, so that Prometheus can detect their first event.
pub(crate) fn by_outcome(outcomes: &[&'static str]) -> Family<Outcome, Counter> {
    let family = Family::<Outcome, Counter>::default();
    for &outcome in outcomes {
        family.get_or_create(&Outcome { outcome }).inc_by(0);
    }
    family
}

/// The pop service's metrics. [`Metrics::register`] has the description of each.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) pops: Counter,
    pub(crate) anonymous_pops: Counter,
    pub(crate) deliveries: Counter,
    pub(crate) redeliveries: Counter,
    pub(crate) nacks: Counter,
    pub(crate) releases: Counter,
    skipped: Counter,
    filtered: Counter,
    ttl_expired: Counter,
    pub(crate) redriven: Counter,
    pub(crate) delayed_cancelled: Counter,
    pub(crate) quota_rejections: Counter,
    pub(crate) streams: Gauge,
    pub(crate) dispatched: Gauge,
    pub(crate) corrupt_records: Counter,
    pub(crate) remote_reads: Counter,
    pub(crate) paced_polls: Family<Outcome, Counter>,
    pub(crate) forwards: Family<Outcome, Counter>,
    acquires: Family<Outcome, Counter>,
    commits: Family<Outcome, Counter>,
    dead_letters: Family<Outcome, Counter>,
    commit_seconds: Histogram,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            pops: Counter::default(),
            anonymous_pops: Counter::default(),
            deliveries: Counter::default(),
            redeliveries: Counter::default(),
            nacks: Counter::default(),
            releases: Counter::default(),
            skipped: Counter::default(),
            filtered: Counter::default(),
            ttl_expired: Counter::default(),
            redriven: Counter::default(),
            delayed_cancelled: Counter::default(),
            quota_rejections: Counter::default(),
            streams: Gauge::default(),
            dispatched: Gauge::default(),
            corrupt_records: Counter::default(),
            remote_reads: Counter::default(),
            paced_polls: by_outcome(&["held", "rejected"]),
            forwards: by_outcome(&["ok", "redirected", "released", "unreachable", "failed"]),
            acquires: by_outcome(&["acquired", "conflict", "failed"]),
            commits: by_outcome(&["committed", "rejected", "failed"]),
            dead_letters: by_outcome(&["moved", "discarded", "failed"]),
            commit_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 14)),
        };
        metrics.register(registry.sub_registry_with_prefix("pop"));
        metrics
    }

    fn register(&self, to: &mut Registry) {
        to.register("pops", "Pops handled by dispatchers on this server", self.pops.clone());
        to.register(
            "anonymous_pops",
            "Pops with neither a client ID nor tokens. Each acknowledges the previous response \
             on its connection",
            self.anonymous_pops.clone(),
        );
        to.register("deliveries", "Messages delivered", self.deliveries.clone());
        to.register("redeliveries", "Messages redelivered", self.redeliveries.clone());
        to.register("nacks", "Deliveries nacked by clients", self.nacks.clone());
        to.register(
            "releases",
            "Deliveries that clients returned unprocessed, by releasing their tokens",
            self.releases.clone(),
        );
        to.register(
            "quota_rejections",
            "Calls and dead letters rejected by the quota of a principal or a topic prefix",
            self.quota_rejections.clone(),
        );
        to.register(
            "skipped",
            "Messages that a subscription passed without a delivery, because they were redriven to another one, or are \
             redriven copies of messages that it has replayed",
            self.skipped.clone(),
        );
        to.register("filtered", "Messages that did not match a subscription's filter", self.filtered.clone());
        to.register(
            "ttl_expired",
            "Messages that a subscription skipped or dead-lettered because their TTL had passed",
            self.ttl_expired.clone(),
        );
        to.register("redriven", "Dead letters returned to their subscription", self.redriven.clone());
        to.register("delayed_cancelled", "Delayed messages cancelled", self.delayed_cancelled.clone());
        to.register("streams", "Open Consume streams", self.streams.clone());
        to.register(
            "dead_letters",
            "Attempts to move a message to a dead-letter topic",
            self.dead_letters.clone(),
        );
        to.register("subscriptions", "Subscriptions dispatched by this server", self.dispatched.clone());
        to.register("corrupt_records", "Corrupt records received from stores", self.corrupt_records.clone());
        to.register(
            "remote_reads",
            "Reads served by a store in another datacenter",
            self.remote_reads.clone(),
        );
        to.register(
            "paced_polls",
            "Pops and reads that were slowed down, because the server is short of CPU time and they find few messages",
            self.paced_polls.clone(),
        );
        to.register(
            "forwards",
            "Calls forwarded to a subscription's dispatcher on another server. If that server is no longer \
             the dispatcher, the outcome is `redirected` if it names a newer one, and `released` otherwise",
            self.forwards.clone(),
        );
        to.register(
            "acquires",
            "Attempts to become a subscription's dispatcher. `conflict` means that a concurrent change \
             came first",
            self.acquires.clone(),
        );
        to.register(
            "commits",
            "Commits of acknowledgements to the subscription-position service",
            self.commits.clone(),
        );
        to.register("commit_seconds", "Latency of acknowledgement commits", self.commit_seconds.clone());
    }

    pub(crate) fn record_acquire(&self, outcome: &'static str) {
        self.acquires.get_or_create(&Outcome { outcome }).inc();
    }

    pub(crate) fn record_dead_letters(&self, outcome: &'static str, count: usize) {
        self.dead_letters.get_or_create(&Outcome { outcome }).inc_by(count as u64);
    }

    pub(crate) fn record_skipped(&self, counts: SkipCounts) {
        self.skipped.inc_by(counts.redriven);
        self.filtered.inc_by(counts.filtered);
        self.ttl_expired.inc_by(counts.ttl_expired);
    }

    /// Counts an open Consume stream until the returned guard is dropped.
    pub(crate) fn track_stream(&self) -> impl Drop + use<> {
        struct Open(Gauge);
        impl Drop for Open {
            fn drop(&mut self) {
                self.0.dec();
            }
        }
        self.streams.inc();
        Open(self.streams.clone())
    }

    pub(crate) fn record_commit(&self, outcome: &'static str, latency: Duration) {
        self.commits.get_or_create(&Outcome { outcome }).inc();
        self.commit_seconds.observe(latency.as_secs_f64());
    }
}
