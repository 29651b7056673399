//! One HTTP/2 connection to a peer.

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use http::uri::Scheme;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::{Sleep, Timer};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use trunkline_api::status;
use trunkline_rpc::peer_timer::PeerTimer;
use trunkline_rpc::{Process, TrafficClass};
use trunkline_tls::{RELOAD_INTERVAL, explain};
use trunkline_types::limits::{
    CONNECTION_WINDOW_BYTES, DEFAULT_FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, LISTENER_KEEPALIVE_INTERVAL,
    STREAM_RESETS_MAX, STREAM_WINDOW_BYTES,
};

use crate::coalescer::coalesce_writes;
use crate::error::{tls_failure, unreachable};
use crate::executor::ClientExecutor;
use crate::framing::{RequestBody, ResponseReader};
use crate::security::ServerNode;
use crate::socket::Socket;

// Connections.
/// The interval between HTTP/2 pings on a connection to another node.
///
/// A connection to a silent peer is closed after the time in the setting `timeouts.failure`. That time consists of
/// this interval, until the next ping is sent, and the wait for the ping's response.
///
/// Received data postpones the ping. The interval exceeds `HEARTBEAT_INTERVAL`, so that a connection whose streams
/// receive heartbeats needs no pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(550);
const _: () = assert!(HEARTBEAT_INTERVAL.as_millis() < KEEPALIVE_INTERVAL.as_millis());
const _: () = assert!(KEEPALIVE_INTERVAL.as_millis() * 3 < DEFAULT_FAILURE_TIMEOUT.as_millis());
/// The maximum HTTP/2 frame size. It exceeds the default of 16 KiB because most messages between stores are
/// larger.
pub const FRAME_SIZE: u32 = 64 * 1024;

/// A cheap handle to a connection. The connection ends when the peer disconnects or the last handle is
/// dropped.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    requests: SendRequest<RequestBody>,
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

    /// Returns the error for a plaintext connection that the server has closed or answered with a TLS alert, if it has.
    pub(crate) fn plaintext_rejection(&self) -> Option<Status> {
        match self.first_read.get()? {
            FirstRead::Data => None,
            FirstRead::TlsFailure(explanation) => Some(tls_failure(&self.address, explanation)),
            // Some proxies close a plaintext connection to a TLS port without an alert.
            FirstRead::Closed => Some(unreachable(
                &self.address,
                "it closed the connection without a response; if it requires TLS, pass --ca",
            )),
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

    /// Sends `request`. The returned future waits for the headers of the response.
    pub(crate) fn send(
        mut self,
        request: http::Request<RequestBody>,
    ) -> BoxFuture<'static, Result<ResponseReader, Status>> {
        let is_plaintext = request.uri().scheme() != Some(&Scheme::HTTPS);
        let response = self.requests.try_send_request(request);
        Box::pin(async move {
            match response.await {
                Ok(response) => ResponseReader::new(response, self.address.clone()),
                Err(mut error) => {
                    // The connection ended before the request was sent, because the peer is draining or down.
                    let is_unsent = error.take_message().is_some();
                    let cause = self.explain_failure(&error.into_error(), is_plaintext);
                    Err(if is_unsent { status::not_stored(&cause) } else { cause })
                }
            }
        })
    }

    fn explain_failure(&self, error: &hyper::Error, is_plaintext: bool) -> Status {
        if is_plaintext && let Some(rejection) = self.plaintext_rejection() {
            return rejection;
        }
        match self.first_read.get() {
            // The handshake had succeeded, so the server may have received the request.
            Some(FirstRead::TlsFailure(explanation)) => unreachable(&self.address, explanation),
            _ => unreachable(&self.address, error),
        }
    }
}

// Observes the reads of a connection, to detect a silent server, a rejection, and a certificate that is no longer valid.

/// The first bytes of a TLS alert record (RFC 8446, section 5.1). No valid HTTP/2 frame starts with them.
const TLS_ALERT: [u8; 2] = [21, 3];

/// The result of the first read from a connection.
#[derive(Debug)]
pub(crate) enum FirstRead {
    /// The server has sent bytes of HTTP/2.
    Data,
    /// The connection ended without any bytes.
    Closed,
    /// TLS has failed, or the server has answered plaintext with a TLS alert. Contains the explanation.
    TlsFailure(String),
}

/// A socket wrapper that reports its reads.
pub(crate) struct MonitoredSocket {
    pub(crate) socket: Box<dyn Socket>,
    pub(crate) first_read: Arc<OnceLock<FirstRead>>,
    /// The time of the last read. Receivers are woken only by the first read.
    pub(crate) last_read: watch::Sender<Option<Instant>>,
    /// The server's certificate and the time of its next check. Every read and write makes a check that is due, so
    /// the check needs no timer.
    pub(crate) server: Option<(Arc<ServerNode>, Instant)>,
}

