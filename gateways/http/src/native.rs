//! Calls the public methods of the server in which the gateway runs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::status::{self, reason};
use trunkline_api::v1::{ReadRequest, ReadResponse, pop_service};
use trunkline_api::{Message, Status};
use trunkline_rpc::http_api::HttpBackend;
use trunkline_rpc::{RawMessage, RawStream, Receiver};
use trunkline_types::limits::{DEADLINE_DEFAULT, DEADLINE_MAX, PEER_NUMBER_MAX};

/// The public methods, as the caller of one request.
pub(crate) struct Native(pub(crate) Arc<dyn HttpBackend>);

impl Native {
    /// Calls the unary method at `path`. Its deadline leaves room for `wait`, the time for which it may wait for messages.
    pub(crate) async fn call_encoded(
        &self,
        path: &'static str,
        request: Bytes,
        wait: Duration,
    ) -> Result<Bytes, Status> {
        self.0.call(path, request, timeout_for(wait), false).await
    }

    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &self,
        method: Unary<Q, A>,
        request: Q,
        wait: Duration,
    ) -> Result<A, Status> {
        decode(self.call_encoded(method.path(), encode(request), wait).await?)
    }

    /// Reads at most the message `id`, to prepare other work. No rate quota rejects this.
    pub(crate) async fn look_up(
        &self,
        topic: &str,
        topic_id: u64,
        partition: Option<u32>,
        id: u64,
        wait: Duration,
    ) -> Result<ReadResponse, Status> {
        let request = encode(read_one(topic, topic_id, partition, id, wait));
        decode(self.0.call(pop_service::READ.path(), request, timeout_for(wait), true).await?)
    }

    /// Checks the consume permission, and returns the topic's ID and the partition's watermark. Pop servers have no `GetTopic`.
    pub(crate) async fn find_end(
        &self,
        topic: &str,
        topic_id: u64,
        partition: Option<u32>,
    ) -> Result<ReadResponse, Status> {
        self.look_up(topic, topic_id, partition, PEER_NUMBER_MAX, Duration::ZERO).await
    }

    /// Opens a stream, whose requests must be [encoded](encode). If it does not accept one, the receiver has the reason.
    pub(crate) async fn open<Q, A>(
        &self,
        method: Streaming<Q, A>,
    ) -> Result<(mpsc::Sender<RawMessage>, Receiver<A>), Status> {
        let RawStream { sender, receiver, .. } = self.0.open(method.path()).await?;
        Ok((sender, Receiver::new(receiver)))
    }
}

fn timeout_for(wait: Duration) -> Duration {
    DEADLINE_DEFAULT.saturating_add(wait).min(DEADLINE_MAX)
}

/// Returns the request for the message `id`. A `topic_id` of 0 accepts any topic with this name.
pub(crate) fn read_one(
    topic: &str,
    topic_id: u64,
    partition: Option<u32>,
    id: u64,
    wait: Duration,
) -> ReadRequest {
    let wait = prost_types::Duration::try_from(wait.min(DEADLINE_MAX)).ok();
    ReadRequest {
        topic: topic.to_owned(),
        topic_id,
        partition,
        from: id,
        max_messages: 1,
        wait,
        ..ReadRequest::default()
    }
}

/// Takes the message, so that no second copy stays in memory during the call.
pub(crate) fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn decode<A: Message + Default>(response: Bytes) -> Result<A, Status> {
    A::decode(response).map_err(malformed)
}

pub(crate) fn malformed(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("malformed message: {error}"))
}

/// Returns the next response of a stream that must have one.
pub(crate) async fn expect_next<A: Message + Default>(receiver: &mut Receiver<A>) -> Result<A, Status> {
    receiver
        .next()
        .await?
        .ok_or_else(|| status::unavailable(reason::UNREACHABLE, "the stream has ended early"))
}
