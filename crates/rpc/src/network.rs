//! The client side of calls and streams. [`Network`] encodes typed messages, and a [`Transport`] carries the
//! bytes.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use prost::{DecodeError, Message};
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::method::{Streaming, Unary};
use trunkline_api::{Status, upgrade};

use crate::raw_message::RawMessage;

/// The kind of traffic that a call belongs to. Each class has its own connection to a peer, so that bulk
/// transfers do not delay latency-sensitive calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TrafficClass {
    /// Unary calls, and all traffic that has no class of its own.
    Calls,
    /// Raft messages, and the reports that voters forward to each other.
    Consensus,
    /// Replication of records between stores.
    Replication,
    /// Appends from push servers, reads by pop servers, and index copies between stores.
    Records,
    /// Chunks of large payloads.
    Payloads,
}

impl TrafficClass {
    /// Returns whether the transport must detect a silent peer within the failure timeout. The streams of the other
    /// classes do that themselves.
    pub fn needs_pings(self) -> bool {
        !matches!(self, Self::Consensus | Self::Replication)
    }
}

/// The destination of a call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// The `HOST:PORT` of the peer's listener.
    pub address: Arc<str>,
    /// Selects the connection to use.
    pub class: TrafficClass,
}

impl Peer {
    /// Creates a destination. Does not connect.
    pub fn new(address: impl Into<Arc<str>>, class: TrafficClass) -> Self {
        Self { address: address.into(), class }
    }
}

/// The deadline and trace context of an outgoing call.
#[derive(Clone, Debug, Default)]
pub struct CallOptions {
    /// Sent as `grpc-timeout` and also enforced locally. `None` for long-lived streams.
    pub deadline: Option<Instant>,
    /// The W3C `traceparent` of the calling span.
    pub trace: Option<String>,
}

impl CallOptions {
    /// Returns options with a deadline and no trace context.
    pub fn until(deadline: Instant) -> Self {
        Self { deadline: Some(deadline), trace: None }
    }
}

/// The caller's end of a gRPC stream of encoded messages. Dropping `sender` ends the requests, while responses can
/// still arrive. Dropping both fields cancels the stream.
pub struct RawStream {
    /// Requests to the peer.
    pub sender: mpsc::Sender<RawMessage>,
    /// Responses from the peer. An error is the stream's final status.
    pub receiver: BoxStream<'static, Result<RawMessage, Status>>,
    /// Whether the peer is a node in the same process, so that messages need no encoding.
    pub is_in_process: bool,
}

impl fmt::Debug for RawStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RawStream")
    }
}

/// Carries encoded messages between nodes: over gRPC in production, and in memory in the simulator.
///
/// - The transport connects on demand. An unreachable peer yields `UNAVAILABLE` with reason `UNREACHABLE`.
/// - The messages of a stream arrive in order, or the stream ends.
/// - After an error, the peer may or may not have received the request. If the transport had no connection to send
///   it on, it marks the error `stored = "no"`, which guarantees that the peer did not.
pub trait Transport: Send + Sync + 'static {
    /// Makes a unary call to the method at `path`, and returns the encoded response.
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>>;

    /// Opens a stream to the method at `path`.
    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>>;
}

/// Makes typed calls over a [`Transport`]. Cheap to clone.
#[derive(Clone)]
pub struct Network(Arc<dyn Transport>);

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Network")
    }
}

impl Network {
    /// Wraps a transport.
    pub fn new(transport: impl Transport) -> Self {
        Self(Arc::new(transport))
    }

    /// Returns the transport, for calls whose messages are already encoded.
    pub fn transport(&self) -> &dyn Transport {
        &*self.0
    }

    /// Makes a unary call.
    ///
    /// # Errors
    /// Returns the peer's status, or `UNAVAILABLE` or `DEADLINE_EXCEEDED` from the transport.
    pub async fn call<Q: Message, A: Message + Default>(
        &self,
        to: &Peer,
        method: Unary<Q, A>,
        request: &Q,
        options: CallOptions,
    ) -> Result<A, Status> {
        let response = self.0.call(to, method.path(), RawMessage::encode(request), options).await?;
        decode(response)
    }

    /// Like [`Self::call`], for a method of the admin API. The server may run the previous release.
    ///
    /// # Errors
    /// The same as [`Network::call`].
    pub async fn call_admin<Q: Message, A: Message + Default>(
        &self,
        to: &Peer,
        method: Unary<Q, A>,
        request: &Q,
        options: CallOptions,
    ) -> Result<A, Status> {
        let error = match self.call(to, method, request, options.clone()).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        match upgrade::former_path(method.path(), &error) {
            Some(path) => self.call(to, Unary::new(path), request, options).await,
            None => Err(error),
        }
    }

    /// Opens a stream, and returns its sending and receiving halves.
    ///
    /// # Errors
    /// The same as [`Network::call`]. A rejection by the peer's handler may instead be returned by the first
    /// [`Receiver::next`].
    pub async fn open<Q: Message, A: Message + Default + 'static>(
        &self,
        to: &Peer,
        method: Streaming<Q, A>,
        options: CallOptions,
    ) -> Result<(Sender<Q>, Receiver<A>), Status> {
        let raw = self.0.open(to, method.path(), options).await?;
        Ok(if raw.is_in_process {
            (Sender::in_process(raw.sender), Receiver::in_process(raw.receiver))
        } else {
            (Sender::new(raw.sender), Receiver::new(raw.receiver))
        })
    }
}

