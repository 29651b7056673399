//! Tests of how requests become batches.

use trunkline_types::limits::DECOMPRESSED_BYTES_MAX;
use trunkline_wire::internal::{ResolveRequest, StoredBatch};

use super::streaming::{end, error, open, request, results};
use super::*;

fn produced(producer_sequence: u64) -> Message {
    Message { producer_id: vec![7; 16].into(), producer_sequence, ..Message::default() }
}

fn encoded(count: usize, bytes: usize, compression: Compression) -> EncodedBatch {
    let records = RecordBatch::encode(std::iter::repeat_n(&message(bytes), count), 5).compress(compression);
    EncodedBatch { records: records.into_bytes(), ..EncodedBatch::default() }
}

fn unary(batch: EncodedBatch) -> PushRequest {
    let (topic, ack_level) = ("orders".to_owned(), AckLevel::Ordered.into());
    PushRequest { topic, ack_level, batch: Some(batch), ..PushRequest::default() }
}

fn streamed(batch: EncodedBatch) -> PushStreamRequest {
    PushStreamRequest { batch: Some(batch), ..request("orders", AckLevel::Ordered, &[]) }
}

/// Returns the batches that the primary of `orders` has received.
fn received(cluster: &Cluster) -> Vec<StoredBatch> {
    cluster.ranked("orders")[0].appends().into_iter().filter_map(|append| append.batch).collect()
}

fn counts(cluster: &Cluster) -> Vec<u32> {
    received(cluster).iter().map(|batch| batch.count).collect()
}

/// Returns a cluster with the topic `orders`, and a client that may push 1 MiB per second to it.
async fn with_quota() -> (Cluster, Session) {
    let cluster = Cluster::start().await;
    let default_quota =
        PrincipalQuota { bytes_per_second: NonZeroU64::new(1 << 20), ..PrincipalQuota::default() };
    cluster.set_policy(&AccessPolicy { default_quota, ..policy(&[("alice", Permission::Push, "")]) });
    cluster.topics.create("orders");
    let alice = cluster.login("alice");
    (cluster, alice)
}

async fn debt_seconds(session: &Session) -> u64 {
    let error = session.push("orders", &[1]).await.err();
    error.map_or(0, |error| retry_after(&error).expect("a retry delay").as_secs())
}

