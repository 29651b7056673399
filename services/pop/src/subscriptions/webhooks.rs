//! The parts of webhooks that all subscriptions of a server share: the allowed destinations, the limits and the metrics.
//!
//! A subscription's dispatcher runs the sender of its webhook (`worker::webhook`), which posts to an [`endpoint`].
//! `orphan_scan` makes sure that every such subscription has a dispatcher.

pub(crate) mod endpoint;
pub(crate) mod planner;
pub(crate) mod request;

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tokio::sync::Notify;
use trunkline_api::v1::{self, StallReason};
use trunkline_api::webhook::WebhookUrl;
use trunkline_cluster::peers::PeerSelector;
use trunkline_ports::webhooks::WebhookPorts;
use trunkline_rpc::{Budget, Caller};
use trunkline_types::access::Permission;
use trunkline_types::{ByteSizeExt as _, TopicName};
use trunkline_wire::internal::StoredSubscription;

use crate::calls::access::AccessControl;
use crate::calls::validate;
use crate::error::{PopError, StartError};
use crate::metrics::{Outcome, by_outcome};
use crate::options::Options;
use crate::options::destinations::Destinations;
use endpoint::Failure;

/// Maximum number of connections that a server keeps for reuse.
const IDLE_CONNECTIONS_MAX: usize = 1_024;
/// Maximum number of concurrent DNS lookups. Each can take a thread.
const LOOKUPS_MAX: usize = 128;

/// The state of a subscription that its webhook's requests depend on. A change needs a new dispatcher.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct WebhookSettings {
    pub(crate) webhook: v1::Webhook,
    /// See [`StoredSubscription::webhook_owner`].
    pub(crate) owner: String,
    has_dead_letter_policy: bool,
}

impl WebhookSettings {
    /// Returns `None` if the subscription has no webhook.
    pub(crate) fn of(stored: &StoredSubscription) -> Option<Self> {
        let options = stored.options.as_deref()?;
        Some(Self {
            webhook: options.webhook.clone()?,
            owner: stored.webhook_owner.clone(),
            has_dead_letter_policy: options.dead_letter.is_some(),
        })
    }
}

/// The webhooks of one pop server.
pub(crate) struct Webhooks {
    pub(crate) access: Arc<AccessControl>,
    pub(crate) metrics: WebhookMetrics,
    /// Notified when a webhook may lack a dispatcher.
    pub(crate) scan_wanted: Notify,
    peers: PeerSelector,
    /// `None` if webhooks are off.
    ports: Option<WebhookPorts>,
    destinations: Destinations,
    /// The bytes of the requests in flight. The owners of all three budgets are principals.
    memory: Budget,
    idle_connections: Budget,
    lookups: Budget,
}

