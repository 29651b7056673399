//! Batches of several messages: whole deliveries, their tokens and their credit, and copies of their records.

use std::ops::Range;

use trunkline_api::ack_token;
use trunkline_api::batch::{RecordBatch, Records};
use trunkline_api::v1::backup_service;
use trunkline_types::{ProducerId, ProducerSeq};
use trunkline_wire::internal::StoredBatch;

use super::dead_letters::with_dead_letters;
use super::modes::{ack, attempts, nack, options};
use super::redrive::redrive;
use super::*;

/// The size of each of [`numbered`], in bytes.
const MESSAGE_BYTES: u64 = 100;

/// Returns compressible messages of one producer, with these sequence numbers.
pub(super) fn numbered(numbers: Range<u64>) -> Vec<StoredMessage> {
    let message = |sequence: u64| StoredMessage {
        producer_seq: Some(ProducerSeq { producer: ProducerId([7; 16]), sequence }),
        ..stored(v1::Message { payload: format!("{sequence:0100}").into(), ..Default::default() })
    };
    numbers.map(message).collect()
}

/// Appends one compressed batch to the topic "t", and returns it.
pub(super) async fn append(cluster: &TestCluster, messages: &[StoredMessage]) -> StoredBatch {
    let batch = StoredBatch::encode(cluster.topics.create("t"), messages, v1::Compression::Zstd);
    cluster.topics.append(cluster.topics.create("t"), vec![batch.clone()], 0).await;
    batch
}

async fn pop_batches(cluster: &TestCluster, at: &str, max_messages: u32) -> Vec<v1::Delivery> {
    let (topic, consumer, client_id) = ("t".to_owned(), "c".to_owned(), "a".to_owned());
    let request = v1::PopRequest {
        topic,
        consumer,
        client_id,
        max_messages,
        accept_batches: true,
        ..Default::default()
    };
    cluster.call(at, pop_service::POP, &request, TIMEOUT).await.unwrap().deliveries
}

fn open_records(received: &v1::ReceivedMessage) -> Option<Records> {
    RecordBatch::parse(received.records.clone()).ok()?.open().ok()
}

/// Returns the first ID and the number of messages of an entry.
fn extent(received: &v1::ReceivedMessage) -> (u64, usize) {
    (received.message_id, open_records(received).map_or(1, |records| records.count() as usize))
}

fn extents(deliveries: &[v1::Delivery]) -> Vec<(u64, usize)> {
    deliveries.iter().map(|delivery| extent(delivery.message.as_ref().unwrap())).collect()
}

fn select(token: &[u8], offsets: Range<u16>) -> Bytes {
    let mut selected = Vec::new();
    ack_token::write(ack_token::split(token).unwrap().0, offsets, &mut selected);
    selected.into()
}

#[tokio::test(start_paused = true)]
async fn whole_batch_is_delivered_as_stored_and_settled_in_parts() {
    let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
    append(&cluster, &numbered(1..3)).await;
    let second = append(&cluster, &numbered(3..7)).await;
    append(&cluster, &numbered(7..10)).await;
    let delivered = pop_batches(&cluster, "nyc", 8).await;
    assert_eq!(extents(&delivered), [(1, 2), (3, 4)]);
    assert_eq!(delivered[1].message.as_ref().unwrap().records, second.records);
    let token = &delivered[1].token;
    assert_eq!(ack_token::split(token).unwrap().1, 2..6);
    let forwarded = pop_batches(&cluster, "sea", 8).await;
    assert_eq!(extents(&forwarded), [(7, 3)]);

    let error = ack(&cluster, "sea", &[select(token, 2..7)]).await.unwrap_err();
    assert_eq!(error.message(), "tokens[0] is not a delivery token");
    let acks =
        [delivered[0].token.clone(), select(token, 2..3), select(token, 5..6), forwarded[0].token.clone()];
    ack(&cluster, "sea", &acks).await.unwrap();
    nack(&cluster, "sea", &[select(token, 3..5)], 0).await.unwrap();
    let again = pop_batches(&cluster, "nyc", 8).await;
    assert_eq!((extents(&again), attempts(&again)), (vec![(4, 1), (5, 1)], vec![(2, 1); 2]));
    assert_eq!(cluster.metric("nyc", "pop_nacks_total"), 2);
}

