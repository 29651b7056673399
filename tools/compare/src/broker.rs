//! The operations that the load generator needs from a message broker.

pub mod nats;
pub mod trunkline;

use anyhow::Result;
use bytes::Bytes;
use futures::stream::BoxStream;

/// The number of publishing connections. They are spread over the servers.
const PUBLISHERS: usize = 4;
/// A subscriber commits its position after this many messages.
const ACK_EVERY: usize = 64;

/// The payloads that one subscriber receives.
pub type Payloads = BoxStream<'static, Result<Bytes>>;

/// A client of one ordered, replicated log.
pub trait Broker: Send + Sync + 'static {
    /// Publishes a message, and returns when the broker has acknowledged it. `sequence` selects the connection.
    fn publish(&self, sequence: usize, payload: Bytes) -> impl Future<Output = Result<()>> + Send;

    /// Reads the log through the durable subscription with this number: from the start on the first call, and from
    /// the committed position on later calls. The stream commits the position itself.
    fn subscribe(&self, subscriber: usize) -> impl Future<Output = Result<Payloads>> + Send;

    /// Deletes the log and its subscriptions.
    fn delete(&self) -> impl Future<Output = Result<()>> + Send;
}
