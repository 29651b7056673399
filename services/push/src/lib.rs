//! The push service accepts messages and topic calls from clients, and sends each record to its coordinator.
//!
//! It is stateless and has no disk. It never crosses the WAN to store a message. It contacts voters in other
//! datacenters only about topics, such as one that is neither cached nor known locally.
//!
//! The modules on the path of a push:
//! - [`grpc`] routes the public methods.
//! - [`validate`] checks requests.
//! - [`admission`] limits the messages in flight and rejects calls while the server drains.
//! - [`topics`] resolves and caches topic names.
//! - [`coordinator`] selects the store that takes a bucket's records.
//! - [`push`] and [`stream`] handle Push and PushStream.
//! - [`upload`] sends a large payload in chunks before its record, and [`lanes`] keeps large and small
//!   messages in order.
//! - [`link`] maintains the Append stream to one store.
//! - [`progress`] tracks the ack level that a message has reached, without I/O.
//! - [`replicas`] and [`receipt`] look up a record's status by its receipt.
//!
//! [`catalog`] implements `TopicService`.

mod admission;
mod catalog;
mod coordinator;
mod error;
mod grpc;
mod handle;
mod lanes;
mod link;
mod metrics;
mod options;
mod progress;
mod push;
mod receipt;
mod replicas;
mod stream;
#[cfg(test)]
mod tests;
mod topics;
mod trace;
mod upload;
mod validate;

use std::sync::Arc;

use prometheus_client::registry::Registry;
use thiserror::Error;
use trunkline_ports::{NodeContext, Router};
use trunkline_runtime::{Service, Shutdown};
use trunkline_wire::internal::GetStatusResponse;

pub use options::Options;

use admission::Admission;
use coordinator::Coordinators;
use handle::Server;
use metrics::Metrics;

/// The reason why the push service failed to start.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StartError {
    /// The options are invalid. The message names the configuration key.
    #[error("push: {0}")]
    Options(String),
}

/// Starts a push server. The cluster map must have version 1 or above.
///
/// # Errors
/// Returns [`StartError::Options`] if `options` is invalid. No task has been started in that case.
#[allow(clippy::unused_async, reason = "all services share this signature")]
pub async fn start(
    host: NodeContext,
    options: Options,
    shutdown: Shutdown,
    metrics: &mut Registry,
) -> Result<Service, StartError> {
    options.validate().map_err(StartError::Options)?;
    let admission = Admission::new(&options, shutdown);
    let coordinators = Coordinators::start(&host);
    let server = Server::new(host, admission, coordinators, Metrics::new(metrics), options);
    let (ready, stats, drained) = (server.clone(), server.metrics.clone(), server.admission.clone());
    Ok(Service {
        internal: Router::new(),
        public: grpc::router(&server),
        status: Arc::new(move || GetStatusResponse {
            stats: stats.stats().into_iter().map(|(name, value)| (name.to_owned(), as_f64(value))).collect(),
            ..GetStatusResponse::default()
        }),
        ready: Arc::new(move || !ready.admission.is_draining() && ready.coordinators.any_reachable()),
        drained: Box::pin(async move { drained.wait_for_calls().await }),
    })
}

#[allow(clippy::cast_precision_loss, reason = "the value is informational")]
fn as_f64(value: u64) -> f64 {
    value as f64
}
