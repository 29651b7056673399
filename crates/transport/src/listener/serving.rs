//! Serves one accepted connection until it closes.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::watch;
use tokio::time::sleep;
use trunkline_channel::http2::{FRAME_SIZE, ProcessExecutor, coalesce_writes};
use trunkline_types::limits::{
    CLIENT_STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES, LISTENER_KEEPALIVE_INTERVAL,
    LISTENER_KEEPALIVE_TIMEOUT, STREAM_RESETS_MAX, STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX,
};

use crate::listener::connections::AcceptedConnection;
use crate::listener::dispatch::RequestDispatcher;
use crate::listener::framing::count_head;
use crate::listener::peer::Peer;
use crate::listener::preface_timeout::{PREFACE_BYTES, PrefaceTimeout};
use crate::listener::{Accepted, Protection};

/// The receive window of a client's connection. The budget for unread data limits the memory. This window exceeds one
/// connection's default share of that budget, so that stalled streams do not block the other calls on their connection.
const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 256 << 20;
/// The receive window and the concurrent streams of a connection that can make only health checks.
const HEALTH_WINDOW_BYTES: u32 = 65_535;
const HEALTH_STREAMS_MAX: u32 = 100;
/// Concurrent streams of a connection to a secured admin listener, which has no budget for the responses that an
/// anonymous caller leaves unread.
const ADMIN_STREAMS_MAX: u32 = 256;
/// How long a connection stays open after its certificate has become invalid, so that its calls can report the error.
const INVALID_CERTIFICATE_GRACE: Duration = Duration::from_secs(3);

pub(super) async fn serve(
    (socket, address): Accepted,
    protection: Protection,
    dispatcher: Arc<RequestDispatcher>,
    accepted: Arc<AcceptedConnection>,
    mut draining: watch::Receiver<bool>,
) {
    let Some((peer, socket)) = Box::pin(Peer::accept(socket, address, protection)).await else { return };
    let (peer, process) = (accepted.set_peer(peer), dispatcher.process());
    let builder = http_settings(&dispatcher, peer);
    let first_bytes = if dispatcher.serves_pages() && !peer.is_checked() { 1 } else { PREFACE_BYTES };
    let socket = PrefaceTimeout::new(socket, first_bytes);
    let service = service_fn({
        let (dispatcher, accepted) = (dispatcher.clone(), accepted.clone());
        move |request: http::Request<Incoming>| {
            let (dispatcher, accepted) = (dispatcher.clone(), accepted.clone());
            async move {
                let mut response = dispatcher.handle(accepted.clone(), request).await;
                count_head(&mut response, &accepted);
                Ok::<_, Infallible>(response)
            }
        }
    });
    let (socket, coalescer) = coalesce_writes(socket);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    let mut invalidated = pin!(peer.certificate_invalidated(process).fuse());
    let outcome = tokio::select! {
        biased;
        // This branch comes first, so that no call is served before the certificate's first check.
        () = &mut invalidated => None,
        outcome = coalescer.run(connection.as_mut()) => Some(outcome),
        () = drain_started(&mut draining) => None,
    };
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            // GOAWAY makes the peer connect again, with its current certificate.
            connection.as_mut().graceful_shutdown();
            let grace_over = async {
                if !invalidated.is_terminated() {
                    invalidated.await;
                }
                sleep(INVALID_CERTIFICATE_GRACE).await;
            };
            tokio::select! {
                biased;
                () = grace_over => return,
                outcome = coalescer.run(connection) => outcome,
            }
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "a caller's connection was lost");
    }
}

fn http_settings(dispatcher: &RequestDispatcher, peer: &Peer) -> auto::Builder<ProcessExecutor> {
    let mut builder = auto::Builder::new(ProcessExecutor(dispatcher.process().clone()));
    // A peer that lacks TLS gets an explanation in the protocol that it uses.
    if !dispatcher.serves_http1() && !peer.lacks_tls() {
        builder = builder.http2_only();
    }
    // HTTP/1 has its own timeout for request headers.
    builder.http1().timer(TokioTimer::new());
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
    builder
}

/// Resolves when draining begins or the listener is dropped.
async fn drain_started(draining: &mut watch::Receiver<bool>) {
    let _ = draining.wait_for(|draining| *draining).await;
}
