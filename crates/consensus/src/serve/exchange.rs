//! Serves one peer's `Exchange` stream. Requests start in arrival order, and responses are batched and sent
//! in completion order.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use trunkline_api::Status;
use trunkline_cluster::stream::standby_timeout;
use trunkline_ports::NodeContext;
use trunkline_rpc::peer_timer::peer_timeout;
use trunkline_rpc::{Receiver, Responder};
use trunkline_wire::internal::{RaftFrame, RaftFrames};

use super::check_voter;
use super::request;
use crate::link::NO_RESPONSE_ID;
use crate::members::MemberRegistry;
use crate::rollback::RollbackGuard;

/// Maximum number of requests in flight. At this limit the stream is not read, which applies backpressure to
/// the peer.
const IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of responses per message.
const FRAMES_MAX: usize = 256;

type PendingResponses = FuturesUnordered<BoxFuture<'static, RaftFrame>>;

enum Event {
    Message(Result<Option<RaftFrames>, Status>),
    Completed(RaftFrame),
    IdleTimeout,
}

/// Performs the handshake, then handles requests until the stream ends or times out.
pub(super) async fn serve(
    ctx: NodeContext,
    members: Arc<MemberRegistry>,
    guard: Arc<RollbackGuard>,
    mut requests: Receiver<RaftFrames>,
    responses: Responder<RaftFrames>,
) -> Result<(), Status> {
    let first = requests.next().await?.unwrap_or_default();
    let peer = check_voter(&ctx, first.hello.as_ref())?;
    let is_member = || ctx.map.borrow().member(peer).is_some();
    guard.check_request(&first).await?;
    let hello = guard.hello(peer);
    if responses.send(&hello).await.is_err() || hello.quarantined {
        return Ok(());
    }
    let mut in_flight = PendingResponses::new();
    start_requests(first, is_member(), &members, &mut in_flight);
    loop {
        let message = match next_event(&mut requests, &mut in_flight).await {
            Event::Message(Ok(Some(message))) => {
                start_requests(message, is_member(), &members, &mut in_flight)
            }
            Event::Message(Ok(None)) => return Ok(()),
            Event::Message(Err(status)) => return Err(status),
            Event::Completed(response) if response.id == NO_RESPONSE_ID => None,
            Event::Completed(response) => Some(batch_responses(response, &mut in_flight).await),
            Event::IdleTimeout => return Err(Status::unavailable("the caller has been idle for too long")),
        };
        if let Some(message) = message
            && responses.send(&RaftFrames { writes: guard.writes(), ..message }).await.is_err()
        {
            return Ok(());
        }
    }
}

async fn next_event(requests: &mut Receiver<RaftFrames>, in_flight: &mut PendingResponses) -> Event {
    let has_capacity = in_flight.len() < IN_FLIGHT_MAX;
    tokio::select! {
        biased;
        Some(response) = in_flight.next() => Event::Completed(response),
        message = peer_timeout(standby_timeout(), requests.next()), if has_capacity => {
            message.map_or(Event::IdleTimeout, Event::Message)
        }
    }
}

/// Starts handling the requests in `message`. An empty message is a keepalive, for which an empty reply is
/// returned.
fn start_requests(
    message: RaftFrames,
    is_member: bool,
    members: &Arc<MemberRegistry>,
    in_flight: &mut PendingResponses,
) -> Option<RaftFrames> {
    let is_empty = message.frames.is_empty();
    message.frames.into_iter().for_each(|frame| in_flight.push(request::handle(members, frame, is_member)));
    is_empty.then(RaftFrames::default)
}

/// Returns a message with `first` and the other responses that are ready.
async fn batch_responses(first: RaftFrame, in_flight: &mut PendingResponses) -> RaftFrames {
    if !in_flight.is_empty() {
        // Yield, so that the responses of other groups that shared the same message or fsync join this message.
        tokio::task::yield_now().await;
    }
    let ready = std::iter::from_fn(|| in_flight.next().now_or_never().flatten());
    let frames = std::iter::once(first).chain(ready.filter(|response| response.id != NO_RESPONSE_ID));
    RaftFrames { frames: frames.take(FRAMES_MAX).collect(), ..RaftFrames::default() }
}
