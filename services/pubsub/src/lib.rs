//! Serves the Google Cloud Pub/Sub API (`google.pubsub.v1`), so that Google's client libraries work unchanged.
//!
//! The gateway runs inside each push and pop server. It translates every call to calls of that server's public API, with
//! the same caller, so permissions and quotas apply as they do there. It has no state except two caches.
//! `docs/reference/google-pubsub.md` describes the mapping, and ADR 25 the reasons for it.
//!
//! - `topics` and `publish` run in push servers. `subscriptions`, `pull` and `acks` run in pop servers.
//! - `names` converts resource names, and `native` calls the public API.
//! - `rest` translates REST requests to the gRPC calls.

mod acks;
mod cache;
mod metrics;
mod names;
mod native;
mod publish;
mod pull;
mod rest;
mod subscriptions;
mod topics;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use trunkline_api::pubsub::{Empty, publisher, subscriber};
use trunkline_ports::{Process, Router};

pub use rest::Rest;

use acks::Acks;
use names::Names;
use native::Native;
use publish::Publisher;
use pull::Puller;
use subscriptions::Subscriptions;
use topics::Topics;

/// The project whose topics have the same names in both APIs, unless [`Options::project`] names another.
pub const DEFAULT_PROJECT: &str = "trunkline";

/// The `[pubsub]` section of the configuration file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Options {
    /// The project whose topics have the same names in both APIs: `projects/PROJECT/topics/orders` is the topic
    /// `orders`. The topics of any other project get the prefix `_PROJECT.`. All push and pop servers need the same
    /// value, and changing it changes which topics and subscriptions clients see.
    pub project: String,
}

impl Default for Options {
    fn default() -> Self {
        Self { project: DEFAULT_PROJECT.to_owned() }
    }
}

impl Options {
    /// Checks the options.
    ///
    /// # Errors
    /// Returns a message that names the invalid key.
    pub fn validate(&self) -> Result<(), String> {
        names::check_project(&self.project).map_err(|problem| format!("project: {problem}"))
    }
}

/// Registers each method with an `async fn(&self, CallContext, Request)` of a service.
macro_rules! unary_methods {
    ($($method:path => $service:ident.$handler:ident,)*) => {
        Router::new()$(.unary($method, {
            let service = $service.clone();
            move |context, request| {
                let service = service.clone();
                async move { service.$handler(context, request).await }
            }
        }))*
    };
}

/// Returns the methods that a push server provides. `public` has its own public methods, and `process` runs its tasks.
pub fn push_methods(options: &Options, public: Router, process: Process, registry: &mut Registry) -> Router {
    let topics = Arc::new(Topics::new(Names::new(&options.project), Native::new(public, process)));
    let publisher = Arc::new(Publisher::new(topics.clone()));
    let router = unary_methods! {
        publisher::CREATE_TOPIC => topics.create,
        publisher::GET_TOPIC => topics.get,
        publisher::LIST_TOPICS => topics.list,
        publisher::UPDATE_TOPIC => topics.update,
        publisher::DELETE_TOPIC => topics.delete,
        publisher::PUBLISH => publisher.publish,
    };
    metrics::count_calls(router.unary(publisher::LIST_TOPIC_SNAPSHOTS, async |_, _| Ok(Empty {})), registry)
}

/// Like [`push_methods`], for a pop server.
pub fn pop_methods(options: &Options, public: Router, process: Process, registry: &mut Registry) -> Router {
    let subscriptions =
        Arc::new(Subscriptions::new(Names::new(&options.project), Native::new(public, process)));
    let acks = Arc::new(Acks::new(subscriptions.clone(), registry));
    let puller = Arc::new(Puller::new(subscriptions.clone(), acks.clone(), registry));
    let router = unary_methods! {
        publisher::LIST_TOPIC_SUBSCRIPTIONS => subscriptions.list_of_topic,
        subscriber::CREATE_SUBSCRIPTION => subscriptions.create,
        subscriber::GET_SUBSCRIPTION => subscriptions.get,
        subscriber::LIST_SUBSCRIPTIONS => subscriptions.list,
        subscriber::UPDATE_SUBSCRIPTION => subscriptions.update,
        subscriber::DELETE_SUBSCRIPTION => subscriptions.delete,
        subscriber::SEEK => subscriptions.seek,
        subscriber::PULL => puller.pull,
        subscriber::ACKNOWLEDGE => acks.acknowledge,
        subscriber::MODIFY_ACK_DEADLINE => acks.modify_ack_deadline,
    };
    let router = router.streaming(subscriber::STREAMING_PULL, move |context, requests, responses| {
        let puller = puller.clone();
        async move { puller.streaming_pull(context, requests, responses).await }
    });
    metrics::count_calls(router.unary(subscriber::LIST_SNAPSHOTS, async |_, _| Ok(Empty {})), registry)
}
