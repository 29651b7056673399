//! One HTTP/2 connection to a peer, as a service for tonic's client.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::uri::Scheme;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::client::GrpcService;
use trunkline_api::status;
use trunkline_rpc::{Process, TrafficClass};
use trunkline_types::limits::{
    CONNECTION_WINDOW_BYTES, KEEPALIVE_INTERVAL, LISTENER_KEEPALIVE_INTERVAL, STREAM_RESETS_MAX,
    STREAM_WINDOW_BYTES,
};

use crate::coalescer::coalesce_writes;
use crate::error::{tls_failure, unreachable};
use crate::executor::ClientExecutor;
use crate::monitor::{FirstRead, MonitoredSocket};
use crate::ping_timer::PingTimer;
use crate::security::ServerNode;
use crate::socket::Socket;

/// The maximum HTTP/2 frame size. It exceeds the default of 16 KiB because most messages between stores are
/// larger.
pub const FRAME_SIZE: u32 = 64 * 1024;

/// A cheap handle to a connection. The connection ends when the peer disconnects or the last handle is
/// dropped.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    requests: SendRequest<Body>,
    address: Arc<str>,
    /// The time of the last read from the socket. Receivers are woken only by the first read.
    last_read: watch::Receiver<Option<Instant>>,
    opened: Instant,
    first_read: Arc<OnceLock<FirstRead>>,
    timed_out_at: Arc<OnceLock<Instant>>,
    /// The server, on a TLS connection between nodes.
    server: Option<Arc<ServerNode>>,
}

impl Connection {
    /// Performs the HTTP/2 handshake on `socket`. The connection's tasks belong to `process`.
    ///
    /// `class` decides when the connection sends pings.
    pub(crate) async fn over(
        socket: Box<dyn Socket>,
        address: Arc<str>,
        server: Option<Arc<ServerNode>>,
        process: &Process,
        class: TrafficClass,
    ) -> Result<Self, Status> {
        let (reads, last_read) = watch::channel(None);
        let first_read = Arc::<OnceLock<FirstRead>>::default();
        let socket = MonitoredSocket {
            socket,
            first_read: first_read.clone(),
            last_read: reads,
            server: server.clone().map(|server| (server, Instant::now())),
        };
        let (socket, coalescer) = coalesce_writes(Box::new(socket) as Box<dyn Socket>);
        let keepalive_timeout = process.failure_timeout().saturating_sub(KEEPALIVE_INTERVAL);
        let mut builder = Builder::new(ClientExecutor::new(process.clone(), coalescer));
        builder
            .timer(PingTimer { timeout: keepalive_timeout, last_read: last_read.clone() })
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_SIZE)
            .keep_alive_interval(if class.needs_pings() {
                KEEPALIVE_INTERVAL
            } else {
                LISTENER_KEEPALIVE_INTERVAL
            })
            .keep_alive_timeout(keepalive_timeout)
            // A node calls many peers only once, at its start or during a failover. Those connections stay silent.
            .keep_alive_while_idle(class != TrafficClass::Calls)
            .max_concurrent_reset_streams(STREAM_RESETS_MAX);
        let (requests, connection) =
            builder.handshake(TokioIo::new(socket)).await.map_err(|error| unreachable(&address, error))?;
        let opened = Instant::now();
        let handle =
            Self { requests, address, last_read, opened, first_read, timed_out_at: Arc::default(), server };
        let Self { address: to, last_read, timed_out_at, .. } = handle.clone();
        process.spawn("connection", async move {
            // Dropping `connection` closes the handles, so it has to outlive the update of `timed_out_at`.
            let mut connection = pin!(connection);
            if let Err(error) = connection.as_mut().await {
                tracing::debug!(%to, %error, "connection lost");
            }
            // hyper can report a keepalive timeout as a clean end, so the result does not reveal a timeout.
            if last_read.borrow().unwrap_or(opened).elapsed() >= keepalive_timeout {
                timed_out_at.get_or_init(Instant::now);
            }
        });
        Ok(handle)
    }

    /// Waits for the peer's first bytes. Returns false if the connection ends before.
    pub(crate) async fn peer_responds(&self) -> bool {
        self.last_read.clone().wait_for(Option::is_some).await.is_ok()
    }

    /// Returns the error for a connection that ended before [`Self::peer_responds`].
    pub(crate) fn rejection(&self) -> Status {
        match self.first_read.get() {
            Some(FirstRead::TlsFailure(explanation)) => tls_failure(&self.address, explanation),
            _ => unreachable(&self.address, "it closed the connection after the TLS handshake"),
        }
    }

    /// Fails if the server is a node whose roles do not serve the method at `path`.
    pub(crate) fn check_method(&self, path: &str) -> Result<(), Status> {
        self.server.as_ref().map_or(Ok(()), |server| server.check_method(&self.address, path))
    }

    /// Returns the time at which the connection was closed by a keepalive timeout, if it was.
    pub(crate) fn timed_out_at(&self) -> Option<Instant> {
        self.timed_out_at.get().copied()
    }

    /// Returns how long the peer has sent nothing.
    pub(crate) fn silence(&self) -> Duration {
        self.last_read.borrow().unwrap_or(self.opened).elapsed()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }
}

