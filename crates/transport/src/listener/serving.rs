//! Serves HTTP/2 or HTTP/1.1 on one accepted connection until it closes.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};
use trunkline_channel::Socket;
use trunkline_channel::http2::{FRAME_SIZE, ProcessExecutor, coalesce_writes};
use trunkline_types::limits::{
    CLIENT_HEADER_BYTES_MAX, CLIENT_STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES,
    LISTENER_FIRST_BYTES_TIMEOUT, LISTENER_KEEPALIVE_INTERVAL, LISTENER_KEEPALIVE_TIMEOUT, STREAM_RESETS_MAX,
    STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX,
};

use crate::admission::{Connection, FrameScanner, Peer};
use crate::listener::dispatch::RequestDispatcher;
use crate::listener::framing::count_head;
use crate::listener::head_timer::HeadTimer;

/// The receive window of a client's connection. The budget for unread data limits the memory. This window exceeds one
/// connection's default share of that budget, so that stalled streams do not block the other calls on their connection.
const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
/// The receive window and the concurrent streams of a connection that can make only health checks.
const HEALTH_WINDOW_BYTES: u32 = 65_535;
const HEALTH_STREAMS_MAX: u32 = 100;
/// Concurrent streams of a connection to a secured admin listener, which has no budget for the responses that an
/// anonymous caller leaves unread.
const ADMIN_STREAMS_MAX: u32 = 256;

pub(super) async fn serve(
    dispatcher: Arc<RequestDispatcher>,
    accepted: Arc<Connection>,
    socket: Box<dyn Socket>,
    closing: oneshot::Receiver<()>,
) {
    let peer = accepted.peer();
    let head_timer = HeadTimer::default();
    let builder = http_settings(&dispatcher, peer, head_timer.clone());
    let first_bytes = if dispatcher.serves_pages() && !peer.is_checked() { 1 } else { PREFACE_BYTES };
    let scanner = dispatcher.is_for_clients().then(|| accepted.frame_scanner());
    let socket = AcceptedSocket::new(socket, first_bytes, scanner, head_timer);
    let service = service_fn({
        let (dispatcher, accepted) = (dispatcher.clone(), accepted.clone());
        move |request: http::Request<Incoming>| {
            let (dispatcher, accepted) = (dispatcher.clone(), accepted.clone());
            async move {
                let mut response = dispatcher.dispatch(accepted.clone(), request).await;
                count_head(&mut response, &accepted);
                Ok::<_, Infallible>(response)
            }
        }
    });
    let (socket, coalescer) = coalesce_writes(socket);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    let outcome = tokio::select! {
        biased;
        _ = closing => {
            accepted.begin_draining();
            // GOAWAY makes the peer connect again, with its current certificate.
            connection.as_mut().graceful_shutdown();
            coalescer.run(connection).await
        }
        outcome = coalescer.run(connection.as_mut()) => outcome,
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "a caller's connection was lost");
    }
}

fn http_settings(
    dispatcher: &RequestDispatcher,
    peer: &Peer,
    head_timer: HeadTimer,
) -> auto::Builder<ProcessExecutor> {
    let mut builder = auto::Builder::new(ProcessExecutor(dispatcher.process().clone()));
    // A peer that lacks TLS gets an explanation in the protocol that it uses.
    if !dispatcher.serves_http1() && !peer.lacks_tls() {
        builder = builder.http2_only();
    }
    builder.http1().timer(head_timer);
    // Callers cancel hundreds of calls at once when they stop or time out, which must not be treated as an
    // attack.
    let (window, connection_window, streams, resets) = if peer.is_limited_to_health() {
        (HEALTH_WINDOW_BYTES, HEALTH_WINDOW_BYTES, HEALTH_STREAMS_MAX, HEALTH_STREAMS_MAX as usize)
    } else if dispatcher.is_for_clients() {
        (
            CLIENT_STREAM_WINDOW_BYTES,
            CLIENT_CONNECTION_WINDOW_BYTES,
            STREAMS_PER_CONNECTION_MAX,
            STREAM_RESETS_MAX,
        )
    } else if dispatcher.serves_pages() && peer.is_checked() {
        (STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES, ADMIN_STREAMS_MAX, STREAM_RESETS_MAX)
    } else {
        (STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX, STREAM_RESETS_MAX)
    };
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(window)
        .initial_connection_window_size(connection_window)
        .max_frame_size(FRAME_SIZE)
        .max_concurrent_streams(streams)
        .max_pending_accept_reset_streams(resets)
        .max_local_error_reset_streams(resets)
        .keep_alive_interval(LISTENER_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(LISTENER_KEEPALIVE_TIMEOUT);
    if dispatcher.is_for_clients() || dispatcher.serves_pages() {
        builder.http2().max_header_list_size(CLIENT_HEADER_BYTES_MAX);
    }
    builder
}

// Times out accepted connections that do not send their first bytes.

/// Length of the HTTP/2 preface. Keepalive pings cannot detect a dead client until it has arrived.
pub(super) const PREFACE_BYTES: usize = 24;

/// A socket whose reads fail if the first bytes do not arrive in time. It also reports its reads to its scanner and timer.
pub(super) struct AcceptedSocket {
    socket: Box<dyn Socket>,
    missing_bytes: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    scanner: Option<FrameScanner>,
    head_timer: HeadTimer,
}

impl AcceptedSocket {
    pub(super) fn new(
        socket: Box<dyn Socket>,
        missing_bytes: usize,
        scanner: Option<FrameScanner>,
        head_timer: HeadTimer,
    ) -> Self {
        let deadline = Some(Box::pin(sleep(LISTENER_FIRST_BYTES_TIMEOUT)));
        Self { socket, missing_bytes, deadline, scanner, head_timer }
    }
}

impl AsyncRead for AcceptedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.socket).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.head_timer.record_read();
        }
        if self.scanner.as_mut().is_some_and(|scanner| !scanner.scan(&buffer.filled()[before..])) {
            self.scanner = None;
        }
        let Some(deadline) = &mut self.deadline else { return polled };
        if polled.is_pending() && deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.missing_bytes = self.missing_bytes.saturating_sub(buffer.filled().len() - before);
        if self.missing_bytes == 0 {
            self.deadline = None;
        }
        polled
    }
}

impl AsyncWrite for AcceptedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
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
