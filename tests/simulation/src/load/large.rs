//! Large messages, whose payload is sent in chunks. Their key holds the message number, and a fetch verifies
//! the payload.

use bytes::Bytes;
use trunkline_api::Status;
use trunkline_api::v1::{self, PushStreamRequest, ReceivedMessage};
use trunkline_rpc::Sender;
use trunkline_testkit::Random;
use trunkline_types::ProducerSeq;

use super::LoadContext;
use super::producer::with_producer_seq;
use crate::calls::large_requests;
use crate::oracle::{MessageNumber, PUBLISHER_ABORTED, payload};
use crate::plan::{CHUNK_BYTES, INLINE_BYTES_MAX, index};

/// Limit on the random part of a payload's size. Most payloads have only a few chunks.
const BYTES_MAX: u64 = 20 * CHUNK_BYTES;

/// Sends one message in chunks. One time in 20, it abandons the upload and returns an error.
pub(super) async fn send(
    sender: &Sender<PushStreamRequest>,
    topic: String,
    level: v1::AckLevel,
    message: MessageNumber,
    produced: Option<ProducerSeq>,
    random: &Random,
) -> Result<(), Status> {
    let drawn = random.below(BYTES_MAX);
    let bytes = INLINE_BYTES_MAX + 1 + drawn * drawn / BYTES_MAX;
    let payload = Bytes::from(payload(message, usize::try_from(bytes).unwrap_or(0)));
    let stream_closed = |_| Status::unknown("the stream has ended");
    let header = with_producer_seq(v1::Message { key: message.key(), ..v1::Message::default() }, produced);
    let (first, chunks) = large_requests(topic, level, header, &payload, CHUNK_BYTES);
    sender.send(&first).await.map_err(stream_closed)?;
    let abort_at = random.one_in(20).then(|| index(random, chunks.len()));
    for (number, chunk) in chunks.iter().enumerate() {
        if abort_at == Some(number) {
            return Err(Status::unknown(PUBLISHER_ABORTED));
        }
        sender.send(chunk).await.map_err(stream_closed)?;
    }
    Ok(())
}

/// Fetches and verifies the payload if `received` is a large message. Returns `false` if the fetch failed.
pub(super) async fn fetch_and_verify(
    shared: &LoadContext,
    datacenter: usize,
    topic: usize,
    received: &ReceivedMessage,
) -> bool {
    let Some(large) = &received.large else { return true };
    let client = &shared.clients[datacenter][datacenter];
    let fetched = client.fetch(&shared.plan.topic(topic), received.message_id).await;
    let Ok(bytes) = fetched else { return false };
    let message = MessageNumber::of_received(received);
    let pushed = message.is_some_and(|message| payload(message, bytes.len()) == bytes);
    if !pushed || bytes.len() as u64 != large.bytes {
        let description = format!("topic {topic}, ID {}: fetched in {}", received.message_id, client.name());
        shared.oracle.with(|record| record.unexpected.push(description));
    }
    shared.oracle.with(|record| record.fetched += 1);
    true
}
