//! The pop service: delivers the messages of subscriptions and serves reads.
//!
//! One pop server at a time dispatches a subscription. It tracks deliveries in memory and commits
//! acknowledgements asynchronously. It stores nothing on disk, so after a takeover the new dispatcher starts
//! from the committed state.
//!
//! # The path of a Pop
//!
//! `grpc` decodes the request, `validate` checks it, and `topics` resolves the topic ID. `dispatch` then
//! passes it to the local `worker`, forwards it to another server, or acquires the subscription through
//! `positions`. The worker drives the state machine [`trunkline_delivery::dispatcher`], which assigns
//! messages to clients, and prefetches messages through `stores`. A Pop that finds prefetched messages
//! usually needs no further RPC. A store is always checked before an empty response is returned.
//!
//! # Modules
//!
//! - Handlers: `subscriptions` (Subscribe, GetSubscription, ListSubscriptions), `administration` (Seek,
//!   UpdateSubscription, DeleteSubscription), `consume`, `reading` and `fetching`. `starts` resolves start
//!   positions to message IDs.
//! - Routing: `table` and `handle` (local dispatchers), `routes` and `peers` (remote dispatchers),
//!   `dispatcher_call` and `reply` (the calls and their results).
//! - Worker state: `ownership`, `callers`, `memory`, `in_flight` and `worker_context`.
//! - Metadata changes: `invalidation` notifies the workers, and `change` determines the effect on them.
//! - Clients of other services: `peer_selector` (replica choice and failover), `read_link` (the read stream
//!   to a store) and `dead_letters`.

mod administration;
mod callers;
mod change;
mod consume;
mod dead_letters;
mod dispatch;
mod errand;
mod error;
mod fetching;
mod grpc;
mod handle;
mod invalidation;
mod lease;
mod memory;
mod metrics;
mod nearest;
mod options;
mod outbox;
mod peers;
mod positions;
mod read_link;
mod reading;
mod reply;
mod routes;
mod starts;
mod stores;
mod subscriptions;
mod table;
#[cfg(test)]
mod tests;
mod tools;
mod topics;
mod trace;
mod under_way;
mod validate;
mod worker;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use tokio::time::Instant;
use trunkline_ports::Host;
use trunkline_runtime::{Service, Shutdown};
use trunkline_wire::internal::GetStatusResponse;

pub use error::StartError;
pub use options::Options;

use administration::Administration;
use dead_letters::DeadLetters;
use dispatch::Dispatch;
use fetching::Fetching;
use grpc::Calls;
use memory::Memory;
use metrics::Metrics;
use nearest::Nearest;
use positions::Positions;
use reading::Reading;
use starts::Starts;
use stores::Stores;
use subscriptions::Subscriptions;
use table::Table;
use tools::Tools;
use topics::Topics;

/// Starts a pop server. The server has no persistent state to recover.
///
/// # Errors
/// Returns [`StartError`] if the options are invalid.
#[allow(clippy::unused_async, reason = "every service starts the same way")]
pub async fn start(
    host: Host,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> Result<Service, StartError> {
    options.validate()?;
    let metrics = Metrics::new(metrics);
    let nearest = Nearest::new(host.clone());
    let table = Table::new(options.dispatched_max, metrics.dispatched.clone());
    let (topic_changes, subscription_changes) = invalidation::watch(&host, &table);
    let topics = Topics::new(nearest.clone(), topic_changes, options.auto_create_topics);
    let positions = Positions::new(nearest.clone(), subscription_changes);
    let stores = Stores::new(nearest.clone(), metrics.clone());
    let dead_letters = DeadLetters::new(nearest.clone(), topics.clone());
    let dispatch = Dispatch::new(Tools {
        host: host.clone(),
        positions: positions.clone(),
        stores: stores.clone(),
        topics: topics.clone(),
        dead_letters,
        table: table.clone(),
        memory: Memory::new(options.held_bytes_max.bytes()),
        metrics: metrics.clone(),
        shutdown: shutdown.clone(),
        epoch: Instant::now(),
        idle_after: options.idle_after,
    });
    let starts = Starts::new(stores.clone());
    let administration = Administration {
        topics: topics.clone(),
        positions: positions.clone(),
        starts: starts.clone(),
        dispatch: dispatch.clone(),
    };
    let subscriptions = Subscriptions {
        topics: topics.clone(),
        positions,
        stores: stores.clone(),
        starts: starts.clone(),
        dispatch: dispatch.clone(),
    };
    let fetching = Fetching { topics: topics.clone(), nearest };
    let calls = Arc::new(Calls {
        host,
        shutdown: shutdown.clone(),
        topics: topics.clone(),
        dispatch: dispatch.clone(),
        subscriptions,
        administration,
        reading: Reading { topics, stores, starts },
        fetching,
        metrics,
    });
    let ready = shutdown.clone();
    Ok(Service {
        internal: grpc::internal(&calls),
        public: grpc::public(&calls),
        status: Arc::new(move || status(&table)),
        ready: Arc::new(move || !ready.is_draining()),
        drained: Box::pin(async move {
            shutdown.draining().await;
            dispatch.release_all().await;
        }),
    })
}

fn status(table: &Table) -> GetStatusResponse {
    #[allow(clippy::cast_precision_loss, reason = "the value is informational")]
    let dispatched = *table.count().borrow() as f64;
    let figures = [("dispatched".to_owned(), dispatched)].into();
    GetStatusResponse { figures, ..GetStatusResponse::default() }
}
