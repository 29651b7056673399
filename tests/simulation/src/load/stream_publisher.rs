//! A publisher that uses `PushStream` with several messages in flight. It opens a new stream when one ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trunkline_testkit::Random;
use trunkline_types::{Produced, ProducerId};
use trunkline_wire::Status;
use trunkline_wire::status::{reason, unavailable};
use trunkline_wire::v1::{PushStreamRequest, PushStreamResponse};

use super::producer::{name, named};
use super::publisher::body;
use super::{AFTER_ERROR, PUSH, Shared, large};
use crate::oracle::{Message, Sending};
use crate::plan::Publisher;

/// Number of messages in a burst, subject to the in-flight limit.
const TOGETHER: u64 = 4;
/// Exclusive limit on the gap between messages of a burst. Half of the streams have no gap.
const APART_MS: u64 = 60;

pub(super) async fn run(shared: Arc<Shared>, publisher: Publisher) {
    let random = shared.random(&publisher.name);
    if publisher.chunked_one_in.is_some() {
        shared.oracle.with(|record| record.lane_changers.insert(publisher.name.clone()));
    }
    for stream in 0_u64.. {
        let mut under_way = BTreeMap::new();
        let ended = one_stream(&shared, &publisher, stream, &random, &mut under_way).await;
        let why = ended.err().unwrap_or_else(|| unavailable(reason::UNREACHABLE, "the stream has ended"));
        // These messages were already sent, so they may have been stored.
        let why = Status::unknown(format!("{:?} {}", why.code(), why.message()));
        under_way.into_values().for_each(|message| shared.oracle.failed(message, &why));
        tokio::time::sleep(AFTER_ERROR).await;
    }
}

/// Runs one stream until it ends or its responses time out.
async fn one_stream(
    shared: &Shared,
    publisher: &Publisher,
    stream: u64,
    random: &Random,
    under_way: &mut BTreeMap<u64, Message>,
) -> Result<(), Status> {
    while !shared.is_pushing() {
        tokio::time::sleep(AFTER_ERROR).await;
    }
    let client = &shared.clients[publisher.datacenter][publisher.datacenter];
    let opened = tokio::time::timeout(PUSH, client.push_stream()).await;
    let (sender, mut receiver) = opened.map_err(|_| Status::deadline_exceeded("no stream"))??;
    let sending = Sending {
        datacenter: publisher.datacenter,
        topic: publisher.topic,
        publisher: publisher.name.clone(),
        stream: Some(stream),
        level: publisher.level,
        produced: None,
        roams: false,
    };
    // Half of the streams have their own producer ID. Their guarantees are the same.
    let producer = random.one_in(2).then(|| ProducerId(name(random)));
    let apart = random.one_in(2);
    let mut index = 0_u64;
    let mut next = tokio::time::Instant::now();
    let mut heard = next;
    loop {
        let may_send = under_way.len() < publisher.at_once && shared.is_pushing();
        tokio::select! {
            biased;
            response = receiver.next() => {
                let Some(response) = response? else { return Ok(()) };
                heard = tokio::time::Instant::now();
                answered(shared, under_way, &response);
            }
            () = tokio::time::sleep_until(next), if may_send => {
                // The messages of a burst are ordered by one entry, or by several in quick succession.
                let is_last = (index + 1).is_multiple_of(TOGETHER);
                let soon = if apart { Duration::from_millis(random.below(APART_MS)) } else { Duration::ZERO };
                next += if is_last { publisher.pace } else { soon };
                if under_way.is_empty() {
                    heard = tokio::time::Instant::now();
                }
                let produced = producer.map(|producer| Produced { producer, sequence: index + 1 });
                let message = shared.oracle.sends(&Sending { produced, ..sending.clone() });
                under_way.insert(index, message);
                index += 1;
                if publisher.chunked_one_in.is_some_and(|one_in| random.one_in(one_in)) {
                    let topic = shared.plan.topic(publisher.topic);
                    large::send(&sender, topic, publisher.level, message, produced, random).await?;
                    continue;
                }
                let request = PushStreamRequest {
                    topic: shared.plan.topic(publisher.topic),
                    messages: vec![named(body(publisher, message, random), produced)],
                    ack_level: publisher.level.into(),
                    ..PushStreamRequest::default()
                };
                sender.send(&request).await.map_err(|_| Status::unknown("the stream has ended"))?;
            }
            () = tokio::time::sleep_until(heard + 2 * PUSH), if !under_way.is_empty() => {
                return Err(Status::deadline_exceeded("the stream answers nothing"));
            }
            () = tokio::time::sleep(AFTER_ERROR), if under_way.is_empty() && !may_send => {}
        }
        next = next.max(tokio::time::Instant::now());
    }
}

fn answered(shared: &Shared, under_way: &mut BTreeMap<u64, Message>, response: &PushStreamResponse) {
    for answer in &response.results {
        if let (Some(message), Some(result)) = (under_way.remove(&answer.index), &answer.result) {
            shared.oracle.answered(message, result);
        }
    }
}
