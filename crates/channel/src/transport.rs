//! Calls and streams over gRPC.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};
use http::{HeaderValue, Method, Uri, Version, header};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trunkline_api::status::{deadline_exceeded, not_stored};
use trunkline_rpc::{CallOptions, Peer, Process, RawMessage, RawStream, Transport};
use trunkline_tls::NodeTls;
use trunkline_types::limits::{DEADLINE_DEFAULT, STREAM_QUEUE_MAX};

use crate::credentials::{CallToken, Credentials, CredentialsError, Token};
use crate::dial::Dialer;
use crate::framing::{RequestBody, ResponseReader};
use crate::link::Link;
use crate::security::{MayServe, Security};
use crate::socket::{Dial, Socket, Tcp};

/// A [`Transport`] over gRPC. It keeps one connection per address and class of traffic (such as Raft or
/// replication), and opens each on first use.
#[derive(Clone, Debug)]
pub struct GrpcTransport {
    dialer: Dialer,
    token: Option<Token>,
    links: Arc<RwLock<BTreeMap<Peer, Arc<Link>>>>,
}

impl GrpcTransport {
    /// Creates a transport over TCP. The tasks of its connections belong to `process`.
    pub fn new(process: Process) -> Self {
        Self::over(process, Arc::new(Tcp))
    }

    /// Creates a transport whose connections are opened by `dial`. Their tasks belong to `process`.
    pub fn over(process: Process, dial: Arc<dyn Dial>) -> Self {
        Self { dialer: Dialer::new(process, dial), token: None, links: Arc::default() }
    }

    /// Returns a transport that connects as a client with `credentials`. If they are empty, it is unchanged.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the token is malformed.
    pub fn with_credentials(self, credentials: &Credentials) -> Result<Self, CredentialsError> {
        if credentials.is_empty() {
            return Ok(self);
        }
        let token = credentials.load_token()?;
        Ok(self.secured(Security::Client(credentials.load_tls()?), token))
    }

    /// Returns a transport that shares the connections of this one, and sends `token` with its calls.
    ///
    /// # Errors
    /// Fails if the token is malformed.
    ///
    /// # Panics
    /// If this transport does not connect as a client with TLS.
    pub fn with_token(&self, token: &str) -> Result<Self, CredentialsError> {
        assert!(matches!(self.dialer.security, Some(Security::Client(_))), "a token needs a client's TLS");
        Ok(Self { token: Credentials::default().token(token).load_token()?, ..self.clone() })
    }

    /// Returns a transport that connects as a node, with mutual TLS. A server must be a node of the same cluster. A call
    /// is not sent unless `may_serve` accepts the server's roles for its method.
    #[must_use]
    pub fn with_node_tls(self, tls: NodeTls, may_serve: MayServe) -> Self {
        self.secured(Security::Node(tls, may_serve), None)
    }

    /// Opens a socket to `address` for another protocol, with the TLS of this transport. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the connection or the TLS handshake fails.
    pub async fn open_socket(&self, address: &str) -> Result<Box<dyn Socket>, Status> {
        self.dialer.open_socket(&Arc::from(address)).await
    }

    /// Returns the current token, for a socket from [`Self::open_socket`]. Only a transport with TLS has one.
    pub fn token(&self) -> Option<Bytes> {
        self.token.as_ref().map(|token| Bytes::copy_from_slice(token.current().bare()))
    }

    /// Starts without links, because existing ones have other settings.
    fn secured(mut self, security: Security, token: Option<Token>) -> Self {
        self.dialer.security = Some(security);
        Self { dialer: self.dialer, token, links: Arc::default() }
    }

    fn link(&self, peer: &Peer) -> Arc<Link> {
        if let Some(link) = self.links.read().unwrap_or_else(PoisonError::into_inner).get(peer) {
            return link.clone();
        }
        let mut links = self.links.write().unwrap_or_else(PoisonError::into_inner);
        let mut dialer = self.dialer.clone();
        dialer.class = peer.class;
        let new = || Arc::new(Link::new(peer.address.clone(), dialer));
        links.entry(peer.clone()).or_insert_with(new).clone()
    }
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        to: &Peer,
        path: &'static str,
        request: RawMessage,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawMessage, Status>> {
        let (link, token) = (self.link(to), self.token.as_ref().map(Token::current));
        let deadline = options.deadline.unwrap_or_else(|| Instant::now() + DEADLINE_DEFAULT);
        let options = CallOptions { deadline: Some(deadline), ..options };
        Box::pin(async move {
            // Without a connection nothing was sent, so the error can be marked "not stored".
            let connection = timeout_at(deadline, link.connection()).await;
            let connection = connection
                .unwrap_or_else(|_| Err(link.connect_timed_out()))
                .map_err(|status| not_stored(&status))?;
            let response = async {
                connection.check_method(path)?;
                let _slot = link.slot()?;
                let body = RequestBody::Unary(request);
                let response = connection.send(grpc_request(link.uri(path), body, &options, token.as_ref())?);
                response.await?.unary().await
            };
            let response = timeout_at(deadline, response).await.unwrap_or_else(|_| Err(deadline_exceeded()));
            response.map_err(|error| annotate(token.as_ref(), error))
        })
    }