#[tokio::test(start_paused = true)]
async fn batch_that_is_not_wholly_for_the_client_arrives_as_single_messages() {
    let filter = "NOT attributes:skip".to_owned();
    let start = Some(v1::StartPosition { at: Some(At::MessageId(2)) });
    let cluster = TestCluster::new().await;
    append(&cluster, &numbered(1..4)).await;
    let options = v1::SubscriptionOptions { filter, start, ..options(v1::AckMode::Explicit) };
    cluster.subscribe_with("nyc", "t", "c", options).await.unwrap();
    let (mut filtered, mut with_ttl) = (numbered(4..7), numbered(7..9));
    filtered[1].content.attributes.insert("skip".to_owned(), String::new());
    with_ttl[0].properties.expire_time_ms = 1 << 45;
    let with_duplicate = [numbered(9..10), numbered(1..2), numbered(10..11)].concat();
    for messages in [filtered, with_ttl, with_duplicate, numbered(11..13)] {
        append(&cluster, &messages).await;
    }
    let delivered = pop_batches(&cluster, "nyc", 100).await;
    let (whole, singles) = delivered.split_last().unwrap();
    let payload = |delivery: &v1::Delivery| delivery.message.clone().unwrap().message.unwrap().payload;
    let expected = [2_u64, 3, 4, 6, 7, 8, 9, 10];
    assert_eq!(extents(singles), expected.map(|id| (id, 1)));
    assert_eq!(Vec::from_iter(singles.iter().map(payload)), expected.map(|id| format!("{id:0100}")));
    assert_eq!(extent(whole.message.as_ref().unwrap()), (11, 2));

    nack(&cluster, "nyc", std::slice::from_ref(&whole.token), 0).await.unwrap();
    assert_eq!(extents(&pop_batches(&cluster, "nyc", 100).await), [(11, 1), (12, 1)], "a redelivery");
}

#[tokio::test(start_paused = true)]
async fn read_exceeds_its_limit_only_for_its_first_batch() {
    let cluster = TestCluster::new().await;
    for numbers in [1..3, 3..7, 7..9] {
        append(&cluster, &numbered(numbers)).await;
    }
    for (from, max_messages, max_bytes, accept_batches, expected, next) in [
        (1, 0, 0, true, vec![(1, 2), (3, 4), (7, 2)], 9),
        (1, 5, 0, true, vec![(1, 2)], 3),
        (3, 1, 0, true, vec![(3, 4)], 7),
        (5, 4, 0, true, vec![(5, 1), (6, 1), (7, 2)], 9),
        (3, 9, 2 * MESSAGE_BYTES, true, vec![(3, 1), (4, 1)], 5),
        (2, 2, 0, false, vec![(2, 1), (3, 1)], 4),
    ] {
        let topic = "t".to_owned();
        let request =
            v1::ReadRequest { topic, from, max_messages, max_bytes, accept_batches, ..Default::default() };
        let response = cluster.call("nyc", pop_service::READ, &request, TIMEOUT).await.unwrap();
        assert_eq!((Vec::from_iter(response.messages.iter().map(extent)), response.next), (expected, next));
    }
}

#[tokio::test(start_paused = true)]
async fn whole_batch_spends_the_credit_of_its_messages() {
    for (consumer, from) in [("c", 0), ("", 1)] {
        let cluster = TestCluster::subscribed_with(options(v1::AckMode::Explicit)).await;
        for numbers in [1..4, 4..7, 7..10] {
            append(&cluster, &numbered(numbers)).await;
        }
        let start = v1::ConsumeStart {
            consumer: consumer.to_owned(),
            from,
            accept_batches: true,
            ..consume::start()
        };
        let mut stream = cluster.consume("nyc", start, 4).await;
        let first = stream.deliveries().await;
        assert_eq!(extents(&first), [(1, 3)]);
        assert_eq!(
            open_records(first[0].message.as_ref().unwrap()).unwrap().message(2),
            numbered(3..4)[0].content
        );
        assert_eq!(extents(&stream.deliveries().await), [(4, 1)], "the rest of the credit");

        // `stop` cancels the byte credit with which the stream was opened.
        stream.sender.send(&v1::ConsumeRequest { stop: true, ..Default::default() }).await.unwrap();
        let (credit_messages, credit_bytes) = (100, 5 * MESSAGE_BYTES + 1);
        stream
            .sender
            .send(&v1::ConsumeRequest { credit_messages, credit_bytes, ..Default::default() })
            .await
            .unwrap();
        // Messages that the stream has read ahead can arrive in a response of their own.
        let mut next = Vec::new();
        while next.len() < 3 {
            next.extend(extents(&stream.deliveries().await));
        }
        assert_eq!(next, [(5, 1), (6, 1), (7, 3)]);
        append(&cluster, &numbered(10..12)).await;
        assert_eq!(extents(&stream.deliveries().await), [(10, 1)], "one byte was left");
    }
}

