//! The Prometheus metrics of the subscription-position service.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The labels of the `proposals` counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ProposalLabels {
    pub(crate) call: &'static str,
    pub(crate) outcome: &'static str,
}

/// The service's metrics. [`Metrics::new`] has the description of each.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) proposals: Family<ProposalLabels, Counter>,
    pub(crate) subscriptions: Gauge,
    pub(crate) consumer_groups: Gauge,
    pub(crate) consumer_group_bytes: Gauge,
    pub(crate) transactional_ids: Gauge,
    pub(crate) idle_deletions: Counter,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        // Create the series, so that Prometheus can detect their first event.
        for call in [
            "create",
            "acquire",
            "commit",
            "seek",
            "update",
            "delete",
            "delete_idle",
            "topic_deleted",
            "record_redrives",
            "acquire_consumer_group",
            "save_membership",
            "commit_offsets",
            "delete_offsets",
            "delete_consumer_group",
            "hour_passed",
            "init_producer",
            "add_to_transaction",
            "commit_transaction",
            "abort_transaction",
            "release_producer",
            "advance_offsets",
        ] {
            for outcome in ["applied", "existing", "conflict", "rejected", "failed"] {
                metrics.proposals.get_or_create(&ProposalLabels { call, outcome }).inc_by(0);
            }
        }
        let registry = registry.sub_registry_with_prefix("position");
        registry.register(
            "proposals",
            "Raft proposals. `conflict` means that another change to the subscription or consumer group came first",
            metrics.proposals.clone(),
        );
        registry.register(
            "subscriptions",
            "Subscriptions in this node's groups",
            metrics.subscriptions.clone(),
        );
        registry.register(
            "consumer_groups",
            "Consumer groups in this node's position groups",
            metrics.consumer_groups.clone(),
        );
        registry.register(
            "consumer_group_bytes",
            "The size of those consumer groups, as it counts toward their limits",
            metrics.consumer_group_bytes.clone(),
        );
        registry.register(
            "transactional_ids",
            "Transactional IDs in this node's position groups",
            metrics.transactional_ids.clone(),
        );
        registry.register(
            "idle_deletions",
            "Subscriptions that this node, as their group's leader, has deleted because of `delete_after_idle`",
            metrics.idle_deletions.clone(),
        );
        metrics
    }

    pub(crate) fn record_proposal(&self, call: &'static str, outcome: &'static str) {
        self.proposals.get_or_create(&ProposalLabels { call, outcome }).inc();
    }
}
