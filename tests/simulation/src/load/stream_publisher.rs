//! A publisher that uses `PushStream` with several messages in flight. It opens a new stream when one ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trunkline_api::Status;
use trunkline_api::status::{reason, unavailable};
use trunkline_api::v1::{PushStreamRequest, PushStreamResponse};
use trunkline_testkit::Random;
use trunkline_types::{ProducerId, ProducerSeq};

use super::producer::{random_producer_id, with_producer_seq};
use super::publisher::body;
use super::{ERROR_BACKOFF, LoadContext, PUSH_TIMEOUT, batches, large};
use crate::oracle::{MessageNumber, PushParams};
use crate::plan::{Publisher, between};

/// Number of requests in a burst, subject to the in-flight limit.
const BURST_SIZE: u64 = 4;
/// Exclusive limit on the gap between requests of a burst. Half of the streams have no gap.
const BURST_GAP_MS: u64 = 60;
/// Maximum number of messages in a request. Most have one.
const REQUEST_MESSAGES_MAX: usize = 3;

pub(super) async fn run(shared: Arc<LoadContext>, publisher: Publisher) {
    let random = shared.random(&publisher.name);
    for stream in 0_u64.. {
        let mut in_flight = BTreeMap::new();
        let ended = run_stream(&shared, &publisher, stream, &random, &mut in_flight).await;
        let error = ended.err().unwrap_or_else(|| unavailable(reason::UNREACHABLE, "the stream has ended"));
        // These messages were already sent, so they may have been stored.
        let error = Status::unknown(format!("{:?} {}", error.code(), error.message()));
        in_flight.into_values().for_each(|message| shared.oracle.record_failure(message, &error));
        tokio::time::sleep(ERROR_BACKOFF).await;
    }
}

/// Runs one stream until it ends or its responses time out.
async fn run_stream(
    shared: &LoadContext,
    publisher: &Publisher,
    stream: u64,
    random: &Random,
    in_flight: &mut BTreeMap<u64, MessageNumber>,
) -> Result<(), Status> {
    while !shared.is_pushing() {
        tokio::time::sleep(ERROR_BACKOFF).await;
    }
    let client = &shared.clients[publisher.datacenter][publisher.datacenter];
    let opened = tokio::time::timeout(PUSH_TIMEOUT, client.push_stream()).await;
    let (sender, mut receiver) = opened.map_err(|_| Status::deadline_exceeded("no stream"))??;
    let sending = PushParams {
        datacenter: publisher.datacenter,
        topic: publisher.topic,
        publisher: publisher.name.clone(),
        stream: Some(stream),
        level: publisher.level,
        producer_seq: None,
        roams: false,
    };
    // Half of the streams have their own producer ID. Their guarantees are the same.
    let producer = random.one_in(2).then(|| ProducerId(random_producer_id(random)));
    let has_gaps = random.one_in(2);
    let (mut index, mut requests) = (0_u64, 0_u64);
    let mut next = tokio::time::Instant::now();
    let mut last_activity = next;
    loop {
        let may_send = in_flight.len() < publisher.batch_size && shared.is_pushing();
        tokio::select! {
            biased;
            response = receiver.next() => {
                let Some(response) = response? else { return Ok(()) };
                last_activity = tokio::time::Instant::now();
                record_results(shared, in_flight, &response);
            }
            () = tokio::time::sleep_until(next), if may_send => {
                // The messages of a burst are ordered by one entry, or by several in quick succession.
                requests += 1;
                let is_last = requests.is_multiple_of(BURST_SIZE);
                let gap = if has_gaps { Duration::from_millis(random.below(BURST_GAP_MS)) } else { Duration::ZERO };
                next += if is_last { publisher.interval } else { gap };
                if in_flight.is_empty() {
                    last_activity = tokio::time::Instant::now();
                }
                let room = (publisher.batch_size - in_flight.len()).min(REQUEST_MESSAGES_MAX);
                let mut start = || {
                    let producer_seq = producer.map(|producer| ProducerSeq { producer, sequence: index + 1 });
                    let message = shared.oracle.start_push(&PushParams { producer_seq, ..sending.clone() });
                    in_flight.insert(index, message);
                    index += 1;
                    (message, producer_seq)
                };
                let topic = shared.plan.topic(publisher.topic);
                if publisher.chunked_one_in.is_some_and(|one_in| random.one_in(one_in)) {
                    let (message, producer_seq) = start();
                    large::send(&sender, topic, publisher.level, message, producer_seq, random).await?;
                    continue;
                }
                let (mut sent, mut messages) = (Vec::new(), Vec::new());
                let count = if random.one_in(3) { between(random, 1, room) } else { 1 };
                for _ in 0..count {
                    let (message, producer_seq) = start();
                    messages.push(with_producer_seq(body(publisher, message, random), producer_seq));
                    sent.push(message);
                }
                shared.oracle.record_request(&sent);
                let (messages, batch) = batches::content(messages, random);
                let request = PushStreamRequest {
                    topic,
                    messages,
                    batch,
                    ack_level: publisher.level.into(),
                    ..PushStreamRequest::default()
                };
                sender.send(&request).await.map_err(|_| Status::unknown("the stream has ended"))?;
            }
            () = tokio::time::sleep_until(last_activity + 2 * PUSH_TIMEOUT), if !in_flight.is_empty() => {
                return Err(Status::deadline_exceeded("the stream does not respond"));
            }
            () = tokio::time::sleep(ERROR_BACKOFF), if in_flight.is_empty() && !may_send => {}
        }
        next = next.max(tokio::time::Instant::now());
    }
}

fn record_results(
    shared: &LoadContext,
    in_flight: &mut BTreeMap<u64, MessageNumber>,
    response: &PushStreamResponse,
) {
    for item in &response.results {
        let Some(result) = &item.result else { continue };
        for offset in batches::offsets(result) {
            if let Some(message) = in_flight.remove(&(item.index + u64::from(offset))) {
                shared.oracle.record_result(message, result, offset);
            }
        }
    }
}
