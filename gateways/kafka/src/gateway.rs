//! The state that the connections of one process share.

pub(crate) mod dispatch;
mod locator;

use std::fmt;
use std::sync::{Arc, OnceLock};

use prometheus_client::registry::Registry;
use tokio::sync::oneshot;
use trunkline_ports::{NodeContext, TopicNames};
use trunkline_rpc::{Budget, Router};
use trunkline_transport::Socket;
use trunkline_transport::admission::Connection;
use trunkline_types::limits::GATEWAY_STATE_LIFETIME;

use crate::call::Backend;
use crate::call::forwarding::AdminEndpoint;
use crate::call::listings::Listings;
use crate::call::read_ahead::ReadAhead;
use crate::connection::{self, Service};
use crate::gateway::dispatch::ConnectionHandlers;
use crate::gateway::locator::Locator;
use crate::metrics::Metrics;
use crate::options::{Brokers, Options};
use crate::produce::SlowProducers;
use crate::topics::Topics;

/// The memory of one gateway for fetch sessions. Principals share it.
const FETCH_SESSION_BYTES_MAX: usize = 256 << 20;
/// The memory of one gateway for share sessions. Principals share it.
const SHARE_SESSION_BYTES_MAX: usize = 256 << 20;

/// The Kafka gateway of one process. Clones share it, and it stops with the last of them.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

struct Shared {
    backend: Arc<Backend>,
    brokers: Brokers,
    locator: Locator,
    topics: Arc<Topics>,
    slow_producers: Arc<SlowProducers>,
    metrics: Arc<Metrics>,
}

impl Gateway {
    /// Starts a gateway, and adds its metrics to `registry`.
    ///
    /// `ctx` is the pop node's context. `public` has the typed public methods of the push node and of the pop node, and
    /// `is_ready` reports whether both accept clients. `auto_create` allows `Metadata` requests to create topics.
    /// Without `topic_names`, the push node's cache, each topic ID in a request takes a call.
    ///
    /// # Errors
    /// Returns a message that names the key, if `options` are invalid or lack this datacenter.
    pub fn start(
        ctx: NodeContext,
        public: Router,
        topic_names: Option<Arc<dyn TopicNames>>,
        is_ready: Arc<dyn Fn() -> bool + Send + Sync>,
        options: &Options,
        auto_create: bool,
        registry: &mut Registry,
    ) -> Result<Self, String> {
        options.validate().map_err(|problem| format!("kafka.{problem}"))?;
        let brokers: Brokers = options.brokers.parse()?;
        if brokers.position(&ctx.identity.datacenter).is_none() {
            return Err(format!("kafka.brokers: must name this datacenter, {}", ctx.identity.datacenter));
        }
        let pauses = ctx.process.detect_pauses(GATEWAY_STATE_LIFETIME);
        let backend = Arc::new(Backend {
            router: public,
            topic_names,
            process: ctx.process.clone(),
            pauses,
            read_ahead: ReadAhead::default(),
            listings: Listings::default(),
            fetch_memory: Budget::new(FETCH_SESSION_BYTES_MAX),
            share_memory: Budget::new(SHARE_SESSION_BYTES_MAX),
            admin: OnceLock::new(),
        });
        let slow_producers = Arc::new(SlowProducers::default());
        let locator = Locator::start(ctx, brokers.clone(), is_ready, slow_producers.clone());
        let views =
            (0..).zip(brokers.datacenters()).map(|(home, name)| (name.to_string(), locator.view(home)));
        let metrics = Arc::new(Metrics::new(registry, views.collect()));
        let mut topics = Topics::new(options.default_partitions, auto_create);
        topics.lead_when_cut_off = options.lead_when_cut_off;
        Ok(Self(Arc::new(Shared {
            backend,
            brokers,
            locator,
            topics: Arc::new(topics),
            slow_producers,
            metrics,
        })))
    }

    /// Lets the gateway serve the requests for ACLs through `endpoint`. Only the first call has an effect.
    pub fn enable_acls(&self, endpoint: AdminEndpoint) {
        self.0.backend.admin.get_or_init(|| endpoint);
    }

    /// Serves a connection of [`Listener::serve_protocol`](trunkline_transport::Listener::serve_protocol) until it
    /// closes. `home` is the position of the client's datacenter in [`Brokers`].
    ///
    /// # Panics
    /// If there is no such datacenter.
    pub fn serve(
        self,
        home: u16,
        connection: Arc<Connection>,
        socket: Box<dyn Socket>,
        closing: oneshot::Receiver<()>,
    ) -> impl Future<Output = ()> + Send {
        let shared = self.0;
        let name = shared.brokers.datacenters().nth(home.into()).expect("a home is a broker").to_string();
        let service = Service {
            backend: shared.backend.clone(),
            view: shared.locator.view(home),
            handlers: Box::new(ConnectionHandlers::new(shared.topics.clone(), shared.slow_producers.clone())),
            metrics: shared.metrics.clone(),
        };
        async move {
            let _open = shared.metrics.count_connection(name);
            connection::serve(service, connection, socket, closing).await;
        }
    }
}

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gateway")
    }
}
