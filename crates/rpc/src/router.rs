//! The server side of calls and streams. Services register typed handlers, and transports call them with
//! bytes.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_api::method::{Streaming, Unary};

use crate::budget::ResponseMeter;
use crate::caller::Caller;
use crate::network::{CallOptions, Receiver, Sender, StreamClosed};
use crate::trace;

/// The metadata of an incoming call.
#[derive(Clone, Debug)]
pub struct CallContext {
    /// The time at which the caller stops waiting. If the caller set none, this is the default deadline for
    /// unary calls, and a time far in the future for streams.
    pub deadline: Instant,
    /// The W3C `traceparent` of the call's span.
    pub trace: Option<String>,
    /// Counts the caller's unread responses. Set for calls that come through a listener for clients.
    pub meter: Option<Arc<dyn ResponseMeter>>,
    /// The party that makes the call.
    pub caller: Caller,
}

impl CallContext {
    /// Returns options that propagate this call's deadline and trace context to a downstream call.
    pub fn downstream(&self) -> CallOptions {
        CallOptions { deadline: Some(self.deadline), trace: self.trace.clone() }
    }
}

/// The channel through which a server sends the encoded responses of a streaming call.
pub type RawResponder = mpsc::Sender<Bytes>;
type UnaryHandler =
    Arc<dyn Fn(CallContext, Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;
type RawRequests = BoxStream<'static, Result<Bytes, Status>>;
type StreamingHandler = Arc<
    dyn Fn(CallContext, RawRequests, RawResponder) -> BoxFuture<'static, Result<(), Status>> + Send + Sync,
>;

/// The function that serves one RPC method. It takes and returns encoded messages.
///
/// For each call, the function returns a future. The transport runs that future in a task of the node that serves
/// the call, and drops it if the caller cancels.
#[derive(Clone)]
pub enum Handler {
    /// Handles a unary call.
    Unary(UnaryHandler),
    /// Handles a stream. The result becomes the stream's final status.
    Streaming(StreamingHandler),
}

impl fmt::Debug for Handler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unary(_) => "Unary",
            Self::Streaming(_) => "Streaming",
        })
    }
}

/// Sends a server's responses on a streaming call. Its buffer is bounded, so a caller that does not read causes
/// backpressure.
pub struct Responder<A> {
    raw: RawResponder,
    meter: Option<Arc<dyn ResponseMeter>>,
    message: std::marker::PhantomData<fn(A)>,
}

impl<A> fmt::Debug for Responder<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Responder")
    }
}

impl<A> Clone for Responder<A> {
    fn clone(&self) -> Self {
        Self { raw: self.raw.clone(), meter: self.meter.clone(), message: std::marker::PhantomData }
    }
}

impl<A: Message> Responder<A> {
    /// Queues a response, waiting while the buffer is full.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn send(&self, message: &A) -> Result<(), StreamClosed> {
        self.send_encoded(self.encode(message)).await
    }

    /// Encodes `message` for a later [`Responder::send_encoded`].
    ///
    /// The returned bytes count toward the server's limit on memory for unsent responses. A handler that keeps its
    /// own queue of responses should therefore queue them in this form.
    pub fn encode(&self, message: &A) -> Bytes {
        let encoded = Bytes::from(message.encode_to_vec());
        match &self.meter {
            Some(meter) => meter.count(encoded),
            None => encoded,
        }
    }

    /// Queues a response that [`Responder::encode`] has encoded, waiting while the buffer is full.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn send_encoded(&self, encoded: Bytes) -> Result<(), StreamClosed> {
        self.raw.send(encoded).await.map_err(|_| StreamClosed)
    }

    /// Returns how many more bytes of responses the handler should produce for now.
    ///
    /// The server limits the memory for unsent responses, and the result is what remains of this connection's
    /// share. Returns `usize::MAX` if no limit applies.
    pub fn headroom(&self) -> usize {
        self.meter.as_ref().map_or(usize::MAX, |meter| meter.headroom())
    }

    /// Waits until the transport has taken all buffered responses. Call it between large responses, so that
    /// they do not pile up in the buffer.
    ///
    /// # Errors
    /// [`StreamClosed`] if the caller has closed the stream.
    pub async fn flushed(&self) -> Result<(), StreamClosed> {
        self.raw.reserve_many(self.raw.max_capacity()).await.map(drop).map_err(|_| StreamClosed)
    }

    /// Converts the responder to a plain sender, whose messages do not count toward the limit on memory for unsent
    /// responses. That limit applies only to clients, so use this for streams between nodes.
    pub fn into_sender(self) -> Sender<A> {
        Sender::new(self.raw)
    }

    /// Waits until the caller has closed the stream.
    pub async fn closed(&self) {
        self.raw.closed().await;
    }
}

