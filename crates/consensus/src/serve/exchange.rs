//! Serves one peer's `Exchange` stream. Requests start in arrival order, and responses are batched and sent
//! in completion order.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_ports::{NodeContext, Receiver, Responder};
use trunkline_wire::Status;
use trunkline_wire::internal::{RaftFrame, RaftFrames};

use super::check_voter;
use super::request::{self, Response};
use crate::link::{LINGER, idle_timeout};
use crate::members::MemberRegistry;
use crate::rollback::RollbackGuard;

/// Maximum number of requests in flight. At this limit the stream is not read, which applies backpressure to
/// the peer.
const IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of responses per message.
const FRAMES_MAX: usize = 256;

type PendingResponses = FuturesUnordered<BoxFuture<'static, Response>>;

enum Event {
    Message(Result<Option<RaftFrames>, Status>),
    Completed(Response),
    /// The batch of responses must be sent now.
    FlushDue,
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
    let (mut in_flight, mut batch) = (PendingResponses::new(), ResponseBatch::default());
    start_requests(first, is_member(), &members, &mut in_flight);
    loop {
        let message = if batch.is_due() {
            // Yield, so that the responses of other groups whose entries shared the same fsync join this
            // message.
            tokio::task::yield_now().await;
            Some(batch.take(&mut in_flight))
        } else {
            match next_event(&mut requests, &mut in_flight, batch.due).await {
                Event::Message(Ok(Some(message))) => {
                    start_requests(message, is_member(), &members, &mut in_flight)
                }
                Event::Message(Ok(None)) => return Ok(()),
                Event::Message(Err(status)) => return Err(status),
                Event::Completed(response) => {
                    batch.add(response);
                    None
                }
                Event::FlushDue => None,
                Event::IdleTimeout => {
                    return Err(Status::unavailable("the caller has been idle for too long"));
                }
            }
        };
        if let Some(message) = message
            && responses.send(&RaftFrames { writes: guard.writes(), ..message }).await.is_err()
        {
            return Ok(());
        }
    }
}

async fn next_event(
    requests: &mut Receiver<RaftFrames>,
    in_flight: &mut PendingResponses,
    due: Option<Instant>,
) -> Event {
    let has_capacity = in_flight.len() < IN_FLIGHT_MAX;
    tokio::select! {
        biased;
        Some(response) = in_flight.next() => Event::Completed(response),
        () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Event::FlushDue,
        message = timeout(idle_timeout(), requests.next()), if has_capacity => {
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

/// Completed responses that have not been sent yet.
#[derive(Default)]
struct ResponseBatch {
    frames: Vec<RaftFrame>,
    due: Option<Instant>,
    sent_at: Option<Instant>,
}

impl ResponseBatch {
    fn add(&mut self, response: Response) {
        let now = Instant::now();
        let at = self.sent_at.filter(|_| response.can_linger).map_or(now, |sent_at| sent_at + LINGER);
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
        self.frames.push(response.frame);
    }

    fn is_due(&self) -> bool {
        self.frames.len() >= FRAMES_MAX || self.due.is_some_and(|due| due <= Instant::now())
    }

    /// Returns the batch as a message, after adding the responses that have completed in the meantime.
    fn take(&mut self, in_flight: &mut PendingResponses) -> RaftFrames {
        while self.frames.len() < FRAMES_MAX
            && let Some(Some(response)) = in_flight.next().now_or_never()
        {
            self.frames.push(response.frame);
        }
        (self.due, self.sent_at) = (None, Some(Instant::now()));
        RaftFrames { frames: std::mem::take(&mut self.frames), ..RaftFrames::default() }
    }
}
