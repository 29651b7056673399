//! Receives the requests of a PushStream, and joins those that arrive together.
//!
//! The keys of a small request spread it over many partitions, with about one message in each batch. Joined requests
//! share their batches. A request waits for further ones only while the stream has many messages in flight. Otherwise a client
//! that sends as results arrive would keep sending small requests, because small batches complete one by one.

use std::time::Duration;

use futures::future::poll_immediate;
use tokio::time::{Instant, timeout_at};
use trunkline_api::Status;
use trunkline_api::v1::{Message, PushStreamRequest};
use trunkline_rpc::Receiver;
use trunkline_types::PartitionCount;
use trunkline_types::limits::BATCH_MESSAGES_MAX;

use crate::admission::form::RequestStarts;
use crate::request::validate;
use crate::stream::window::StreamWindow;

/// Maximum size of the messages of joined requests.
const JOINED_BYTES_MAX: usize = 1 << 20;
/// A request waits for further ones only if at least this many messages of its stream are in flight.
const LINGER_IN_FLIGHT_MIN: usize = 128;
/// It waits this long for each of those messages, but at most [`LINGER_MAX`].
const LINGER_PER_MESSAGE: Duration = Duration::from_micros(25);
const LINGER_MAX: Duration = Duration::from_millis(20);
/// It waits only until it has this many messages per partition, or the most that a request may have.
const WANTED_PER_PARTITION: usize = 4;

/// The unread requests of one stream.
pub(super) struct Requests {
    receiver: Receiver<PushStreamRequest>,
    /// A result of `receiver` that could not be joined.
    ahead: Option<Result<Option<PushStreamRequest>, Status>>,
}

impl Requests {
    pub(super) fn new(receiver: Receiver<PushStreamRequest>) -> Self {
        Self { receiver, ahead: None }
    }

    /// Like [`Receiver::next`]. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<PushStreamRequest>, Status> {
        match self.ahead.take() {
            Some(ahead) => ahead,
            None => self.receiver.next().await,
        }
    }

    /// Appends the messages of waiting requests to those of `first`, as long as they have the same settings. Their topic
    /// has `partitions`, and `window` is that of the stream.
    pub(super) async fn join_waiting(
        &mut self,
        first: &mut PushStreamRequest,
        partitions: PartitionCount,
        window: &StreamWindow,
    ) -> RequestStarts {
        let mut starts = RequestStarts::default();
        if !is_joinable(first) {
            return starts;
        }
        let wanted = BATCH_MESSAGES_MAX.min(WANTED_PER_PARTITION * partitions.get() as usize);
        let (mut bytes, started_at) = (size(first), Instant::now());
        loop {
            let is_small = first.messages.len() < wanted && bytes <= JOINED_BYTES_MAX / 2;
            let until = started_at + if is_small { linger(window.in_flight()) } else { Duration::ZERO };
            let Some(result) = self.next_by(until).await else { break };
            match result {
                Ok(Some(next))
                    if is_joinable(&next)
                        && keeps_settings(first, &next)
                        && first.messages.len() + next.messages.len() <= BATCH_MESSAGES_MAX
                        && bytes + size(&next) <= JOINED_BYTES_MAX =>
                {
                    bytes += size(&next);
                    starts.add(first.messages.len());
                    first.messages.extend(next.messages);
                }
                other => {
                    self.ahead = Some(other);
                    break;
                }
            }
        }
        starts
    }

    /// Like [`Self::next`], but returns `None` if no request has arrived by `until`.
    async fn next_by(&mut self, until: Instant) -> Option<Result<Option<PushStreamRequest>, Status>> {
        // A timer would round up to the next millisecond.
        if until <= Instant::now() {
            return poll_immediate(self.next()).await;
        }
        timeout_at(until, self.next()).await.ok()
    }
}

/// Returns how long a request may wait for further ones while its stream has `in_flight` messages.
fn linger(in_flight: usize) -> Duration {
    if in_flight < LINGER_IN_FLIGHT_MIN {
        return Duration::ZERO;
    }
    LINGER_MAX.min(LINGER_PER_MESSAGE * u32::try_from(in_flight).unwrap_or(u32::MAX))
}

/// Returns whether the request has only messages whose keys choose their partitions.
fn is_joinable(request: &PushStreamRequest) -> bool {
    // A wrong partition, or a producer without one, must end the stream at its own request. Kafka's clients show the push
    // time only for a batch without timestamps.
    let can_share = |message: &Message| {
        message.key_bytes().is_some()
            && message.partition.is_none()
            && message.producer_id.is_empty()
            && message.timestamp.is_none()
    };
    request.batch.is_none()
        && request.large.is_none()
        && request.chunk.is_none()
        && !request.messages.is_empty()
        && request.messages.iter().all(can_share)
}

fn keeps_settings(first: &PushStreamRequest, next: &PushStreamRequest) -> bool {
    (next.topic.is_empty() || next.topic == first.topic)
        && (next.ack_level == 0 || next.ack_level == first.ack_level)
        && next.require_topic == first.require_topic
        && next.resend_of == first.resend_of
}

fn size(request: &PushStreamRequest) -> usize {
    request.messages.iter().map(validate::size).sum()
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use trunkline_api::Message as _;

    use super::*;

    fn keyed(topic: &str, count: usize) -> PushStreamRequest {
        let messages = vec![Message { key: "k".to_owned(), ..Message::default() }; count];
        PushStreamRequest { topic: topic.to_owned(), messages, ..PushStreamRequest::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_small_request_of_a_busy_stream_waits_for_later_ones() {
        for (in_flight, count, expected) in
            [(127, 2, 2), (128, 2, 3), (400, 2, 5), (8_000, 2, 8), (8_000, 998, 1_000)]
        {
            let window = StreamWindow::new(8_000);
            let _permit = window.acquire(in_flight, 0).await;
            let frames = stream::repeat(()).then(|()| async {
                tokio::time::sleep(Duration::from_millis(3)).await;
                Ok(keyed("", 1).encode_to_vec().into())
            });
            let (mut requests, mut first) = (Requests::new(Receiver::new(frames.boxed())), keyed("a", count));
            requests.join_waiting(&mut first, PartitionCount::MAX, &window).await;
            assert_eq!(first.messages.len(), expected, "{in_flight} in flight");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn joining_stops_before_a_request_that_differs_or_does_not_fit() {
        let mut named = keyed("a", 1);
        named.messages[0].partition = Some(1);
        let other_level = PushStreamRequest { ack_level: 1, ..keyed("a", 1) };
        for last in [keyed("b", 1), keyed("a", 995), named, other_level] {
            let frames = [keyed("a", 3), keyed("", 1), last.clone()].map(|request| request.encode_to_vec());
            let receiver = Receiver::new(stream::iter(frames).map(|frame| Ok(frame.into())).boxed());
            let mut requests = Requests::new(receiver);
            let mut first = keyed("a", 2);
            let starts = requests.join_waiting(&mut first, PartitionCount::MAX, &StreamWindow::new(1)).await;
            let positions = (0..first.messages.len()).map(|position| starts.in_request(position));
            assert_eq!(Vec::from_iter(positions), [0, 1, 0, 1, 2, 0]);
            assert_eq!(requests.next().await.unwrap(), Some(last));
        }
    }
}