fn decode<A: Message + Default>(message: RawMessage) -> Result<A, Status> {
    message.decode().map_err(|error| malformed(&error))
}

fn malformed(error: &DecodeError) -> Status {
    Status::internal(format!("malformed message: {error}"))
}

/// The error of sending on a stream that the other side has closed, or whose connection is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the stream is closed")]
pub struct StreamClosed;

/// The sending half of an outgoing stream. Its buffer is bounded, so a peer that does not read causes
/// backpressure.
pub struct Sender<Q> {
    raw: mpsc::Sender<RawMessage>,
    is_in_process: bool,
    message: PhantomData<fn(Q)>,
}

impl<Q> fmt::Debug for Sender<Q> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<Q> Clone for Sender<Q> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), is_in_process: self.is_in_process, message: PhantomData }
    }
}

impl<Q> Sender<Q> {
    /// Wraps a channel of encoded messages.
    pub fn new(raw: mpsc::Sender<RawMessage>) -> Self {
        Self { raw, is_in_process: false, message: PhantomData }
    }

    /// Wraps a channel to a node in the same process.
    pub(crate) fn in_process(raw: mpsc::Sender<RawMessage>) -> Self {
        Self { raw, is_in_process: true, message: PhantomData }
    }

    /// Waits until the stream is closed.
    pub async fn closed(&self) {
        self.raw.closed().await;
    }

    /// Returns whether the stream is closed.
    pub fn is_closed(&self) -> bool {
        self.raw.is_closed()
    }

    /// Waits until the buffer has capacity for a message. Cancel safe.
    ///
    /// # Errors
    /// [`StreamClosed`] if the stream has ended.
    pub async fn ready(&self) -> Result<(), StreamClosed> {
        self.raw.reserve().await.map(drop).map_err(|_| StreamClosed)
    }

    /// Waits until the transport has taken all buffered messages. Call it between large messages, so that
    /// they do not pile up in the buffer.
    ///
    /// # Errors
    /// [`StreamClosed`] if the stream has ended.
    pub async fn flushed(&self) -> Result<(), StreamClosed> {
        self.raw.reserve_many(self.raw.max_capacity()).await.map(drop).map_err(|_| StreamClosed)
    }
}

impl<Q: Message> Sender<Q> {
    /// Queues a message, waiting while the buffer is full. Success does not mean that the peer has received
    /// it.
    ///
    /// # Errors
    /// [`StreamClosed`] if the stream has ended.
    pub async fn send(&self, message: &Q) -> Result<(), StreamClosed> {
        self.raw.send(RawMessage::encode(message)).await.map_err(|_| StreamClosed)
    }

    /// Like [`Self::send`], but a peer in the same process receives `message` itself, without encoding.
    ///
    /// That peer may cache the `bytes` fields, so they must not be small slices of large buffers.
    ///
    /// # Errors
    /// [`StreamClosed`] if the stream has ended.
    pub async fn send_owned(&self, message: Q) -> Result<(), StreamClosed>
    where
        Q: 'static,
    {
        let raw = if self.is_in_process { RawMessage::typed(message) } else { RawMessage::encode(&message) };
        self.raw.send(raw).await.map_err(|_| StreamClosed)
    }
}

/// The receiving half of a stream.
pub struct Receiver<A>(Source<A>);

enum Source<A> {
    Encoded(BoxStream<'static, Result<RawMessage, Status>>),
    Typed(BoxStream<'static, Result<A, Status>>),
}

impl<A> fmt::Debug for Receiver<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Receiver")
    }
}

impl<A> Receiver<A> {
    /// Wraps a stream of encoded messages.
    pub fn new(raw: BoxStream<'static, Result<RawMessage, Status>>) -> Self {
        Self(Source::Encoded(raw))
    }

    pub(crate) fn typed(messages: BoxStream<'static, Result<A, Status>>) -> Self {
        Self(Source::Typed(messages))
    }
}

impl<A: Message + Default> Receiver<A> {
    /// Wraps a stream from a node in the same process, whose messages may be typed.
    pub(crate) fn in_process(raw: BoxStream<'static, Result<RawMessage, Status>>) -> Self
    where
        A: 'static,
    {
        let messages = raw
            .map(|frame| -> Result<A, Status> { frame?.into_message().map_err(|error| malformed(&error)) });
        Self::typed(messages.boxed())
    }

    /// Returns the next message, or `None` after the other side has closed its half. Cancel safe.
    ///
    /// # Errors
    /// Returns the stream's final status, or `INTERNAL` if a message cannot be decoded.
    pub async fn next(&mut self) -> Result<Option<A>, Status> {
        match &mut self.0 {
            Source::Encoded(frames) => frames.next().await.map(|frame| decode(frame?)).transpose(),
            Source::Typed(messages) => messages.next().await.transpose(),
        }
    }
}