impl Webhooks {
    pub(crate) fn new(
        peers: &PeerSelector,
        access: &Arc<AccessControl>,
        options: &Options,
        ports: Option<WebhookPorts>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, StartError> {
        let destinations = options.destinations()?;
        Ok(Arc::new(Self {
            access: access.clone(),
            metrics: WebhookMetrics::new(registry.sub_registry_with_prefix("pop_webhook")),
            scan_wanted: Notify::new(),
            peers: peers.clone(),
            ports: ports.filter(|_| !destinations.is_empty()),
            destinations,
            memory: Budget::new(options.webhook_bytes_max.as_usize()),
            idle_connections: Budget::new(IDLE_CONNECTIONS_MAX),
            lookups: Budget::new(LOOKUPS_MAX),
        }))
    }

    pub(crate) fn is_on(&self) -> bool {
        self.ports.is_some()
    }

    /// Checks that the server may send the messages of `topic` to `webhook` on behalf of `caller`. The addresses of a DNS
    /// name are checked later, for each connection.
    pub(crate) fn check(
        &self,
        caller: &Caller,
        topic: &TopicName,
        webhook: &v1::Webhook,
    ) -> Result<(), PopError> {
        self.access.check_as_owner(caller, Permission::Consume, topic)?;
        self.check_destination(webhook).map(drop)
    }

    /// Like [`Self::check`], for the webhook of a subscription and its owner. Succeeds if there is no webhook.
    pub(crate) fn check_stored(&self, stored: &StoredSubscription) -> Result<(), PopError> {
        let Some(webhook) = webhook_of(stored) else { return Ok(()) };
        self.access.owners.check(&stored.webhook_owner, &validate::topic(&stored.topic)?, None)?;
        self.check_destination(webhook).map(drop)
    }

    /// Starts the webhook of a subscription that has been created, updated or moved, without waiting for the next scan.
    pub(crate) fn on_changed(&self, stored: &StoredSubscription) {
        if webhook_of(stored).is_some() {
            self.scan_wanted.notify_one();
        }
    }

    /// Returns the stall of a subscription, given the one that its dispatcher or the lack of one has `reported`. A blocked
    /// webhook has no dispatcher that could report it.
    pub(crate) fn correct_stall(
        &self,
        stored: &StoredSubscription,
        reported: Option<v1::Stall>,
    ) -> Option<v1::Stall> {
        let lacks_dispatcher = |stall: &v1::Stall| {
            matches!(stall.reason(), StallReason::NoConsumer | StallReason::DispatcherUnreachable)
        };
        let (reason, cause, advice) = match self.check_stored(stored) {
            Err(denied @ PopError::Access(_)) => (
                StallReason::WebhookBlocked,
                format!("Messages cannot be sent to the webhook: {denied}."),
                "Check its URL. Then grant a missing permission, or run `trunkline subscriptions update --take-ownership`.",
            ),
            Err(error) => (
                StallReason::WebhookBlocked,
                format!("Messages cannot be sent: {error}."),
                "Change that setting on all pop servers, or change the webhook with `trunkline subscriptions update`.",
            ),
            Ok(()) if webhook_of(stored).is_some() && reported.as_ref().is_some_and(lacks_dispatcher) => (
                StallReason::DispatcherUnreachable,
                "No pop server is sending messages to the webhook.".to_owned(),
                "One normally takes over within seconds. If none does, run `trunkline status`, and check that all pop \
                 servers have the same webhook settings.",
            ),
            Ok(()) => return reported,
        };
        Some(v1::Stall { reason: reason.into(), cause, advice: advice.to_owned() })
    }

    fn check_destination(&self, webhook: &v1::Webhook) -> Result<(WebhookPorts, WebhookUrl), PopError> {
        let (ports, url) = (self.ports.clone().ok_or(PopError::WebhooksOff)?, webhook.parse_url()?);
        match self.destinations.excluded_by(&url) {
            Some(setting) => Err(PopError::DestinationNotAllowed(webhook.destination(), setting)),
            None => Ok((ports, url)),
        }
    }
}

fn webhook_of(stored: &StoredSubscription) -> Option<&v1::Webhook> {
    stored.options.as_deref()?.webhook.as_ref()
}

/// The metrics of all webhooks of a server.
pub(crate) struct WebhookMetrics {
    requests: Family<Outcome, Counter>,
    request_seconds: Histogram,
    pub(crate) expired_messages: Counter,
}

impl WebhookMetrics {
    fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: by_outcome(&["delivered", "rejected", "failed"]),
            request_seconds: Histogram::new(exponential_buckets(0.001, 4.0, 10)),
            expired_messages: Counter::default(),
        };
        registry.register(
            "requests",
            "Requests to webhooks. `rejected` means a status other than 2xx, and `failed` means no response",
            metrics.requests.clone(),
        );
        registry.register(
            "request_seconds",
            "Latency of requests to webhooks",
            metrics.request_seconds.clone(),
        );
        registry.register(
            "expired_messages",
            "Messages that retention removed before a webhook had accepted them",
            metrics.expired_messages.clone(),
        );
        metrics
    }

    fn record_request(&self, result: &Result<(), Failure>, latency: Duration) {
        let outcome = match result {
            Ok(()) => "delivered",
            Err(Failure::Status(..)) => "rejected",
            Err(_) => "failed",
        };
        self.requests.get_or_create(&Outcome { outcome }).inc();
        self.request_seconds.observe(latency.as_secs_f64());
    }
}
