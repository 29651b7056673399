//! Batches the responses of a store session: order events of all groups, restart requests and heartbeats.
//!
//! Responses that are ready together share one message. A busy node also combines commits that leaders in
//! different datacenters make a few milliseconds apart, unless a group's events follow a pause.

use std::future::Future;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use trunkline_api::Message as _;
use trunkline_cluster::stream::{Outbound, StreamError};
use trunkline_ports::{Batching, GroupSchedules};
use trunkline_rpc::process::failure_timeout;
use trunkline_types::limits::{SESSION_BATCH_BYTES_MAX, STREAM_QUEUE_MAX};
use trunkline_wire::internal::{SessionResponse, SessionResponses, session_response::Kind};

/// Queues responses to a store, to be sent in batches. Clones share the queue.
#[derive(Clone, Debug)]
pub(super) struct ResponseBatcher(mpsc::Sender<SessionResponse>);

impl ResponseBatcher {
    /// Returns the batcher, and the future that sends its batches. The future completes only with an error.
    pub(super) fn new(
        outbound: Outbound<SessionResponses>,
        batching: Batching,
    ) -> (Self, impl Future<Output = Result<(), StreamError>>) {
        let (sender, queue) = mpsc::channel(STREAM_QUEUE_MAX);
        (Self(sender), send_all(queue, outbound, batching))
    }

    /// Queues a response. Fails if the queue stays full for a failure timeout, which means that the store has
    /// stopped reading.
    pub(super) async fn send(&self, kind: Kind) -> Result<(), StreamError> {
        let queued = timeout(failure_timeout(), self.0.send(SessionResponse { kind: Some(kind) })).await;
        queued.map_err(|_| StreamError::Unresponsive)?.map_err(|_| StreamError::Closed)
    }
}

async fn send_all(
    mut queue: mpsc::Receiver<SessionResponse>,
    mut outbound: Outbound<SessionResponses>,
    batching: Batching,
) -> Result<(), StreamError> {
    let mut next_at = Instant::now();
    let mut schedules = GroupSchedules::default();
    while let Some(first) = queue.recv().await {
        let now = Instant::now();
        let follows_pause = |group| schedules.follows_pause(group, &batching, now);
        if now < next_at && batching.is_busy() && !group_with_events(&first).is_some_and(follows_pause) {
            sleep_until(next_at).await;
        }
        // Yield, so that other groups that applied entries at the same tick can add their events.
        tokio::task::yield_now().await;
        // A leader commits once per interval. The spacing is shorter, so that it never delays a single group's events.
        let sent_at = Instant::now();
        next_at = sent_at + batching.interval() * 3 / 4;
        let mut message = SessionResponses::default();
        let (mut bytes, mut next) = (0, Some(first));
        while let Some(response) = next {
            if let Some(group) = group_with_events(&response) {
                schedules.record_flush(group, sent_at);
            }
            bytes += response.encoded_len();
            message.responses.push(response);
            next = if bytes < SESSION_BATCH_BYTES_MAX { queue.try_recv().ok() } else { None };
        }
        outbound.send_owned(message).await?;
    }
    Err(StreamError::Closed)
}

/// Returns the group whose order events `response` contains, if it contains any.
fn group_with_events(response: &SessionResponse) -> Option<u32> {
    match &response.kind {
        Some(Kind::Events(events)) if !events.entries.is_empty() => Some(events.group),
        _ => None,
    }
}