impl MonitoredSocket {
    /// Fails if a check of the server's certificate is due, and the certificate is no longer valid.
    fn check_certificate(&mut self, now: Instant) -> io::Result<()> {
        if let Some((server, next_check)) = &mut self.server
            && now >= *next_check
        {
            server.check_certificate().inspect_err(|error| {
                tracing::info!(reason = explain(error), "closing a connection to a node");
            })?;
            *next_check = now + RELOAD_INTERVAL;
        }
        Ok(())
    }
}

impl AsyncRead for MonitoredSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.socket).poll_read(context, buffer));
        self.first_read.get_or_init(|| match (&result, &buffer.filled()[start..]) {
            (Err(error), _) => explain(error).map_or(FirstRead::Closed, FirstRead::TlsFailure),
            (Ok(()), []) => FirstRead::Closed,
            (Ok(()), bytes) if bytes.starts_with(&TLS_ALERT) => FirstRead::TlsFailure(
                "the server requires TLS; pass its CA with --ca or TRUNKLINE_CA".to_owned(),
            ),
            (Ok(()), _) => FirstRead::Data,
        });
        result?;
        let now = Instant::now();
        self.last_read.send_if_modified(|last| last.replace(now).is_none());
        self.check_certificate(now).inspect_err(|_| buffer.set_filled(start))?;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MonitoredSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate(Instant::now())?;
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_certificate(Instant::now())?;
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

// The timer of a client connection, which decides when an HTTP/2 ping has timed out.
//
// hyper ends the connection as soon as the timeout has passed, before it reads the socket, and even if other frames
// arrive. That would end all calls to a live peer because this process has stalled, or because a queue is long.

/// Extends the timeout of a ping while the peer sends anything, and after a stall of this process.
#[derive(Clone, Debug)]
pub(crate) struct PingTimer {
    /// The connection's keepalive timeout.
    pub(crate) timeout: Duration,
    /// The time of the last read from the socket.
    pub(crate) last_read: watch::Receiver<Option<Instant>>,
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        // hyper also uses this timer for the interval between pings, which only the duration reveals.
        let duration = deadline.saturating_duration_since(self.now());
        if duration <= KEEPALIVE_INTERVAL || duration > self.timeout {
            return TokioTimer::new().sleep_until(deadline);
        }
        let deadline = Instant::from_std(deadline);
        Box::pin(PingTimeout { connection: self.clone(), deadline, timer: PeerTimer::new(deadline) })
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

struct PingTimeout {
    connection: PingTimer,
    deadline: Instant,
    timer: PeerTimer,
}

impl Future for PingTimeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { connection: PingTimer { timeout, last_read }, deadline, timer } = self.get_mut();
        timer.poll_expired(context, || {
            last_read.borrow().map_or(*deadline, |at| (at + *timeout).max(*deadline))
        })
    }
}

impl Sleep for PingTimeout {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use http_body_util::{BodyExt as _, Empty};
    use hyper::body::Incoming;
    use hyper::server::conn::http2;
    use hyper::service::service_fn;
    use tokio::io::duplex;
    use tokio::time::advance;
    use tokio_util::io::InspectWriter;
    use trunkline_cluster::OsProcess;

    use super::*;
    use crate::executor::ProcessExecutor;

    async fn read_all(request: http::Request<Incoming>) -> hyper::Result<http::Response<Empty<Bytes>>> {
        request.into_body().collect().await.map(|_| http::Response::default())
    }

    fn request() -> http::Request<RequestBody> {
        http::Request::post("http://peer/").body(RequestBody::Unary(vec![7; 5_000].into())).unwrap()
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
        let connection = Connection::over(Box::new(near), "peer".into(), None, &process, TrafficClass::Calls)
            .await
            .unwrap();
        // The first call also exchanges settings, so it is not counted.
        connection.clone().send(request()).await.unwrap();
        writes.store(0, Ordering::Relaxed);
        for _ in 0..10 {
            connection.clone().send(request()).await.unwrap();
        }
        assert_eq!(writes.load(Ordering::Relaxed), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn ping_times_out_only_if_the_peer_is_silent() {
        // How long the sleep is not polled, whether the socket is read then, and when it ends, in milliseconds.
        for (stall, is_read, expected) in [(100, false, 1_450), (900, true, 2_350), (3_000, false, 3_500)] {
            let ((reads, last_read), start) = (watch::channel(None), Instant::now());
            let timer = PingTimer { timeout: Duration::from_millis(1_450), last_read };
            let timeout = timer.sleep(timer.timeout);
            advance(Duration::from_millis(stall)).await;
            reads.send_replace(is_read.then(Instant::now));
            timeout.await;
            assert_eq!(start.elapsed().as_millis(), expected);
        }
    }
}