#[tokio::test(start_paused = true)]
async fn all_fields_survive_dead_letter_redrive_and_restore() {
    let cluster = TestCluster::subscribed_with(with_dead_letters()).await;
    let header = |name: &str, value: Option<Vec<u8>>| v1::Header {
        name: name.to_owned(),
        value: value.map(Bytes::from),
    };
    let content = v1::Message {
        binary_key: Some(vec![0xff, 0].into()),
        null_payload: true,
        headers: vec![header("z", Some(vec![0xfe])), header("a", None), header("z", Some(vec![b'2']))],
        attributes: [("z".to_owned(), "2".to_owned())].into(),
        timestamp: Some(timestamp::from_ms(1_234)),
        ..Default::default()
    };
    append(&cluster, &[stored(content.clone())]).await;
    while cluster.topics.bodies("dead").await.is_empty() {
        for token in tokens(&cluster.pop("nyc", "a", Vec::new(), 1, 1_000).await.unwrap()) {
            nack(&cluster, "nyc", &[token], 0).await.unwrap();
        }
    }
    assert_eq!(redrive(&cluster, &[1], false).await.redriven, [1]);
    let redriven = cluster.pop("nyc", "a", Vec::new(), 1, 3_000).await.unwrap().remove(0).message.unwrap();
    assert_eq!((redriven.message_id, redriven.message.as_ref()), (2, Some(&content)));

    let reference = |name: &str| {
        Some(v1::TopicReference {
            name: name.to_owned(),
            topic_id: cluster.topics.create(name).0,
            partition: 0,
        })
    };
    let read =
        v1::ReadSavedMessagesRequest { topic: reference("t"), from: 1, last_id: 2, ..Default::default() };
    let messages =
        cluster.call("nyc", backup_service::READ_SAVED_MESSAGES, &read, TIMEOUT).await.unwrap().messages;
    let restore = Some(v1::TopicRestore { first_id: 1, last_id: 2, ..Default::default() });
    cluster.topics.set_options("copy", v1::TopicOptions { restore, ..Default::default() });
    let request = v1::RestoreMessagesRequest { topic: reference("copy"), messages, gap_position: None };
    let restored = cluster.call("nyc", backup_service::RESTORE_MESSAGES, &request, TIMEOUT).await.unwrap();
    assert_eq!(restored.next_id, 3);
    let contents = cluster.topics.bodies("copy").await.into_iter().map(|stored| stored.content);
    assert_eq!(Vec::from_iter(contents), [content.clone(), content]);
}

#[tokio::test(start_paused = true)]
async fn backup_calls_use_the_partition_that_they_name() {
    let cluster = TestCluster::new().await;
    let reference = |name: &str, partition: u32| {
        let topic_id = cluster.topics.set_partitions(name, 2).0;
        Some(v1::TopicReference { name: name.to_owned(), topic_id, partition })
    };
    let read = v1::ReadSavedMessagesRequest { topic: reference("t", 1), from: 1, last_id: 2, waiting: false };
    cluster.topics.partition(1).push("t", 2).await;
    let messages =
        cluster.call("nyc", backup_service::READ_SAVED_MESSAGES, &read, TIMEOUT).await.unwrap().messages;
    cluster.topics.set_options(
        "copy",
        v1::TopicOptions {
            partitions: 2,
            restore: Some(v1::TopicRestore { first_id: 1, ..Default::default() }),
            restored_partitions: vec![v1::RestoredPartition { first_id: 1, last_id: 2, gaps: None }],
            ..Default::default()
        },
    );
    for (partition, expected) in
        [(0, Err(Code::InvalidArgument)), (2, Err(Code::FailedPrecondition)), (1, Ok(3))]
    {
        let request = v1::RestoreMessagesRequest {
            topic: reference("copy", partition),
            messages: messages.clone(),
            gap_position: None,
        };
        let restored = cluster.call("nyc", backup_service::RESTORE_MESSAGES, &request, TIMEOUT).await;
        assert_eq!(restored.map(|restored| restored.next_id).map_err(|error| error.code()), expected);
    }
    assert_eq!(
        [0, 1].map(|partition| cluster
            .groups
            .next_id(cluster.topics.partition(partition).partition_id("copy"))),
        [1, 3]
    );
}

#[tokio::test(start_paused = true)]
async fn restored_batch_has_one_due_time_and_is_compressed() {
    check_restored_batches(v1::Compression::Lz4, v1::Compression::Lz4).await;
    check_restored_batches(v1::Compression::Unspecified, v1::Compression::Gzip).await;
}

async fn check_restored_batches(option: v1::Compression, expected: v1::Compression) {
    let cluster = TestCluster::new().await;
    let (restore, compression) =
        (Some(v1::TopicRestore { first_id: 1, ..Default::default() }), option.into());
    cluster.topics.set_options("t", v1::TopicOptions { restore, compression, ..Default::default() });
    let saved = |(message_id, due_ms, push_ms): (u64, u64, u64)| {
        let message = Some(v1::Message { payload: vec![0; 1_000].into(), ..Default::default() });
        let [due_time, push_time] = [due_ms, push_ms].map(|ms| Some(timestamp::from_ms(ms)));
        let received =
            Some(v1::ReceivedMessage { message_id, message, due_time, push_time, ..Default::default() });
        v1::SavedMessage { received, commit_time: due_time, waiting: true, ..Default::default() }
    };
    let topic = Some(v1::TopicReference {
        name: "t".to_owned(),
        topic_id: cluster.topics.create("t").0,
        partition: 0,
    });
    let request = v1::RestoreMessagesRequest {
        topic,
        messages: [(1, 50, 7), (2, 50, 7), (3, 60, 7), (4, 60, 8)].map(saved).into(),
        gap_position: None,
    };
    cluster.call("nyc", backup_service::RESTORE_MESSAGES, &request, TIMEOUT).await.unwrap();
    let appends = cluster.stores("nyc", "t")[0].appends();
    let summary = |batch: StoredBatch| (batch.count, batch.verify().unwrap().compression());
    assert_eq!(
        Vec::from_iter(appends.into_iter().filter_map(|append| append.batch).map(summary)),
        [(2, expected), (2, expected)]
    );
}
