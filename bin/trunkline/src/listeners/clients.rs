//! The client listener of a process, which serves the public methods of its push and pop nodes on one
//! address.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_cluster::OsProcess;
use trunkline_ports::{NodeContext, TopicNames};
use trunkline_rpc::Router;
use trunkline_transport::{
    Audience, BoundSocket, ClientLimits, Listener, ListenerKind, Policies, Routes, in_process,
};
use trunkline_types::{MutexExt as _, Role};

use crate::environment::Environment;
use crate::listeners::kafka::{KafkaListener, KafkaNodes, ReadyCheck};
use crate::listeners::traced::trace_public;
use crate::options::Clients;
use crate::startup_error::StartupError;

/// The listener for clients. It stays open while a node is starting or stopped; that node's methods then
/// return `UNAVAILABLE`.
#[derive(Debug)]
pub(crate) struct ClientListener {
    client_routes: Arc<ClientRoutes>,
    limits: ClientLimits,
    listener: Listener,
    kafka: Option<KafkaListener>,
    os_process: OsProcess,
}

/// The routing table of a client listener. Nodes register their public methods in it when they start.
#[derive(Debug)]
pub(crate) struct ClientRoutes {
    routes: Routes,
    policies: Policies,
    roles: Vec<Role>,
    routers: Mutex<BTreeMap<Role, Router>>,
    ready: Mutex<BTreeMap<Role, ReadyCheck>>,
    kafka: Option<Arc<KafkaNodes>>,
}

impl ClientListener {
    /// Listens at `address` for the public methods of `roles`, and at `kafka_address` for Kafka's clients.
    pub(crate) async fn open(
        address: &str,
        kafka_address: Option<&str>,
        roles: Vec<Role>,
        datacenter: &str,
        env: &Environment,
    ) -> Result<Self, StartupError> {
        let bound = BoundSocket::bind(address).await?;
        let policies = Policies::default();
        let os_process = OsProcess::new(|_| ()).with_shards(env.runtimes.shards(roles[0], datacenter));
        let mut protection = env.protection(roles[0], Audience::Principals(policies.clone()));
        // A call that reaches a node gets the name of that node instead.
        protection.traces = env.tracer.traces(&format!("{datacenter}-clients"));
        let kafka = match kafka_address {
            Some(address) => {
                let process = os_process.process();
                Some(KafkaListener::open(address, datacenter, env, protection.clone(), &process).await?)
            }
            None => None,
        };
        let labels = [("datacenter".into(), datacenter.to_owned().into())];
        let mut registry = Registry::with_prefix_and_labels("trunkline", labels.into_iter());
        let routes = crate::listeners::gateways::starting_routes(&mut registry);
        let routes = crate::environment::webhooks::publish_keys(routes, env.webhooks.as_ref());
        let client_routes = Arc::new(ClientRoutes {
            routes: routes.clone(),
            policies,
            roles,
            routers: Mutex::default(),
            ready: Mutex::default(),
            kafka: kafka.as_ref().map(KafkaListener::nodes),
        });
        let health_source = client_routes.clone();
        let healthy = Arc::new(move || health_source.is_ready());
        let limits = ClientLimits::new(env.options.clients.listener_options());
        limits.register(&mut registry);
        env.metrics.put(format!("clients of {datacenter}"), registry);
        let listener = Listener::serve_protected(
            bound,
            ListenerKind::Clients(limits.clone()),
            protection,
            routes,
            healthy,
            &os_process.process(),
        );
        Ok(Self { client_routes, limits, listener, kafka, os_process })
    }

    /// Replaces the limits. Kafka's clients have their own budgets, of the same size.
    pub(crate) fn set_limits(&self, clients: &Clients) {
        for limits in self.kafka.iter().map(KafkaListener::limits).chain([&self.limits]) {
            limits.configure(clients.listener_options());
        }
    }

    /// Stops reading the requests of Kafka's clients, and waits until `deadline` for those in flight.
    pub(crate) async fn close_kafka(&mut self, deadline: Instant) {
        if let Some(kafka) = self.kafka.take() {
            kafka.close(deadline).await;
        }
    }

    pub(crate) fn client_routes(&self) -> Arc<ClientRoutes> {
        self.client_routes.clone()
    }

    /// Stops accepting calls, and waits until `deadline` for calls in flight.
    pub(crate) async fn close(self, deadline: Instant) {
        self.listener.drain(deadline).await;
        self.os_process.kill().await;
    }
}

impl ClientRoutes {
    /// Registers the public methods of a node that has started or restarted. The handlers run in the node's
    /// process and are cancelled with it.
    ///
    /// # Errors
    /// Fails if the Kafka gateway cannot start.
    pub(crate) fn register(
        &self,
        node: &NodeContext,
        public: Router,
        topic_names: Option<Arc<dyn TopicNames>>,
        ready: ReadyCheck,
    ) -> Result<(), StartupError> {
        assert_eq!(public.undeclared(), None, "a public method needs a declaration");
        let (role, process) = (node.identity.role, &node.process);
        self.policies.add_node(role, node.map.clone());
        if let Some(kafka) = &self.kafka {
            kafka.register(node, public.clone(), topic_names, ready.clone())?;
        }
        let public = trace_public(public, &node.traces, &node.identity.name);
        self.ready.locked().insert(role, ready);
        let mut routers = self.routers.locked();
        routers.insert(role, public.map(|_, handler| in_process(handler, process.clone())));
        let merged = routers.values().cloned().fold(Router::new(), Router::merge);
        if self.roles.iter().all(|role| routers.contains_key(role)) {
            self.routes.replace(merged);
        } else {
            self.routes.replace_partial(merged);
        }
        Ok(())
    }

    fn is_ready(&self) -> bool {
        let ready = self.ready.locked().clone();
        self.roles.iter().all(|role| ready.get(role).is_some_and(|ready| (ready.0)()))
    }
}