#[tokio::test(start_paused = true)]
async fn concurrent_pushes_share_a_batch() {
    let cluster = Cluster::start().await;
    // They wait for the creation of the topic, and then reach the link together.
    let pushes =
        (0..10).map(|bytes| cluster.push_all("orders", vec![message(bytes); 2], AckLevel::Ordered, TIMEOUT));
    let responses = join_all(pushes).await;
    assert_eq!(counts(&cluster), [20]);
    let (checksum, stored) = (received(&cluster)[0].checksum, cluster.topics.bodies("orders").await);
    for (bytes, response) in responses.into_iter().enumerate() {
        let results = response.expect("pushed").results;
        assert_eq!((results.len(), results[1].message_id), (2, results[0].message_id + 1));
        for result in results {
            let receipt = Receipt::from_text(&result.receipt).expect("a receipt");
            assert_eq!(
                (receipt.checksum, receipt.sequence.0, result.count),
                (checksum, result.message_id, 0)
            );
            assert_eq!(stored[usize::try_from(result.message_id).unwrap() - 1].content, message(bytes));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn producer_limit_fails_no_other_push_of_a_shared_batch() {
    let cluster = Cluster::start().await;
    cluster.ranked("orders")[0].set_behavior(AppendBehavior::RejectProducers);
    let push = |message| cluster.push_all("orders", vec![message], AckLevel::Ordered, TIMEOUT);
    let mut responses = join_all([message(1), message(2), produced(1)].map(push)).await;
    let rejected = responses.pop().unwrap().expect_err("over the limit");
    assert_eq!(
        (reason_of(&rejected).as_deref(), is_not_stored(&rejected)),
        (Some(reason::PRODUCER_LIMIT), true)
    );
    assert!(responses.into_iter().all(|response| code(&response.expect("pushed")).is_none()));
    assert_eq!((counts(&cluster), cluster.topics.bodies("orders").await.len()), (vec![3, 1, 1, 1], 2));
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_of_a_stream_share_a_batch_in_order() {
    let cluster = Cluster::start().await;
    let (mut stream, sizes) = (open(&cluster).await, [1, 2, 3, 20_000, 4, 5]);
    for bytes in sizes {
        stream.0.send(&request("orders", AckLevel::Ordered, &[bytes])).await.expect("sent");
    }
    results(&mut stream, sizes.len()).await;
    assert!(counts(&cluster).len() < sizes.len(), "{:?}", counts(&cluster));
    assert!(
        cluster.topics.bodies("orders").await.iter().map(|stored| stored.content.payload.len()).eq(sizes)
    );
}

#[tokio::test(start_paused = true)]
async fn delayed_messages_do_not_split_the_others() {
    let cluster = Cluster::start().await;
    let delayed = |seconds| message(0).delayed_by(Duration::from_secs(seconds));
    let messages = vec![delayed(5), message(1), delayed(5), message(2), delayed(9), message(3)];
    let results =
        cluster.push_all("orders", messages, AckLevel::Ordered, TIMEOUT).await.expect("pushed").results;
    let describe = |result: &trunkline_api::v1::PushResult| {
        let receipt = Receipt::from_text(&result.receipt).expect("a receipt");
        (result.message_id, receipt.sequence.0, receipt.topic.is_delay_log())
    };
    let expected = [(0, 4, true), (1, 1, false), (0, 5, true), (2, 2, false), (0, 6, true), (3, 3, false)];
    assert_eq!(results.iter().map(describe).collect::<Vec<_>>(), expected);
    let batches =
        received(&cluster).into_iter().map(|batch| (batch.count, TopicId(batch.topic_id).is_delay_log()));
    assert_eq!(batches.collect::<Vec<_>>(), [(3, false), (2, true), (1, true)]);
}

#[tokio::test(start_paused = true)]
async fn neither_throttling_nor_an_invalid_message_splits_a_request() {
    let (cluster, alice) = with_quota().await;
    let mut stream = alice.open().await;
    for _ in 0..2 {
        let payloads = [700_000, (1 << 20) + 1, 700_000, 700_000];
        stream.0.send(&request("orders", AckLevel::Local, &payloads)).await.expect("sent");
    }
    let started = Instant::now();
    let all = results(&mut stream, 8).await;
    assert!(started.elapsed() > Duration::from_millis(900), "the second request has waited");
    let failed = all.iter().filter(|result| error(result).is_some()).map(|result| result.index);
    assert_eq!((failed.collect::<Vec<_>>(), counts(&cluster)), (vec![1, 5], vec![3, 3]));
}

#[tokio::test(start_paused = true)]
async fn encoded_batch_is_stored_unchanged_and_has_a_result_per_range() {
    let (cluster, alice) = with_quota().await;
    cluster.topics.set_options(
        "orders",
        TopicOptions { compression: Compression::Zstd.into(), ..TopicOptions::default() },
    );
    let earlier = PushRequest {
        batch: None,
        messages: vec![produced(4), produced(5)],
        ..unary(EncodedBatch::default())
    };
    alice.call(push_service::PUSH, earlier).await.expect("pushed");

    let batch = EncodedBatch {
        producer_id: produced(1).producer_id,
        producer_sequence: 1,
        ..encoded(9, 100, Compression::Lz4)
    };
    let results = alice.call(push_service::PUSH, unary(batch.clone())).await.expect("pushed").results;
    assert_eq!(received(&cluster)[1].records, batch.records);
    let ranges: Vec<_> =
        results.iter().map(|result| (result.count, result.message_id, result.duplicate)).collect();
    assert_eq!(ranges, [(3, 3, false), (2, 1, true), (4, 6, false)]);

    let request = GetReceiptRequest { receipt: results[0].receipt.clone(), offset: 2, local_only: false };
    let resolved = alice.call(push_service::GET_RECEIPT, request).await.expect("resolved");
    assert_eq!(resolved.message_id, 5, "two earlier messages, and then the third of the batch");
}

#[tokio::test(start_paused = true)]
async fn duplicates_are_resolved_in_ranges() {
    let batch = |count| EncodedBatch {
        producer_id: produced(1).producer_id,
        producer_sequence: 1,
        ..encoded(count, 1, Compression::Unspecified)
    };
    // The originals have consecutive IDs, or the reverse order.
    let reversed =
        PushRequest { batch: None, messages: (1..=200).rev().map(produced).collect(), ..unary(batch(1)) };
    for (originals, count, expected) in [
        (unary(batch(20_000)), 20_000, vec![(20_000, 1)]),
        (reversed, 200, (1..=200).rev().map(|id| (1, id)).collect()),
    ] {
        let cluster = Cluster::start().await;
        cluster.call(push_service::PUSH, &originals).await.expect("pushed");
        let started = Instant::now();
        let results = cluster.call(push_service::PUSH, &unary(batch(count))).await.expect("pushed").results;
        assert!(results.iter().all(|result| result.duplicate));
        assert_eq!(Vec::from_iter(results.iter().map(|result| (result.count, result.message_id))), expected);
        let calls = cluster.ranked("orders")[0].requests::<ResolveRequest>(store_service::RESOLVE.path());
        assert_eq!(calls.len(), expected.len());
        assert!(started.elapsed() < Duration::from_secs(2), "the ranges are resolved concurrently");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_takes_a_batch_that_exceeds_its_window() {
    let options = Options { stream_messages_max: 1_000, inflight_messages_max: 1_000, ..Options::default() };
    let cluster = Cluster::with(options).await;
    cluster.topics.set_options("orders", TopicOptions { message_bytes_max: 10, ..TopicOptions::default() });
    let mut stream = open(&cluster).await;
    for request in [
        request("orders", AckLevel::Ordered, &[1]),
        streamed(encoded(4_500, 1, Compression::Unspecified)),
        streamed(encoded(7, 11, Compression::Unspecified)),
        request("orders", AckLevel::Ordered, &[1]),
        streamed(EncodedBatch::default()),
    ] {
        stream.0.send(&request).await.expect("sent");
    }
    let (mut all, ended) = end(&mut stream).await;
    assert!(ended.expect_err("the last batch is invalid").message().starts_with("batch.records is not"));
    all.sort_by_key(|entry| entry.index);
    let too_large = all[2].result.as_ref().and_then(|result| result.error.as_ref()).map(from_message);
    assert!(too_large.expect("an error").message().ends_with("at most 10 are allowed in this topic"));
    let ranges = all.into_iter().map(|entry| {
        let result = entry.result.expect("a result");
        (entry.index, result.count, result.message_id)
    });
    assert_eq!(ranges.collect::<Vec<_>>(), [(0, 0, 1), (1, 4_500, 2), (4_501, 7, 0), (4_508, 0, 4_502)]);
}

#[tokio::test(start_paused = true)]
async fn decompression_is_limited_and_always_charged() {
    let bomb = encoded(17, DECOMPRESSED_BYTES_MAX / 16, Compression::Zstd);
    let missing = |batch| PushRequest { topic: "missing".to_owned(), require_topic: true, ..unary(batch) };
    for (request, expected, debt) in [
        (unary(bomb), Code::InvalidArgument, 14..=15),
        (missing(encoded(3, 1 << 20, Compression::Zstd)), Code::NotFound, 1..=2),
        (missing(encoded(3, 1 << 20, Compression::Unspecified)), Code::NotFound, 0..=0),
        (
            PushRequest { messages: vec![message(1)], ..unary(encoded(1, 1, Compression::Lz4)) },
            Code::InvalidArgument,
            0..=0,
        ),
    ] {
        let (cluster, alice) = with_quota().await;
        let error = alice.call(push_service::PUSH, request).await.expect_err("rejected");
        assert_eq!(
            (error.code(), is_not_stored(&error), counts(&cluster).len()),
            (expected, true, 0),
            "{error}"
        );
        assert!(debt.contains(&debt_seconds(&alice).await), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn topic_option_compresses_every_form_of_push() {
    let (cluster, alice) = with_quota().await;
    alice.push("orders", &[1_000]).await.expect("pushed");
    cluster
        .topics
        .set_options("orders", TopicOptions { compression: Compression::Zstd.into(), ..Default::default() });
    sleep(Duration::from_secs(1)).await;
    for bytes in [1_000, 100_000] {
        alice.push("orders", &[bytes]).await.expect("pushed");
    }
    alice.call(push_service::PUSH, unary(encoded(2, 1_000, Compression::Unspecified))).await.expect("pushed");
    let found: Vec<_> =
        received(&cluster).iter().map(|batch| batch.verify().expect("intact").compression()).collect();
    assert_eq!(found, [Compression::Unspecified, Compression::Zstd, Compression::Zstd, Compression::Zstd]);
    let sizes = cluster.topics.bodies("orders").await.into_iter().map(|stored| stored.content.payload.len());
    assert!(sizes.eq([1_000, 1_000, 100_000, 1_000, 1_000]));
}
