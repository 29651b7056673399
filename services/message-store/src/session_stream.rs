//! The network side of a session with a voter.
//!
//! The store connects to the nearest voter that responds, and returns to the nearest one when that is ready
//! again. It also leaves a stalled voter, which responds but does not receive its groups' commits, if another
//! voter is ready.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Class, Host, Peer, Receiver, Sender};
use trunkline_runtime::Backoff;
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL, SUSPECT_AFTER};
use trunkline_wire::Status;
use trunkline_wire::internal::node_service::GET_STATUS;
use trunkline_wire::internal::order_service::SESSION;
use trunkline_wire::internal::{
    GetStatusRequest, Heartbeat, SessionRequest, SessionRequests, SessionResponses, session_request,
    session_response,
};

use crate::follow_stream::silent;
use crate::handle::{Handle, Input};
use crate::layout::Plan;
use crate::outlet::Inlet;

const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The initial interval for probing the nearest voter while connected to another one. It starts short,
/// because the nearest voter is probably just restarting, and backs off while that voter is not ready.
const PROBE_FIRST: Duration = Duration::from_millis(500);
const PROBE_MAX: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maintains the session of one plan until the task is aborted.
pub(crate) async fn run(host: Host, handle: Handle, number: usize, plan: Plan) {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    let mut probe = Backoff::new(PROBE_FIRST, PROBE_MAX);
    let mut at = 0;
    loop {
        let Some(voter) = plan.voters.get(at) else { return };
        let nearest = plan.voters.first().filter(|_| at > 0);
        let (began, mut heard) = (Instant::now(), None);
        let stalled = Notify::new();
        let session = session_once(&host, &handle, number, voter, &mut heard, &stalled);
        let better = tokio::select! {
            biased;
            ended = session => {
                if let Err(status) = ended {
                    tracing::debug!(%voter, %status, "a session has ended");
                }
                None
            }
            () = nearest_is_ready(&host, nearest, &mut probe) => Some(0),
            other = ready_voter(&host, &plan.voters, at, &stalled) => Some(other),
        };
        let was_stable = heard.is_some() && backoff.reset_if_stable(began.elapsed());
        if was_stable && at == 0 {
            probe.reset();
        }
        // Redialing an unresponsive voter would cost a second timeout.
        let was_responsive = heard.is_some_and(|heard| heard.elapsed() < SUSPECT_AFTER);
        at = better.unwrap_or(if was_stable && was_responsive { 0 } else { (at + 1) % plan.voters.len() });
        if at == 0 {
            backoff.wait(&host.process).await;
        }
    }
}

/// Runs one session until it ends. Sets `last_received` to the time of the voter's last message, and notifies
/// `stalled` each time the voter reports that it is stalled.
async fn session_once(
    host: &Host,
    handle: &Handle,
    plan: usize,
    voter: &Arc<str>,
    heard: &mut Option<Instant>,
    stalled: &Notify,
) -> Result<(), Status> {
    let peer = Peer::new(voter.clone(), Class::Calls);
    let opening = host.network.open(&peer, SESSION, CallOptions::default());
    let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await.map_err(|_| silent())??;
    let (outlet, mut inlet) = handle.outlet();
    let stream = handle.stream();
    handle.tell(Input::SessionUp { plan, stream, outlet }).await?;
    tokio::select! {
        biased;
        ended = receive(handle, plan, stream, &mut receiver, heard, stalled) => ended,
        ended = send_all(&mut inlet, &sender) => ended,
    }
}

async fn receive(
    handle: &Handle,
    plan: usize,
    stream: u64,
    receiver: &mut Receiver<SessionResponses>,
    heard: &mut Option<Instant>,
    stalled: &Notify,
) -> Result<(), Status> {
    loop {
        let message = timeout(failure_timeout(), receiver.next()).await.map_err(|_| silent())??;
        let Some(message) = message else { return Ok(()) };
        *heard = Some(Instant::now());
        for what in message.responses.into_iter().filter_map(|response| response.what) {
            if matches!(what, session_response::What::Stalled(_)) {
                stalled.notify_one();
            }
            handle.tell(Input::SessionFrame { plan, stream, what }).await?;
        }
    }
}

async fn send_all(
    inlet: &mut Inlet<SessionRequests>,
    sender: &Sender<SessionRequests>,
) -> Result<(), Status> {
    loop {
        let message = match timeout(HEARTBEAT_INTERVAL, inlet.next()).await {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(()),
            Err(_) => heartbeat(),
        };
        let sent = timeout(failure_timeout(), sender.send(&message)).await.map_err(|_| silent())?;
        sent.map_err(|_| Status::unavailable("the stream is closed"))?;
    }
}

fn heartbeat() -> SessionRequests {
    let what = session_request::What::Heartbeat(Heartbeat {});
    SessionRequests { requests: vec![SessionRequest { what: Some(what) }] }
}

/// Completes when the `nearest` voter is ready. Never completes if `nearest` is `None`.
async fn nearest_is_ready(host: &Host, nearest: Option<&Arc<str>>, probe: &mut Backoff) {
    let Some(nearest) = nearest else { return futures::future::pending().await };
    loop {
        probe.wait(&host.process).await;
        if is_ready(host, nearest).await {
            return;
        }
    }
}

/// Returns the position of the nearest other voter that is ready while the `current` one is stalled.
///
/// The session stays open until there is one, because in a datacenter that is cut off a stalled voter is the best there is.
async fn ready_voter(host: &Host, voters: &[Arc<str>], current: usize, stalled: &Notify) -> usize {
    loop {
        stalled.notified().await;
        let probes = voters
            .iter()
            .enumerate()
            .map(|(at, voter)| async move { at != current && is_ready(host, voter).await });
        if let Some(at) = join_all(probes).await.into_iter().position(|is_ready| is_ready) {
            return at;
        }
    }
}

async fn is_ready(host: &Host, voter: &Arc<str>) -> bool {
    let peer = Peer::new(voter.clone(), Class::Calls);
    let until = CallOptions::until(Instant::now() + PROBE_TIMEOUT);
    host.network.call(&peer, GET_STATUS, &GetStatusRequest {}, until).await.is_ok_and(|status| status.ready)
}
