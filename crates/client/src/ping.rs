//! The background task that periodically measures the latency of each endpoint.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use trunkline_api::status::is_wrong_address;
use trunkline_api::v1::{GetReceiptRequest, push_service};
use trunkline_api::{Code, Status};
use trunkline_channel::{is_connect_failure, is_still_connecting};
use trunkline_rpc::{CallOptions, TrafficClass};

use crate::inner::Inner;

/// An endpoint that does not respond within this time counts as unreachable.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// A traceparent with the sampled flag cleared, so that servers do not trace pings.
const UNSAMPLED_TRACEPARENT: &str = "00-00000000000000000000000000000001-0000000000000001-00";

/// Pings all endpoints until the client is dropped. Sets `measured` to true as soon as calls can choose an
/// endpoint, which is shortly after the first response.
pub(crate) async fn run(client: Weak<Inner>, measured: watch::Sender<bool>) {
    loop {
        let Some(inner) = client.upgrade() else { return };
        ping_all(&inner, &measured).await;
        measured.send_replace(true);
        let pause = inner.options.ping_interval;
        let jitter = pause.mul_f64(0.1) * u32::try_from(inner.process.random() % 4).unwrap_or(0);
        drop(inner);
        sleep(pause + jitter).await;
    }
}

/// Pings all endpoints, and returns as soon as one responds. If none does, returns all errors, in the order of their arrival.
pub(crate) async fn ping_any(inner: &Inner) -> Result<(), Vec<Status>> {
    let mut pings: FuturesUnordered<_> =
        (0..inner.endpoint_count()).map(|endpoint| ping_once_connected(inner, endpoint)).collect();
    let mut errors = Vec::new();
    while let Some(outcome) = pings.next().await {
        let Err(error) = outcome else { return Ok(()) };
        errors.push(error);
    }
    Err(errors)
}

/// Pings one endpoint. Waits up to the client's deadline for an attempt to connect, because a name lookup can be slow.
async fn ping_once_connected(inner: &Inner, endpoint: usize) -> Result<(), Status> {
    let started = Instant::now();
    loop {
        match ping(inner, endpoint).await {
            Err(error) if is_still_connecting(&error) && started.elapsed() < inner.options.deadline => {}
            outcome => return outcome,
        }
    }
}

async fn ping_all(inner: &Arc<Inner>, measured: &watch::Sender<bool>) {
    let started = Instant::now();
    let mut pings: FuturesUnordered<_> =
        (0..inner.endpoint_count()).map(|endpoint| ping(inner, endpoint)).collect();
    // The first endpoint to respond is the nearest. Wait a little longer for others with similar latency.
    let mut wait_until = started + PING_TIMEOUT;
    loop {
        match timeout_at(wait_until, pings.next()).await {
            Ok(None) => return,
            Ok(Some(outcome)) => {
                if outcome.is_ok() && !*measured.borrow() {
                    let elapsed = started.elapsed();
                    wait_until = wait_until.min(started + elapsed + elapsed / 4 + Duration::from_millis(5));
                }
            }
            Err(_) => {
                measured.send_replace(true);
                wait_until = started + PING_TIMEOUT * 2;
            }
        }
    }
}

/// Pings one endpoint and records the result. The ping is a `GetReceipt` with an empty receipt,
/// which the server rejects during validation without contacting another node.
async fn ping(inner: &Inner, endpoint: usize) -> Result<(), Status> {
    let started = Instant::now();
    let peer = inner.peer(endpoint, TrafficClass::Calls);
    let deadline = Some(started + PING_TIMEOUT);
    let options = CallOptions { deadline, trace: Some(UNSAMPLED_TRACEPARENT.to_owned()) };
    let request = GetReceiptRequest::default();
    let response = inner.network.call(&peer, push_service::GET_RECEIPT, &request, options).await;
    match response {
        Err(error) if error.code() != Code::InvalidArgument => {
            tracing::debug!(datacenter = inner.datacenter(endpoint), "ping failed");
            inner.record_failed_ping(endpoint, is_connect_failure(&error) || is_wrong_address(&error));
            Err(error)
        }
        _ => {
            inner.record_ping(endpoint, started.elapsed());
            Ok(())
        }
    }
}
