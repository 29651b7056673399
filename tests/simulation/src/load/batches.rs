//! The client side of batches: encodes requests, and splits results and deliveries into single messages.

use bytes::Bytes;
use trunkline_api::ack_token;
use trunkline_api::batch::RecordBatch;
use trunkline_api::v1::{
    AckLevel, Compression, Delivery, EncodedBatch, Message, PushRequest, PushResult, ReceivedMessage,
    push_service,
};
use trunkline_testkit::{Client, Random};

use super::{ERROR_BACKOFF, LoadContext, PUSH_TIMEOUT};
use crate::oracle::MessageNumber;
use crate::plan::index;

pub(super) fn random_compression(random: &Random) -> Compression {
    [Compression::Unspecified, Compression::Lz4, Compression::Zstd][index(random, 3)]
}

/// Returns the fields `messages` and `batch` of a request. Encodes half of the requests whose producers allow it.
pub(super) fn content(messages: Vec<Message>, random: &Random) -> (Vec<Message>, Option<EncodedBatch>) {
    let continues = |one: &Message, next: &Message| {
        one.producer_id == next.producer_id
            && (one.producer_id.is_empty() || one.producer_sequence + 1 == next.producer_sequence)
    };
    if !messages.is_sorted_by(continues) || random.one_in(2) {
        return (messages, None);
    }
    let batch = EncodedBatch {
        records: RecordBatch::encode(&messages, 0).compress(random_compression(random)).into_bytes(),
        producer_id: messages[0].producer_id.clone(),
        producer_sequence: messages[0].producer_sequence,
        ..EncodedBatch::default()
    };
    (Vec::new(), Some(batch))
}

/// Returns the offsets of the messages that share `result`.
pub(super) fn offsets(result: &PushResult) -> std::ops::Range<u32> {
    0..result.count.max(1)
}

/// Pushes `messages` in one unary call, and records their outcomes. Returns whether all were acknowledged.
pub(super) async fn push(
    shared: &LoadContext,
    client: &Client,
    topic: usize,
    level: AckLevel,
    messages: Vec<(MessageNumber, Message)>,
    random: &Random,
) -> bool {
    let (sent, messages): (Vec<_>, Vec<_>) = messages.into_iter().unzip();
    shared.oracle.record_request(&sent);
    let (topic, (messages, batch)) = (shared.plan.topic(topic), content(messages, random));
    let request = PushRequest { topic, messages, batch, ack_level: level.into(), ..PushRequest::default() };
    match client.call_with_timeout(PUSH_TIMEOUT, push_service::PUSH, &request).await {
        Ok(response) => {
            let mut sent = sent.into_iter();
            for result in &response.results {
                for offset in offsets(result) {
                    shared.oracle.record_result(sent.next().expect("a result has a message"), result, offset);
                }
            }
            assert_eq!(sent.next(), None, "each message must have a result");
            response.results.iter().all(|result| result.error.is_none())
        }
        Err(status) => {
            sent.iter().for_each(|message| shared.oracle.record_failure(*message, &status));
            tokio::time::sleep(ERROR_BACKOFF).await;
            false
        }
    }
}

/// Returns the messages for which an entry of a response stands.
pub(super) fn single_messages(entry: &ReceivedMessage) -> Vec<ReceivedMessage> {
    if entry.records.is_empty() {
        return vec![entry.clone()];
    }
    let records = RecordBatch::parse(entry.records.clone()).and_then(|batch| batch.open());
    let records = records.expect("a server sends only valid batches");
    let single = |offset: u32| ReceivedMessage {
        message_id: entry.message_id + u64::from(offset),
        message: Some(records.message(offset)),
        records: Bytes::new(),
        ..entry.clone()
    };
    (0..records.count()).map(single).collect()
}

/// Returns one delivery per message, with a token that selects only that message.
pub(super) fn single_deliveries(entries: &[Delivery]) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    for entry in entries {
        let messages = single_messages(entry.message.as_ref().expect("a delivery has a message"));
        if let [message] = &messages[..] {
            deliveries.push(Delivery { message: Some(message.clone()), ..entry.clone() });
            continue;
        }
        let (signed, selected) = ack_token::split(&entry.token).expect("a batch's token has a selection");
        assert_eq!(selected.len(), messages.len(), "a batch's token must select all its messages");
        for (offset, message) in selected.zip(messages) {
            let mut token = Vec::new();
            ack_token::write(signed, offset..offset + 1, &mut token);
            deliveries.push(Delivery { message: Some(message), token: token.into(), ..entry.clone() });
        }
    }
    deliveries
}