/// Maps gRPC method paths to handlers. Each service builds one router, and a listener merges the routers of
/// the services that it hosts. Handlers run with their call's [trace context](crate::trace).
///
/// A service gets its router from its generated trait in `trunkline_ports::services`. Registering single
/// methods is for tests and fakes.
#[derive(Clone, Debug, Default)]
pub struct Router {
    handlers: BTreeMap<&'static str, Handler>,
}

impl Router {
    /// Creates a router without handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a unary method.
    #[must_use]
    pub fn unary<Q, A, F, R>(mut self, method: Unary<Q, A>, handler: F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Q) -> R + Send + Sync + 'static,
        R: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let raw: UnaryHandler = Arc::new(move |context, bytes| {
            let handler = handler.clone();
            Box::pin(async move {
                let request = decode::<Q>(bytes)?;
                let meter = context.meter.clone();
                let response = trace::scope(context.trace.clone(), handler(context, request)).await?;
                let response = Bytes::from(response.encode_to_vec());
                // Count the response before this task yields. Otherwise, all the calls that one message wakes would
                // see the same headroom. Without headroom, the listener may still replace the response by an error.
                Ok(match meter {
                    Some(meter) if meter.headroom() > 0 => meter.count(response),
                    _ => response,
                })
            })
        });
        self.handlers.insert(method.path(), Handler::Unary(raw));
        self
    }

    /// Registers a method with a stream in at least one direction.
    #[must_use]
    pub fn streaming<Q, A, F, R>(mut self, method: Streaming<Q, A>, handler: F) -> Self
    where
        Q: Message + Default + 'static,
        A: Message + 'static,
        F: Fn(CallContext, Receiver<Q>, Responder<A>) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let raw: StreamingHandler = Arc::new(move |context, requests, responses| {
            let responder =
                Responder { raw: responses, meter: context.meter.clone(), message: std::marker::PhantomData };
            let traceparent = context.trace.clone();
            Box::pin(trace::scope(traceparent, handler(context, Receiver::new(requests), responder)))
        });
        self.handlers.insert(method.path(), Handler::Streaming(raw));
        self
    }

    /// Adds the handlers of `other`. They replace handlers with the same path.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.handlers.extend(other.handlers);
        self
    }

    /// Replaces each handler with the result of `wrap`, which receives the method's path. Used to add
    /// middleware.
    #[must_use]
    pub fn map(mut self, wrap: impl Fn(&'static str, Handler) -> Handler) -> Self {
        for (path, handler) in &mut self.handlers {
            *handler = wrap(path, handler.clone());
        }
        self
    }

    /// Returns the handler of the method at `path`, such as `/trunkline.v1.PushService/Push`.
    pub fn handler(&self, path: &str) -> Option<&Handler> {
        self.handlers.get(path)
    }

    /// Returns the paths of all registered methods.
    pub fn paths(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.handlers.keys().copied()
    }
}

fn decode<Q: Message + Default>(bytes: Bytes) -> Result<Q, Status> {
    Q::decode(bytes).map_err(|error| Status::invalid_argument(format!("malformed message: {error}")))
}
