//! Serves one peer's `Exchange` stream. Requests start in arrival order, and responses are batched and sent
//! in completion order.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_ports::{Host, Receiver, Responder};
use trunkline_wire::Status;
use trunkline_wire::internal::{RaftFrame, RaftFrames};

use super::answer::{self, Answered};
use super::check_voter;
use crate::link::{APART, idle_timeout};
use crate::members::Members;
use crate::rollback::RollbackGuard;

/// Maximum number of requests in flight. At this limit the stream is not read, which applies backpressure to
/// the peer.
const IN_FLIGHT_MAX: usize = 4_096;
/// Maximum number of responses per message.
const FRAMES_MAX: usize = 256;

type Answers = FuturesUnordered<BoxFuture<'static, Answered>>;

enum Event {
    Message(Result<Option<RaftFrames>, Status>),
    Answer(Answered),
    /// The batch of responses must be sent now.
    Due,
    Silence,
}

/// Performs the handshake, then handles requests until the stream ends or times out.
pub(super) async fn serve(
    host: Host,
    members: Arc<Members>,
    guard: Arc<RollbackGuard>,
    mut requests: Receiver<RaftFrames>,
    responses: Responder<RaftFrames>,
) -> Result<(), Status> {
    let first = requests.next().await?.unwrap_or_default();
    let peer = check_voter(&host, first.hello.as_ref())?;
    let is_member = || host.map.borrow().member(peer).is_some();
    guard.check_request(&first).await?;
    let hello = guard.hello(peer);
    if responses.send(&hello).await.is_err() || hello.quarantined {
        return Ok(());
    }
    let (mut answers, mut ready) = (Answers::new(), Ready::default());
    begin(first, is_member(), &members, &mut answers);
    loop {
        let message = if ready.is_due() {
            // Yield, so that the responses of other groups whose entries shared the same fsync join this
            // message.
            tokio::task::yield_now().await;
            Some(ready.take(&mut answers))
        } else {
            match next(&mut requests, &mut answers, ready.due).await {
                Event::Message(Ok(Some(message))) => begin(message, is_member(), &members, &mut answers),
                Event::Message(Ok(None)) => return Ok(()),
                Event::Message(Err(status)) => return Err(status),
                Event::Answer(answer) => {
                    ready.add(answer);
                    None
                }
                Event::Due => None,
                Event::Silence => return Err(Status::unavailable("the caller has been idle for too long")),
            }
        };
        if let Some(message) = message
            && responses.send(&RaftFrames { writes: guard.writes(), ..message }).await.is_err()
        {
            return Ok(());
        }
    }
}

async fn next(requests: &mut Receiver<RaftFrames>, answers: &mut Answers, due: Option<Instant>) -> Event {
    let has_room = answers.len() < IN_FLIGHT_MAX;
    tokio::select! {
        biased;
        Some(answer) = answers.next() => Event::Answer(answer),
        () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Event::Due,
        message = timeout(idle_timeout(), requests.next()), if has_room => {
            message.map_or(Event::Silence, Event::Message)
        }
    }
}

/// Starts handling the requests in `message`. An empty message is a keepalive, for which an empty reply is
/// returned.
fn begin(
    message: RaftFrames,
    is_member: bool,
    members: &Arc<Members>,
    answers: &mut Answers,
) -> Option<RaftFrames> {
    let is_empty = message.frames.is_empty();
    message.frames.into_iter().for_each(|frame| answers.push(answer::answer(members, frame, is_member)));
    is_empty.then(RaftFrames::default)
}

/// Completed responses that have not been sent yet.
#[derive(Default)]
struct Ready {
    frames: Vec<RaftFrame>,
    due: Option<Instant>,
    sent_at: Option<Instant>,
}

impl Ready {
    fn add(&mut self, answered: Answered) {
        let now = Instant::now();
        let at = self.sent_at.filter(|_| answered.can_wait).map_or(now, |sent_at| sent_at + APART);
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
        self.frames.push(answered.frame);
    }

    fn is_due(&self) -> bool {
        self.frames.len() >= FRAMES_MAX || self.due.is_some_and(|due| due <= Instant::now())
    }

    /// Returns the batch as a message, after adding the responses that have completed in the meantime.
    fn take(&mut self, answers: &mut Answers) -> RaftFrames {
        while self.frames.len() < FRAMES_MAX
            && let Some(Some(answered)) = answers.next().now_or_never()
        {
            self.frames.push(answered.frame);
        }
        (self.due, self.sent_at) = (None, Some(Instant::now()));
        RaftFrames { frames: std::mem::take(&mut self.frames), ..RaftFrames::default() }
    }
}
