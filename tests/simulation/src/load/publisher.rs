//! A publisher that makes sequential unary `Push` calls with several messages each.

use std::sync::Arc;

use trunkline_api::v1::{self, PushRequest, push_service};
use trunkline_types::{ProducerId, ProducerSeq};

use super::producer::{random_producer_id, with_producer_seq};
use super::{ERROR_BACKOFF, LoadContext, PUSH_TIMEOUT};
use crate::oracle::{MessageNumber, PushParams, key_of, payload};
use crate::plan::{Publisher, between};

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
    // Half of the publishers use a producer ID, as the client library does. Their guarantees are the same.
    let producer = random.one_in(2).then(|| ProducerId(random_producer_id(&random)));
    let mut pushed = 0;
    loop {
        tokio::time::sleep(publisher.interval * u32::try_from(between(&random, 1, 3)).unwrap_or(1) / 2).await;
        if !shared.is_pushing() {
            tokio::time::sleep(ERROR_BACKOFF).await;
            continue;
        }
        let count = between(&random, 1, publisher.batch_size);
        let (mut sent, mut messages) = (Vec::new(), Vec::new());
        for _ in 0..count {
            pushed += 1;
            let producer_seq = producer.map(|producer| ProducerSeq { producer, sequence: pushed });
            let message = shared.oracle.start_push(&PushParams { producer_seq, ..sending.clone() });
            messages.push(with_producer_seq(body(&publisher, message, &random), producer_seq));
            sent.push(message);
        }
        let topic = shared.plan.topic(publisher.topic);
        let request =
            PushRequest { topic, messages, ack_level: publisher.level.into(), ..Default::default() };
        match client.call_with_timeout(PUSH_TIMEOUT, push_service::PUSH, &request).await {
            Ok(response) => {
                for (message, result) in sent.iter().zip(&response.results) {
                    shared.oracle.record_result(*message, result);
                }
            }
            Err(status) => {
                sent.iter().for_each(|message| shared.oracle.record_failure(*message, &status));
                tokio::time::sleep(ERROR_BACKOFF).await;
            }
        }
    }
}