impl GrpcService<Body> for Connection {
    type ResponseBody = Body;
    type Error = Status;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let is_plaintext = request.uri().scheme() != Some(&Scheme::HTTPS);
        let response = self.requests.try_send_request(request);
        let (address, first_read) = (self.address.clone(), self.first_read.clone());
        Box::pin(async move {
            let response = response.await.map_err(|mut error| {
                let unsent = error.take_message().is_some();
                let error = error.into_error();
                let cause = match first_read.get() {
                    Some(FirstRead::TlsFailure(explanation)) if is_plaintext => {
                        tls_failure(&address, explanation)
                    }
                    // The handshake had succeeded, so the server may have received the request.
                    Some(FirstRead::TlsFailure(explanation)) => unreachable(&address, explanation),
                    // Some proxies close a plaintext connection to a TLS port without an alert.
                    Some(FirstRead::Closed) if is_plaintext => unreachable(
                        &address,
                        "it closed the connection without a response; if it requires TLS, pass --ca",
                    ),
                    _ => unreachable(&address, error),
                };
                // The connection ended before the request was sent, because the peer is draining or down.
                if unsent { status::not_stored(&cause) } else { cause }
            })?;
            Ok(response.map(|body| with_peer_errors(body, address)))
        })
    }
}

/// Wraps a body so that its errors name the peer's address.
fn with_peer_errors(body: Incoming, address: Arc<str>) -> Body {
    Body::new(body.map_err(move |error| unreachable(&address, error)))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use http_body_util::{Empty, StreamBody};
    use hyper::body::Frame;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use tokio::io::duplex;
    use tokio_util::io::InspectWriter;
    use trunkline_runtime::OsProcess;

    use super::*;
    use crate::executor::ProcessExecutor;

    async fn read_all(request: http::Request<Incoming>) -> hyper::Result<http::Response<Empty<Bytes>>> {
        request.into_body().collect().await.map(|_| http::Response::default())
    }

    /// Returns a request whose end, as with tonic, is known only after its last bytes.
    fn request() -> http::Request<Body> {
        let frames = futures::stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from(vec![7; 5_000])))]);
        http::Request::post("http://peer/").body(Body::new(StreamBody::new(frames))).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_sent_in_one_write() {
        let (process, (near, far)) = (OsProcess::new(|_| ()).process(), duplex(1 << 20));
        let server = http2::Builder::new(ProcessExecutor(process.clone()));
        let served = server.serve_connection(TokioIo::new(far), service_fn(read_all));
        process.spawn("server", async move { served.await.unwrap() });
        let writes = Arc::new(AtomicUsize::new(0));
        let counted = writes.clone();
        let near = InspectWriter::new(near, move |_| _ = counted.fetch_add(1, Ordering::Relaxed));
        let mut connection =
            Connection::over(Box::new(near), "peer".into(), None, &process, TrafficClass::Calls)
                .await
                .unwrap();
        // The first call also exchanges settings, so it is not counted.
        connection.call(request()).await.unwrap();
        writes.store(0, Ordering::Relaxed);
        for _ in 0..10 {
            connection.call(request()).await.unwrap();
        }
        assert_eq!(writes.load(Ordering::Relaxed), 10);
    }
}