    fn open(
        &self,
        to: &Peer,
        path: &'static str,
        options: CallOptions,
    ) -> BoxFuture<'static, Result<RawStream, Status>> {
        let (link, token) = (self.link(to), self.token.as_ref().map(Token::current));
        Box::pin(async move {
            let opening = open(link, path, &options, token);
            match options.deadline {
                None => opening.await,
                Some(deadline) => {
                    timeout_at(deadline, opening).await.unwrap_or_else(|_| Err(deadline_exceeded()))
                }
            }
        })
    }
}

/// Opens a stream. Does not wait for the response headers, which may arrive only with the first message.
async fn open(
    link: Arc<Link>,
    path: &'static str,
    options: &CallOptions,
    token: Option<CallToken>,
) -> Result<RawStream, Status> {
    let connection = link.connection().await?;
    connection.check_method(path)?;
    let slot = link.slot()?;
    let (sender, frames) = mpsc::channel(STREAM_QUEUE_MAX);
    let (ended, end) = oneshot::channel();
    // Stop reading the queue once the peer has ended the stream, so that the sender sees it as closed.
    let frames = ReceiverStream::new(frames).take_until(ended_explicitly(end));
    let body = RequestBody::Stream(frames.boxed());
    let mut response = connection.send(grpc_request(link.uri(path), body, options, token.as_ref())?);
    let frames = match response.as_mut().now_or_never() {
        Some(response) => response.map_err(|error| annotate(token.as_ref(), error))?.stream(),
        None => response.map_ok(ResponseReader::stream).try_flatten_stream().boxed(),
    };
    let frames = ResponseFrames {
        frames,
        deadline: options.deadline.map(|deadline| Box::pin(sleep_until(deadline))),
        ended: Some(ended),
        slot: Some(slot),
        token,
    };
    Ok(RawStream { sender, receiver: frames.boxed(), is_in_process: false })
}

/// Resolves when the end is signaled. Never resolves if the sender is dropped without a signal.
async fn ended_explicitly(end: oneshot::Receiver<()>) {
    if end.await.is_err() {
        futures::future::pending::<()>().await;
    }
}

/// The messages that a peer sends, up to the end of the stream, its first error or the deadline.
struct ResponseFrames {
    frames: BoxStream<'static, Result<RawMessage, Status>>,
    deadline: Option<Pin<Box<Sleep>>>,
    ended: Option<oneshot::Sender<()>>,
    slot: Option<OwnedSemaphorePermit>,
    token: Option<CallToken>,
}

impl ResponseFrames {
    fn end(&mut self) {
        self.slot = None;
        if let Some(ended) = self.ended.take() {
            let _ = ended.send(());
        }
        self.frames = futures::stream::empty().boxed();
        self.deadline = None;
    }
}

impl futures::Stream for ResponseFrames {
    type Item = Result<RawMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = match self.frames.poll_next_unpin(context) {
            Poll::Pending => match &mut self.deadline {
                Some(deadline) => deadline.as_mut().poll(context).map(|()| Some(Err(deadline_exceeded()))),
                None => Poll::Pending,
            },
            ready @ Poll::Ready(_) => ready,
        };
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.end();
        }
        polled.map_err(|error| annotate(self.token.as_ref(), error))
    }
}

fn annotate(token: Option<&CallToken>, error: Status) -> Status {
    match token {
        Some(token) => token.annotate(error),
        None => error,
    }
}

/// Returns a gRPC request to the method at `uri`. Fails if its deadline has passed.
fn grpc_request(
    uri: Uri,
    body: RequestBody,
    options: &CallOptions,
    token: Option<&CallToken>,
) -> Result<http::Request<RequestBody>, Status> {
    let mut request = http::Request::new(body);
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if let Some(deadline) = options.deadline {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(deadline_exceeded());
        }
        headers.insert("grpc-timeout", timeout_header(remaining));
    }
    if let Some(trace) = options.trace.as_deref().and_then(|trace| HeaderValue::from_str(trace).ok()) {
        headers.insert("traceparent", trace);
    }
    if let Some(token) = token {
        headers.insert(header::AUTHORIZATION, token.header.clone());
    }
    Ok(request)
}

/// Returns the value of `grpc-timeout`, which has at most eight digits and a unit.
fn timeout_header(timeout: Duration) -> HeaderValue {
    const NUMBER_MAX: u128 = 99_999_999;
    let text = if timeout.as_micros() <= NUMBER_MAX {
        format!("{}u", timeout.as_micros())
    } else if timeout.as_millis() <= NUMBER_MAX {
        format!("{}m", timeout.as_millis())
    } else {
        format!("{}S", u128::from(timeout.as_secs()).min(NUMBER_MAX))
    };
    HeaderValue::try_from(text).expect("digits and a letter are a valid header")
}
