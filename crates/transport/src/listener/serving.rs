//! Serves one accepted connection until it closes.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::watch;
use trunkline_channel::Socket;
use trunkline_channel::http2::{FRAME_SIZE, ProcessExecutor, coalesce_writes};
use trunkline_types::limits::{
    CLIENT_STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES, LISTENER_KEEPALIVE_INTERVAL,
    LISTENER_KEEPALIVE_TIMEOUT, STREAM_RESETS_MAX, STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION_MAX,
};

use crate::listener::connections::AcceptedConnection;
use crate::listener::dispatch::RequestDispatcher;
use crate::listener::framing::count_head;
use crate::listener::preface_timeout::{PREFACE_BYTES, PrefaceTimeout};

/// The receive window of a client's connection. The budget for unread data limits the memory. This window exceeds one
/// connection's default share of that budget, so that stalled streams do not block the other calls on their connection.
const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 256 << 20;

pub(super) async fn serve(
    socket: Box<dyn Socket>,
    dispatcher: Arc<RequestDispatcher>,
    accepted: Arc<AcceptedConnection>,
    mut draining: watch::Receiver<bool>,
) {
    let mut builder = auto::Builder::new(ProcessExecutor(dispatcher.process().clone()));
    if !dispatcher.serves_http1() {
        builder = builder.http2_only();
    }
    // HTTP/1 has its own timeout for request headers.
    builder.http1().timer(TokioTimer::new());
    let first_bytes = if dispatcher.serves_http1() { 1 } else { PREFACE_BYTES };
    let socket = PrefaceTimeout::new(socket, first_bytes);
    // Callers cancel hundreds of calls at once when they stop or time out, which must not be treated as an
    // attack.
    let resets = STREAM_RESETS_MAX;
    let (window, connection_window) = if dispatcher.is_for_clients() {
        (CLIENT_STREAM_WINDOW_BYTES, CLIENT_CONNECTION_WINDOW_BYTES)
    } else {
        (STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES)
    };
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(window)
        .initial_connection_window_size(connection_window)
        .max_frame_size(FRAME_SIZE)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_pending_accept_reset_streams(resets)
        .max_local_error_reset_streams(resets)
        .keep_alive_interval(LISTENER_KEEPALIVE_INTERVAL)
        .keep_alive_timeout(LISTENER_KEEPALIVE_TIMEOUT);
    let service = service_fn(move |request: http::Request<Incoming>| {
        let (dispatcher, accepted) = (dispatcher.clone(), accepted.clone());
        async move {
            let mut response = dispatcher.handle(accepted.clone(), request).await;
            count_head(&mut response, &accepted);
            Ok::<_, Infallible>(response)
        }
    });
    let (socket, coalescer) = coalesce_writes(socket);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(socket), service));
    let outcome = tokio::select! {
        biased;
        outcome = coalescer.run(connection.as_mut()) => outcome,
        () = drain_started(&mut draining) => {
            connection.as_mut().graceful_shutdown();
            coalescer.run(connection).await
        }
    };
    if let Err(error) = outcome {
        tracing::debug!(%error, "a caller's connection was lost");
    }
}

/// Resolves when draining begins or the listener is dropped.
async fn drain_started(draining: &mut watch::Receiver<bool>) {
    let _ = draining.wait_for(|draining| *draining).await;
}
