//! A publisher that makes sequential unary `Push` calls with several messages each.

use std::sync::Arc;

use trunkline_api::v1;
use trunkline_types::{ProducerId, ProducerSeq};

use super::producer::{random_producer_id, with_producer_seq};
use super::{ERROR_BACKOFF, LoadContext, batches};
use crate::oracle::{MessageNumber, PushParams, key_of, payload};
use crate::plan::{Publisher, between, index};

const SMALL_BYTES: usize = 60;
const LARGE_BYTES: usize = 20_000;

pub(super) fn body(
    publisher: &Publisher,
    message: MessageNumber,
    random: &trunkline_testkit::Random,
) -> v1::Message {
    let bytes = if random.one_in(publisher.large_one_in) { LARGE_BYTES } else { SMALL_BYTES };
    let key = key_of(message).map(|key| format!("key {key}")).unwrap_or_default();
    v1::Message { payload: payload(message, bytes).into(), key, ..v1::Message::default() }
}

pub(super) async fn run(shared: Arc<LoadContext>, publisher: Publisher) {
    let random = shared.random(&publisher.name);
    let client = shared.clients[publisher.datacenter][publisher.datacenter].clone();
    let sending = PushParams {
        datacenter: publisher.datacenter,
        topic: publisher.topic,
        publisher: publisher.name.clone(),
        stream: None,
        level: publisher.level,
        producer_seq: None,
        roams: false,
    };
    // A publisher has no producer ID, or one as the client library does, or mixes two with messages that have none.
    // The guarantees are the same.
    let new_producer =
        || Some(ProducerSeq { producer: ProducerId(random_producer_id(&random)), sequence: 0 });
    let mut producers = match random.below(3) {
        0 => vec![None],
        1 => vec![new_producer()],
        _ => vec![None, new_producer(), new_producer()],
    };
    loop {
        tokio::time::sleep(publisher.interval * u32::try_from(between(&random, 1, 3)).unwrap_or(1) / 2).await;
        if !shared.is_pushing() {
            tokio::time::sleep(ERROR_BACKOFF).await;
            continue;
        }
        let mut messages = Vec::new();
        for _ in 0..between(&random, 1, publisher.batch_size) {
            let chosen = index(&random, producers.len());
            let producer_seq = producers[chosen].map(|last| last.plus(1));
            producers[chosen] = producer_seq;
            let message = shared.oracle.start_push(&PushParams { producer_seq, ..sending.clone() });
            messages.push((message, with_producer_seq(body(&publisher, message, &random), producer_seq)));
        }
        batches::push(&shared, &client, publisher.topic, publisher.level, messages, &random).await;
    }
}
